//! Examines functions, jobs and their Services with the gateway's own rules.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::{Value, json};
use slimfaas_config::annotations::caller_name;
use slimfaas_config::url_template::UrlTemplates;
use slimfaas_config::{Config, annotations};
use slimfaas_kube_objects::bounds::is_outline;
use slimfaas_kube_objects::extensions::{ExtensionFacts, ExtensionKind};
use slimfaas_kube_objects::object::PodOwner;
use slimfaas_kube_objects::pod_spec::data;
use slimfaas_kube_objects::services::ServiceFacts;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kubernetes::offline::{OfflineIndex, PlanEnvironment, WakeRemedy, job_problems};
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::{
    AgentSupport, Conflict, DataLoss, PodData, PodPorts, ScaleToZero, ServiceSupport,
    ServiceTraits, TargetPort,
};
use slimfaas_model::spec::{Dependency, FunctionSpec};
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;
use slimfaas_scaler::dependency_problems;
use slimfaas_scaler::scraper::query_problems;

use super::finding::{Finding, Severity};
use super::inventory::Inventory;
use super::manifest::{
    creates_pods, is_function, is_scalable, kind, name, namespace, pod_template, template, text,
    title, typed,
};
use super::network_policies;
use super::relays;

/// The namespaced kinds that `check` reads and the gateways watch, besides workloads.
const OTHER_WATCHED_KINDS: [&str; 8] = [
    "CronJob",
    "HorizontalPodAutoscaler",
    "Ingress",
    "NetworkPolicy",
    "PersistentVolumeClaim",
    "Pod",
    "PodDisruptionBudget",
    "Service",
];

/// Adds the problems of all proxied Services and functions to `findings`. Returns the functions
/// and members that a gateway would register.
pub(super) fn examine(inventory: &Inventory, findings: &mut Vec<Finding>) -> Vec<Arc<Function>> {
    for service in inventory.of_kind("Service") {
        examine_proxied_service(inventory, service, findings);
    }

    let functions = inventory
        .objects
        .iter()
        .filter(|object| inventory.is_managed(object));
    let namespaces: BTreeSet<&str> = functions.map(namespace).collect();

    let extensions = api_extensions(inventory);

    let mut registered = Vec::new();
    for namespace in namespaces {
        let gateway = SimulatedGateway::new(inventory, namespace, &extensions);
        gateway.examine(findings);
        registered.extend_from_slice(gateway.registry.view().functions());

        let mut index = gateway.index;
        network_policies::examine(
            inventory,
            namespace,
            &mut index,
            &gateway.registry,
            findings,
        );
    }
    relays::examine_subsets(inventory, &registered, findings);
    registered
}

/// Returns the objects by which the API server calls Services.
fn api_extensions(inventory: &Inventory) -> Vec<ExtensionFacts> {
    let mut extensions = Vec::new();
    for kind in ExtensionKind::ALL {
        let objects = inventory.of_kind(kind.name()).filter_map(typed);
        extensions.extend(objects.filter_map(|object| ExtensionFacts::of(kind, object)));
    }
    extensions
}

/// Adds the problems of all jobs to `findings`, and returns the number of jobs.
pub(super) fn examine_jobs(inventory: &Inventory, findings: &mut Vec<Finding>) -> usize {
    let mut count = 0;
    for cron_job in inventory.of_kind("CronJob") {
        let Some(problems) = typed(cron_job).and_then(job_problems) else {
            continue;
        };

        count += 1;
        for problem in problems {
            findings.push(Finding::error(cron_job, problem));
        }
    }
    count
}

fn examine_proxied_service(inventory: &Inventory, service: &Value, findings: &mut Vec<Finding>) {
    let Some(function) = service["metadata"]["annotations"][annotations::SERVICE].as_str() else {
        return;
    };

    let exists = inventory
        .in_namespace(namespace(service))
        .any(|object| name(object) == function.trim() && is_function(object));
    if !exists {
        let message = format!("SlimFaas/Service: there is no function {function}; check the name");
        findings.push(inventory.dangling_reference(service, message));
    }
}

/// The state that a gateway would have for one namespace.
struct SimulatedGateway<'a> {
    inventory: &'a Inventory,
    namespace: &'a str,
    /// The options of the gateway that serves the namespace, if it is in the inventory.
    config: Option<&'a Config>,
    index: OfflineIndex,
    registry: Arc<Registry>,
}

impl<'a> SimulatedGateway<'a> {
    fn new(inventory: &'a Inventory, namespace: &'a str, extensions: &[ExtensionFacts]) -> Self {
        let config = inventory
            .gateway_for(namespace)
            .map(|gateway| &gateway.config);

        let environment = plan_environment(inventory, namespace, config);
        let mut index = OfflineIndex::new(url_templates(config), environment);
        index.set_namespace(namespace, inventory.inherited(namespace));
        relays::add_to_index(inventory, namespace, &mut index);
        if let Some(config) = config
            && config.namespace == namespace
        {
            let names = config.jobs_configuration.jobs.keys();
            let jobs = names.map(|name| FunctionId::new(namespace, &caller_name(name)));
            index.set_jobs(jobs.collect());
        }
        for object in inventory.in_namespace(namespace) {
            match inventory.operator_kind(object) {
                Some(kind) => index.add_as(kind.clone().leak(), object),
                None => add_to_index(&mut index, object),
            }
            let is_keda = matches!(kind(object), "ScaledObject" | "HTTPScaledObject");
            if is_keda && !inventory.is_from_api_server() {
                index.add(&keda_autoscaler(object));
            }
        }
        if let Some(object) = inventory
            .in_namespace(namespace)
            .find(|object| is_oversized(object))
        {
            index.set_oversized(namespace, &title(object));
        }
        network_policies::add_to_index(inventory, namespace, &mut index);
        for extension in extensions {
            index.add_extension(extension.clone());
        }

        let host_rules = config.map(Config::host_rules).unwrap_or_default();
        let registry = Registry::with_hosts(namespace, host_rules);
        index.publish(&registry);

        Self {
            inventory,
            namespace,
            config,
            index,
            registry,
        }
    }

    /// Adds the problems of the namespace's functions to `findings`.
    fn examine(&self, findings: &mut Vec<Finding>) {
        let view = self.registry.view();
        let unmet_dependencies = dependency_problems(view.functions(), &self.index);

        let objects = self.inventory.in_namespace(self.namespace);
        for object in objects.filter(|object| self.inventory.is_managed(object)) {
            let id = FunctionId::new(self.namespace, name(object));
            // Invalid and terminating workloads are not in the registry.
            let Some(function) = view.function(&id) else {
                continue;
            };

            for problem in query_problems(function) {
                findings.push(Finding::error(object, problem));
            }
            for (dependent, problem) in &unmet_dependencies {
                if *dependent == id {
                    findings.push(self.inventory.dangling_reference(object, problem));
                }
            }

            self.examine_configuration(object, &id, findings);
            self.examine_exclusions(object, &id, findings);
            self.examine_plan(object, function, findings);
            examine_eviction(object, function, findings);
            self.examine_hidden_data(object, function, findings);
            self.examine_target_ports(object, findings);
            self.examine_bypasses(object, &function.spec, findings);
            self.examine_internal_services(object, function, findings);
        }
    }

    fn examine_configuration(&self, object: &Value, id: &FunctionId, findings: &mut Vec<Finding>) {
        let problems = self
            .index
            .problems(id)
            .into_iter()
            .filter(|(workload, _)| object["metadata"]["uid"] == *workload.uid)
            .flat_map(|(_, problems)| problems);
        for problem in problems {
            let source = self.inventory.source_of(object, &problem.key);
            findings.push(Finding::error(source, problem));
        }

        // Manifests of functions alone say nothing about the gateway or its host names.
        let expects_gateway =
            self.inventory.has_all_installations() || !self.inventory.gateways.is_empty();
        if self.config.is_some() {
            for problem in self.registry.host_problems(id) {
                findings.push(Finding::error(object, problem));
            }
        } else if expects_gateway {
            let message = "no gateway serves its namespace; give the Namespace the chart's \
                           namespaceLabel (by default slimfaas.io/served-by=default), or install \
                           a gateway there";
            findings.push(self.inventory.dangling_reference(object, message));
        }
    }

    /// Warns of exclusions that match nothing. The caller may be among the objects that were not read.
    fn examine_exclusions(&self, object: &Value, id: &FunctionId, findings: &mut Vec<Finding>) {
        let known = if self.inventory.is_from_api_server() {
            "a Deployment, StatefulSet, DaemonSet or CronJob (`slimfaas status` knows all kinds)"
        } else {
            "a job or a workload with replicas of this namespace in these manifests"
        };

        for problem in self.index.unmatched_exclusions(id, known) {
            findings.push(Finding::warning(object, problem));
        }
    }

    fn examine_plan(&self, object: &Value, function: &Function, findings: &mut Vec<Finding>) {
        let sleeps_by_schedule = self.registry.view().sleeps_by_schedule(function);
        let reads_extensions = self
            .config
            .is_none_or(|config| config.namespace_label.is_some());

        for conflict in &function.plan.conflicts {
            let finding = match conflict {
                _ if sleeps_by_schedule && function.plan.only_limits_ability(conflict) => {
                    Finding::new(Severity::Note, object, conflict.to_problem().message)
                }
                Conflict::NoService => self
                    .inventory
                    .dangling_reference(object, conflict.to_problem()),
                Conflict::CalledByApiServer(extension) if !reads_extensions => {
                    let message = format!(
                        "the API server calls it for the {extension}, which only a cluster-wide \
                         gateway can see; keep it up with SlimFaas/Function: \"false\", or confirm \
                         that it may stop with SlimFaas/SafeToStop: \"true\" on the workload"
                    );
                    Finding::error(object, message)
                }
                // The finding of the member that the API server calls covers its group.
                Conflict::BehindApiExtension(_) if !reads_extensions => continue,
                // A group sleeps as far as it can, and its owner may have set no such annotation.
                _ if function.spec.group.is_some() && conflict.prevented_stop().is_some() => {
                    Finding::warning(object, conflict.to_problem().message)
                }
                Conflict::Operated(_)
                | Conflict::CalledByApiServer(_)
                | Conflict::OversizedObject(_)
                | Conflict::MayBeCluster
                | Conflict::ExclusiveClaim
                | Conflict::HostNetwork
                | Conflict::ProbeCallsPod(_)
                | Conflict::NoPort { .. }
                | Conflict::DrainWouldOverlap(_) => Finding::warning(object, conflict.to_problem()),
                _ => Finding::error(object, conflict.to_problem()),
            };
            findings.push(finding);
        }
    }

    /// Reports a loss of data that only ConfigMaps or Secrets show, which gateways do not read.
    fn examine_hidden_data(
        &self,
        object: &Value,
        function: &Function,
        findings: &mut Vec<Finding>,
    ) {
        // Another risk does not hide this one, since one consent accepts both.
        let mut conflicts = function.plan.conflicts.iter();
        let is_covered = conflicts
            .any(|conflict| matches!(conflict, Conflict::LosesData(..) | Conflict::Operated(_)));
        if is_covered || function.spec.is_safe_to_stop || !function.spec.wakes_on_service {
            return;
        }
        let Some(mut pod) = template(object).and_then(|template| template.spec) else {
            return;
        };

        let sidecars = pod.init_containers.iter_mut().flatten();
        for container in pod.containers.iter_mut().chain(sidecars) {
            self.inventory.resolve_variables(self.namespace, container);
        }
        if let PodData::Lost(loss) = data::read(&pod) {
            let message = format!(
                "a stop for sleep will lose data, and the gateway does not read the ConfigMap \
                 or Secret that shows it: {loss}; {remedy}, opt out with SlimFaas/Function: \
                 \"false\", or accept the loss with SlimFaas/SafeToStop: \"true\"",
                remedy = loss.remedy()
            );
            findings.push(Finding::error(object, message));
        }
    }

    /// Warns of target ports that the template lacks. An injected sidecar, or another
    /// workload of the Service, may still declare them.
    fn examine_target_ports(&self, object: &Value, findings: &mut Vec<Finding>) {
        let Some(function) = Workload::of_manifest(object).and_then(|workload| workload.function)
        else {
            return;
        };
        let pod_ports = &function.pod.ports;
        let services = self
            .inventory
            .services_of(object)
            .filter_map(typed)
            .filter_map(ServiceFacts::of);

        for ServiceFacts { traits, .. } in services {
            if let Some(message) = describe_missed_ports(&traits, pod_ports) {
                findings.push(Finding::warning(object, message));
            }
            for port in &traits.ports {
                if let TargetPort::Name(target) = &port.target
                    && pod_ports.named(target).is_none()
                {
                    let message = format!(
                        "no container declares the targetPort {target} of the Service {}; check \
                         the name",
                        traits.name
                    );
                    findings.push(Finding::warning(object, message));
                }
            }
        }
    }

    /// Warns of a Service that refuses its clients in the cluster while the function sleeps.
    fn examine_internal_services(
        &self,
        object: &Value,
        function: &Function,
        findings: &mut Vec<Finding>,
    ) {
        let spec = &function.spec;
        let stays_up =
            spec.replicas_min > 0 || function.plan.sleep.scale_to_zero == ScaleToZero::Harmful;
        let is_woken = spec.wakes_on_service || self.has_dependents(&function.id);
        // An exposed Service has a finding of its own.
        if stays_up || is_woken || self.inventory.exposing_service(object).is_some() {
            return;
        }

        if let Some(service) = self.index.service_for_clients(&function.id) {
            let message = format!(
                "the Service {service} refuses connections while the function sleeps; {}call the \
                 gateway and delete the Service",
                self.wake_advice(object, service)
            );
            findings.push(Finding::warning(object, message));
        }
    }

    /// Returns a prefix such as `set SlimFaas/WakeOnService, or `, which lets `service` wake a
    /// function. It is empty if each such change would cause a conflict.
    fn wake_advice(&self, object: &Value, service: &str) -> String {
        let function = name(object);
        let id = FunctionId::new(self.namespace, function);

        let mut steps = Vec::new();
        if self
            .config
            .is_some_and(|config| config.service_ports.is_none())
        {
            steps.push("set the chart's value services.enabled".to_owned());
        }

        match self.index.wake_remedy(&id, service) {
            None => return String::new(),
            Some(WakeRemedy::WakeOnService) => steps.push("set SlimFaas/WakeOnService".to_owned()),
            Some(WakeRemedy::RemoveSelector { pod_annotations }) => {
                steps.push(format!(
                    "replace its selector with the annotation SlimFaas/Service: {function} \
                     (see docs/guides/services.md)"
                ));
                for (key, value) in pod_annotations {
                    steps.push(format!("annotate the pods with {key}: \"{value}\""));
                }
            }
        }
        format!("{}, or ", steps.join(" and "))
    }

    /// Returns whether another function starts this one before it calls its Services.
    fn has_dependents(&self, id: &FunctionId) -> bool {
        let dependency = Dependency::Workload(id.name.to_string());
        let view = self.registry.view();
        view.functions()
            .iter()
            .any(|function| function.spec.depends_on.contains(&dependency))
    }

    /// Reports the ways to a function's pods that bypass the gateway.
    fn examine_bypasses(&self, object: &Value, spec: &FunctionSpec, findings: &mut Vec<Finding>) {
        if spec.is_restricted() && self.inventory.agent_support() == AgentSupport::NotInstalled {
            let message = "any pod can bypass the gateway to its private paths; install the chart \
                           slimfaas-agent, or a NetworkPolicy";
            findings.push(Finding::warning(object, message));
        }

        let Some(service) = self.inventory.exposing_service(object) else {
            return;
        };
        if spec.has_private_paths() {
            let message = format!(
                "has private paths, but the Service {service} exposes its pods; route external \
                 clients to the gateway"
            );
            findings.push(Finding::warning(object, message));
        } else if spec.replicas_min == 0 && !spec.wakes_on_service {
            let message = format!(
                "external clients of the Service {service} do not wake it; {}route them to the \
                 gateway",
                self.wake_advice(object, service)
            );
            findings.push(Finding::error(object, message));
        }
    }
}

/// Warns that a node autoscaler may evict a member that stays up for its data. Either annotation
/// is enough, since the objects do not show which autoscaler the cluster has.
fn examine_eviction(object: &Value, function: &Function, findings: &mut Vec<Finding>) {
    let mut conflicts = function.plan.conflicts.iter();
    let loses_data = conflicts.any(|conflict| match conflict {
        // An eviction keeps the volume claims, and the data of a sealed server.
        Conflict::LosesData(
            DataLoss::ClaimsDeleted | DataLoss::MissedBackups | DataLoss::Sealed(_),
            _,
        ) => false,
        Conflict::LosesData(..) => true,
        _ => false,
    });

    let pod_annotations = &pod_template(object)["metadata"]["annotations"];
    let is_protected = pod_annotations["karpenter.sh/do-not-disrupt"] == "true"
        || pod_annotations["cluster-autoscaler.kubernetes.io/safe-to-evict"] == "false";

    if function.spec.group.is_some() && loses_data && !is_protected {
        let message = "a node autoscaler may evict it from a node that sleep has emptied, which \
                       loses its data too; annotate its pods with karpenter.sh/do-not-disrupt: \
                       \"true\", or cluster-autoscaler.kubernetes.io/safe-to-evict: \"false\"";
        findings.push(Finding::warning(object, message));
    }
}

/// Describes a Service that leads to none of the ports that its pods declare or probe. Declaring a
/// port is optional, so a single miss among several ports says little.
fn describe_missed_ports(service: &ServiceTraits, pod_ports: &PodPorts) -> Option<String> {
    let targets: Vec<u16> = service
        .ports
        .iter()
        .filter_map(|port| pod_ports.target_of(port))
        .collect();
    let has_match = pod_ports
        .all
        .iter()
        .any(|port| targets.contains(&port.number));
    if has_match || pod_ports.annotated.is_some() || !pod_ports.is_called_by(service) {
        return None;
    }

    Some(format!(
        "the Service {} has the targetPort {}, but the pods declare port {}; if nothing listens \
         there, a call that wakes the workload waits until its timeout",
        service.name,
        targets.first()?,
        pod_ports.all.first()?.number,
    ))
}

/// Without a gateway's `config`, its options are assumed to suit the functions.
fn plan_environment(
    inventory: &Inventory,
    namespace: &str,
    config: Option<&Config>,
) -> PlanEnvironment {
    let services = match config {
        Some(config) if config.service_ports.is_none() => ServiceSupport::Disabled,
        _ => ServiceSupport::Available,
    };
    // The gateways' pods are not among the objects, so the Services stand for the cluster.
    let is_ipv6 = inventory
        .in_namespace(namespace)
        .any(|object| object["spec"]["ipFamilies"][0] == "IPv6");
    let is_dual_stack = inventory
        .in_namespace(namespace)
        .any(|object| object["spec"]["ipFamilies"][1].is_string());

    PlanEnvironment {
        agents: inventory.agent_support(),
        services,
        is_ipv6,
        is_dual_stack,
        release_percent: config.map_or(1, |config| config.release_percent),
    }
}

fn url_templates(config: Option<&Config>) -> UrlTemplates {
    match config.map(Config::url_templates) {
        Some(Ok(templates)) => templates,
        _ => UrlTemplates::parse("http://{pod_ip}:{pod_port}", None).expect("a valid template"),
    }
}

/// Returns whether an object of a cluster was too large to read, and is of a kind that the gateways
/// watch in its namespace.
fn is_oversized(object: &Value) -> bool {
    let is_watched = is_scalable(object) || OTHER_WATCHED_KINDS.contains(&kind(object));
    is_watched && typed(&object["metadata"]).as_ref().is_some_and(is_outline)
}

fn add_to_index(index: &mut OfflineIndex, object: &Value) {
    if creates_pods(object) {
        let owner = PodOwner::new(namespace(object), kind(object), name(object));
        let uid = text(&object["metadata"]["uid"]).into();
        index.add_caller(&owner, &uid);
    }

    index.add(object);
}

/// Returns the HorizontalPodAutoscaler that KEDA will create, by which a gateway finds the target.
fn keda_autoscaler(resource: &Value) -> Value {
    let spec = &resource["spec"];
    let target = &spec["scaleTargetRef"];
    let target_kind = target["kind"].as_str().unwrap_or("Deployment");
    let name = format!("keda-hpa-{}", name(resource));

    json!({
        "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
        "metadata": {
            "uid": name, "namespace": namespace(resource), "name": name,
            "ownerReferences": [{"kind": "ScaledObject"}],
        },
        "spec": {
            "scaleTargetRef": {"kind": target_kind, "name": target["name"]},
            "minReplicas": spec["minReplicaCount"].as_u64().unwrap_or(0).max(1),
        },
    })
}
