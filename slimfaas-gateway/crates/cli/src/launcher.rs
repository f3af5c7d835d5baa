//! The steps of commands that need a whole gateway. The binary implements them, so that this crate
//! does not depend on the gateway's parts.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::Result;
use slimfaas_config::Config;
use slimfaas_local::ManifestReload;
use slimfaas_local::manifest::Manifest;
use slimfaas_model::problem::Problem;
use tokio::runtime::Runtime;

use crate::exit::CliFailure;

/// Runs gateways, or only their store, in this process.
pub trait Launcher {
    /// Installs the process-wide logger, and logs `warnings`.
    ///
    /// # Errors
    ///
    /// Fails if the log filter is unusable.
    fn start_log(&self, config: &Config, warnings: &[Problem]) -> Result<()>;

    /// Runs the gateway that the environment configures, until a termination signal.
    ///
    /// # Errors
    ///
    /// Fails if an option is invalid, or the gateway fails.
    fn serve(&self, runtime: Runtime) -> Result<(), CliFailure>;

    /// Runs the gateways of a manifest until a termination signal. Calls `on_started` once all
    /// listen.
    ///
    /// # Errors
    ///
    /// Fails if the state directory or a port is unusable, or a gateway fails.
    fn serve_local(
        &self,
        runtime: Runtime,
        launch: LocalLaunch<'_>,
        on_started: &mut dyn FnMut(LocalAccess),
    ) -> Result<()>;

    /// Locks the store in `dir`, and returns a connection that serves one request as the socket of
    /// a gateway would. Returns `None` if another process uses the directory.
    ///
    /// # Errors
    ///
    /// Fails if the directory is unusable.
    fn serve_store(
        &self,
        runtime: &Runtime,
        config: &Config,
        dir: &Path,
    ) -> Result<Option<UnixStream>>;
}

/// The gateways that `slimfaas local` asks for.
pub struct LocalLaunch<'a> {
    /// The functions, and the number and ports of the gateways.
    pub manifest: Manifest,
    /// The files of the manifest; `None` if it was generated from arguments.
    pub reload: Option<ManifestReload>,
    /// True to empty the state directory first.
    pub should_clean_state: bool,
    /// The options that all gateways share.
    pub config: &'a Config,
    /// The settings that an error names if a port is in use.
    pub port_settings: &'a str,
}

/// An administrator's access to local gateways that have started.
pub struct LocalAccess {
    /// The absolute path of the admin token.
    pub token_file: Option<PathBuf>,
    /// The link to the dashboard, with the token.
    pub dashboard: Option<String>,
}
