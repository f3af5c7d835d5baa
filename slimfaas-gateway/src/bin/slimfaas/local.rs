//! `slimfaas local`: serves functions that run as processes of this machine.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use clap::{Args, Subcommand};
use http::Uri;
use serde::{Deserialize, Serialize};
use slimfaas_config::env::{self, Loaded};
use slimfaas_gateway::app::{App, BuildError, source};
use slimfaas_local::manifest::{self, Manifest};
use slimfaas_local::starter::{self, Starter};
use slimfaas_local::{ManifestReload, schema};
use slimfaas_model::problem::Problem;
use slimfaas_platform::net;
use slimfaas_registry::view::stable_hash;

use crate::output::{print, table};
use crate::{CliFailure, EXIT_MANIFEST, control_runtime, invalid, listed, serve, start_log, warn};

/// The port of `local run` if it is free, and the step to the next candidate.
const RUN_PORT: (u16, usize) = (30_021, 10);

/// The file in the state directory by which other commands find a running gateway.
const ENDPOINT_FILE: &str = "endpoint.json";

#[derive(Subcommand)]
pub(super) enum LocalCommand {
    /// Serve one command as a function, without a manifest; Ctrl-C stops it.
    #[command(
        after_help = "Examples:\n  slimfaas local run -- python3 -m http.server {port}\n  slimfaas local run -- node server.js"
    )]
    Run {
        #[command(flatten)]
        function: StarterArguments,
        /// The gateway's port; by default 30021, or a higher one if that is in use.
        #[arg(short, long, value_parser = clap::value_parser!(u16).range(1..))]
        port: Option<u16>,
        #[command(flatten)]
        serving: ServingArguments,
        /// The server, which must listen on the port in $PORT or {port}.
        #[arg(required = true, trailing_var_arg = true)]
        command: Vec<String>,
    },
    /// Write a slimfaas.local.yaml with one function.
    Init {
        #[command(flatten)]
        function: StarterArguments,
        /// The server, which must listen on the port in $PORT or {port}; by default an example.
        #[arg(trailing_var_arg = true)]
        command: Vec<String>,
    },
    /// Serve the functions of the manifest, and apply its changes; Ctrl-C stops everything.
    Up {
        #[command(flatten)]
        files: ManifestFiles,
        #[command(flatten)]
        serving: ServingArguments,
    },
    /// Check the manifest and report all problems.
    Validate {
        #[command(flatten)]
        files: ManifestFiles,
    },
    /// Print the JSON Schema of the manifest, for editors.
    Schema,
}

#[derive(Args)]
pub(super) struct StarterArguments {
    /// The function's name.
    #[arg(long, default_value = "app")]
    name: String,
    /// A file, directory or glob whose changes restart the function; may be repeated.
    #[arg(short, long, value_name = "PATH", default_value = starter::SOURCE_FILES)]
    watch: Vec<String>,
    /// Never restart the function, for example because it reloads by itself.
    #[arg(long, conflicts_with = "watch")]
    no_watch: bool,
    /// A path that must answer 2xx or 3xx; without it, the function is ready once it listens.
    #[arg(long, value_name = "PATH")]
    health: Option<String>,
    /// An annotation, such as SlimFaas/ReplicasMin=1; may be repeated.
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = annotation)]
    annotation: Vec<(String, String)>,
}

#[derive(Args)]
pub(super) struct ServingArguments {
    /// Delete the state of earlier runs, with their queued requests.
    #[arg(long)]
    clean: bool,
    /// The address to listen on; 0.0.0.0 accepts calls from other machines.
    #[arg(long, default_value_t = IpAddr::V4(Ipv4Addr::LOCALHOST))]
    listen: IpAddr,
}

#[derive(Args)]
pub(super) struct ManifestFiles {
    /// A manifest file; may be repeated, and later files override earlier ones.
    #[arg(short, long = "file", default_value = manifest::DEFAULT_FILE)]
    file: Vec<PathBuf>,
    /// A file of NAME=value lines that the manifest may refer to as ${NAME}.
    #[arg(long = "env-file")]
    env_file: Vec<PathBuf>,
}

fn annotation(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=')
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .ok_or("expected NAME=VALUE")
}

impl StarterArguments {
    fn manifest(self, command: Vec<String>) -> String {
        let watch = if self.no_watch {
            Vec::new()
        } else {
            self.watch
        };
        Starter {
            name: self.name,
            command,
            watch,
            health: self.health,
            annotations: self.annotation,
        }
        .manifest()
    }
}

pub(super) fn run(command: LocalCommand) -> Result<(), CliFailure> {
    let first = match &command {
        LocalCommand::Up { files, .. } | LocalCommand::Validate { files } => files.file.first(),
        _ => None,
    };
    let variables = variables(
        first
            .and_then(|file| file.parent())
            .unwrap_or(Path::new("")),
    );
    let title = if first.is_some() {
        "cannot load the manifest"
    } else {
        "invalid arguments"
    };
    let loaded = |result: Result<(Manifest, Vec<Problem>), Vec<Problem>>| {
        result.map_err(|problems| CliFailure {
            code: EXIT_MANIFEST,
            error: listed(title, &problems),
        })
    };
    match command {
        LocalCommand::Run {
            function,
            port,
            serving,
            command,
        } => {
            let text = function.manifest(command) + &run_settings(port, serving.listen)?;
            up(loaded(manifest::parse(&text, &variables))?, None, &serving)
        }
        LocalCommand::Init { function, command } => {
            let text = function.manifest(command);
            loaded(manifest::parse(&text, &variables))?;
            let file = fs::File::create_new(manifest::DEFAULT_FILE);
            file.and_then(|mut file| file.write_all(text.as_bytes()))
                .with_context(|| format!("cannot create {}", manifest::DEFAULT_FILE))?;
            Ok(print(&format!(
                "Wrote {}. Run it with `slimfaas local up`.\n",
                manifest::DEFAULT_FILE
            ))?)
        }
        LocalCommand::Up {
            files: ManifestFiles { file, env_file },
            serving,
        } => {
            let manifest = loaded(manifest::load(&file, &env_file, &variables))?;
            let applied = Box::new(|manifest: &Manifest| _ = print(&functions(manifest)));
            up(
                manifest,
                Some(ManifestReload {
                    files: file,
                    env_files: env_file,
                    env: variables,
                    applied,
                }),
                &serving,
            )
        }
        LocalCommand::Validate { files } => {
            let (
                Manifest {
                    name,
                    functions,
                    processes,
                    ..
                },
                warnings,
            ) = loaded(manifest::load(&files.file, &files.env_file, &variables))?;
            let warnings: String = warnings
                .iter()
                .map(|warning| format!("warning: {warning}\n"))
                .collect();
            Ok(print(&format!(
                "{warnings}{name}: ok, {} functions, {} processes\n",
                functions.len(),
                processes.len()
            ))?)
        }
        LocalCommand::Schema => Ok(print(&format!("{:#}\n", schema::json_schema()))?),
    }
}

/// Returns the port of `local run`, as part of a manifest.
fn run_settings(port: Option<u16>, address: IpAddr) -> Result<String> {
    let is_free = |port: &u16| net::check_unused(SocketAddr::new(address, *port)).is_ok();
    let port = port
        .or_else(|| (RUN_PORT.0..u16::MAX).step_by(RUN_PORT.1).find(is_free))
        .context("no port is free")?;
    // The range of functions must not contain the gateway's port.
    let pool = if (5000..=6000).contains(&port) {
        "processPorts: {from: 15000, to: 15999}\n"
    } else {
        ""
    };
    Ok(format!(
        "cluster: {{entrypointPort: {port}, nodeHttpPortBase: {port}}}\n{pool}"
    ))
}

/// Returns the variables for a manifest in the directory `project`: the environment, and
/// [`starter::STATE_VARIABLE`].
pub(super) fn variables(project: &Path) -> BTreeMap<String, String> {
    let is_usable = |dir: &PathBuf| {
        dir.parent()
            .is_some_and(|it| source::create_private_directory(it).is_ok())
    };
    let state = state_directories(project)
        .find(is_usable)
        .map(|dir| dir.display().to_string());
    state
        .map(|dir| (starter::STATE_VARIABLE.to_owned(), dir))
        .into_iter()
        .chain(env::process_variables())
        .collect()
}

/// Lists the possible state directories for a project. They are outside of it, since a file server
/// would otherwise serve the admin token.
fn state_directories(project: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let variables = env::process_variables();
    let path = |name: &str| {
        variables
            .get(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let state = path("XDG_STATE_HOME").or_else(|| Some(path("HOME")?.join(".local/state")));
    let temporary = std::env::temp_dir().join(format!(
        "slimfaas-run-{}",
        rustix::process::geteuid().as_raw()
    ));
    let project = Path::new(".")
        .join(project)
        .canonicalize()
        .unwrap_or_default();
    let name = format!("{:016x}", stable_hash(&[project.as_os_str().as_bytes()]));
    state
        .map(|state| state.join("slimfaas"))
        .into_iter()
        .chain([temporary])
        .map(move |parent| parent.join(&name))
}

fn up(
    (manifest, manifest_warnings): (Manifest, Vec<Problem>),
    reload: Option<ManifestReload>,
    serving: &ServingArguments,
) -> Result<(), CliFailure> {
    let Loaded {
        mut config,
        warnings,
    } = env::from_process_for_local().map_err(invalid)?;
    config.listen.address = serving.listen;
    if let Some(level) = manifest.log_level {
        config.log.filter = level.to_owned();
    }
    start_log(&config, &warnings)?;
    warn(&manifest_warnings);
    let (overview, file) = (
        functions(&manifest),
        manifest.state.directory.join(ENDPOINT_FILE),
    );
    let ports = (manifest.node_http_port..)
        .take(manifest.nodes.into())
        .chain([manifest.entrypoint_port]);
    let host = if serving.listen.is_unspecified() {
        Ipv4Addr::LOCALHOST.into()
    } else {
        serving.listen
    };
    let urls = ports
        .map(|port| format!("http://{}", SocketAddr::new(host, port)))
        .collect();
    let setting = if reload.is_some() {
        "cluster.entrypointPort and cluster.nodeHttpPortBase"
    } else {
        "--port"
    };
    let nodes =
        source::local(manifest, reload, serving.clean, &config).map_err(anyhow::Error::from)?;
    let token_file = nodes
        .first()
        .and_then(|(config, _)| std::path::absolute(config.admin_token_file.as_ref()?).ok());
    let mut lock = None;
    let started = |app: &App| {
        let dashboard = app.dashboard_link();
        let link = dashboard
            .as_ref()
            .map(|link| format!("Dashboard: {link}\n"))
            .unwrap_or_default();
        match (LocalEndpoint {
            urls,
            token_file: token_file.unwrap_or_default(),
            dashboard,
        })
        .write(&file)
        {
            Ok(file) => lock = Some(file),
            Err(error) => {
                tracing::warn!(%error, "failed to record the gateway's address; other commands need --url")
            }
        }
        print(&format!(
            "{overview}{link}Functions start on their first call. Ctrl-C stops everything.\n"
        ))
        .ok();
    };
    serve(control_runtime()?, nodes, started).map_err(|failure| {
        match failure.error.downcast_ref() {
            Some(BuildError::Listen { address, source }) => {
                anyhow!("cannot listen on {address}: {source}; choose other ports with {setting}")
                    .into()
            }
            _ => failure,
        }
    })
}

/// Returns a table of the manifest's functions.
fn functions(manifest: &Manifest) -> String {
    let port = manifest.node_http_port;
    let rows = manifest.functions.iter().map(|(name, entry)| {
        match entry.spec.default_visibility.as_str() {
            "Private" => [
                name.clone(),
                format!("http://localhost:{port}/function/{name}/"),
                "(private)".to_owned(),
            ],
            _ => [
                name.clone(),
                format!("http://localhost:{port}/function/{name}/"),
                format!("http://{name}.localhost:{port}/"),
            ],
        }
    });
    table(["FUNCTION", "URL", "OWN HOST"], rows) + "\n"
}

/// Returns the closest directory with a manifest, from the working directory upwards.
pub(super) fn project() -> Option<PathBuf> {
    let here = std::env::current_dir().ok()?;
    here.ancestors()
        .find(|dir| dir.join(manifest::DEFAULT_FILE).is_file())
        .map(Path::to_owned)
}

/// The addresses of a running local gateway.
#[derive(Serialize, Deserialize)]
pub(super) struct LocalEndpoint {
    pub(super) urls: Vec<String>,
    pub(super) token_file: PathBuf,
    /// The link to the dashboard, with the token.
    pub(super) dashboard: Option<String>,
}

impl LocalEndpoint {
    /// Finds the gateway that this user has started in the working directory, or in the project
    /// above it.
    pub(super) fn find() -> Option<Self> {
        let in_directory = |project: &Path| {
            let loaded = manifest::load(
                &[project.join(manifest::DEFAULT_FILE)],
                &[],
                &env::process_variables(),
            );
            // The manifest may have another name, or be invalid at the moment.
            let defaults = fs::read_dir(project.join(".slimfaas"))
                .into_iter()
                .flatten()
                .flatten()
                .map(|it| it.path());
            let directories = loaded
                .ok()
                .map(|(manifest, _)| manifest.state.directory)
                .into_iter()
                .chain(defaults);
            directories
                .chain(state_directories(project))
                .find_map(|it| Self::read(&it.join(ENDPOINT_FILE)))
        };
        in_directory(Path::new(".")).or_else(|| in_directory(&project()?))
    }

    /// Returns whether `url` is one of this gateway's, on the loopback interface.
    pub(super) fn serves(&self, url: &Uri) -> bool {
        let has_port = |own: &String| {
            own.parse::<Uri>()
                .is_ok_and(|own| own.port_u16() == url.port_u16())
        };
        matches!(url.host(), Some("localhost" | "127.0.0.1" | "[::1]"))
            && self.urls.iter().any(has_port)
    }

    /// Returns whether `local run` has ever served in the working directory.
    pub(super) fn has_run_here() -> bool {
        state_directories(Path::new(".")).any(|it| it.join(ENDPOINT_FILE).is_file())
    }

    /// Writes the file, which is valid until the returned handle is closed.
    fn write(&self, path: &Path) -> Result<fs::File> {
        let file = fs::File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(path)?;
        file.lock()?;
        serde_json::to_writer(&file, self)?;
        Ok(file)
    }

    /// Reads the file if it is this user's and a gateway holds its lock. Otherwise it is stale or
    /// came with a repository, and could have any file sent to any address as a token.
    fn read(path: &Path) -> Option<Self> {
        let is_own =
            |it: fs::Metadata| it.is_file() && it.uid() == rustix::process::geteuid().as_raw();
        let file = path
            .symlink_metadata()
            .is_ok_and(is_own)
            .then(|| fs::File::open(path))?
            .ok()?;
        let is_held = matches!(file.try_lock_shared(), Err(fs::TryLockError::WouldBlock));
        is_held.then(|| serde_json::from_reader(std::io::BufReader::new(file)).ok())?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_token_is_only_for_the_gateways_own_ports() {
        let urls = vec!["http://127.0.0.1:30021".to_owned()];
        let endpoint = LocalEndpoint {
            urls,
            token_file: PathBuf::new(),
            dashboard: None,
        };
        let serves = ["localhost:30021", "localhost:8080", "gateway.example:30021"];
        assert_eq!(
            serves.map(|host| endpoint.serves(&format!("http://{host}").parse().unwrap())),
            [true, false, false]
        );
    }
}
