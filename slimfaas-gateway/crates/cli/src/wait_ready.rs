//! `slimfaas wait-ready`: the hook of the chart that waits for a new installation, and says why it
//! does not become ready. This file reads the cluster, and `obstacles` judges what it has read.

mod obstacles;

use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use k8s_openapi::api::apps::v1::{DaemonSet, StatefulSet};
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::ListParams;
use kube::{Api, Client};
use slimfaas_kube_objects::client::{self, RequestError, with_timeout};
use slimfaas_kube_objects::collection::ApiExt as _;
use slimfaas_kube_objects::failure::{StartEvent, StartEvents};
use slimfaas_platform::clock;

use self::obstacles::{
    Component, ComponentRollout, EXPLAIN_AFTER, START_TIMEOUT, StartObstacle, StuckSubjects,
};
use crate::output::note;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args)]
pub(super) struct WaitArguments {
    /// The gateways' namespace.
    #[arg(long)]
    namespace: String,
    /// The namespace of the node agents, if the installation has any.
    #[arg(long)]
    agent_namespace: Option<String>,
}

pub(super) async fn run(arguments: WaitArguments) -> Result<()> {
    let client = client::connect().await?;
    let mut components = vec![(Component::Gateways, arguments.namespace)];
    if let Some(namespace) = arguments.agent_namespace {
        components.push((Component::Agents, namespace));
    }

    let started_at = clock::now();
    let mut stuck = StuckSubjects::default();
    loop {
        let waited = started_at.elapsed();
        match find_obstacles(&client, &components, waited).await {
            Ok(None) => {
                note("SlimFaas is ready.");
                return Ok(());
            }
            Ok(Some(found)) => {
                if let Some(report) = stuck.observe(&found, waited) {
                    bail!(report);
                }
            }
            Err(error) if waited >= START_TIMEOUT => {
                return Err(error).context("cannot read the state of the installation");
            }
            // The hook's permissions are new, and may not be in effect yet.
            Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns `None` if all components are ready.
async fn find_obstacles(
    client: &Client,
    components: &[(Component, String)],
    waited: Duration,
) -> Result<Option<Vec<StartObstacle>>, RequestError> {
    let mut found = None;
    for (component, namespace) in components {
        let rollout = read_rollout(client, *component, namespace).await?;
        if rollout.as_ref().is_some_and(ComponentRollout::is_complete) {
            continue;
        }

        let found: &mut Vec<_> = found.get_or_insert_default();
        if waited >= EXPLAIN_AFTER {
            let pods = read_pods(client, *component, namespace).await?;
            // The pods alone explain most failures.
            let events = read_events(client, namespace).await.unwrap_or_default();
            found.extend(component.explain(rollout.as_ref(), pods, &events));
        }
    }
    Ok(found)
}

/// Returns `None` if the component's workload does not exist.
async fn read_rollout(
    client: &Client,
    component: Component,
    namespace: &str,
) -> Result<Option<ComponentRollout>, RequestError> {
    // The gateways' Role allows `list`, but not `get`.
    let by_name = ListParams::default().fields(&format!("metadata.name={}", component.name()));

    match component {
        Component::Gateways => {
            let api = Api::<StatefulSet>::namespaced(client.clone(), namespace);
            let mut sets = with_timeout(api.collection().list(&by_name)).await?;
            Ok(sets.pop().map(ComponentRollout::of_stateful_set))
        }
        Component::Agents => {
            let api = Api::<DaemonSet>::namespaced(client.clone(), namespace);
            let mut sets = with_timeout(api.collection().list(&by_name)).await?;
            Ok(sets.pop().map(ComponentRollout::of_daemon_set))
        }
    }
}

async fn read_pods(
    client: &Client,
    component: Component,
    namespace: &str,
) -> Result<Vec<Pod>, RequestError> {
    let api = Api::<Pod>::namespaced(client.clone(), namespace);
    let selector = format!("app.kubernetes.io/name={}", component.name());

    let mut pods = Vec::new();
    let params = ListParams::default().labels(&selector);
    with_timeout(api.collection().visit(params, |pod| pods.push(pod))).await?;
    Ok(pods)
}

async fn read_events(client: &Client, namespace: &str) -> Result<StartEvents, RequestError> {
    let api = Api::<Event>::namespaced(client.clone(), namespace);

    let mut events = StartEvents::default();
    let list = api.collection().visit(ListParams::default(), |event| {
        if let Some(event) = StartEvent::of(event) {
            events.put(event);
        }
    });
    with_timeout(list).await?;
    Ok(events)
}
