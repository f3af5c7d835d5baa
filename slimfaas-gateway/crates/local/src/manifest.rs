//! Reads `slimfaas.local.yaml` into a [`Manifest`] and reports all problems at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use slimfaas_config::{CorsOrigins, annotations, env, jobs, suggest};
use slimfaas_model::job::{self, JobSpec};
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::{Dependency, FunctionSpec};
use slimfaas_model::visibility::ALL_WORKLOADS;
use slimfaas_registry::view::Address;

use crate::document::{self, ManifestReport, SourcePosition, YamlError, YamlNode};
use crate::env_file;
use crate::expand::expand_all;
use crate::reading::Cursor;
use crate::schema::{ROOT, conform, merge};
use crate::starter::STATE_VARIABLE;
use crate::watch::WatchPattern;

/// File name of the manifest if the command line names none.
pub const DEFAULT_FILE: &str = "slimfaas.local.yaml";

/// Variable with the path of the running binary, which includes the example function.
const EXE_VARIABLE: &str = "SLIMFAAS_EXE";

/// The file that marks a state directory.
pub(crate) const STATE_MARKER: &str = ".slimfaas-local.json";

/// Maximum size of a file, in bytes; protects against a wrong `-f`.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// Path of the manifest's top level in problem reports.
const ROOT_PATH: &str = "";

const DEFAULT_NODE_COUNT: u16 = 1;
const DEFAULT_ENTRYPOINT_PORT: u16 = 30020;
const DEFAULT_NODE_HTTP_PORT: u16 = 30021;
const DEFAULT_RAFT_PORT: u16 = 3262;
const DEFAULT_POOL: RangeInclusive<u16> = 5000..=5999;

/// Allowed numbers of gateways.
const ALLOWED_NODE_COUNTS: RangeInclusive<u16> = 1..=3;

const SCHEMA_VERSION: u32 = 1;

const PROCESS_RESTARTS: &[(&str, ProcessRestart)] = &[
    ("always", ProcessRestart::Always),
    ("onFailure", ProcessRestart::OnFailure),
    ("never", ProcessRestart::Never),
];
const JOB_RESTARTS: &[(&str, job::RestartPolicy)] = &[
    ("Never", job::RestartPolicy::Never),
    ("OnFailure", job::RestartPolicy::OnFailure),
];

/// The arguments with which [`load`] reads the manifest again.
pub struct ManifestReload {
    /// The manifest's files.
    pub files: Vec<PathBuf>,
    /// Files with variables.
    pub env_files: Vec<PathBuf>,
    /// The process environment.
    pub env: BTreeMap<String, String>,
    /// Receives each manifest that was applied.
    pub applied: Box<dyn Fn(&Manifest) + Send + Sync>,
}

/// A valid manifest, as run by `slimfaas local up`.
#[derive(Clone, Debug, PartialEq)]
pub struct Manifest {
    /// Name of the manifest, which is also the default name of its state directory.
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

impl Manifest {
    /// Returns the number of jobs.
    pub fn job_count(&self) -> usize {
        self.jobs.len()
    }

    /// Returns the name of a function or a process whose working directory contains `path`.
    pub fn process_that_could_serve(&self, path: &Path) -> Option<&str> {
        let path = path.canonicalize().ok()?;

        let functions = self
            .functions
            .iter()
            .filter_map(|(name, entry)| match &entry.runtime {
                FunctionRuntime::Processes(launch) => Some((name, launch)),
                FunctionRuntime::External(_) => None,
            });
        let processes = self
            .processes
            .iter()
            .map(|(name, entry)| (name, &entry.launch));

        let (name, _) = functions.chain(processes).find(|(_, launch)| {
            let directory = launch.directory.canonicalize();
            directory.is_ok_and(|directory| path.starts_with(directory))
        })?;
        Some(name)
    }
}

/// The `state` section of a manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateOptions {
    /// The directory is kept between runs of `up`.
    pub persistent: bool,
    /// Path of the state directory, resolved against the first manifest file.
    pub directory: PathBuf,
    /// The default directory, if `directory` is one that an earlier version created in the project.
    pub destination: Option<PathBuf>,
}

/// An entry of the `functions` section.
#[derive(Clone, Debug, PartialEq)]
pub struct FunctionEntry {
    pub(crate) runtime: FunctionRuntime,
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
        self.runtime == other.runtime
            && self.health == other.health
            && self.shutdown == other.shutdown
            && self.spec.trust == other.spec.trust
            && self.spec.protocol == other.spec.protocol
            && self.spec.freeze_for.is_some() == other.spec.freeze_for.is_some()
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

impl Launch {
    pub(crate) fn binary(&self) -> &str {
        &self.command[0]
    }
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
    let names = files.iter().map(|file| file.display().to_string());
    let report = ManifestReport::new(names.collect());

    let sources: Vec<_> = files.iter().map(|file| read_text(file, &report)).collect();
    let file_variables: Vec<_> = env_files
        .iter()
        .map(|file| read_env_file(file, &report))
        .collect();

    let mut layers = vec![env];
    layers.extend(file_variables.iter().rev());

    let base = files.first().and_then(|file| file.parent());
    combine(&sources, &layers, base.unwrap_or(Path::new("")), report)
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
    let report = ManifestReport::new(vec!["arguments".to_owned()]);
    combine(&[Some(text.to_owned())], &[env], Path::new(""), report)
}

/// Merges the YAML `sources` in order, expands their variables, and reads the manifest from the
/// result. The first of the `variables` that defines a name wins. A source is `None` if its file
/// was unreadable. Returns the manifest with its warnings, or the problems that invalidate it.
fn combine(
    sources: &[Option<String>],
    variables: &[&BTreeMap<String, String>],
    base: &Path,
    report: ManifestReport,
) -> Result<(Manifest, Vec<Problem>), Vec<Problem>> {
    let start_of_first_file = SourcePosition { file: 0, line: 1 };
    let mut root = YamlNode::empty_map(start_of_first_file);
    for (file, source) in sources.iter().enumerate() {
        // An unreadable file has been reported. It keeps its index, by which messages name files.
        let Some(source) = source else {
            continue;
        };
        match document::parse(source, file) {
            Ok(node) => {
                let checked_node = conform(node, &ROOT, ROOT_PATH, &report);
                merge(&mut root, checked_node);
            }
            Err(YamlError { line, kind }) => {
                report.problem(SourcePosition { file, line }, ROOT_PATH, kind.to_string());
            }
        }
    }

    let built_in = built_in_variables();
    let mut layers = variables.to_vec();
    layers.push(&built_in);
    expand_all(&mut root, &layers, ROOT_PATH, &report);

    let state_home = layers.iter().find_map(|layer| layer.get(STATE_VARIABLE));
    let root = Cursor::root(&root, &report);
    let manifest = read_manifest(&root, base, state_home.map(String::as_str));
    report.finish(manifest)
}

fn built_in_variables() -> BTreeMap<String, String> {
    match std::env::current_exe() {
        Ok(binary) => BTreeMap::from([(EXE_VARIABLE.to_owned(), binary.display().to_string())]),
        Err(_) => BTreeMap::new(),
    }
}

fn read_env_file(file: &Path, report: &ManifestReport) -> BTreeMap<String, String> {
    let Some(source) = read_text(file, report) else {
        return BTreeMap::new();
    };

    let (variables, problems) = env_file::parse(&source, &file.display().to_string());
    for problem in problems {
        report.problem_of(problem);
    }
    variables
}

#[derive(Debug, thiserror::Error)]
enum ManifestFileError {
    #[error("larger than {FILE_BYTES_MAX} bytes; check that this is the right file")]
    TooLarge,
    #[error(
        "there is no such file; create a manifest with `slimfaas local init`, or check --file \
         and --env-file"
    )]
    NotFound,
    #[error("cannot be read: {0}")]
    Io(io::Error),
}

fn read_text(file: &Path, report: &ManifestReport) -> Option<String> {
    match read_small_file(file) {
        Ok(text) => Some(text),
        Err(error) => {
            report.problem_of(Problem::new(file.display().to_string(), error.to_string()));
            None
        }
    }
}

fn read_small_file(file: &Path) -> Result<String, ManifestFileError> {
    match fs::metadata(file) {
        Ok(metadata) if metadata.len() > FILE_BYTES_MAX => Err(ManifestFileError::TooLarge),
        Ok(_) => fs::read_to_string(file).map_err(ManifestFileError::Io),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(ManifestFileError::NotFound),
        Err(error) => Err(ManifestFileError::Io(error)),
    }
}

/// Reports an unsupported schema version.
fn check_schema_version(cursor: &Cursor<'_>) {
    let supported = SCHEMA_VERSION..=SCHEMA_VERSION;
    cursor.number(&supported, SCHEMA_VERSION);
}

/// Reads all sections, and checks them against each other. Invalid values are reported through the
/// cursor and replaced by defaults, so that one pass finds every problem.
fn read_manifest(root: &Cursor<'_>, base: &Path, state_home: Option<&str>) -> Manifest {
    check_schema_version(&root.child("schemaVersion"));

    let name = read_name(&root.child("name"));
    let state = read_state(&root.child("state"), &name, base, state_home);
    let cluster = root.child("cluster");
    let mut manifest = Manifest {
        name,
        state,
        nodes: cluster
            .child("nodes")
            .number(&ALLOWED_NODE_COUNTS, DEFAULT_NODE_COUNT),
        entrypoint_port: read_port(&cluster.child("entrypointPort"), DEFAULT_ENTRYPOINT_PORT),
        node_http_port: read_port(&cluster.child("nodeHttpPortBase"), DEFAULT_NODE_HTTP_PORT),
        raft_port: read_port(&cluster.child("raftPortBase"), DEFAULT_RAFT_PORT),
        log_level: read_log_level(&cluster.child("nodeLogLevel")),
        allowed_hosts: read_names(&cluster.child("allowedHosts"), env::hosts).unwrap_or_default(),
        allowed_origins: read_names(&cluster.child("allowedOrigins"), env::origins),
        process_ports: read_pool(&root.child("processPorts")),
        functions: read_named(&root.child("functions"), base, read_function),
        processes: read_named(&root.child("processes"), base, read_process),
        jobs: read_named(&root.child("jobs"), base, read_job),
    };

    check_gateway_ports(&manifest, &cluster);
    check_process_ports(&manifest, &root.child("processes"));
    check_dependencies(&manifest, &root.child("functions"));
    check_exclusions(&mut manifest, &root.child("functions"));
    manifest
}

fn read_port(cursor: &Cursor<'_>, default: u16) -> u16 {
    cursor.number(&PORTS, default)
}

/// Reads the `state` section. `state_home` is the value of [`STATE_VARIABLE`].
fn read_state(
    cursor: &Cursor<'_>,
    name: &str,
    base: &Path,
    state_home: Option<&str>,
) -> StateOptions {
    let modes = [("persistent", true), ("ephemeral", false)];
    let persistent = cursor.child("mode").choice(&modes).unwrap_or(true);

    let in_project = base.join(".slimfaas").join(name);
    // Beside the directory of `local run`, whose `--clean` would delete a subdirectory.
    let default =
        state_home.map(|home| base.join(format!("{}.{name}", home.trim_end_matches('/'))));

    let (directory, destination) = match (cursor.child("directory").text(), default) {
        (Some(chosen), _) => (base.join(chosen), None),
        (None, Some(default)) if in_project.join(STATE_MARKER).is_file() => {
            (in_project, Some(default))
        }
        (None, Some(default)) => (default, None),
        (None, None) => (in_project, None),
    };
    StateOptions {
        persistent,
        directory,
        destination,
    }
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

    match read(&texts.join(",")) {
        Ok(value) => Some(value),
        Err(error) => {
            cursor.problem(cursor.without_variables(error.to_string()));
            None
        }
    }
}

fn read_pool(cursor: &Cursor<'_>) -> RangeInclusive<u16> {
    // Lower ports need privileges.
    let allowed = 1024..=u16::MAX;
    let from = cursor.child("from").number(&allowed, *DEFAULT_POOL.start());
    let to = cursor.child("to").number(&allowed, *DEFAULT_POOL.end());

    if from > to {
        cursor.problem(format!("from ({from}) is above to ({to})"));
        return DEFAULT_POOL;
    }
    from..=to
}

/// Lists the ports of all gateways, each with the key below `cluster` that sets it.
fn gateway_ports(manifest: &Manifest) -> Vec<(&'static str, u16)> {
    let mut ports = Vec::new();
    // The entry point may be the first gateway's own port.
    if manifest.entrypoint_port != manifest.node_http_port {
        ports.push(("entrypointPort", manifest.entrypoint_port));
    }

    let bases = [
        ("nodeHttpPortBase", manifest.node_http_port),
        ("raftPortBase", manifest.raft_port),
    ];
    for (key, base) in bases {
        for node in 0..manifest.nodes {
            ports.push((key, base.saturating_add(node)));
        }
    }
    ports
}

fn check_gateway_ports(manifest: &Manifest, cluster: &Cursor<'_>) {
    let mut owners = BTreeMap::new();
    for (key, port) in gateway_ports(manifest) {
        let cursor = cluster.child(key);
        if let Some(owner) = owners.get(&port) {
            cursor.problem(format!("{port} is cluster.{owner} already"));
        } else {
            owners.insert(port, key);
        }

        if manifest.process_ports.contains(&port) {
            cursor.problem(format!(
                "{port} is inside of processPorts; move one of them"
            ));
        }
    }
}

fn check_process_ports(manifest: &Manifest, processes: &Cursor<'_>) {
    let mut owners: BTreeMap<u16, String> = gateway_ports(manifest)
        .into_iter()
        .map(|(key, port)| (port, format!("cluster.{key}")))
        .collect();

    for (name, process) in &manifest.processes {
        let ProcessPort::Fixed(port) = process.port else {
            continue;
        };
        if let Some(owner) = owners.get(&port) {
            let cursor = processes.child(name).child("port");
            cursor.problem(format!("{port} is {owner} already"));
        }
        owners.insert(port, format!("processes.{name}.port"));
    }
}

fn check_dependencies(manifest: &Manifest, functions: &Cursor<'_>) {
    for (name, entry) in &manifest.functions {
        let annotations = functions.child(name).child("annotations");
        let cursor = annotations.child("SlimFaas/DependsOn");
        for dependency in &entry.spec.depends_on {
            check_dependency(manifest, dependency, &cursor);
        }
    }
}

fn check_dependency(manifest: &Manifest, dependency: &Dependency, cursor: &Cursor<'_>) {
    match dependency {
        Dependency::Process(name) if !manifest.processes.contains_key(name) => {
            let hint = suggest::did_you_mean(name, manifest.processes.keys().map(String::as_str));
            cursor.problem(format!(
                "there is no process {name:?} under processes{hint}"
            ));
        }
        Dependency::Workload(name) if !manifest.functions.contains_key(name) => {
            let hint = suggest::did_you_mean(name, manifest.functions.keys().map(String::as_str));
            cursor.warning(format!(
                "there is no function {name:?}, so this one cannot start{hint}"
            ));
        }
        Dependency::Process(_) | Dependency::Workload(_) => {}
    }
}

/// Reports the excluded callers that the manifest does not define, also in the function's status.
fn check_exclusions(manifest: &mut Manifest, functions: &Cursor<'_>) {
    let mut known = BTreeSet::from([ALL_WORKLOADS.to_owned()]);
    let names = manifest.functions.keys().chain(manifest.processes.keys());
    for name in names.chain(manifest.jobs.keys()) {
        known.insert(annotations::caller_name(name).into_owned());
    }

    for (name, entry) in &mut manifest.functions {
        let unmatched = entry.spec.excluded_callers.difference(&known);
        let problems = unmatched
            .map(|name| annotations::unmatched_exclusion(name, "a function, a process or a job"))
            .collect();

        let section = functions.child(name).child("annotations");
        let added = warn_about_annotations(&section, problems);
        entry.problems = entry.problems.iter().cloned().chain(added).collect();
    }
}

/// Reads a section whose entries the user names.
fn read_named<T>(
    section: &Cursor<'_>,
    base: &Path,
    read: fn(&str, &Cursor<'_>, &Path) -> T,
) -> BTreeMap<String, T> {
    section
        .entries()
        .into_iter()
        .map(|(name, entry)| (name.to_owned(), read(name, &entry, base)))
        .collect()
}

/// Reports invalid annotations as warnings: as on Kubernetes, they prevent nothing from running.
/// Returns the problems without the values of variables.
fn warn_about_annotations(section: &Cursor<'_>, problems: Vec<Problem>) -> Vec<Problem> {
    let mut reported = Vec::new();
    for Problem { key, message } in problems {
        let cursor = section.child(&key);
        let message = cursor.without_variables(message);
        cursor.warning(&message);
        reported.push(Problem { key, message });
    }
    reported
}

/// Reads one entry of `functions`, and reports its problems through `cursor`. Paths are relative to
/// `base`.
fn read_function(name: &str, cursor: &Cursor<'_>, base: &Path) -> FunctionEntry {
    if !is_function_name(name) {
        cursor.problem("functions are named by 3 to 63 lower-case letters, digits, `_` and `-`");
    }

    // With a `debugUrl` the developer runs the server, so no command is needed.
    let debug_url = cursor.child("debugUrl");
    let runtime = match debug_url.text() {
        Some(url) => FunctionRuntime::External(read_debug_url(&debug_url, &url)),
        None => FunctionRuntime::Processes(read_launch(cursor, base)),
    };

    let annotations_cursor = cursor.child("annotations");
    let annotation_texts = annotations_cursor.text_map();
    if !annotations::is_function(&annotation_texts) {
        annotations_cursor.problem("SlimFaas/Function: \"true\" is required");
    }
    let (spec, problems) = annotations::parse(&annotation_texts);
    let problems = warn_about_annotations(&annotations_cursor, problems);

    FunctionEntry {
        watch: read_watch(&cursor.child("watch"), &runtime),
        runtime,
        spec: Arc::new(spec),
        problems: problems.into(),
        health: read_health(&cursor.child("health")),
        shutdown: read_shutdown(&cursor.child("shutdown")),
    }
}

fn read_watch(cursor: &Cursor<'_>, runtime: &FunctionRuntime) -> Vec<WatchPattern> {
    let FunctionRuntime::Processes(launch) = runtime else {
        return Vec::new();
    };

    let mut patterns = Vec::new();
    for text in cursor.texts() {
        match WatchPattern::parse(&launch.directory, &text) {
            Ok(pattern) => patterns.push(pattern),
            Err(error) => cursor.problem(error.to_string()),
        }
    }
    patterns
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
    if let Some(address) = debug_address(url) {
        return address;
    }

    cursor.problem(
        "must be an absolute http URL with a port and no path, such as http://localhost:5005",
    );
    // Never used, since the manifest is invalid.
    Address::Host("localhost".into(), 1)
}

fn debug_address(url: &str) -> Option<Address> {
    let uri: http::Uri = url.parse().ok()?;
    if uri.scheme_str() != Some("http") || !matches!(uri.path(), "" | "/") {
        return None;
    }

    let host = uri.host()?.trim_matches(['[', ']']);
    let port = uri.port_u16()?;
    match host.parse() {
        Ok(ip) => Some(Address::Socket(SocketAddr::new(ip, port))),
        Err(_) => Some(Address::Host(host.into(), port)),
    }
}

/// Allowed range of durations, in seconds: up to a day.
const SECONDS: RangeInclusive<u64> = 1..=86_400;

fn read_seconds(cursor: &Cursor<'_>, default: u64) -> Duration {
    Duration::from_secs(cursor.number(&SECONDS, default))
}

fn read_health(cursor: &Cursor<'_>) -> Health {
    let path = if cursor.is_present() {
        Some(cursor.child("path").url_path("/health"))
    } else {
        None
    };

    Health {
        path,
        period: read_seconds(&cursor.child("periodSeconds"), 1),
        timeout: read_seconds(&cursor.child("timeoutSeconds"), 2),
        startup_timeout: read_seconds(&cursor.child("startupTimeoutSeconds"), 120),
    }
}

fn read_shutdown(cursor: &Cursor<'_>) -> Option<Shutdown> {
    if !cursor.is_present() {
        return None;
    }

    Some(Shutdown {
        path: cursor.child("path").url_path("/shutdown"),
        timeout: read_seconds(&cursor.child("timeoutSeconds"), 5),
    })
}

fn read_process(name: &str, cursor: &Cursor<'_>, base: &Path) -> ProcessEntry {
    if !is_process_name(name) {
        cursor.problem(
            "process names consist of lower-case letters, digits, `_`, `.` and `-`, at most 63, \
             and start with a letter or digit",
        );
    }

    let launch = read_launch(cursor, base);
    let port = read_process_port(&cursor.child("port"));
    let restart = cursor.child("restartPolicy").choice(PROCESS_RESTARTS);
    ProcessEntry {
        launch,
        port,
        restart: restart.unwrap_or(ProcessRestart::Always),
    }
}

fn read_process_port(cursor: &Cursor<'_>) -> ProcessPort {
    let Some(text) = cursor.text() else {
        return ProcessPort::Absent;
    };
    if text.eq_ignore_ascii_case("auto") {
        return ProcessPort::Auto;
    }
    if let Ok(port) = text.parse()
        && PORTS.contains(&port)
    {
        return ProcessPort::Fixed(port);
    }

    cursor.problem(
        "must be `auto` or a port from 1 to 65535; leave it out for a process without a port",
    );
    ProcessPort::Absent
}

/// Reads the settings that a job on Kubernetes has in its Job template.
fn read_job_template(cursor: &Cursor<'_>) -> JobSpec {
    let defaults = JobSpec::default();
    let any_number = 0..=u32::MAX;
    let ttl = cursor.child("ttlSecondsAfterFinished");
    let backoff_limit = cursor.child("backoffLimit");
    let restart_policy = cursor.child("restartPolicy");

    JobSpec {
        ttl_seconds: ttl.number(&any_number, defaults.ttl_seconds),
        backoff_limit: backoff_limit.number(&any_number, defaults.backoff_limit),
        restart_policy: restart_policy.choice(JOB_RESTARTS).unwrap_or_default(),
        // The local mode does not enforce resources.
        resources: job::Resources::default(),
        ..defaults
    }
}

fn read_job(name: &str, cursor: &Cursor<'_>, base: &Path) -> JobEntry {
    if !jobs::is_name(name) {
        cursor.problem("jobs are named by 3 to 30 lower-case letters, digits, `_` and `-`");
    }
    let mut spec = read_job_template(cursor);

    let section = cursor.child("annotations");
    let texts = section.text_map();
    if !jobs::is_job(&texts) {
        section.problem("SlimFaas/Job: \"true\" is required");
    }
    let problems = jobs::annotate(name, &mut spec, &texts);
    let problems = warn_about_annotations(&section, problems);

    let launch = read_launch(cursor, base);
    spec.last_option = job::last_option(&launch.command);
    JobEntry {
        launch,
        spec: Arc::new(spec),
        problems: problems.into(),
    }
}

fn is_function_name(name: &str) -> bool {
    (3..=63).contains(&name.len()) && name.bytes().all(is_name_byte)
}

fn is_process_name(name: &str) -> bool {
    name.len() <= 63
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| is_name_byte(byte) || byte == b'.')
}

fn is_name_byte(byte: u8) -> bool {
    matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-')
}

#[cfg(test)]
mod tests;
