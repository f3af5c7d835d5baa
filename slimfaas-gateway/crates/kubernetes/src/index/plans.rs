//! Parses a function's annotations, and gathers the inputs of its [`FunctionPlan`].

use std::net::Ipv4Addr;
use std::sync::Arc;

use slimfaas_config::annotations;
use slimfaas_kube_objects::kinds::KindInfo;
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::services::ServiceFacts;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::{
    BoundService, FunctionPlan, GatewayTraits, PlanInput, PodPorts, PortChoice, ServiceBinding,
    ServiceSupport, WorkloadTraits,
};
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::{FunctionSpec, UpstreamProtocol};

use super::Index;
use super::tracked::{ParsedFunction, TrackedWorkload};

impl Index {
    /// Resolves the plan of a function, or returns `None` if there is no such function.
    pub(crate) fn plan(&self, id: &FunctionId) -> Option<FunctionPlan> {
        let parsed = self.function(id)?.parsed.as_ref()?;
        self.plan_assuming(id, parsed, |_| {})
    }

    /// Resolves the plan that a function would have with `parsed`, after `adjust` has changed the
    /// other inputs.
    pub(super) fn plan_assuming(
        &self,
        id: &FunctionId,
        parsed: &ParsedFunction,
        adjust: impl FnOnce(&mut PlanInput<'_>),
    ) -> Option<FunctionPlan> {
        let workload = &self.function(id)?.workload;
        let pod_release_conflict = self.pod_release_conflict(id);
        let traits = WorkloadTraits {
            name: &id.name,
            pod: &workload.function.as_ref()?.pod,
            can_surge: workload.can_surge,
            named_pods: named_pods(workload, &parsed.spec),
            lifecycle: &workload.lifecycle,
            pod_release_conflict: pod_release_conflict.as_ref(),
            blocking_budget: self.blocking_budget(workload, &parsed.spec),
        };

        let mut input = PlanInput {
            spec: &parsed.spec,
            workload: Some(traits),
            services: &self.bound_services(id, parsed),
            is_group_unreachable: self.is_group_unreachable(self.function(id)?),
            autoscaler: self.autoscalers.of(&workload.as_owner()).map(Arc::as_ref),
            policy_conflicts: &self.policy_conflicts(workload, parsed),
            gateway_mesh: self.gateway_mesh,
            replica_mesh: self.meshes.get(&workload.uid).copied(),
            agents: self.environment.agents,
            gateway: self.gateway_traits(id, parsed),
        };
        adjust(&mut input);
        Some(FunctionPlan::resolve(&input))
    }

    /// Returns the name of a Service with a cluster IP that leads to a function's pods, unless only
    /// scrapers or the gateway have a reason to use it.
    pub(crate) fn service_for_clients(&self, id: &FunctionId) -> Option<&str> {
        let TrackedWorkload { workload, parsed } = self.function(id)?;
        let parsed = parsed.as_ref()?;
        if parsed.is_called_through_service {
            return None;
        }

        let ports = &workload.function.as_ref()?.pod.ports;
        let mut services = parsed.services.iter().map(|facts| &facts.traits);
        services
            .find(|service| !service.is_headless && ports.is_called_by(&id.name, service))
            .map(|service| service.name.as_str())
    }

    /// Records that the leader has no port for a function's Services.
    pub(crate) fn note_port_shortage(&mut self, id: &FunctionId) {
        self.without_gateway_port.insert(id.clone());
    }

    /// Ends a function's port shortage.
    pub(crate) fn clear_port_shortage(&mut self, id: &FunctionId) {
        self.without_gateway_port.remove(id);
    }

    /// Returns whether a function is the member of a group that nothing could wake.
    fn is_group_unreachable(&self, member: &TrackedWorkload) -> bool {
        let Some(group) = group_of(member) else {
            return false;
        };
        // Most members have a Service, which saves the scan.
        if self.can_wake_group(member) {
            return false;
        }

        let mut members = self
            .workloads_in(&member.workload.id.namespace)
            .filter(|other| group_of(other) == Some(group));
        !members.any(|other| self.can_wake_group(other))
    }

    fn can_wake_group(
        &self,
        TrackedWorkload {
            workload, parsed, ..
        }: &TrackedWorkload,
    ) -> bool {
        let (Some(parsed), Some(function)) = (parsed, &workload.function) else {
            return false;
        };
        if parsed.spec.has_routes || parsed.spec.schedule.is_some() {
            return true;
        }

        let ports = &function.pod.ports;
        self.bound_services(&workload.id, parsed)
            .iter()
            .any(|bound| ports.is_called_by(&workload.id.name, bound.service))
    }

    /// Returns the Services that select the function's pods, and those that name it by annotation.
    fn bound_services<'a>(
        &'a self,
        id: &FunctionId,
        parsed: &'a ParsedFunction,
    ) -> Vec<BoundService<'a>> {
        let annotated_services = self
            .services_by_function
            .get(id)
            .filter_map(|uid| self.services.get(uid))
            .filter(|facts| !facts.is_wake_service);

        let mut bound = Vec::new();
        for facts in parsed.services.iter().chain(annotated_services) {
            let binding = if facts.function.is_some() {
                ServiceBinding::Annotation
            } else {
                ServiceBinding::Selector
            };
            bound.push(BoundService {
                service: &facts.traits,
                binding,
            });
        }
        bound
    }

    fn gateway_traits(&self, id: &FunctionId, parsed: &ParsedFunction) -> GatewayTraits {
        let services = if self.without_gateway_port.contains(id) {
            ServiceSupport::NoFreePort
        } else {
            self.environment.services
        };

        GatewayTraits {
            fixed_pod_port: self.templates.fixed_pod_port(),
            calls_through_service: parsed.is_called_through_service,
            services,
            is_ipv6: self.environment.is_ipv6,
            is_dual_stack: self.environment.is_dual_stack,
            release_percent: self.environment.release_percent,
        }
    }

    /// Parses a workload's annotations; invalid ones keep their value in `last_good`. Returns
    /// `None` if the workload is neither a function nor a member.
    pub(super) fn parse(
        &self,
        workload: &Workload,
        last_good: Option<&FunctionSpec>,
    ) -> Option<ParsedFunction> {
        let function = workload.function.as_ref()?;
        let effective = self.effective_annotations(workload)?;
        let (mut spec, mut problems) = annotations::parse_with_last_good(&effective, last_good);

        let services = self.services_selecting(workload);
        let ports = &function.pod.ports;
        let port = self.choose_port(&workload.id.name, ports, &services);
        // The protocol that a Service declares applies unless the function's annotation sets one.
        if port.is_h2c && !function.annotations.contains_key(annotations::APP_PROTOCOL) {
            spec.protocol = UpstreamProtocol::H2c;
        }

        // Try the URL template on an example pod, so that a mistake shows before the first start.
        let example_name = "pod";
        let example_ip = Ipv4Addr::LOCALHOST.into();
        let urls = self.pod_urls(&workload.id, example_name, example_ip, port.number, ports);
        if let Err(error) = &urls {
            let message = format!("its pods cannot be reached: {error}");
            problems.push(Problem::new("SlimFaas__BaseFunctionUrl", message));
        }

        Some(ParsedFunction {
            spec: Arc::new(spec),
            problems,
            services,
            is_called_through_service: urls.is_ok_and(|urls| urls.calls.is_service),
        })
    }

    fn services_selecting(&self, workload: &Workload) -> Vec<Arc<ServiceFacts>> {
        self.services_in(&workload.id.namespace)
            .filter(|service| workload.is_selected_by(service))
            .cloned()
            .collect()
    }

    /// Returns the port of a pod that receives calls. During a rollout it may differ from the
    /// plan's.
    pub(super) fn port_of(&self, pod: &PodFacts) -> u16 {
        let services = self.function_of(pod).map(|parsed| &*parsed.services);
        let choice = self.choose_port(&pod.owner.name, &pod.ports, services.unwrap_or_default());
        choice.number
    }

    pub(super) fn choose_port(
        &self,
        function: &str,
        ports: &PodPorts,
        services: &[Arc<ServiceFacts>],
    ) -> PortChoice {
        let services = services.iter().map(|facts| &facts.traits);
        ports.choose(function, services, self.templates.fixed_pod_port())
    }
}

fn named_pods(workload: &Workload, spec: &FunctionSpec) -> u32 {
    if KindInfo::of(workload.kind).has_stable_pods {
        workload.replicas_requested.max(spec.replicas_at_start)
    } else {
        0
    }
}

/// Returns the namespace and the name of a workload's group.
fn group_of(tracked: &TrackedWorkload) -> Option<(&str, &str)> {
    let name = tracked.parsed.as_ref()?.spec.group.as_deref()?;
    Some((&tracked.workload.id.namespace, name))
}
