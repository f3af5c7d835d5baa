//! The commands that address a running gateway: what the dashboard shows and does.
//!
//! `overview` lists functions and queues; `subject` explains, wakes and stops a
//! function or a group; `function` prints logs; `queue`, `job` and `report` are the commands of
//! those names.

mod function;
mod job;
mod overview;
mod queue;
mod report;
mod subject;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};

use self::function::LogArguments;
use self::job::JobArguments;
use self::queue::QueueArguments;
use self::report::ReportArguments;
use self::subject::{ScaleArguments, WakeArguments, WhyArguments};
use crate::connection::{GatewayOptions, LocalGateway};
use crate::output::{OutputOptions, note, print};

/// The arguments of a command that addresses a gateway.
#[derive(Args)]
pub(super) struct Remote<T: Args> {
    #[command(flatten)]
    arguments: T,
    #[command(flatten)]
    output: OutputOptions,
    #[command(flatten)]
    gateway: GatewayOptions,
}

#[derive(Subcommand)]
pub(super) enum RemoteCommand {
    /// List the groups and functions, each with its state and the reason for it.
    Status(Remote<NoArguments>),
    /// Show what sleep saves, or would save in a dry run, and what is in the way.
    ///
    /// Try it: `slimfaas report --period 7d --cpu-price 0.03 --memory-price 0.004`
    Report(Remote<ReportArguments>),
    /// Explain why a function or a group is awake, asleep or failing.
    ///
    /// Try it: `slimfaas why --namespace staging`
    Why(Remote<WhyArguments>),
    /// Start a function or a group without calling it, and wait until it is ready.
    ///
    /// A member wakes its whole group. This also withdraws a `slimfaas sleep`. If its schedule has
    /// turned it off, it stays awake for an hour, unless you pass --for or --until.
    ///
    /// On Kubernetes, wake, sleep and why need only the role edit in the subject's namespace, as in
    /// `slimfaas wake staging --for 3h --namespace staging`.
    Wake(Remote<WakeArguments>),
    /// Stop a function or a group as soon as it is unused, and wait until it sleeps.
    ///
    /// This ends a `wake --for`, skips the inactivity timeout, and interrupts no request. It expires
    /// after 5 minutes of continued use. A member stands for its whole group. The next call wakes it
    /// again; to prevent that, annotate it with SlimFaas/Paused=Stopped.
    Sleep(Remote<ScaleArguments>),
    /// Print the output of a function's replica.
    Logs(Remote<LogArguments>),
    /// List the queues of asynchronous calls, or inspect and change one.
    Queue(Remote<QueueArguments>),
    /// List the jobs, or start, inspect and stop their runs.
    Job(Remote<JobArguments>),
    /// Print a link to the dashboard; for a cluster, forward it until Ctrl-C.
    Dashboard(GatewayOptions),
}

impl RemoteCommand {
    pub(super) fn gateway_mut(&mut self) -> &mut GatewayOptions {
        match self {
            Self::Status(Remote { gateway, .. })
            | Self::Report(Remote { gateway, .. })
            | Self::Why(Remote { gateway, .. })
            | Self::Wake(Remote { gateway, .. })
            | Self::Sleep(Remote { gateway, .. })
            | Self::Logs(Remote { gateway, .. })
            | Self::Queue(Remote { gateway, .. })
            | Self::Job(Remote { gateway, .. })
            | Self::Dashboard(gateway) => gateway,
        }
    }
}

#[derive(Args)]
pub(super) struct NoArguments;

/// Connects to the gateway that a command selects, and runs the command.
pub(super) async fn run(command: RemoteCommand) -> Result<()> {
    match command {
        RemoteCommand::Status(remote) => subject::list(&remote.gateway, &remote.output).await,
        RemoteCommand::Report(mut remote) => {
            // It only reads, and the quick start runs it in a clone, which has a local manifest.
            if let LocalGateway::Stopped { .. } | LocalGateway::InvalidManifest =
                remote.gateway.local
            {
                remote.gateway.local = LocalGateway::Absent;
            }
            report::run(&remote.arguments, &remote.gateway, &remote.output).await
        }
        RemoteCommand::Why(remote) => {
            subject::explain(&remote.arguments, &remote.gateway, &remote.output).await
        }
        RemoteCommand::Wake(remote) => {
            subject::wake(&remote.arguments, &remote.gateway, &remote.output).await
        }
        RemoteCommand::Sleep(remote) => {
            subject::sleep(&remote.arguments, &remote.gateway, &remote.output).await
        }
        RemoteCommand::Logs(remote) => {
            let gateway = remote.gateway.connect().await?;
            function::print_logs(&remote.arguments, &gateway).await
        }
        RemoteCommand::Queue(remote) => {
            let gateway = remote.gateway.connect().await?;
            queue::run(remote.arguments, &gateway, &remote.output).await
        }
        RemoteCommand::Job(remote) => {
            let gateway = remote.gateway.connect().await?;
            job::run(remote.arguments, &gateway, &remote.output).await
        }
        RemoteCommand::Dashboard(options) => open_dashboard(&options).await,
    }
}

/// Prints the link to the dashboard. For a cluster, it then serves the port-forward.
async fn open_dashboard(options: &GatewayOptions) -> Result<()> {
    if let Some(local) = options.selected_local() {
        let link = local
            .dashboard
            .as_ref()
            .context("the dashboard is disabled")?;
        return print(&format!("{link}\n"));
    }

    let mut gateway = options.connect_to("dashboard").await?;
    ensure!(
        !gateway.forwarding.is_empty(),
        "run this where the gateway was started, or select a cluster with --namespace"
    );
    let token = gateway.token.as_deref().context(gateway.token_advice())?;
    print(&format!("{}#token={token}\n", gateway.url))?;

    note("Forwarding until Ctrl-C.");
    gateway.forwarding.join_next().await;
    Ok(())
}
