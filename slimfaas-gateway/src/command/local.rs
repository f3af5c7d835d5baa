//! `slimfaas local`: serves functions that run as processes of this machine.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use clap::{Args, Subcommand};
use slimfaas_cli::connection::LocalEndpoint;
use slimfaas_cli::control_runtime;
use slimfaas_cli::exit::{CliFailure, EXIT_MANIFEST, problems_error};
use slimfaas_cli::output::{print, table};
use slimfaas_config::Config;
use slimfaas_config::env::{self, Loaded};
use slimfaas_config::plural::counted;
use slimfaas_gateway::app::BuildError;
use slimfaas_gateway::app::source::{self, FunctionSource};
use slimfaas_local::ManifestReload;
use slimfaas_local::manifest::{self, Manifest, StateOptions};
use slimfaas_local::starter::{self, Starter};
use slimfaas_model::access::visibility::Visibility;
use slimfaas_model::problem::Problem;
use slimfaas_platform::net;

use super::{gateway, project};

/// The port of `local run` if it is free.
const RUN_PORT: u16 = 30_021;

/// Distance to the next candidate if a port is in use.
const RUN_PORT_STEP: usize = 10;

/// Gateway ports that would collide with the default port range of functions.
const FUNCTION_PORTS: RangeInclusive<u16> = 5000..=6000;

const RUN_EXAMPLES: &str = "\
Examples:
  slimfaas local run -- python3 -m http.server --bind 127.0.0.1 {port}
  slimfaas local run -- node server.js";

#[derive(Subcommand)]
pub(super) enum LocalCommand {
    /// Serve one command as a function, without a manifest; Ctrl-C stops it.
    #[command(after_help = RUN_EXAMPLES)]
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
    /// Check the manifest and report its problems.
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
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = parse_annotation)]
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

fn parse_annotation(text: &str) -> Result<(String, String)> {
    let (name, value) = text.split_once('=').context("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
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

impl ManifestFiles {
    /// Returns the directory of the first file, which is empty for the working directory.
    fn project(&self) -> &Path {
        let dir = self.file.first().and_then(|file| file.parent());
        dir.unwrap_or(Path::new(""))
    }

    /// Returns the variables that the files may refer to.
    fn variables(&self) -> BTreeMap<String, String> {
        project::variables(self.project())
    }

    /// Returns the manifest and its warnings.
    fn load(
        &self,
        variables: &BTreeMap<String, String>,
    ) -> Result<(Manifest, Vec<Problem>), CliFailure> {
        manifest::load(&self.file, &self.env_file, variables)
            .map_err(|problems| manifest_failure("cannot load the manifest", &problems))
    }
}

/// Parses a manifest that was generated from arguments, and returns it with its warnings.
fn parse_generated(text: &str) -> Result<(Manifest, Vec<Problem>), CliFailure> {
    let variables = project::variables(Path::new(""));
    manifest::parse(text, &variables)
        .map_err(|problems| manifest_failure("invalid arguments", &problems))
}

fn manifest_failure(title: &str, problems: &[Problem]) -> CliFailure {
    CliFailure::new(EXIT_MANIFEST, problems_error(title, problems))
}

pub(super) fn run(command: LocalCommand) -> Result<(), CliFailure> {
    match command {
        LocalCommand::Run {
            function,
            port,
            serving,
            command,
        } => {
            let text = function.manifest(command) + &port_settings(port, serving.listen)?;
            run_generated(&text, &serving)
        }
        LocalCommand::Init { function, command } => init(&function.manifest(command)),
        LocalCommand::Up { files, serving } => up(files, &serving),
        LocalCommand::Validate { files } => validate(&files),
        LocalCommand::Schema => Ok(print(&format!("{:#}\n", manifest::json_schema()))?),
    }
}

/// Serves the manifest of `local run`.
fn run_generated(text: &str, serving: &ServingArguments) -> Result<(), CliFailure> {
    let (manifest, warnings) = parse_generated(text)?;
    let config = configure(&manifest, warnings, serving)?;

    serve(&manifest, None, &config, serving)
        .map_err(|error| with_port_advice(error, &config, "--port"))?;
    Ok(())
}

fn init(text: &str) -> Result<(), CliFailure> {
    // Invalid arguments must not leave a file behind.
    parse_generated(text)?;

    let path = manifest::DEFAULT_FILE;
    fs::File::create_new(path)
        .and_then(|mut file| file.write_all(text.as_bytes()))
        .with_context(|| format!("cannot create {path}"))?;

    print(&format!("Wrote {path}. Run it with `slimfaas local up`.\n"))?;
    Ok(())
}

fn up(files: ManifestFiles, serving: &ServingArguments) -> Result<(), CliFailure> {
    let variables = files.variables();
    let (manifest, warnings) = files.load(&variables)?;
    let config = configure(&manifest, warnings, serving)?;
    mark_project(files.project(), &manifest);

    let listen = config.listen.address;
    let reload = ManifestReload {
        files: files.file,
        env_files: files.env_file,
        env: variables,
        applied: Box::new(move |changed| announce(&function_table(changed, listen))),
    };
    let settings = "cluster.entrypointPort and cluster.nodeHttpPortBase";
    serve(&manifest, Some(reload), &config, serving)
        .map_err(|error| with_port_advice(error, &config, settings))?;
    Ok(())
}

/// Warns of the gateway's secrets that a function would expose if it served its own directory.
fn warn_of_servable_secrets(manifest: &Manifest, config: &Config) {
    let secrets = [
        Some(&manifest.state.directory),
        config.store_directory.as_ref(),
        config.admin_token_file.as_ref(),
        config.viewer_token_file.as_ref(),
    ];

    for path in secrets.into_iter().flatten() {
        if let Some(name) = manifest.process_that_could_serve(path) {
            tracing::warn!(
                path = %path.display(),
                "a token or queued calls are stored in the working directory of {name}, which \
                 exposes them if it serves files; choose a path outside of it"
            );
        }
    }
}

fn validate(files: &ManifestFiles) -> Result<(), CliFailure> {
    let (manifest, warnings) = files.load(&files.variables())?;

    for warning in warnings {
        print(&format!("warning: {warning}\n"))?;
    }
    print(&format!(
        "{}: ok, {}, {}, {}\n",
        manifest.name,
        counted(manifest.functions.len(), "function"),
        counted(manifest.processes.len(), "process"),
        counted(manifest.job_count(), "job")
    ))?;
    Ok(())
}

/// Returns the ports of `local run`, as part of a manifest.
fn port_settings(port: Option<u16>, address: IpAddr) -> Result<String> {
    let port = match port {
        Some(port) => port,
        None => find_free_port(address).context("no port is free")?,
    };

    let mut settings = format!("cluster: {{entrypointPort: {port}, nodeHttpPortBase: {port}}}\n");
    if FUNCTION_PORTS.contains(&port) {
        settings += "processPorts: {from: 15000, to: 15999}\n";
    }
    Ok(settings)
}

fn find_free_port(address: IpAddr) -> Option<u16> {
    (RUN_PORT..u16::MAX)
        .step_by(RUN_PORT_STEP)
        .find(|port| net::check_unused(SocketAddr::new(address, *port)).is_ok())
}

/// Reads the gateway's options, and starts the log.
fn configure(
    manifest: &Manifest,
    manifest_warnings: Vec<Problem>,
    serving: &ServingArguments,
) -> Result<Config, CliFailure> {
    let Loaded {
        mut config,
        mut warnings,
    } = env::from_process_for_local().map_err(CliFailure::invalid_config)?;

    config.listen.address = serving.listen;
    if let Some(level) = manifest.log_level {
        config.log.filter = level.to_owned();
    }

    warnings.extend(manifest_warnings);
    gateway::start_log(&config, &warnings)?;
    Ok(config)
}

/// Runs the gateways of a manifest until a termination signal.
fn serve(
    manifest: &Manifest,
    reload: Option<ManifestReload>,
    config: &Config,
    serving: &ServingArguments,
) -> Result<()> {
    mark_project(Path::new("."), manifest);

    let gateways = source::local(manifest.clone(), reload, serving.clean, config)?;
    let token_file = admin_token_file(&gateways).unwrap_or_default();
    let store_directory = store_directory(&gateways);
    let runtime = control_runtime()?;
    let termination = gateway::listen_for_signals(&runtime)?;

    // Other commands trust the endpoint file only while this handle keeps it locked.
    let mut endpoint_lock = None;
    gateway::run_gateways(runtime, termination, gateways, |app| {
        warn_of_servable_secrets(manifest, config);
        warn_of_temporary_state(&manifest.state);

        let endpoint = LocalEndpoint {
            urls: gateway_urls(manifest, config.listen.address),
            token_file: token_file.clone(),
            store_directory: store_directory.clone(),
            dashboard: app.dashboard_link(),
        };
        endpoint_lock = record_endpoint(&endpoint, &manifest.state.directory);
        let functions = function_table(manifest, config.listen.address);
        announce(&banner(&functions, &endpoint));
    })
}

/// Returns an absolute path, since other commands may run in another directory.
fn admin_token_file(gateways: &[(Config, FunctionSource)]) -> Option<PathBuf> {
    let (config, _source) = gateways.first()?;
    std::path::absolute(config.admin_token_file.as_ref()?).ok()
}

/// Returns the absolute path of the first gateway's store.
fn store_directory(gateways: &[(Config, FunctionSource)]) -> Option<PathBuf> {
    let (config, _source) = gateways.first()?;
    std::path::absolute(config.store_directory.as_ref()?).ok()
}

/// If a port could not be bound, names the setting that chooses another one. `settings` choose the
/// ports for calls.
fn with_port_advice(error: anyhow::Error, config: &Config, settings: &str) -> anyhow::Error {
    let Some(BuildError::Listen { address, source }) = error.downcast_ref() else {
        return error;
    };

    let advice = if config.dashboard.port == Some(address.port()) {
        "choose another port with SlimFaas__Dashboard__Port".to_owned()
    } else {
        format!("choose other ports with {settings}")
    };
    anyhow!("cannot listen on {address}: {source}; {advice}")
}

fn warn_of_temporary_state(state: &StateOptions) {
    if state.persistent && state.directory.starts_with(project::temporary_home()) {
        tracing::warn!(
            path = %state.directory.display(),
            "queued calls are stored in a temporary directory, which a reboot may delete; set \
             XDG_STATE_HOME to a writable directory"
        );
    }
}

fn gateway_urls(manifest: &Manifest, listen: IpAddr) -> Vec<String> {
    let host = if listen.is_unspecified() {
        Ipv4Addr::LOCALHOST.into()
    } else {
        listen
    };

    let node_ports = (manifest.node_http_port..).take(manifest.nodes.into());
    node_ports
        .chain([manifest.entrypoint_port])
        .map(|port| format!("http://{}", SocketAddr::new(host, port)))
        .collect()
}

/// Keeps the commands in `project` away from the cluster of the kubeconfig.
fn mark_project(project: &Path, manifest: &Manifest) {
    if let Err(error) = project::mark(project, &manifest.state.directory) {
        tracing::warn!(
            %error,
            "failed to mark the directory as local; other commands may need --url"
        );
    }
}

fn record_endpoint(endpoint: &LocalEndpoint, state_dir: &Path) -> Option<fs::File> {
    match project::write_endpoint(endpoint, state_dir) {
        Ok(lock) => Some(lock),
        Err(error) => {
            tracing::warn!(
                %error,
                "failed to record the gateway's address; other commands need --url"
            );
            None
        }
    }
}

fn banner(function_table: &str, endpoint: &LocalEndpoint) -> String {
    let mut text = function_table.to_owned();
    if let Some(link) = &endpoint.dashboard {
        text += &format!("Dashboard: {link}\n");
    }
    text + "Functions start on their first call. Ctrl-C stops everything.\n"
}

/// Prints `text`. The gateway keeps serving if standard output is closed.
fn announce(text: &str) {
    let _ = print(text);
}

/// Returns a table of the manifest's functions and their URLs. A function's own host is a name below
/// `localhost`, so it has none if the gateway listens only on another address.
fn function_table(manifest: &Manifest, listen: IpAddr) -> String {
    let port = manifest.node_http_port;
    let is_on_localhost =
        listen.is_unspecified() || listen == Ipv4Addr::LOCALHOST || listen == Ipv6Addr::LOCALHOST;
    let authority = if is_on_localhost {
        format!("localhost:{port}")
    } else {
        SocketAddr::new(listen, port).to_string()
    };

    let rows = manifest.functions.iter().map(|(name, entry)| {
        let prefix_url = format!("http://{authority}/function/{name}/");
        let host_url = match entry.spec.default_visibility {
            Visibility::Public if is_on_localhost => format!("http://{name}.localhost:{port}/"),
            Visibility::Public => "-".to_owned(),
            Visibility::Private => "(private)".to_owned(),
        };
        [name.clone(), prefix_url, host_url]
    });
    table(["FUNCTION", "URL", "OWN HOST"], rows) + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_urls_lead_to_the_address_that_is_bound() {
        let text = "functions: {app: {command: [x], annotations: {SlimFaas/Function: true}}}";
        let (manifest, _warnings) = manifest::parse(text, &BTreeMap::new()).unwrap();
        let own_host = "http://app.localhost:30021/";

        for (listen, host, own_host) in [
            ("127.0.0.1", "localhost", own_host),
            ("::1", "localhost", own_host),
            ("0.0.0.0", "localhost", own_host),
            ("192.0.2.7", "192.0.2.7", "-"),
            ("2001:db8::7", "[2001:db8::7]", "-"),
        ] {
            let printed = function_table(&manifest, listen.parse().unwrap());

            let row = printed.lines().nth(1).unwrap();
            let cells: Vec<_> = row.split_whitespace().collect();
            let url = format!("http://{host}:30021/function/app/");
            assert_eq!(cells, ["app", url.as_str(), own_host], "{listen}");
        }
    }
}
