//! The commands that talk to a cluster or a gateway. They are part of `slimfaas` and of
//! `kubectl-slimfaas`, so this crate and its dependencies also build for macOS and Windows.
//!
//! Start with [`ClientCommand`]. Each command has a module: `check`, `cluster_test`, `publish`,
//! `restore`, `wait_ready`, and `remote` for those that query a running gateway. They find that gateway with
//! [`connection`], parse its responses with [`received`], and print with [`output`], `why` and [`exit`].
//!
//! `cluster` reaches a Kubernetes cluster from outside.
//! `manifests` has the rules of `check`. These modules and their commands need the Cargo
//! feature `kubernetes`.
#![deny(missing_docs, clippy::missing_errors_doc)]

#[cfg(feature = "kubernetes")]
mod check;
#[cfg(feature = "kubernetes")]
mod cluster;
#[cfg(feature = "kubernetes")]
mod cluster_test;
pub mod connection;
pub mod exit;
pub mod help;
#[cfg(feature = "kubernetes")]
mod manifests;
pub mod output;
mod publish;
pub mod received;
mod remote;
#[cfg(feature = "kubernetes")]
mod restore;
#[cfg(feature = "kubernetes")]
mod wait_ready;
mod why;

use anyhow::{Context, Result};
use clap::Subcommand;
use tokio::runtime::{self, Runtime};

use crate::connection::LocalGateway;
use crate::exit::CliFailure;
use crate::publish::PublishArguments;
use crate::remote::RemoteCommand;

/// The error of a build without the Cargo feature `kubernetes`, when a command needs a cluster.
pub const NO_KUBERNETES: &str =
    "this build has no Kubernetes support; build it without `--no-default-features`";

/// A command that works on every operating system.
#[derive(Subcommand)]
#[expect(missing_docs, private_interfaces, reason = "only clap builds variants")]
pub enum ClientCommand {
    #[command(flatten)]
    Remote(Box<RemoteCommand>),
    /// Find mistakes in an installation on Kubernetes, or in manifests.
    ///
    /// It examines annotations, ports, RBAC, storage, node agents and ingresses. The exit code is 1
    /// if there are errors.
    #[command(after_help = check::EXAMPLES)]
    #[cfg(feature = "kubernetes")]
    Check(check::CheckArguments),
    /// Try sleep, wakes, freezing, access control and queues on your cluster.
    ///
    /// It runs pods of the gateway's image in temporary namespaces for about two minutes, and deletes
    /// them, also after Ctrl-C. The exit code is 1 if a check fails.
    #[cfg(feature = "kubernetes")]
    Test(cluster_test::TestArguments),
    /// Not available: this build has no Kubernetes support.
    #[cfg(not(feature = "kubernetes"))]
    #[command(name = "check", aliases = ["test", "restore-workloads"], hide = true)]
    #[command(disable_help_flag = true)]
    NeedsKubernetes {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<std::ffi::OsString>,
    },
    /// Publish a CloudEvent to a gateway, and show the result of each delivery.
    ///
    /// The exit code is 0 if every subscriber received the event, and 1 otherwise. Try it:
    /// `slimfaas publish com.example.report.due --source /nightly --data '{"day":"monday"}'`
    Publish(Box<PublishArguments>),
    /// Start all sleeping workloads and CronJobs, even if no gateway runs.
    ///
    /// The gateways put nothing to sleep afterwards. Helm runs this before an uninstall.
    #[cfg(feature = "kubernetes")]
    RestoreWorkloads(restore::RestoreArguments),
    /// Run the program of a pod; used internally by `test`.
    #[command(subcommand, hide = true)]
    #[cfg(feature = "kubernetes")]
    TestPod(cluster_test::pod::TestPodCommand),
    /// Wait for a new installation, and say why it is not ready; used internally by the chart.
    #[command(hide = true)]
    #[cfg(feature = "kubernetes")]
    WaitReady(wait_ready::WaitArguments),
}

impl ClientCommand {
    /// Runs the command. `find_local` looks for the gateway of the working directory.
    ///
    /// # Errors
    /// Returns the command's error and exit code.
    pub fn run(self, find_local: fn() -> LocalGateway) -> Result<(), CliFailure> {
        match self {
            Self::Remote(mut command) => {
                command.gateway_mut().local = find_local();
                block_on(remote::run(*command))
            }
            Self::Publish(mut arguments) => {
                arguments.gateway.local = find_local();
                block_on(publish::run(*arguments))
            }
            #[cfg(feature = "kubernetes")]
            Self::Check(arguments) => block_on(check::run(arguments)),
            #[cfg(feature = "kubernetes")]
            Self::Test(arguments) => block_on(cluster_test::run(arguments)),
            #[cfg(feature = "kubernetes")]
            Self::TestPod(command) => block_on(cluster_test::pod::run(command)),
            #[cfg(feature = "kubernetes")]
            Self::RestoreWorkloads(arguments) => block_on(restore::run(arguments)),
            #[cfg(feature = "kubernetes")]
            Self::WaitReady(arguments) => block_on(wait_ready::run(arguments)),
            #[cfg(not(feature = "kubernetes"))]
            Self::NeedsKubernetes { .. } => Err(anyhow::anyhow!(NO_KUBERNETES).into()),
        }
    }
}

/// Creates the runtime of the main thread.
///
/// # Errors
/// Fails if the process is out of file descriptors.
pub fn control_runtime() -> Result<Runtime> {
    runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start a runtime")
}

/// Runs a command on a [`control_runtime`].
///
/// # Errors
/// Returns the command's error.
pub fn block_on<E: Into<CliFailure>>(
    command: impl Future<Output = Result<(), E>>,
) -> Result<(), CliFailure> {
    control_runtime()?.block_on(command).map_err(Into::into)
}
