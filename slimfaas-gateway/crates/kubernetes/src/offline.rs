//! The gateway's rules without a cluster, so that `slimfaas check` reports what a gateway would.

use std::collections::BTreeSet;

use k8s_openapi::api::batch::v1::CronJob;
use serde_json::Value;
use slimfaas_config::annotations::NamespaceAnnotations;
use slimfaas_config::url_template::UrlTemplates;
use slimfaas_kube_objects::autoscalers::AutoscalerFacts;
use slimfaas_kube_objects::budgets::BudgetFacts;
use slimfaas_kube_objects::decode::Decode;
use slimfaas_kube_objects::destination_rule::SubsetRule;
use slimfaas_kube_objects::extensions::ExtensionFacts;
use slimfaas_kube_objects::ingress::IngressFacts;
use slimfaas_kube_objects::mesh::MeshSettings;
use slimfaas_kube_objects::network_policy::{CompactLabels, PolicyFacts};
use slimfaas_kube_objects::object::{PodOwner, Uid};
use slimfaas_kube_objects::plugin_policy::PluginPolicy;
use slimfaas_kube_objects::services::ServiceFacts;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::claims::ClaimFacts;
use slimfaas_kube_objects::workload::record::{NamespaceRecords, RECORDS};
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::plan::PolicyConflict;
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::Dependency;
use slimfaas_orchestrator::{Orchestrator, OrchestratorFuture, ScaleError, Scaling};
use slimfaas_registry::Registry;

use crate::index::Index;
pub use crate::index::gateways::PlanEnvironment;
pub use crate::index::policies::{PolicyCaller, PolicyGateway};
pub use crate::index::remedies::WakeRemedy;
use crate::jobs::object::definition;

/// Returns the problems of the job that a CronJob defines, or `None` if it defines no job.
pub fn job_problems(object: CronJob) -> Option<Vec<Problem>> {
    definition(object).map(|definition| definition.job.problems)
}

/// The gateway's index, filled from manifests instead of watches. As an [`Orchestrator`], it only
/// answers questions about dependencies.
pub struct OfflineIndex {
    index: Index,
}

impl OfflineIndex {
    /// Creates an empty index.
    pub fn new(templates: UrlTemplates, environment: PlanEnvironment) -> Self {
        Self {
            index: Index::new(templates, environment),
        }
    }

    /// Stores the annotations that the workloads of a namespace inherit.
    pub fn set_namespace(&mut self, name: &str, annotations: NamespaceAnnotations) {
        self.index.set_namespace(name, annotations);
    }

    /// Stores the labels by which policies select a Namespace.
    pub fn set_namespace_labels(&mut self, name: &str, labels: CompactLabels) {
        self.index
            .policies
            .put_namespace(&name.into(), name, labels);
    }

    /// Stores the settings by which the pods of a namespace join a service mesh.
    pub fn set_namespace_mesh(&mut self, name: &str, settings: MeshSettings) {
        self.index.set_namespace_mesh(name, settings);
    }

    /// Records that an `object` of a namespace is too large to read.
    pub fn set_oversized(&mut self, namespace: &str, object: &str) {
        self.index
            .set_oversized([(namespace.into(), object.into())].into());
    }

    /// Stores a DestinationRule of any namespace. It applies to the Services that are added later.
    pub fn add_subset_rule(&mut self, rule: SubsetRule) {
        self.index.put_subset_rule(rule);
    }

    /// Stores the jobs that the gateway's options define.
    pub fn set_jobs(&mut self, jobs: BTreeSet<FunctionId>) {
        self.index.exclusions.set_jobs(jobs);
    }

    /// Describes the gateways, for the evaluation of NetworkPolicies.
    pub fn set_gateway(&mut self, gateway: PolicyGateway) {
        self.index.policies.set_gateway(gateway);
    }

    /// Records that the object `uid` has pods, which functions may exclude as callers.
    pub fn add_caller(&mut self, owner: &PodOwner, uid: &Uid) {
        self.index.exclusions.add_caller(owner.caller_id(), uid);
    }

    /// Stores an object by which the API server calls Services.
    pub fn add_extension(&mut self, extension: ExtensionFacts) {
        self.index
            .set_extension(&Uid::clone(&extension.uid), Some(extension));
    }

    /// Stores a NetworkPolicy of any namespace.
    pub fn add_policy(&mut self, policy: PolicyFacts) {
        self.index.policies.put(policy);
    }

    /// Stores a policy of a network plugin.
    pub fn add_plugin_policy(&mut self, policy: PluginPolicy) {
        self.index.policies.put_unread(policy);
    }

    /// Returns why a `caller` of a function could not wake it by these `ports` of its pods.
    pub fn caller_conflict(
        &self,
        id: &FunctionId,
        ports: &BTreeSet<u16>,
        caller: &PolicyCaller,
    ) -> Option<PolicyConflict> {
        let Index {
            policies,
            workloads,
            ..
        } = &self.index;
        let (_, conflict) = policies
            .cut_off_callers(workloads, id, ports, &[caller])
            .pop()?;
        Some(conflict)
    }

    /// Stores an object as a gateway's watch would. Ignores other kinds, and objects that cannot be
    /// decoded.
    pub fn add(&mut self, object: &Value) {
        match object["kind"].as_str().unwrap_or_default() {
            "Service" => {
                if let Some(service) = typed(object).and_then(ServiceFacts::of) {
                    self.index
                        .set_service(&Uid::clone(&service.uid), Some(service));
                }
            }
            "Ingress" => {
                if let Some(ingress) = typed(object).and_then(IngressFacts::of) {
                    self.index.put_ingress(ingress);
                }
            }
            "HorizontalPodAutoscaler" => {
                if let Some(autoscaler) = typed(object).and_then(AutoscalerFacts::of) {
                    self.index.put_autoscaler(autoscaler);
                }
            }
            "PersistentVolumeClaim" => {
                if let Some(claim) = typed(object).as_ref().and_then(ClaimFacts::of) {
                    self.index.put_claim(claim);
                }
            }
            "ConfigMap" if object["metadata"]["name"] == RECORDS => {
                if let Some(records) = typed(object).and_then(NamespaceRecords::of) {
                    self.index.put_records(records);
                }
            }
            "PodDisruptionBudget" => {
                if let Some(budget) = typed(object).and_then(BudgetFacts::of) {
                    self.index.put_budget(budget);
                }
            }
            _ => {
                if let Some(workload) = Workload::of_manifest(object) {
                    self.index.put_workload(workload);
                }
            }
        }
    }

    /// Stores an object of a kind in the gateway's options.
    pub fn add_as(&mut self, kind: WorkloadKind, object: &Value) {
        if let Some(workload) = typed(object).and_then(|object| Workload::of_object(kind, object)) {
            self.index.put_workload(workload);
        }
    }

    /// Writes all functions and their plans to the registry, as the gateway's worker does.
    pub fn publish(&self, registry: &Registry) {
        let ids = self.index.workloads.ids();
        let reports = ids.iter().filter_map(|id| self.index.report(id)).collect();
        registry.update(reports, &[]);

        for id in &ids {
            if let Some(plan) = self.index.plan(id) {
                registry.set_plan(id, plan);
            }
        }
    }

    /// Returns the configuration problems of each function workload with this name, without the
    /// conflicts of its plan.
    pub fn problems(&self, id: &FunctionId) -> Vec<(&Workload, Vec<Problem>)> {
        self.index.workloads.problems(id)
    }

    /// Returns a problem for each name that a function excludes and no caller has. `known`
    /// describes the callers that were added.
    pub fn unmatched_exclusions(&self, id: &FunctionId, known: &str) -> Vec<Problem> {
        self.index.unmatched_exclusions(id, known)
    }

    /// Returns the name of a Service by which clients in the cluster would call a function's pods.
    pub fn service_for_clients(&self, id: &FunctionId) -> Option<&str> {
        self.index.service_for_clients(id)
    }

    /// Returns the smallest change that lets `service` wake a function, or
    /// `None` if each would cause a conflict.
    pub fn wake_remedy(&self, id: &FunctionId, service: &str) -> Option<WakeRemedy> {
        self.index.wake_remedy(id, service)
    }
}

impl Orchestrator for OfflineIndex {
    fn scale<'a>(&'a self, _: &'a Scaling) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        Box::pin(std::future::ready(Err(ScaleError::Unsupported)))
    }

    fn dependency_ready(&self, function: &FunctionId, name: &Dependency) -> Option<bool> {
        self.index.dependency_ready(function, name)
    }
}

fn typed<T: Decode>(object: &Value) -> Option<T> {
    T::from_value(object).ok()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Service;
    use serde_json::json;
    use slimfaas_kube_objects::fixtures::ports::{loki, port_choices};

    use super::*;

    fn port_of_gateway(service: Service) -> Option<u16> {
        let deployment = json!({
            "apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"uid": "deployment", "namespace": "demo", "name": "loki"},
            "spec": {"selector": {}, "template": loki()},
        });
        let templates = UrlTemplates::parse("http://{pod_ip}:{pod_port}", None).unwrap();
        let mut index = Index::new(templates, PlanEnvironment::default());

        index.put_workload(Workload::of_manifest(&deployment).unwrap());
        index.set_service(&"loki".into(), ServiceFacts::of(service));
        index.plan(&FunctionId::new("demo", "loki"))?.port
    }

    /// The agent has the other half of this test.
    #[test]
    fn agent_and_gateway_choose_the_same_port() {
        for (service, expected) in port_choices() {
            assert_eq!(port_of_gateway(service), Some(expected));
        }
    }
}
