//! Reads `slimfaas.local.yaml` into a [`Manifest`].
//!
//! `schema` declares the keys. `overlay` merges the files, `expand` replaces the variables of the
//! environment and of each `env_file`, and `resolve` builds the manifest from the deserialized
//! keys. `report` gives each problem its file and line.

mod env_file;
mod expand;
mod overlay;
mod report;
mod resolve;
mod schema;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{fs, io};

use slimfaas_config::{CorsOrigins, quoted};
use slimfaas_model::job::JobSpec;
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::FunctionSpec;
use slimfaas_registry::view::Address;

pub(crate) use self::expand::Placeholders;
use self::overlay::ManifestSource;
use self::report::{ManifestReport, ROOT_KEY};
use self::schema::ManifestKeys;
pub use self::schema::json_schema;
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

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ProcessRestart {
    #[default]
    Always,
    OnFailure,
    Never,
}

/// Merges `files` in order. `env` is the process environment, and later `env_files` override
/// earlier ones.
///
/// Returns the manifest with its warnings.
///
/// # Errors
/// Returns the problems that were found. Reading stops at invalid YAML, an unset variable, or a
/// value of the wrong type or range.
pub fn load(
    files: &[PathBuf],
    env_files: &[PathBuf],
    env: &BTreeMap<String, String>,
) -> Result<(Manifest, Vec<Problem>), Vec<Problem>> {
    let mut report = ManifestReport::default();
    let sources: Vec<_> = files
        .iter()
        .filter_map(|file| read_source(file, &mut report))
        .collect();
    let file_variables: Vec<_> = env_files
        .iter()
        .map(|file| read_env_file(file, &mut report))
        .collect();

    let mut layers = vec![env];
    layers.extend(file_variables.iter().rev());

    let base = files.first().and_then(|file| file.parent());
    let base = base.unwrap_or(Path::new(""));
    combine(&sources, &[], &layers, base, report)
}

/// Reads only the gateways and their state from `file`, so the variables of its functions, jobs and
/// processes need not be set.
///
/// # Errors
/// Like [`load`].
pub fn load_gateways(
    file: &Path,
    env: &BTreeMap<String, String>,
) -> Result<Manifest, Vec<Problem>> {
    let mut report = ManifestReport::default();
    let source = read_source(file, &mut report);

    let skipped = ["functions", "jobs", "processes"];
    let base = file.parent().unwrap_or(Path::new(""));
    let (manifest, _warnings) = combine(source.as_slice(), &skipped, &[env], base, report)?;
    Ok(manifest)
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
    let source = ManifestSource {
        name: "arguments".to_owned(),
        text: text.to_owned(),
    };
    combine(
        &[source],
        &[],
        &[env],
        Path::new(""),
        ManifestReport::default(),
    )
}

/// Returns the manifest of `sources` with its warnings, or the problems that invalidate it. The
/// first of the `variables` that defines a name wins.
fn combine(
    sources: &[ManifestSource],
    skipped_sections: &[&str],
    variables: &[&BTreeMap<String, String>],
    base: &Path,
    mut report: ManifestReport,
) -> Result<(Manifest, Vec<Problem>), Vec<Problem>> {
    let built_in = built_in_variables();
    let mut layers = variables.to_vec();
    layers.push(&built_in);

    let keys = match read_keys(sources, skipped_sections, &layers, &mut report) {
        Ok(keys) => keys,
        Err(problem) => {
            report.problems.push(problem);
            return Err(report.problems);
        }
    };

    let state_home = layers.iter().find_map(|layer| layer.get(STATE_VARIABLE));
    let manifest = resolve::resolve(keys, base, state_home.map(String::as_str), &mut report);
    if report.problems.is_empty() {
        Ok((manifest, report.warnings))
    } else {
        Err(report.problems)
    }
}

/// Merges `sources` first, so that a value which an overlay replaces needs no variables.
fn read_keys(
    sources: &[ManifestSource],
    skipped_sections: &[&str],
    variables: &[&BTreeMap<String, String>],
    report: &mut ManifestReport,
) -> Result<ManifestKeys, Problem> {
    let mut merged = overlay::read_all(sources, &json_schema(), report)?;
    if let Some(sections) = merged.as_object_mut() {
        sections.retain(|name, _| !skipped_sections.contains(&name.as_str()));
    }
    expand::expand_all(&mut merged, ROOT_KEY, variables, report)?;

    serde_path_to_error::deserialize(merged).map_err(|error| {
        let key = error.path().to_string();
        let written = report.written.get(&key).map_or("", |written| &written.text);
        report.locate(&key, format!("{} {}", quoted(written), error.inner()))
    })
}

fn built_in_variables() -> BTreeMap<String, String> {
    // Once a build has replaced the binary, Linux appends " (deleted)" to its path. A reload of the
    // manifest therefore uses the path from the start.
    static BINARY: LazyLock<io::Result<PathBuf>> = LazyLock::new(std::env::current_exe);

    match &*BINARY {
        Ok(binary) => BTreeMap::from([(EXE_VARIABLE.to_owned(), binary.display().to_string())]),
        Err(_) => BTreeMap::new(),
    }
}

fn read_env_file(file: &Path, report: &mut ManifestReport) -> BTreeMap<String, String> {
    let Some(source) = read_source(file, report) else {
        return BTreeMap::new();
    };

    let (variables, problems) = env_file::parse(&source.text, &source.name);
    report.problems.extend(problems);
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

fn read_source(file: &Path, report: &mut ManifestReport) -> Option<ManifestSource> {
    let name = file.display().to_string();
    match read_small_file(file) {
        Ok(text) => Some(ManifestSource { name, text }),
        Err(error) => {
            report.problems.push(Problem::new(name, error.to_string()));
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

#[cfg(test)]
mod tests;
