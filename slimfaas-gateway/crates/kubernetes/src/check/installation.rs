//! Examines the gateways, their storage, the node agents, and the proxies in front of them.

use std::collections::BTreeMap;
use std::path::Path;

use k8s_openapi::api::core::v1::{Container, PodSpec, Volume};
use serde_json::Value;
use slimfaas_config::env::{self, Invalid, Loaded};
use slimfaas_config::{Config, annotations};
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::visibility::Trust;

use super::Severity::{Error, Warning};
use super::{Examination, Finding, finding, is_function, items, namespace, template, text, typed};
use crate::OwnPod;
use crate::services::ServiceFacts;

/// Parts of the names of images that forward requests.
const PROXY_IMAGES: [&str; 11] = [
    "nginx",
    "traefik",
    "envoy",
    "haproxy",
    "caddy",
    "kong",
    "apisix",
    "httpd",
    "oauth2-proxy",
    "varnish",
    "cloudflared",
];

/// The workload of a gateway.
pub(super) struct Gateway {
    object: Value,
    pod: PodSpec,
    pub(super) config: Config,
    /// Namespace and name of its service account.
    pub(super) account: (String, String),
}

impl Gateway {
    /// Recognizes a gateway, and validates the options that its manifest contains.
    pub(super) fn of(object: &Value, findings: &mut Vec<Finding>) -> Option<Self> {
        let pod = template(object)?.spec?;
        let is_gateway = |container: &&Container| {
            let words = || container.command.iter().chain(&container.args).flatten();
            words().any(|word| word == "gateway")
                && words()
                    .chain(&container.image)
                    .any(|it| it.contains("slimfaas"))
        };
        let variables = pod.containers.iter().find(is_gateway)?.env.iter().flatten();
        let mut variables: BTreeMap<_, _> = variables
            .filter_map(|it| Some((it.name.clone(), it.value.clone()?)))
            .collect();
        variables
            .entry("SlimFaas__Namespace".to_owned())
            .or_insert_with(|| namespace(object).to_owned());
        let Loaded { config, warnings } =
            env::load(variables.clone())
                .or_else(|Invalid { problems, .. }| {
                    findings.extend(problems.iter().map(|problem| {
                        finding(Error, object, format!("does not start: {problem}"))
                    }));
                    variables.retain(|name, _| problems.iter().all(|problem| problem.key != *name));
                    env::load(variables)
                })
                .ok()?;
        findings.extend(
            warnings
                .iter()
                .map(|problem| finding(Warning, object, problem.to_string())),
        );
        let account = (
            namespace(object).to_owned(),
            pod.service_account_name
                .clone()
                .unwrap_or_else(|| "default".into()),
        );
        Some(Self {
            object: object.clone(),
            pod,
            config,
            account,
        })
    }

    pub(super) fn namespaces(&self) -> impl Iterator<Item = &str> {
        let others = self
            .config
            .other_namespaces
            .iter()
            .filter(|other| **other != self.config.namespace);
        std::iter::once(&self.config.namespace)
            .chain(others)
            .map(String::as_str)
    }

    fn examine(&self, all: &Examination, findings: &mut Vec<Finding>) {
        let (spec, name) = (&self.object["spec"], text(&self.object["metadata"]["name"]));
        let mut add =
            |severity, message: &str| findings.push(finding(severity, &self.object, message));
        let (replicas, ready) = (
            spec["replicas"].as_u64().unwrap_or(1),
            self.object["status"]["readyReplicas"].as_u64().unwrap_or(0),
        );
        if all.is_cluster && (ready < replicas || replicas == 0) {
            add(
                Error,
                &format!(
                    "{ready} of {replicas} gateways are ready; see `kubectl describe pod {name}-0` and its log"
                ),
            );
        }
        if replicas > 0 && replicas.is_multiple_of(2) {
            add(
                Warning,
                &format!(
                    "{replicas} gateways tolerate no more failures than {}; use an odd number",
                    replicas - 1
                ),
            );
        }
        let claims: Vec<&str> = items(&spec["volumeClaimTemplates"])
            .map(|claim| text(&claim["metadata"]["name"]))
            .collect();
        let mut pod = self.pod.clone();
        pod.volumes
            .get_or_insert_default()
            .extend(claims.iter().map(|&name| Volume {
                name: name.into(),
                ..Volume::default()
            }));
        let is_ephemeral = |dir: &Path| OwnPod::of(&pod, dir).is_some_and(|own| own.is_ephemeral);
        if self
            .config
            .store_directory
            .as_deref()
            .is_some_and(is_ephemeral)
        {
            add(
                Warning,
                "queued requests are lost with its pods; give it a persistent volume (the chart's persistence.enabled)",
            );
        }
        for claim in all
            .of_kind("PersistentVolumeClaim")
            .filter(|claim| namespace(claim) == namespace(&self.object))
        {
            let is_own = claims
                .iter()
                .any(|it| text(&claim["metadata"]["name"]).starts_with(&format!("{it}-{name}-")));
            if is_own && claim["status"]["phase"] == "Pending" {
                let message = "is not bound; mark a StorageClass as the default, or set the chart's persistence.storageClass";
                findings.push(finding(Error, claim, message));
            }
        }
    }
}

/// Returns the DaemonSet of the node agents.
pub(super) fn agents(all: &Examination) -> Option<&Value> {
    all.of_kind("DaemonSet").find(|set| {
        set["spec"]["template"]["metadata"]["labels"]["app.kubernetes.io/name"] == "slimfaas-agent"
    })
}

pub(super) fn examine(all: &Examination, findings: &mut Vec<Finding>) {
    all.gateways
        .iter()
        .for_each(|gateway| gateway.examine(all, findings));
    if let Some(agents) = agents(all).filter(|_| all.is_cluster) {
        let count = |field: &str| agents["status"][field].as_u64().unwrap_or(0);
        let (ready, desired) = (count("numberReady"), count("desiredNumberScheduled"));
        let is_linux = |node: &&Value| node["metadata"]["labels"]["kubernetes.io/os"] != "windows";
        let nodes = all.of_kind("Node").filter(is_linux).count() as u64;
        if ready < desired {
            let message = format!(
                "{ready} of {desired} agents are ready; see their logs, and run `slimfaas-agent check` on the node"
            );
            findings.push(finding(Error, agents, message));
        }
        if desired < nodes {
            let message = format!(
                "covers {desired} of {nodes} nodes, and pods on the others are not guarded; \
                 check its nodeSelector and tolerations"
            );
            findings.push(finding(Warning, agents, message));
        }
    }
    findings.extend(all.objects.iter().filter(|object| is_internal_proxy(all, object).unwrap_or(false)).map(|object| {
        let message = "looks like a proxy for external clients, but counts as an internal caller, so they can call private \
                       functions; annotate its pods with SlimFaas/DefaultTrust: Untrusted";
        finding(Error, object, message)
    }));
}

fn is_internal_proxy(all: &Examination, object: &Value) -> Option<bool> {
    let has_function = |other: &Value| namespace(other) == namespace(object) && is_function(other);
    let template = template(object)?;
    let (metadata, pod) = (template.metadata?, template.spec?);
    let (labels, pod_annotations) = (
        metadata.labels.unwrap_or_default(),
        metadata.annotations.unwrap_or_default(),
    );
    let is_proxy = |container: &Container| {
        container
            .image
            .iter()
            .any(|image| PROXY_IMAGES.iter().any(|name| image.contains(name)))
    };
    let has_host_port = pod
        .containers
        .iter()
        .flat_map(|it| it.ports.iter().flatten())
        .any(|port| port.host_port.is_some());
    Some(
        pod.containers.iter().any(is_proxy)
            && pod.host_network != Some(true)
            && !annotations::is_function(&pod_annotations)
            && annotations::pod_trust(&labels, &pod_annotations) == Trust::Trusted
            && all
                .gateway_for(namespace(object))
                .is_none_or(|gateway| gateway.config.trusted_proxies.is_empty())
            && all.objects.iter().any(has_function)
            && (has_host_port || exposing_service(all, object).is_some()),
    )
}

/// Returns the name of a Service by which external clients reach a workload's pods.
pub(super) fn exposing_service<'a>(all: &'a Examination, workload: &Value) -> Option<&'a str> {
    let is_beside = |it: &&Value| namespace(it) == namespace(workload);
    let is_backend = |name: &Value| {
        all.of_kind("Ingress").filter(is_beside).any(|ingress| {
            let paths =
                items(&ingress["spec"]["rules"]).flat_map(|rule| items(&rule["http"]["paths"]));
            paths
                .map(|path| &path["backend"])
                .chain([&ingress["spec"]["defaultBackend"]])
                .any(|it| it["service"]["name"] == *name)
        })
    };
    let is_exposed = |service: &&Value| {
        matches!(text(&service["spec"]["type"]), "LoadBalancer" | "NodePort")
            || is_backend(&service["metadata"]["name"])
    };
    services_of(all, workload)
        .find(is_exposed)
        .map(|service| text(&service["metadata"]["name"]))
}

/// Returns the Services that select a workload's pods.
pub(super) fn services_of<'a>(
    all: &'a Examination,
    workload: &Value,
) -> impl Iterator<Item = &'a Value> {
    let id = FunctionId::new(namespace(workload), text(&workload["metadata"]["name"]));
    let kind = if workload["kind"] == "StatefulSet" {
        WorkloadKind::StatefulSet
    } else {
        WorkloadKind::Deployment
    };
    let labels = typed(&workload["spec"]["template"]["metadata"]["labels"]).unwrap_or_default();
    all.of_kind("Service").filter(move |service| {
        typed(service)
            .and_then(ServiceFacts::of)
            .is_some_and(|it| it.selects(&id, kind, &labels))
    })
}
