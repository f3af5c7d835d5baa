//! The API server with the `controllers` of workloads, the `operators` and the `kubelet`, which
//! react to its changes after random delays.

mod controllers;
pub(crate) mod cron_jobs;
pub(crate) mod kubelet;
pub(crate) mod operators;

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value;
use slimfaas_api_server_model::{ApiServerModel, ModelError, ModelRequest, ObjectKey, RequestVerb};
use slimfaas_kube_objects::wishes::STATUS;

use self::cron_jobs::CronJobController;
use self::kubelet::{Kubelet, is_ready};
use crate::application::{Component, NAMESPACE};
use crate::timeline::{Millis, PendingEvents, Timeline};

/// The sender of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ClusterClient {
    /// The owner's tool, with the replicas that this request declares.
    Owner { declares: Option<u64> },
    /// A gateway, or the uninstaller.
    Gateway { sent_at: Millis },
}

/// An accepted write to a component, which may have changed nothing.
pub(crate) struct ComponentWrite {
    pub(crate) client: ClusterClient,
    pub(crate) component: Component,
    pub(crate) before: Arc<Value>,
    pub(crate) after: Arc<Value>,
}

impl ComponentWrite {
    pub(crate) fn replicas_before(&self) -> u64 {
        self.component.replicas_in(&self.before).unwrap_or(0)
    }

    pub(crate) fn replicas_after(&self) -> u64 {
        self.component.replicas_in(&self.after).unwrap_or(0)
    }
}

/// A gateway's request that has removed replicas of a member, or deleted a ready pod.
pub(crate) struct MemberStop {
    pub(crate) component: Component,
    pub(crate) sent_at: Millis,
}

pub(crate) struct SimulatedCluster {
    pub(crate) api: ApiServerModel,
    /// The writes that the oracle has yet to see.
    pub(crate) writes: Vec<ComponentWrite>,
    /// The stops that are yet to be checked.
    pub(crate) stops: Vec<MemberStop>,
    pub(crate) last_gateway_write: Millis,
    /// The resources to which gateways have written.
    pub(crate) written_resources: BTreeSet<String>,
    pub(crate) cron_jobs: CronJobController,
    kubelet: Kubelet,
    syncs: PendingEvents<Component>,
    /// The components in `syncs`.
    queued: BTreeSet<Component>,
    changes_seen: usize,
}

impl SimulatedCluster {
    pub(crate) fn new() -> Self {
        Self {
            api: ApiServerModel::default(),
            writes: Vec::new(),
            stops: Vec::new(),
            last_gateway_write: 0,
            written_resources: BTreeSet::new(),
            cron_jobs: CronJobController::default(),
            kubelet: Kubelet::new(),
            syncs: PendingEvents::new(),
            queued: BTreeSet::new(),
            changes_seen: 0,
        }
    }

    /// Returns the object of a component, or null.
    pub(crate) fn object(&self, component: Component) -> Arc<Value> {
        self.api.get(&component.key()).unwrap_or_default()
    }

    pub(crate) fn replicas(&self, component: Component) -> u64 {
        component.replicas_in(&self.object(component)).unwrap_or(0)
    }

    pub(crate) fn pods(&self, component: Component) -> Vec<Arc<Value>> {
        controllers::children(&self.api, "pods", component)
    }

    pub(crate) fn execute(
        &mut self,
        client: ClusterClient,
        request: &ModelRequest,
        time: &mut Timeline,
    ) -> Result<Arc<Value>, ModelError> {
        let ModelRequest { verb, key, .. } = request;
        if matches!(verb, RequestVerb::Get | RequestVerb::List) || key.namespace != NAMESPACE {
            return self.api.execute(request);
        }

        let before = self.api.get(key).unwrap_or_default();
        let response = self.api.execute(request);
        if let ClusterClient::Gateway { sent_at } = client {
            self.written_resources.insert(key.resource.clone());
            // The oracle must excuse nothing because of a status.
            if key.name != STATUS {
                self.last_gateway_write = time.now;
            }

            let after = self.api.get(key).unwrap_or_default();
            if let Some(component) = workload_of(key)
                && component.has_pods()
                && is_stop(component, &before, &after)
            {
                self.stops.push(MemberStop { component, sent_at });
            }
        }

        let outcome = match (&response, Component::at(key)) {
            (Err(error), _) => format!("{error:?}"),
            (Ok(_), None) => "done".to_owned(),
            (Ok(_), Some(component)) => {
                let after = self.object(component);
                let write = ComponentWrite {
                    client,
                    component,
                    before,
                    after,
                };
                let outcome = format!("{} -> {}", write.replicas_before(), write.replicas_after());
                self.writes.push(write);
                outcome
            }
        };
        time.note(format_args!(
            "{client:?}: {verb:?} {}/{}: {outcome}",
            key.resource, key.name
        ));
        tracing::debug!("        {}", request.body);
        response
    }

    pub(crate) fn next_at(&self) -> Millis {
        self.syncs.next_at().min(self.kubelet.next_at())
    }

    /// Runs the controllers that are due, and returns their components.
    pub(crate) fn step(&mut self, time: &mut Timeline) -> Vec<Component> {
        self.kubelet.step(&mut self.api, time);
        self.cron_jobs.step(&mut self.api, time);

        let mut synced = Vec::new();
        while let Some(component) = self.syncs.pop_due(time.now) {
            self.queued.remove(&component);
            operators::sync(&mut self.api, component);
            synced.push(component);
        }

        for change in &self.api.changes()[self.changes_seen..] {
            let Some(component) = workload_of(&change.key) else {
                continue;
            };
            self.kubelet.observe(change, time);
            if self.queued.insert(component) {
                self.syncs.add(time.mostly_within(50, 600), component);
            }
        }
        self.changes_seen = self.api.changes().len();
        synced
    }
}

/// Returns the workload to which an object belongs.
fn workload_of(key: &ObjectKey) -> Option<Component> {
    match key.resource.as_str() {
        "deployments" | "statefulsets" | "replicasets" | "pods" | "clusters" | "brokers"
        | "scalers" => Component::named(key.name.split('-').next()?),
        _ => None,
    }
}

fn is_stop(component: Component, before: &Value, after: &Value) -> bool {
    let deletes_ready_pod = is_ready(before) && !is_ready(after);
    deletes_ready_pod || component.replicas_in(after) < component.replicas_in(before)
}
