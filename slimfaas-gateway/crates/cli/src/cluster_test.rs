//! `slimfaas test`: tries sleep, wakes and access control on a cluster, in temporary namespaces.
//!
//! The pure modules come first. `environment` describes the installation and its nodes, `plan` lists
//! the checks and their workloads, and `objects` has their manifests. `diagnosis` turns a `symptom`
//! into a cause and a remedy, and `report` collects the outcomes.
//!
//! `discovery` reads the environment. `runner` executes the `checks`, which act on the `testbed`.
//! Their connections start in a client pod, at the end of a `tunnel`. `pod` is the program of all pods.

mod checks;
mod diagnosis;
mod discovery;
mod environment;
mod objects;
mod plan;
pub(crate) mod pod;
mod report;
mod runner;
mod symptom;
mod testbed;
mod tunnel;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use slimfaas_config::duration;
use slimfaas_platform::signal::Termination;
use tokio::time::timeout;

use self::discovery::TestSelection;
use self::plan::TestPlan;
use self::runner::CheckRunner;
use self::testbed::Testbed;
use crate::connection::{ClusterOptions, GatewayConnection};
use crate::output::{note, pretty_json};

#[derive(Args)]
pub(super) struct TestArguments {
    #[command(flatten)]
    selection: TestSelection,
    /// The longest wait for one step, such as the start of a pod; raise it for slow nodes.
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_timeout)]
    timeout: Duration,
    /// Write the results and the versions of the cluster to this file, as JSON without secrets.
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Fail if a check is skipped.
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
    /// A file with the admin token; by default that of the cluster's Secret.
    #[arg(long, env = "SLIMFAAS_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
}

fn parse_timeout(text: &str) -> Result<Duration> {
    duration::parse_within(text, &(20..=3600)).context("expected 20s to 1h")
}

/// Runs all checks and cleans up. Fails if a check or the cleanup fails, or a signal ends the run.
pub(super) async fn run(arguments: TestArguments) -> Result<()> {
    let testbed = timeout(arguments.timeout, Box::pin(connect(&arguments)))
        .await
        .context("the Kubernetes API server does not respond")??;

    let mut termination = Termination::listen().context("cannot listen for signals")?;
    let runner = CheckRunner::new(&testbed);
    let executed = execute(&testbed, &runner, &mut termination).await;
    let report = runner.finish();

    note("Deleting the test's namespaces.");
    let cleaned = tokio::select! {
        cleaned = Box::pin(testbed.clean_up()) => cleaned,
        signal = termination.wait() => Err(anyhow!("interrupted by {signal}")),
    };
    if let Err(error) = &cleaned {
        let selector = testbed.plan.selector();
        note(&format!(
            "The cleanup is incomplete: {error:#}. See `kubectl get namespaces --selector {selector}`."
        ));
    }

    runner::emit(&format!("\n{}\n", report.summary()));
    if let Some(file) = &arguments.report {
        fs::write(file, pretty_json(&report)?)
            .with_context(|| format!("cannot write the report to {}", file.display()))?;
    }

    executed?;
    report.verdict(arguments.strict)?;
    cleaned
}

/// Finds the installation and plans the run. It changes nothing in the cluster.
async fn connect(arguments: &TestArguments) -> Result<Testbed> {
    let cluster = arguments.cluster.connect().await?;
    let client = cluster.client();
    let gateway = cluster.gateway().await?;
    let environment = discovery::discover(&client, gateway.pod(), &arguments.selection).await?;
    // The test runs the pod's image, so it must not be a tenant's.
    ensure!(
        cluster.is_cluster_wide(gateway.pod()).await?,
        "the gateway in {} has no cluster-wide role, or you may not read its ClusterRoleBinding",
        gateway.namespace()
    );

    let token_file = arguments.token_file.as_deref();
    let gateway = GatewayConnection::forward(gateway, "http", token_file).await?;
    ensure!(gateway.token.is_some(), gateway.token_advice());

    for selector in discovery::other_runs(&client).await? {
        note(&format!(
            "Another test is running, or was killed. To clean up after a killed one, run \
             `kubectl delete namespaces --selector {selector}`."
        ));
    }

    let plan = TestPlan::new(rand::random(), &environment);
    note(&format!(
        "Testing the gateway in the namespace {}, with pods in {}-*.",
        environment.gateway.namespace,
        plan.namespace_prefix()
    ));
    Ok(Testbed::new(
        client,
        gateway,
        environment,
        plan,
        arguments.timeout,
    ))
}

async fn execute(
    testbed: &Testbed,
    runner: &CheckRunner<'_>,
    termination: &mut Termination,
) -> Result<()> {
    // A signal waits for this step, since a cancelled request could create a namespace after the cleanup.
    testbed.create_namespaces().await?;

    tokio::select! {
        () = Box::pin(runner.run()) => Ok(()),
        signal = termination.wait() => Err(anyhow!("interrupted by {signal}")),
    }
}

#[cfg(test)]
mod tests;
