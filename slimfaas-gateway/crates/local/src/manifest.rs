//! Reads `slimfaas.local.yaml` into a [`Manifest`] and reports all problems at once.

use std::collections::BTreeMap;
use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_config::{CorsOrigins, annotations, env, jobs, suggest};
use slimfaas_model::job::{self, JobSpec};
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::{Dependency, FunctionSpec};
use slimfaas_registry::view::Address;

use crate::document::{self, ManifestReport, SourcePosition, YamlNode};
use crate::env_file;
use crate::expand::expand_all;
use crate::reading::Cursor;
use crate::schema::{ROOT, conform, merge};
use crate::watch::WatchPattern;

/// File name of the manifest if the command line names none.
pub const DEFAULT_FILE: &str = "slimfaas.local.yaml";

/// Variable with the path of the running binary, which includes the example function.
const EXE_VARIABLE: &str = "SLIMFAAS_EXE";

/// Maximum size of a file, in bytes; protects against a wrong `-f`.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// A valid manifest, as run by `slimfaas local up`.
#[derive(Clone, Debug, PartialEq)]
pub struct Manifest {
    /// Name of the local cluster, which is also the default name of its state directory.
    pub name: String,
    /// Number of gateways, which all run in this process.
    pub nodes: u16,
    /// HTTP entry point, served by the first gateway.
    pub entrypoint_port: u16,
    /// HTTP port of the first gateway; the others use the following ports.
    pub node_http_port: u16,
    /// Peer port of the first gateway, if there are several.
    pub raft_port: u16,
    /// Log filter derived from `cluster.nodeLogLevel`.
    pub log_level: Option<&'static str>,
    /// Host names of the gateway, besides those that always refer to this machine.
    pub allowed_hosts: Vec<String>,
    /// Origins that CORS allows; `None` if the manifest does not specify them.
    pub allowed_origins: Option<CorsOrigins>,
    /// Pool of ports for replicas and dependencies.
    pub(crate) process_ports: RangeInclusive<u16>,
    /// Location and lifetime of the state directory.
    pub state: StateOptions,
    /// Functions by name.
    pub functions: BTreeMap<String, FunctionEntry>,
    /// Unscaled dependencies by name.
    pub processes: BTreeMap<String, ProcessEntry>,
    /// Jobs by name.
    pub(crate) jobs: BTreeMap<String, JobEntry>,
}

/// The `state` section of a manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateOptions {
    /// The directory is kept between runs of `up`.
    pub persistent: bool,
    /// Path of the state directory, resolved against the first manifest file.
    pub directory: PathBuf,
}

/// An entry of the `functions` section.
#[derive(Clone, Debug, PartialEq)]
pub struct FunctionEntry {
    pub(crate) runs: FunctionRuntime,
    /// Settings parsed from the function's annotations.
    pub spec: Arc<FunctionSpec>,
    /// Problems with the annotations, which do not prevent the function from running.
    pub(crate) problems: Arc<[Problem]>,
    pub(crate) health: Health,
    pub(crate) shutdown: Option<Shutdown>,
    /// Files whose changes restart the function.
    pub(crate) watch: Vec<WatchPattern>,
}

impl FunctionEntry {
    /// Returns whether a process that was started for `other` also serves for this entry.
    pub(crate) fn runs_like(&self, other: &Self) -> bool {
        let of_spec = |spec: &FunctionSpec| (spec.trust, spec.protocol, spec.freeze_for.is_some());
        (&self.runs, &self.health, &self.shutdown) == (&other.runs, &other.health, &other.shutdown)
            && of_spec(&self.spec) == of_spec(&other.spec)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum FunctionRuntime {
    Processes(Launch),
    /// `debugUrl`: the only replica runs elsewhere, for example in an IDE.
    External(Address),
}

/// The command, directory and environment of a process. Placeholders are not filled in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Launch {
    /// The binary and its arguments; never empty.
    pub(crate) command: Vec<String>,
    pub(crate) directory: PathBuf,
    pub(crate) environment: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Health {
    /// `None` if the function has no `health`: it is ready once it accepts connections.
    pub(crate) path: Option<String>,
    pub(crate) period: Duration,
    pub(crate) timeout: Duration,
    /// Maximum time from the start of a process to its first successful probe.
    pub(crate) startup_timeout: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Shutdown {
    pub(crate) path: String,
    pub(crate) timeout: Duration,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct JobEntry {
    pub(crate) launch: Launch,
    pub(crate) spec: Arc<JobSpec>,
    /// Problems with the annotations, which do not prevent the job from running.
    pub(crate) problems: Arc<[Problem]>,
}

/// An entry of the `processes` section: a dependency that is not scaled, such as a database.
#[derive(Clone, Debug, PartialEq)]
pub struct ProcessEntry {
    pub(crate) launch: Launch,
    pub(crate) port: ProcessPort,
    pub(crate) restart: ProcessRestart,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessPort {
    Absent,
    Fixed(u16),
    Auto,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessRestart {
    Always,
    OnFailure,
    Never,
}

const PORTS: RangeInclusive<u16> = 1..=u16::MAX;

/// Merges `files` in order. `env` is the process environment, and later `env_files` override
/// earlier ones.
///
/// Returns the manifest with its warnings.
///
/// # Errors
/// Returns all problems at once: unreadable files, invalid YAML, unset variables and invalid
/// values.
pub fn load(
    files: &[PathBuf],
    env_files: &[PathBuf],
    env: &BTreeMap<String, String>,
) -> Result<(Manifest, Vec<Problem>), Vec<Problem>> {
    let report = ManifestReport::new(
        files
            .iter()
            .map(|file| file.display().to_string())
            .collect(),
    );
    let documents = files
        .iter()
        .enumerate()
        .filter_map(|(index, file)| Some((index, read_text(file, &report)?)));
    let documents: Vec<_> = documents.collect();
    let env_layers: Vec<BTreeMap<String, String>> = env_files
        .iter()
        .map(|file| read_env_file(file, &report))
        .collect();
    let layers = std::iter::once(env)
        .chain(env_layers.iter().rev())
        .collect();
    combine(
        &documents,
        layers,
        files
            .first()
            .and_then(|file| file.parent())
            .unwrap_or(Path::new("")),
        report,
    )
}

/// Reads a manifest that was built from the command line. Its paths are relative to the working
/// directory.
///
/// # Errors
/// Like [`load`].
pub fn parse(
    text: &str,
    env: &BTreeMap<String, String>,
) -> Result<(Manifest, Vec<Problem>), Vec<Problem>> {
    combine(
        &[(0, text.to_owned())],
        vec![env],
        Path::new(""),
        ManifestReport::new(vec!["arguments".to_owned()]),
    )
}

/// Merges `documents`, each with the index of its file. The first of the `variables` that defines a
/// name wins.
fn combine(
    documents: &[(usize, String)],
    variables: Vec<&BTreeMap<String, String>>,
    base: &Path,
    report: ManifestReport,
) -> Result<(Manifest, Vec<Problem>), Vec<Problem>> {
    let mut root = YamlNode::empty_map(SourcePosition { file: 0, line: 1 });
    for &(file, ref source) in documents {
        match document::parse(source, file) {
            Ok(node) => merge(&mut root, conform(node, &ROOT, "", &report)),
            Err(error) => report.problem(
                SourcePosition {
                    file,
                    line: error.line,
                },
                "",
                error.message,
            ),
        }
    }
    let own = own_variables();
    expand_all(&mut root, &[variables, vec![&own]].concat(), "", &report);
    let manifest = read_manifest(&Cursor::root(&root, &report), base);
    report.finish(manifest)
}

fn own_variables() -> BTreeMap<String, String> {
    let binary = std::env::current_exe().ok();
    binary
        .iter()
        .map(|path| (EXE_VARIABLE.to_owned(), path.display().to_string()))
        .collect()
}

fn read_env_file(file: &Path, report: &ManifestReport) -> BTreeMap<String, String> {
    let Some(source) = read_text(file, report) else {
        return BTreeMap::new();
    };
    let (variables, problems) = env_file::parse(&source, &file.display().to_string());
    problems
        .into_iter()
        .for_each(|problem| report.problem_of(problem));
    variables
}

fn read_text(file: &Path, report: &ManifestReport) -> Option<String> {
    let refuse = |message: String| {
        report.problem_of(Problem::new(file.display().to_string(), message));
        None
    };
    match fs::metadata(file) {
        Ok(metadata) if metadata.len() > FILE_BYTES_MAX => {
            return refuse(format!(
                "larger than {FILE_BYTES_MAX} bytes; check that this is the right file"
            ));
        }
        Ok(_) => {}
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return refuse(
                "there is no such file; create a manifest with `slimfaas local init`, or check --file and --env-file"
                    .to_owned(),
            );
        }
        Err(error) => return refuse(format!("cannot be read: {error}")),
    }
    match fs::read_to_string(file) {
        Ok(text) => Some(text),
        Err(error) => refuse(format!("cannot be read: {error}")),
    }
}

fn read_manifest(root: &Cursor<'_>, base: &Path) -> Manifest {
    root.child("schemaVersion").number(&(1..=1), 1);
    let name = read_name(&root.child("name"));
    let cluster = root.child("cluster");
    let state = root.child("state");
    let directory = state
        .child("directory")
        .text()
        .unwrap_or_else(|| format!(".slimfaas/{name}"));
    let persistent = state
        .child("mode")
        .choice(&[("persistent", true), ("ephemeral", false)])
        .unwrap_or(true);
    let manifest = Manifest {
        nodes: cluster.child("nodes").number(&(1..=3), 1),
        entrypoint_port: cluster.child("entrypointPort").number(&PORTS, 30020),
        node_http_port: cluster.child("nodeHttpPortBase").number(&PORTS, 30021),
        raft_port: cluster.child("raftPortBase").number(&PORTS, 3262),
        log_level: read_log_level(&cluster.child("nodeLogLevel")),
        allowed_hosts: read_names(&cluster.child("allowedHosts"), env::hosts).unwrap_or_default(),
        allowed_origins: read_names(&cluster.child("allowedOrigins"), env::origins),
        process_ports: read_pool(&root.child("processPorts")),
        state: StateOptions {
            persistent,
            directory: base.join(directory),
        },
        functions: read_functions(&root.child("functions"), base),
        processes: read_processes(&root.child("processes"), base),
        jobs: read_jobs(&root.child("jobs"), base),
        name,
    };
    check_ports(&manifest, root);
    check_dependencies(&manifest, &root.child("functions"));
    manifest
}

fn read_name(cursor: &Cursor<'_>) -> String {
    let name = cursor.text().unwrap_or_else(|| "slimfaas-local".to_owned());
    if !is_process_name(&name.to_ascii_lowercase()) {
        cursor
            .problem("letters, digits, `_`, `.` and `-`, at most 63, the first a letter or digit");
    }
    name
}

/// Translates the log level names of SlimFaas (.NET) to filters.
fn read_log_level(cursor: &Cursor<'_>) -> Option<&'static str> {
    cursor.choice(&[
        ("Trace", "trace"),
        ("Debug", "debug"),
        ("Information", "info"),
        ("Warning", "warn"),
        ("Error", "error"),
        ("Critical", "error"),
        ("None", "off"),
    ])
}

/// Reads a list with the parser of the comma-separated option.
fn read_names<T>(cursor: &Cursor<'_>, read: fn(&str) -> Result<T, env::OptionError>) -> Option<T> {
    let texts = cursor.texts();
    if texts.is_empty() {
        return None;
    }
    read(&texts.join(","))
        .map_err(|error| cursor.problem(error.to_string()))
        .ok()
}

fn read_pool(cursor: &Cursor<'_>) -> RangeInclusive<u16> {
    // Lower ports need privileges.
    let allowed = 1024..=u16::MAX;
    let from = cursor.child("from").number(&allowed, 5000);
    let to = cursor.child("to").number(&allowed, 5999);
    if from > to {
        cursor.problem(format!("from ({from}) is above to ({to})"));
        return 5000..=5999;
    }
    from..=to
}

fn check_ports(manifest: &Manifest, root: &Cursor<'_>) {
    let cluster = root.child("cluster");
    let of_each_node =
        |key, base: u16| (0..manifest.nodes).map(move |node| (key, base.saturating_add(node)));
    let named: Vec<(&str, u16)> = std::iter::once(("entrypointPort", manifest.entrypoint_port))
        // The first gateway then has one port.
        .filter(|(_, port)| *port != manifest.node_http_port)
        .chain(of_each_node("nodeHttpPortBase", manifest.node_http_port))
        .chain(of_each_node("raftPortBase", manifest.raft_port))
        .collect();
    for (i, (key, port)) in named.iter().enumerate() {
        if let Some((other, _)) = named[..i].iter().find(|(_, taken)| taken == port) {
            cluster
                .child(key)
                .problem(format!("{port} is cluster.{other} already"));
        }
        if manifest.process_ports.contains(port) {
            cluster.child(key).problem(format!(
                "{port} is inside of processPorts; move one of them"
            ));
        }
    }
    let mut taken: BTreeMap<u16, String> = named
        .iter()
        .map(|(key, port)| (*port, format!("cluster.{key}")))
        .collect();
    for (name, process) in &manifest.processes {
        let ProcessPort::Fixed(port) = process.port else {
            continue;
        };
        if let Some(other) = taken.insert(port, format!("processes.{name}.port")) {
            root.child("processes")
                .child(name)
                .child("port")
                .problem(format!("{port} is {other} already"));
        }
    }
}

fn check_dependencies(manifest: &Manifest, functions: &Cursor<'_>) {
    let names: Vec<&str> = manifest.processes.keys().map(String::as_str).collect();
    for (name, entry) in &manifest.functions {
        for dependency in &entry.spec.depends_on {
            let cursor = functions
                .child(name)
                .child("annotations")
                .child("SlimFaas/DependsOn");
            match dependency {
                Dependency::Process(process) if !manifest.processes.contains_key(process) => {
                    let hint = suggest::did_you_mean(process, names.iter().copied());
                    cursor.problem(format!(
                        "there is no process {process:?} under processes{hint}"
                    ));
                }
                Dependency::Workload(other) if !manifest.functions.contains_key(other) => {
                    let hint =
                        suggest::did_you_mean(other, manifest.functions.keys().map(String::as_str));
                    cursor.warning(format!(
                        "there is no function {other:?}, so this one cannot start{hint}"
                    ));
                }
                Dependency::Process(_) | Dependency::Workload(_) => {}
            }
        }
    }
}

fn read_functions(cursor: &Cursor<'_>, base: &Path) -> BTreeMap<String, FunctionEntry> {
    let named = cursor.entries().into_iter();
    named
        .map(|(name, function)| {
            check_function_name(name, &function);
            (name.to_owned(), read_function(&function, base))
        })
        .collect()
}

fn read_function(cursor: &Cursor<'_>, base: &Path) -> FunctionEntry {
    let debug_url = cursor.child("debugUrl");
    let runs = match debug_url.text() {
        Some(url) => FunctionRuntime::External(read_debug_url(&debug_url, &url)),
        None => FunctionRuntime::Processes(read_launch(cursor, base)),
    };
    let written = cursor.child("annotations");
    let texts = written.text_map();
    if !annotations::is_function(&texts) {
        written.problem("SlimFaas/Function: \"true\" is required");
    }
    let (spec, problems) = annotations::parse(&texts);
    for problem in &problems {
        written.child(&problem.key).warning(problem.message.clone());
    }
    FunctionEntry {
        watch: read_watch(&cursor.child("watch"), &runs),
        runs,
        spec: Arc::new(spec),
        problems: problems.into(),
        health: read_health(&cursor.child("health")),
        shutdown: read_shutdown(&cursor.child("shutdown")),
    }
}

fn read_watch(cursor: &Cursor<'_>, runs: &FunctionRuntime) -> Vec<WatchPattern> {
    let FunctionRuntime::Processes(launch) = runs else {
        return Vec::new();
    };
    let parse = |text: &String| {
        WatchPattern::parse(&launch.directory, text)
            .map_err(|error| cursor.problem(error))
            .ok()
    };
    cursor.texts().iter().filter_map(parse).collect()
}

fn read_launch(cursor: &Cursor<'_>, base: &Path) -> Launch {
    let directory = cursor.child("workingDirectory");
    let path = base.join(directory.text().unwrap_or_else(|| ".".to_owned()));
    // Otherwise a relative command would depend on the caller's directory.
    let path = std::path::absolute(&path).unwrap_or(path);
    if !path.is_dir() {
        directory.problem("there is no such directory; it is relative to the first manifest file");
    }
    let environment = cursor.child("environment");
    for (name, entry) in environment.entries() {
        if name.is_empty() || name.contains(['=', '\0']) {
            entry.problem("not the name of an environment variable");
        }
    }
    Launch {
        command: cursor.child("command").command(),
        directory: path,
        environment: environment.text_map(),
    }
}

fn read_debug_url(cursor: &Cursor<'_>, url: &str) -> Address {
    let uri: Option<http::Uri> = url.parse().ok();
    let is_ours =
        |uri: &http::Uri| uri.scheme_str() == Some("http") && matches!(uri.path(), "" | "/");
    let address = uri.filter(is_ours).and_then(|uri| {
        let host = uri
            .host()?
            .trim_start_matches('[')
            .trim_end_matches(']')
            .to_owned();
        let port = uri.port_u16()?;
        Some(match host.parse() {
            Ok(ip) => Address::Socket(std::net::SocketAddr::new(ip, port)),
            Err(_) => Address::Host(host.into(), port),
        })
    });
    address.unwrap_or_else(|| {
        cursor.problem(
            "must be an absolute http URL with a port and no path, such as http://localhost:5005",
        );
        Address::Host("localhost".into(), 1)
    })
}

/// Allowed range of durations, in seconds: up to a day.
const SECONDS: RangeInclusive<u64> = 1..=86_400;

fn read_seconds(cursor: &Cursor<'_>, default: u64) -> Duration {
    Duration::from_secs(cursor.number(&SECONDS, default))
}

fn read_health(cursor: &Cursor<'_>) -> Health {
    Health {
        path: cursor
            .is_present()
            .then(|| cursor.child("path").url_path("/health")),
        period: read_seconds(&cursor.child("periodSeconds"), 1),
        timeout: read_seconds(&cursor.child("timeoutSeconds"), 2),
        startup_timeout: read_seconds(&cursor.child("startupTimeoutSeconds"), 120),
    }
}

fn read_shutdown(cursor: &Cursor<'_>) -> Option<Shutdown> {
    cursor.is_present().then(|| Shutdown {
        path: cursor.child("path").url_path("/shutdown"),
        timeout: read_seconds(&cursor.child("timeoutSeconds"), 5),
    })
}

fn read_processes(cursor: &Cursor<'_>, base: &Path) -> BTreeMap<String, ProcessEntry> {
    let named = cursor.entries().into_iter();
    named
        .map(|(name, process)| {
            if !is_process_name(name) {
                process.problem(
                    "process names consist of lower-case letters, digits, `_`, `.` and `-`, at most 63, and start with a letter or digit",
                );
            }
            (name.to_owned(), read_process(&process, base))
        })
        .collect()
}

fn read_process(cursor: &Cursor<'_>, base: &Path) -> ProcessEntry {
    let port = cursor.child("port");
    let policies = [
        ("always", ProcessRestart::Always),
        ("onFailure", ProcessRestart::OnFailure),
        ("never", ProcessRestart::Never),
    ];
    ProcessEntry {
        launch: read_launch(cursor, base),
        port: match port.text() {
            None => ProcessPort::Absent,
            Some(text) if text.eq_ignore_ascii_case("auto") => ProcessPort::Auto,
            Some(text) => text.parse().ok().filter(|port| PORTS.contains(port)).map_or_else(
                || {
                    port.problem("must be `auto` or a port from 1 to 65535; leave it out for a process without a port");
                    ProcessPort::Absent
                },
                ProcessPort::Fixed,
            ),
        },
        restart: cursor.child("restartPolicy").choice(&policies).unwrap_or(ProcessRestart::Always),
    }
}

fn read_jobs(cursor: &Cursor<'_>, base: &Path) -> BTreeMap<String, JobEntry> {
    let named = cursor.entries().into_iter();
    named
        .map(|(name, job)| {
            if !jobs::is_name(name) {
                job.problem("jobs are named by 3 to 30 lower-case letters, digits, `_` and `-`");
            }
            (name.to_owned(), read_job(name, &job, base))
        })
        .collect()
}

fn read_job(name: &str, cursor: &Cursor<'_>, base: &Path) -> JobEntry {
    let policies = [
        ("Never", job::RestartPolicy::Never),
        ("OnFailure", job::RestartPolicy::OnFailure),
    ];
    let mut spec = JobSpec {
        ttl_seconds: cursor
            .child("ttlSecondsAfterFinished")
            .number(&(0..=u32::MAX), 60),
        backoff_limit: cursor.child("backoffLimit").number(&(0..=u32::MAX), 1),
        restart_policy: cursor
            .child("restartPolicy")
            .choice(&policies)
            .unwrap_or_default(),
        // The local mode does not enforce them.
        resources: job::Resources::default(),
        ..JobSpec::default()
    };
    let written = cursor.child("annotations");
    let texts = written.text_map();
    if !jobs::is_job(&texts) {
        written.problem("SlimFaas/Job: \"true\" is required");
    }
    let problems = jobs::annotate(name, &mut spec, &texts);
    for problem in &problems {
        written.child(&problem.key).warning(problem.message.clone());
    }
    let launch = read_launch(cursor, base);
    spec.last_option = job::last_option(&launch.command);
    JobEntry {
        launch,
        spec: Arc::new(spec),
        problems: problems.into(),
    }
}

fn check_function_name(name: &str, cursor: &Cursor<'_>) {
    let letters = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || matches!(b, b'_' | b'-');
    if !(3..=63).contains(&name.len()) || !name.bytes().all(letters) {
        cursor.problem("functions are named by 3 to 63 lower-case letters, digits, `_` and `-`");
    }
}

fn is_process_name(name: &str) -> bool {
    let first = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let rest = |b: u8| first(b) || matches!(b, b'_' | b'.' | b'-');
    (1..=63).contains(&name.len())
        && name.bytes().next().is_some_and(first)
        && name.bytes().all(rest)
}

#[cfg(test)]
mod tests;
