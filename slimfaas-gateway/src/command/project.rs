//! A local project: its state directory, and the file by which commands find its running gateway.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufReader, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rustix::process::geteuid;
use slimfaas_cli::connection::{LocalEndpoint, LocalGateway};
use slimfaas_config::env;
use slimfaas_local::{manifest, starter};
use slimfaas_model::hash::stable_hash;
use slimfaas_platform::directory;

/// The file in the state directory that holds the [`LocalEndpoint`].
const ENDPOINT_FILE: &str = "endpoint.json";

/// Returns the closest directory with a manifest, from the working directory upwards.
pub(super) fn find_root() -> Option<PathBuf> {
    let here = std::env::current_dir().ok()?;
    here.ancestors()
        .find(|dir| dir.join(manifest::DEFAULT_FILE).is_file())
        .map(Path::to_owned)
}

/// Returns the variables for a manifest in the directory `project`: the environment, and
/// [`starter::STATE_VARIABLE`].
pub(super) fn variables(project: &Path) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    if let Some(dir) = usable_state_directory(project) {
        variables.insert(
            starter::STATE_VARIABLE.to_owned(),
            dir.display().to_string(),
        );
    }

    // The environment takes precedence.
    variables.extend(env::process_variables());
    variables
}

/// Returns the first state directory whose parent can be created, and creates that parent.
fn usable_state_directory(project: &Path) -> Option<PathBuf> {
    for dir in state_directories(project) {
        if let Some(parent) = dir.parent()
            && directory::create_private(parent).is_ok()
        {
            return Some(dir);
        }
    }
    None
}

/// Lists the possible state directories for a project. They are outside of it, since a file server
/// would otherwise serve the admin token.
fn state_directories(project: &Path) -> Vec<PathBuf> {
    // `project` is empty for the working directory.
    let absolute = Path::new(".")
        .join(project)
        .canonicalize()
        .unwrap_or_default();
    let name = format!("{:016x}", stable_hash(&[absolute.as_os_str().as_bytes()]));

    let mut directories = Vec::new();
    if let Some(state_home) = state_home() {
        directories.push(state_home.join("slimfaas").join(&name));
    }

    directories.push(temporary_home().join(&name));
    directories
}

/// Returns the parent of the state directories of a user without a writable home.
pub(super) fn temporary_home() -> PathBuf {
    std::env::temp_dir().join(format!("slimfaas-run-{}", geteuid().as_raw()))
}

/// Lists the default state directories of a project's manifests. Each is named after the project's
/// `state_dir`, a dot and the manifest.
fn manifest_directories(state_dir: &Path) -> Vec<PathBuf> {
    let Some(Ok(siblings)) = state_dir.parent().map(fs::read_dir) else {
        return Vec::new();
    };

    siblings
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.file_prefix() == state_dir.file_name() && path != state_dir)
        .collect()
}

/// Returns the user's state directory by the XDG Base Directory Specification.
fn state_home() -> Option<PathBuf> {
    if let Some(dir) = absolute_path_variable("XDG_STATE_HOME") {
        return Some(dir);
    }
    absolute_path_variable("HOME").map(|home| home.join(".local/state"))
}

fn absolute_path_variable(name: &str) -> Option<PathBuf> {
    env::process_variables()
        .get(name)
        .map(PathBuf::from)
        .filter(|path| path.is_absolute())
}

/// Finds the gateway that this user has started in the working directory, or in the project above it.
pub(super) fn find_gateway() -> LocalGateway {
    let here = Path::new(".");
    if let Some(endpoint) = find_in(here).or_else(|| find_in(&find_root()?)) {
        return LocalGateway::Running(endpoint);
    }

    if let Some(root) = find_root() {
        return match load_manifest(&root) {
            Some(_) => LocalGateway::Stopped { marker: None },
            None => LocalGateway::InvalidManifest,
        };
    }

    let marker = state_directories(here)
        .iter()
        .map(|dir| marker_of(dir))
        .find(|marker| marker.is_dir());
    if marker.is_some() {
        LocalGateway::Stopped { marker }
    } else {
        LocalGateway::Absent
    }
}

fn load_manifest(project: &Path) -> Option<manifest::Manifest> {
    let files = [project.join(manifest::DEFAULT_FILE)];
    let (manifest, _warnings) = manifest::load(&files, &[], &env::process_variables()).ok()?;
    Some(manifest)
}

fn find_in(project: &Path) -> Option<LocalEndpoint> {
    let mut directories = Vec::new();
    directories.extend(load_manifest(project).map(|manifest| manifest.state.directory));

    // The manifest may have another name, or be invalid at the moment.
    directories.extend(entries_of(&project.join(".slimfaas")));
    for dir in state_directories(project) {
        directories.extend(manifest_directories(&dir));
        directories.push(dir);
    }

    // The project's own gateway takes precedence over one that was only started in its directory.
    for dir in state_directories(project) {
        directories.extend(entries_of(&marker_of(&dir)));
    }
    directories.iter().find_map(|dir| read_endpoint(dir))
}

/// Lists a directory, which may not exist.
fn entries_of(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else {
        return Vec::new();
    };
    entries.flatten().map(|entry| entry.path()).collect()
}

/// Writes the file, which is valid until the returned handle is closed.
pub(super) fn write_endpoint(endpoint: &LocalEndpoint, state_dir: &Path) -> Result<fs::File> {
    let file = fs::File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(state_dir.join(ENDPOINT_FILE))?;
    file.lock()?;
    serde_json::to_writer(&file, endpoint)?;
    Ok(file)
}

/// Marks `project` as a directory of local mode, so that commands there do not go on to a cluster
/// when the gateway has stopped. The marker links to `state_dir`, which commands cannot always
/// derive, since they do not know the `--file` options.
pub(super) fn mark(project: &Path, state_dir: &Path) -> Result<()> {
    let default_dir = usable_state_directory(project).context("no directory is writable")?;
    let marker = marker_of(&default_dir);
    directory::create_private(&marker)?;

    let target = std::path::absolute(state_dir)?;
    let name = format!("{:016x}", stable_hash(&[target.as_os_str().as_bytes()]));
    match symlink(&target, marker.join(name)) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error.into()),
        _ => Ok(()),
    }
}

/// Returns the directory that [`mark`] creates beside one of the [`state_directories`].
fn marker_of(default_dir: &Path) -> PathBuf {
    let mut path = default_dir.as_os_str().to_owned();
    path.push("-gateways");
    path.into()
}

/// Reads the file if it is this user's and a gateway holds its lock. Otherwise it is stale or
/// came with a repository, and could have any file sent to any address as a token.
fn read_endpoint(state_dir: &Path) -> Option<LocalEndpoint> {
    let path = state_dir.join(ENDPOINT_FILE);
    let metadata = path.symlink_metadata().ok()?;
    if !metadata.is_file() || metadata.uid() != geteuid().as_raw() {
        return None;
    }

    let file = fs::File::open(path).ok()?;
    let is_locked = matches!(file.try_lock_shared(), Err(fs::TryLockError::WouldBlock));
    if !is_locked {
        return None;
    }

    serde_json::from_reader(BufReader::new(file)).ok()
}
