//! Turns the keys of a manifest into a [`Manifest`]: applies the defaults, resolves paths, parses
//! annotations, and checks the sections against each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_config::{annotations, env, jobs, suggest};
use slimfaas_model::access::visibility::ALL_WORKLOADS;
use slimfaas_model::job::{self, JobSpec};
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::Dependency;
use slimfaas_registry::view::Address;

use super::report::{ManifestReport, child_key};
use super::schema::{
    Bounded, FunctionKeys, HealthKeys, JobKeys, LaunchKeys, ManifestKeys, PoolKeys, ProcessKeys,
    SecondsUpToDay, ShutdownKeys, StateKeys, StateMode,
};
use super::{
    FunctionEntry, FunctionRuntime, Health, JobEntry, Launch, Manifest, ProcessEntry, ProcessPort,
    Shutdown, StateOptions,
};
use crate::watch::WatchPattern;

const DEFAULT_NODE_COUNT: u16 = 1;
const DEFAULT_ENTRYPOINT_PORT: u16 = 30020;
const DEFAULT_NODE_HTTP_PORT: u16 = 30021;
const DEFAULT_RAFT_PORT: u16 = 3262;
const DEFAULT_POOL: RangeInclusive<u16> = 5000..=5999;

/// Returns the manifest, which is valid only if no problem is reported. Paths are relative to
/// `base`, and `state_home` is the value of `SLIMFAAS_STATE`.
pub(super) fn resolve(
    keys: ManifestKeys,
    base: &Path,
    state_home: Option<&str>,
    report: &mut ManifestReport,
) -> Manifest {
    let name = keys.name.unwrap_or_else(|| "slimfaas-local".to_owned());
    if !is_process_name(&name.to_ascii_lowercase()) {
        report.problem(
            "name",
            "letters, digits, `_`, `.` and `-`, at most 63, the first a letter or digit",
        );
    }

    let cluster = keys.cluster;
    let hosts = read_names(
        "cluster.allowedHosts",
        &cluster.allowed_hosts,
        env::hosts,
        report,
    );
    let origins = read_names(
        "cluster.allowedOrigins",
        &cluster.allowed_origins,
        env::origins,
        report,
    );
    let mut manifest = Manifest {
        state: read_state(keys.state, &name, base, state_home),
        name,
        nodes: cluster.nodes.map_or(DEFAULT_NODE_COUNT, Bounded::get),
        entrypoint_port: cluster
            .entrypoint_port
            .map_or(DEFAULT_ENTRYPOINT_PORT, Bounded::get),
        node_http_port: cluster
            .node_http_port_base
            .map_or(DEFAULT_NODE_HTTP_PORT, Bounded::get),
        raft_port: cluster
            .raft_port_base
            .map_or(DEFAULT_RAFT_PORT, Bounded::get),
        log_level: cluster.node_log_level,
        allowed_hosts: hosts.unwrap_or_default(),
        allowed_origins: origins,
        process_ports: read_pool(&keys.process_ports, report),
        functions: read_named(keys.functions, base, read_function, report),
        processes: read_named(keys.processes, base, read_process, report),
        jobs: read_named(keys.jobs, base, read_job, report),
    };

    check_ports(&manifest, report);
    check_dependencies(&manifest, report);
    check_exclusions(&mut manifest, report);
    manifest
}

fn read_state(keys: StateKeys, name: &str, base: &Path, state_home: Option<&str>) -> StateOptions {
    let in_project = base.join(".slimfaas").join(name);
    // Beside the directory of `local run`, whose `--clean` would delete a subdirectory.
    let default =
        state_home.map(|home| base.join(format!("{}.{name}", home.trim_end_matches('/'))));

    let directory = match keys.directory {
        Some(chosen) => base.join(chosen),
        None => default.unwrap_or(in_project),
    };
    StateOptions {
        persistent: keys.mode == StateMode::Persistent,
        directory,
    }
}

/// Reads a list with the parser of the comma-separated option.
fn read_names<T>(
    key: &str,
    names: &[String],
    read: fn(&str) -> Result<T, env::OptionError>,
    report: &mut ManifestReport,
) -> Option<T> {
    if names.is_empty() {
        return None;
    }

    match read(&names.join(",")) {
        Ok(value) => Some(value),
        Err(error) => {
            report.problem(key, report.without_variables(key, error.to_string()));
            None
        }
    }
}

fn read_pool(keys: &PoolKeys, report: &mut ManifestReport) -> RangeInclusive<u16> {
    let from = keys.from.map_or(*DEFAULT_POOL.start(), Bounded::get);
    let to = keys.to.map_or(*DEFAULT_POOL.end(), Bounded::get);
    if from > to {
        report.problem("processPorts", format!("from ({from}) is above to ({to})"));
    }
    from..=to
}

/// Lists the ports of all gateways, each with the key that sets it.
fn gateway_ports(manifest: &Manifest) -> Vec<(String, u16)> {
    let mut ports = Vec::new();
    // The entry point may be the first gateway's own port.
    if manifest.entrypoint_port != manifest.node_http_port {
        ports.push((
            "cluster.entrypointPort".to_owned(),
            manifest.entrypoint_port,
        ));
    }

    let bases = [
        ("nodeHttpPortBase", manifest.node_http_port),
        ("raftPortBase", manifest.raft_port),
    ];
    for (key, base) in bases {
        for node in 0..manifest.nodes {
            ports.push((child_key("cluster", key), base.saturating_add(node)));
        }
    }
    ports
}

/// Reports ports that are used twice, and ports of gateways that are in the pool.
fn check_ports(manifest: &Manifest, report: &mut ManifestReport) {
    let mut ports = gateway_ports(manifest);
    for (key, port) in &ports {
        if manifest.process_ports.contains(port) {
            let message = format!("{port} is inside of processPorts; move one of them");
            report.problem(key, message);
        }
    }

    for (name, process) in &manifest.processes {
        if let ProcessPort::Fixed(port) = process.port {
            ports.push((format!("processes.{name}.port"), port));
        }
    }
    let mut owners = BTreeMap::new();
    for (key, port) in &ports {
        if let Some(owner) = owners.insert(port, key) {
            report.problem(key, format!("{port} is {owner} already"));
        }
    }
}

fn check_dependencies(manifest: &Manifest, report: &mut ManifestReport) {
    for (name, entry) in &manifest.functions {
        let key = format!("functions.{name}.annotations.SlimFaas/DependsOn");
        for dependency in &entry.spec.depends_on {
            check_dependency(manifest, dependency, &key, report);
        }
    }
}

fn check_dependency(
    manifest: &Manifest,
    dependency: &Dependency,
    key: &str,
    report: &mut ManifestReport,
) {
    match dependency {
        Dependency::Process(name) if !manifest.processes.contains_key(name) => {
            let hint = suggest::did_you_mean(name, manifest.processes.keys().map(String::as_str));
            report.problem(
                key,
                format!("there is no process {name:?} under processes{hint}"),
            );
        }
        Dependency::Workload(name) if !manifest.functions.contains_key(name) => {
            let hint = suggest::did_you_mean(name, manifest.functions.keys().map(String::as_str));
            report.warning(
                key,
                format!("there is no function {name:?}, so this one cannot start{hint}"),
            );
        }
        Dependency::Process(_) | Dependency::Workload(_) => {}
    }
}

/// Reports the excluded callers that the manifest does not define, also in the function's status.
fn check_exclusions(manifest: &mut Manifest, report: &mut ManifestReport) {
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

        let section = format!("functions.{name}.annotations");
        let added = warn_about_annotations(&section, problems, report);
        entry.problems = entry.problems.iter().cloned().chain(added).collect();
    }
}

/// Reads a section whose entries the user names.
fn read_named<Keys, Entry>(
    section: BTreeMap<String, Keys>,
    base: &Path,
    read: fn(&str, Keys, &Path, &mut ManifestReport) -> Entry,
    report: &mut ManifestReport,
) -> BTreeMap<String, Entry> {
    let mut entries = BTreeMap::new();
    for (name, keys) in section {
        let entry = read(&name, keys, base, report);
        entries.insert(name, entry);
    }
    entries
}

/// Reports invalid annotations as warnings: as on Kubernetes, they prevent nothing from running.
/// Returns the problems without the values of variables.
fn warn_about_annotations(
    section: &str,
    problems: Vec<Problem>,
    report: &mut ManifestReport,
) -> Vec<Problem> {
    let mut reported = Vec::new();
    for problem in problems {
        let key = child_key(section, &problem.key);
        let message = report.without_variables(&key, problem.message);
        report.warning(&key, &message);
        reported.push(Problem::new(problem.key, message));
    }
    reported
}

fn read_function(
    name: &str,
    keys: FunctionKeys,
    base: &Path,
    report: &mut ManifestReport,
) -> FunctionEntry {
    let key = child_key("functions", name);
    if !is_function_name(name) {
        report.problem(
            &key,
            "functions are named by 3 to 63 lower-case letters, digits, `_` and `-`",
        );
    }

    // With a `debugUrl` the developer runs the server, so no command is needed.
    let runtime = match keys.debug_url {
        Some(url) => FunctionRuntime::External(read_debug_url(&key, &url, report)),
        None => FunctionRuntime::Processes(read_launch(&key, keys.launch, base, report)),
    };

    let section = child_key(&key, "annotations");
    if !annotations::is_function(&keys.annotations) {
        report.problem(&section, "SlimFaas/Function: \"true\" is required");
    }
    let (spec, problems) = annotations::parse(&keys.annotations);

    FunctionEntry {
        watch: read_watch(&key, &keys.watch, &runtime, report),
        runtime,
        spec: Arc::new(spec),
        problems: warn_about_annotations(&section, problems, report).into(),
        health: read_health(keys.health),
        shutdown: keys.shutdown.map(read_shutdown),
    }
}

fn read_watch(
    parent: &str,
    texts: &[String],
    runtime: &FunctionRuntime,
    report: &mut ManifestReport,
) -> Vec<WatchPattern> {
    let FunctionRuntime::Processes(launch) = runtime else {
        return Vec::new();
    };

    let mut patterns = Vec::new();
    for text in texts {
        match WatchPattern::parse(&launch.directory, text) {
            Ok(pattern) => patterns.push(pattern),
            Err(error) => report.problem(&child_key(parent, "watch"), error.to_string()),
        }
    }
    patterns
}

fn read_launch(parent: &str, keys: LaunchKeys, base: &Path, report: &mut ManifestReport) -> Launch {
    let directory = base.join(keys.working_directory.as_deref().unwrap_or("."));
    // Otherwise a relative command would depend on the caller's directory.
    let directory = std::path::absolute(&directory).unwrap_or(directory);
    if !directory.is_dir() {
        report.problem(
            &child_key(parent, "workingDirectory"),
            "there is no such directory; it is relative to the first manifest file",
        );
    }

    for name in keys.environment.keys() {
        if name.is_empty() || name.contains(['=', '\0']) {
            let key = format!("{parent}.environment.{name}");
            report.problem(&key, "not the name of an environment variable");
        }
    }

    if keys.command.first().is_none_or(String::is_empty) {
        report.problem(
            &child_key(parent, "command"),
            "a command is required: a list of the binary and its arguments, run without a shell",
        );
    }

    Launch {
        command: keys.command,
        directory,
        environment: keys.environment,
    }
}

fn read_debug_url(parent: &str, url: &str, report: &mut ManifestReport) -> Address {
    if let Some(address) = debug_address(url) {
        return address;
    }

    report.problem(
        &child_key(parent, "debugUrl"),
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

fn seconds_or(seconds: Option<SecondsUpToDay>, default: u64) -> Duration {
    Duration::from_secs(seconds.map_or(default, Bounded::get))
}

fn read_health(keys: Option<HealthKeys>) -> Health {
    let path = keys
        .as_ref()
        .map(|keys| keys.path.as_deref().unwrap_or("/health").to_owned());

    let keys = keys.unwrap_or_default();
    Health {
        path,
        period: seconds_or(keys.period_seconds, 1),
        timeout: seconds_or(keys.timeout_seconds, 2),
        startup_timeout: seconds_or(keys.startup_timeout_seconds, 120),
    }
}

fn read_shutdown(keys: ShutdownKeys) -> Shutdown {
    Shutdown {
        path: keys.path.unwrap_or_else(|| "/shutdown".to_owned()),
        timeout: seconds_or(keys.timeout_seconds, 5),
    }
}

fn read_process(
    name: &str,
    keys: ProcessKeys,
    base: &Path,
    report: &mut ManifestReport,
) -> ProcessEntry {
    let key = child_key("processes", name);
    if !is_process_name(name) {
        report.problem(
            &key,
            "process names consist of lower-case letters, digits, `_`, `.` and `-`, at most 63, \
             and start with a letter or digit",
        );
    }

    ProcessEntry {
        launch: read_launch(&key, keys.launch, base, report),
        port: read_process_port(&key, keys.port.as_deref(), report),
        restart: keys.restart_policy,
    }
}

fn read_process_port(parent: &str, text: Option<&str>, report: &mut ManifestReport) -> ProcessPort {
    let Some(text) = text else {
        return ProcessPort::Absent;
    };
    if text.eq_ignore_ascii_case("auto") {
        return ProcessPort::Auto;
    }
    if let Ok(port @ 1..) = text.parse::<u16>() {
        return ProcessPort::Fixed(port);
    }

    report.problem(
        &child_key(parent, "port"),
        "must be `auto` or a port from 1 to 65535; leave it out for a process without a port",
    );
    ProcessPort::Absent
}

fn read_job(name: &str, keys: JobKeys, base: &Path, report: &mut ManifestReport) -> JobEntry {
    let key = child_key("jobs", name);
    if !jobs::is_name(name) {
        report.problem(
            &key,
            "jobs are named by 3 to 30 lower-case letters, digits, `_` and `-`",
        );
    }

    let defaults = JobSpec::default();
    let mut spec = JobSpec {
        ttl_seconds: keys
            .ttl_seconds_after_finished
            .map_or(defaults.ttl_seconds, Bounded::get),
        backoff_limit: keys
            .backoff_limit
            .map_or(defaults.backoff_limit, Bounded::get),
        restart_policy: keys.restart_policy,
        // The local mode does not enforce resources.
        resources: job::Resources::default(),
        ..defaults
    };

    let section = child_key(&key, "annotations");
    if !jobs::is_job(&keys.annotations) {
        report.problem(&section, "SlimFaas/Job: \"true\" is required");
    }
    let problems = jobs::annotate(name, &mut spec, &keys.annotations);
    let problems = warn_about_annotations(&section, problems, report);

    let launch = read_launch(&key, keys.launch, base, report);
    spec.argument_risk = job::ArgumentRisk::of(&launch.command, &[]);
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
