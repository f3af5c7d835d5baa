//! Examines functions, jobs and their Services with the gateway's own rules, and finds annotations
//! that it would not see.

use std::collections::BTreeSet;

use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use serde::Deserialize;
use serde_json::Value;
use slimfaas_config::url_template::UrlTemplates;
use slimfaas_config::{annotations, jobs};
use slimfaas_model::function::FunctionId;
use slimfaas_model::spec::Dependency;
use slimfaas_orchestrator::{Orchestrator, OrchestratorFuture, ScaleError, Scaling};
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;

use super::Severity::{Error, Warning};
use super::installation::{agents, exposing_service, services_of};
use super::{
    Examination, Finding, ScalerRules, finding, is_function, items, namespace, ours, template,
    text, typed,
};
use crate::Uid;
use crate::autoscalers::AutoscalerFacts;
use crate::index::Index;
use crate::jobs::object::definition;
use crate::node::pods::freezing_obstacle;
use crate::port::declared_ports;
use crate::services::ServiceFacts;
use crate::serving::running_containers;
use crate::workload::Workload;

/// The workloads of one namespace, for the rule on dependencies.
struct IndexedNamespace(Index);

impl Orchestrator for IndexedNamespace {
    fn scale<'a>(&'a self, _: &'a Scaling) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        Box::pin(std::future::ready(Err(ScaleError::Unsupported)))
    }

    fn dependency_ready(&self, function: &FunctionId, name: &Dependency) -> Option<bool> {
        let Dependency::Workload(name) = name else {
            return None;
        };
        self.0
            .dependency_ready(&FunctionId::new(&function.namespace, name))
    }
}

/// Returns the number of functions.
pub(super) fn examine(all: &Examination, rules: ScalerRules, findings: &mut Vec<Finding>) -> usize {
    let problem = |object| malformed(object).or_else(|| misplaced(object));
    findings.extend(
        all.objects
            .iter()
            .filter_map(|object| Some(finding(Error, object, problem(object)?))),
    );
    for object in all.of_kind("CronJob") {
        let problems = typed::<CronJob>(object)
            .and_then(definition)
            .into_iter()
            .flat_map(|(_, job, _)| job.problems);
        findings.extend(problems.map(|problem| finding(Error, object, problem.to_string())));
    }
    for service in all.of_kind("Service") {
        let Some(name) = service["metadata"]["annotations"][annotations::SERVICE].as_str() else {
            continue;
        };
        let is_named = |it: &Value| {
            namespace(it) == namespace(service)
                && it["metadata"]["name"] == name.trim()
                && is_function(it)
        };
        if !all.objects.iter().any(is_named) {
            findings.push(finding(
                all.missing(),
                service,
                format!("SlimFaas/Service: there is no function {name}; check the name"),
            ));
        }
    }
    let namespaces: BTreeSet<&str> = all
        .objects
        .iter()
        .filter(|object| is_function(object))
        .map(namespace)
        .collect();
    namespaces
        .into_iter()
        .map(|namespace| examine_namespace(all, namespace, rules, findings))
        .sum()
}

/// Explains why the other rules cannot read an object, or find its annotations.
fn malformed(object: &Value) -> Option<String> {
    let kind = text(&object["kind"]);
    if !matches!(
        kind,
        "Deployment" | "StatefulSet" | "DaemonSet" | "CronJob" | "Service"
    ) {
        return None;
    }
    if let Some(place) = stray_annotation(object, "") {
        return Some(format!(
            "{place} is not an annotation; check its indentation"
        ));
    }
    let error = Option::<PodTemplateSpec>::deserialize(&object["spec"]["template"]).err()?;
    Some(format!(
        "has an invalid pod template: {error}; see `kubectl apply --dry-run=server`"
    ))
}

/// Returns the path of a `SlimFaas/…` key below `value` that is neither an annotation nor a label.
fn stray_annotation(value: &Value, path: &str) -> Option<String> {
    if [
        "metadata.annotations.",
        "metadata.labels.",
        "selector.",
        "nodeSelector.",
    ]
    .iter()
    .any(|end| path.ends_with(end))
    {
        return None;
    }
    value
        .as_object()?
        .iter()
        .find_map(|(key, field)| match annotations::is_ours(key) {
            true => Some(format!("{path}{key}")),
            false => stray_annotation(field, &format!("{path}{key}.")),
        })
}

/// Explains why the gateway would ignore an object or its annotations.
fn misplaced(object: &Value) -> Option<String> {
    let (own, mut of_pods) = (ours(object), ours(&object["spec"]["template"]));
    // It applies to any pod.
    of_pods.retain(|key, _| !key.starts_with("SlimFaas/DefaultTrust"));
    let is_disabled = of_pods
        .get("SlimFaas/Function")
        .is_some_and(|it| it.trim().eq_ignore_ascii_case("false"));
    let keys = |part: &str| {
        object["spec"]["template"]["metadata"][part]
            .as_object()
            .into_iter()
            .flatten()
            .map(|it| it.0)
    };
    let resembles = |key: &&String| {
        key.to_lowercase().starts_with("slimf") && key.to_lowercase().ends_with("/function")
    };
    if let Some(key) = keys("labels")
        .chain(keys("annotations"))
        .find(resembles)
        .filter(|_| of_pods.is_empty())
    {
        return Some(format!(
            "{key} does not make it a function; annotate its pods with SlimFaas/Function: \"true\""
        ));
    }
    let has_selector = object["spec"]["selector"]
        .as_object()
        .is_some_and(|selector| !selector.is_empty());
    match text(&object["kind"]) {
        "Deployment" | "StatefulSet" => {
            match own.keys().find(|key| !of_pods.contains_key(*key)) {
                Some(key) => Some(format!("{key} is ignored here; move it to spec.template.metadata.annotations")),
                None if is_function(object)
                    && workload(object).is_none()
                    && object["metadata"]["deletionTimestamp"].is_null() =>
                {
                    Some("is not a valid workload; see `kubectl apply --dry-run=server`".to_owned())
                }
                None => of_pods.keys().next().filter(|_| !is_function(object) && !is_disabled).map(|key| {
                    format!("{key} has no effect; add SlimFaas/Function: \"true\" in exactly this spelling")
                }),
            }
        }
        "CronJob" if jobs::is_job(&own) && object["spec"]["suspend"] != true => {
            Some("is ignored as a job; set spec.suspend: true".to_owned())
        }
        "CronJob" if jobs::is_job(&own) && !jobs::is_name(text(&object["metadata"]["name"])) => {
            Some("is ignored as a job; give it a name of 3 to 30 characters".to_owned())
        }
        "Service" if has_selector && own.contains_key(annotations::SERVICE) => Some(
            "SlimFaas/Service is ignored; remove the selector, or use SlimFaas/WakeOnService on the pods".to_owned(),
        ),
        "Service" => own
            .keys()
            .find(|key| *key != annotations::SERVICE)
            .map(|key| format!("{key} is ignored here; move it to the pod template")),
        // A Deployment's ReplicaSets have its template.
        _ => (annotations::is_function(&of_pods) && object["metadata"]["ownerReferences"].is_null())
            .then(|| "cannot be a function; use a Deployment or a StatefulSet".to_owned()),
    }
}

fn workload(object: &Value) -> Option<Workload> {
    match text(&object["kind"]) {
        "Deployment" => Workload::of_deployment(typed(object)?),
        "StatefulSet" => Workload::of_stateful_set(typed(object)?),
        _ => None,
    }
}

fn examine_namespace(
    all: &Examination,
    name: &str,
    rules: ScalerRules,
    findings: &mut Vec<Finding>,
) -> usize {
    let config = all.gateway_for(name).map(|gateway| &gateway.config);
    let templates = config.and_then(|config| config.url_templates().ok());
    let by_address =
        || UrlTemplates::parse("http://{pod_ip}:{pod_port}", None).expect("a valid template");
    // Without a gateway among the objects, its options are assumed to suit the functions.
    let mut index = Index::new(
        templates.unwrap_or_else(by_address),
        config.map_or(1, |config| config.release_percent),
    );
    let objects = || {
        all.objects
            .iter()
            .filter(|object| namespace(object) == name)
    };
    for object in objects() {
        match text(&object["kind"]) {
            "Service" => typed(object)
                .and_then(ServiceFacts::of)
                .into_iter()
                .for_each(|it| _ = index.set_service(&Uid::clone(&it.uid), Some(it))),
            "HorizontalPodAutoscaler" => typed(object)
                .and_then(AutoscalerFacts::of)
                .into_iter()
                .for_each(|it| _ = index.put_autoscaler(it)),
            _ => workload(object)
                .into_iter()
                .for_each(|it| _ = index.put_workload(it)),
        }
    }
    let registry = Registry::with_hosts(
        name,
        config
            .map(slimfaas_config::Config::host_rules)
            .unwrap_or_default(),
    );
    registry.update(
        index
            .ids()
            .iter()
            .filter_map(|id| index.report(id))
            .collect(),
        &[],
    );
    let (view, mut indexed) = (registry.view(), IndexedNamespace(index));
    let unmet = (rules.dependencies)(view.functions(), &indexed);
    for object in objects().filter(|object| is_function(object)) {
        let id = FunctionId::new(name, text(&object["metadata"]["name"]));
        let Some(function) = view.function(&id) else {
            continue;
        };
        let mut add = |severity, message: String| findings.push(finding(severity, object, message));
        let own = indexed
            .0
            .problems(&id)
            .into_iter()
            .filter(|(workload, _)| object["metadata"]["uid"] == *workload.uid);
        let of_hosts = config
            .map(|_| registry.host_problems(&id))
            .unwrap_or_default();
        own.flat_map(|(_, problems)| problems)
            .chain(of_hosts)
            .chain((rules.triggers)(function))
            .for_each(|problem| add(Error, problem.to_string()));
        unmet
            .iter()
            .filter(|(of, _)| *of == id)
            .for_each(|(_, problem)| add(all.missing(), problem.to_string()));
        if config.is_none() && (all.is_cluster || !all.gateways.is_empty()) {
            add(
                all.missing(),
                "no gateway serves its namespace; install one there, or add it to the chart's value namespaces".into(),
            );
        }
        let is_ipv6 = objects().any(|it| it["spec"]["ipFamilies"][0] == "IPv6");
        let routes = indexed.0.routes(&id, is_ipv6);
        let wakes = routes.iter().any(|route| route.port.is_ok());
        for route in &routes {
            match route.port {
                Err(reason) if !wakes => add(
                    Error,
                    format!("the Service {} cannot wake it: {reason}", route.service),
                ),
                Ok(_) if config.is_some_and(|config| config.service_ports.is_none()) => {
                    add(
                        Error,
                        "Services cannot wake it; set the chart's value services.enabled".into(),
                    );
                }
                _ => {}
            }
        }
        if function.spec.wakes_on_service && routes.is_empty() {
            add(
                all.missing(),
                "SlimFaas/WakeOnService: no Service selects its pods; check the selector".into(),
            );
        }
        examine_surroundings(all, object, function, findings);
    }
    view.functions().len()
}

/// Applies the rules on node agents, and on ways to a function that bypass the gateway.
fn examine_surroundings(
    all: &Examination,
    object: &Value,
    function: &Function,
    findings: &mut Vec<Finding>,
) {
    let (spec, agents) = (&function.spec, agents(all));
    let mut add = |severity, message: &str| findings.push(finding(severity, object, message));
    if all.is_cluster && agents.is_none() {
        if spec.wakes_on_service || spec.freeze_for.is_some() {
            add(
                Error,
                "SlimFaas/WakeOnService and SlimFaas/FreezeSeconds need node agents; install the chart slimfaas-agent",
            );
        } else if spec.is_restricted() {
            add(
                Warning,
                "any pod can bypass the gateway to its private paths; install the chart slimfaas-agent, or a NetworkPolicy",
            );
        }
    }
    let freezes = |agents: &Value| {
        items(&agents["spec"]["template"]["spec"]["containers"]).any(|it| it["name"] == "watchdog")
    };
    if spec.freeze_for.is_some() && agents.is_some_and(|agents| !freezes(agents)) {
        add(
            Error,
            "SlimFaas/FreezeSeconds: the agents do not freeze; set their chart's value freezing.enabled",
        );
    }
    let pod = template(object)
        .and_then(|template| template.spec)
        .unwrap_or_default();
    if let Some(obstacle) = spec.freeze_for.and(freezing_obstacle(&pod)) {
        add(
            Error,
            &format!(
                "SlimFaas/FreezeSeconds: the pod is never frozen, since {obstacle}; remove the annotation"
            ),
        );
    }
    let is_declared = |name: &&str| {
        running_containers(&pod)
            .flat_map(declared_ports)
            .any(|it| it.1 == Some(*name))
    };
    for service in services_of(all, object) {
        let ports = items(&service["spec"]["ports"])
            .filter(|port| matches!(text(&port["protocol"]), "" | "TCP"));
        for name in ports
            .filter_map(|port| port["targetPort"].as_str())
            .filter(|name| !is_declared(name))
        {
            let service = text(&service["metadata"]["name"]);
            // An injected sidecar, or another workload of the Service, may declare it.
            add(
                Warning,
                &format!(
                    "no container declares the targetPort {name} of the Service {service}; check the name"
                ),
            );
        }
    }
    match exposing_service(all, object) {
        Some(service) if spec.has_private_paths() => {
            add(
                Warning,
                &format!(
                    "has private paths, but the Service {service} exposes its pods; route external clients to the gateway"
                ),
            );
        }
        Some(service) if spec.replicas_min == 0 && !spec.wakes_on_service => {
            add(
                Error,
                &format!(
                    "external clients of the Service {service} do not wake it; set SlimFaas/WakeOnService, \
                     or route them to the gateway"
                ),
            );
        }
        _ => {}
    }
}
