//! Examines the gateways, their storage, the node agents, and the proxies in front of them.

use k8s_openapi::api::core::v1::{Container, Volume};
use serde_json::Value;
use slimfaas_config::annotations;
use slimfaas_config::plural::counted;
use slimfaas_kube_objects::installation::{INSTALLATION_LABEL, NAMESPACE_LABEL, declared_label};
use slimfaas_kube_objects::wishes::{NOT_EVALUABLE, STATUS};
use slimfaas_kubernetes::OwnPod;
use slimfaas_model::access::visibility::Trust;

use super::finding::{Finding, Severity};
use super::gateway::Gateway;
use super::inventory::Inventory;
use super::manifest::{is_function, items, name, namespace, pod_labels, template, title, typed};
use super::relays;
use super::variables::VariableSources;

/// The label with the Pod Security level that a Namespace enforces.
const POD_SECURITY: &str = "pod-security.kubernetes.io/enforce";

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

pub(super) fn examine(inventory: &Inventory, findings: &mut Vec<Finding>) {
    for gateway in &inventory.gateways {
        examine_option_sources(inventory, gateway, findings);
        examine_replicas(inventory, &gateway.object, findings);
        examine_storage(inventory, gateway, findings);
        examine_declaration(inventory, gateway, findings);
        examine_overlaps(inventory, gateway, findings);
        examine_pod_security(inventory, gateway, findings);
        examine_clients(inventory, gateway, findings);
        relays::examine_gateway(inventory, &gateway.object, findings);
    }

    if inventory.is_from_api_server()
        && let Some(agents) = inventory.agents()
    {
        examine_agents(inventory, agents, findings);
    }

    examine_budgets(inventory, findings);

    for object in &inventory.objects {
        if opens_private_functions(inventory, object) {
            let message = "looks like a proxy for external clients, but counts as an internal \
                           caller, so they can call private functions; annotate its pods with \
                           SlimFaas/DefaultTrust: Untrusted";
            findings.push(Finding::error(object, message));
        }
    }
}

/// Reports the namespaces that exceed their budget, which only a running gateway can measure.
fn examine_budgets(inventory: &Inventory, findings: &mut Vec<Finding>) {
    for map in inventory.of_kind("ConfigMap") {
        if name(map) == STATUS
            && let Some(cause) = map["data"][NOT_EVALUABLE].as_str()
        {
            let message = format!("its namespace is not evaluable, and stays awake: {cause}");
            findings.push(Finding::error(map, message));
        }
    }
}

/// Names the objects whose options the other rules do not see.
fn examine_option_sources(inventory: &Inventory, gateway: &Gateway, findings: &mut Vec<Finding>) {
    let sources = VariableSources::among(&inventory.objects, &gateway.account.namespace);
    for (kind, name) in gateway.option_sources() {
        if kind == "Secret" {
            let message = format!(
                "its options in the Secret {name} were not examined, since findings quote values; \
                 the check assumes their defaults"
            );
            findings.push(Finding::new(Severity::Note, &gateway.object, message));
        } else if !inventory.is_from_api_server() && sources.config_map(name).is_empty() {
            let message = format!(
                "its options in the ConfigMap {name} were not examined; add it to the manifests"
            );
            findings.push(Finding::warning(&gateway.object, message));
        }
    }
}

fn examine_replicas(inventory: &Inventory, gateway: &Value, findings: &mut Vec<Finding>) {
    let replicas = gateway["spec"]["replicas"].as_u64().unwrap_or(1);
    let ready = gateway["status"]["readyReplicas"].as_u64().unwrap_or(0);

    let is_healthy = replicas > 0 && ready >= replicas;
    if inventory.is_from_api_server() && !is_healthy {
        let message = format!(
            "has {ready} of {} ready; see `kubectl describe pod {}-0` and its log",
            counted(replicas, "gateway"),
            name(gateway)
        );
        findings.push(Finding::error(gateway, message));
    }
}

/// Reports each other installation that switches the same Services.
fn examine_overlaps(inventory: &Inventory, gateway: &Gateway, findings: &mut Vec<Finding>) {
    if gateway.config.service_ports.is_none() {
        return;
    }

    for other in &inventory.gateways {
        if other.account == gateway.account || other.config.service_ports.is_none() {
            continue;
        }
        if let Some(shared) = gateway.namespaces().find(|name| other.serves(name)) {
            let message = format!(
                "the gateway in {} also serves the namespace {shared}, so nothing sleeps there; \
                 remove it from one installation, as by the label slimfaas.io/served-by \
                 (docs/operations/namespaces.md)",
                other.account.namespace
            );
            findings.push(Finding::error(&gateway.object, message));
        }
    }
}

/// Reports what a gateway serves, but its ServiceAccount does not declare to the node agents.
fn examine_declaration(inventory: &Inventory, gateway: &Gateway, findings: &mut Vec<Finding>) {
    let Some(account) = labelled_account(inventory, gateway) else {
        return;
    };
    let annotations = typed(&account["metadata"]["annotations"]).unwrap_or_default();

    let config = &gateway.config;
    if config.namespace != namespace(account) {
        let message = format!(
            "its gateways serve the namespace {}, but node agents guard no pod there; install \
             them in that namespace, or remove SlimFaas__Namespace",
            config.namespace
        );
        findings.push(Finding::error(account, message));
    }

    if let Some(label) = &config.namespace_label {
        let label = format!("{}={}", label.key, label.value);
        if declared_label(&annotations) != Some(&label) {
            let message = format!(
                "its gateways serve the namespaces with the label {label}, but node agents guard \
                 no pod there; set the annotation {NAMESPACE_LABEL} to it"
            );
            findings.push(Finding::error(account, message));
        }
    }
}

/// Returns the ServiceAccount of a gateway, if it has the label of an installation.
fn labelled_account<'a>(inventory: &'a Inventory, gateway: &Gateway) -> Option<&'a Value> {
    let (key, value) = INSTALLATION_LABEL.split_once('=')?;
    inventory.of_kind("ServiceAccount").find(|account| {
        *namespace(account) == *gateway.account.namespace
            && *name(account) == *gateway.account.name
            && account["metadata"]["labels"][key] == value
    })
}

/// Warns of each served Namespace that admits privileged pods.
fn examine_pod_security(inventory: &Inventory, gateway: &Gateway, findings: &mut Vec<Finding>) {
    for object in inventory.of_kind("Namespace") {
        let level = object["metadata"]["labels"][POD_SECURITY].as_str();
        if gateway.serves(name(object)) && !matches!(level, Some("baseline" | "restricted")) {
            let message = format!(
                "does not enforce Pod Security, so a pod or a job in it can take over a node; \
                 label it with {POD_SECURITY}=restricted, or at least baseline"
            );
            findings.push(Finding::warning(object, message));
        }
    }
}

/// Warns if a gateway is behind an ingress whose clients it cannot tell apart.
fn examine_clients(inventory: &Inventory, gateway: &Gateway, findings: &mut Vec<Finding>) {
    for ingress in inventory.ingresses_of(&gateway.object) {
        // Without a published address, as in manifests, any controller may be the right one.
        let mut controllers = inventory.controllers_of(ingress);
        if controllers.is_empty() {
            controllers.extend(&inventory.objects);
        }
        controllers.retain(|object| recognizes_as_ingress(gateway, object));

        let (trusted, untrusted): (Vec<&Value>, Vec<&Value>) = controllers
            .into_iter()
            .partition(|controller| trusts_namespace_of(gateway, controller));

        if trusted.is_empty() {
            if let Some(message) = client_problem(gateway, &untrusted) {
                findings.push(Finding::warning(&gateway.object, message));
            }
            continue;
        }
        for controller in untrusted {
            let message = format!(
                "does not trust the {}; if that controller serves the {}, the gateway cannot tell \
                 its clients apart, so add its namespace to SlimFaas__ProxyNamespaces",
                title(controller),
                title(ingress)
            );
            findings.push(Finding::new(Severity::Note, &gateway.object, message));
        }
    }
}

fn trusts_namespace_of(gateway: &Gateway, controller: &Value) -> bool {
    let name = namespace(controller).to_owned();
    name == gateway.config.namespace || gateway.config.proxy_namespaces.contains(&name)
}

/// Returns why a gateway that trusts none of an Ingress's `controllers` cannot tell its clients apart.
fn client_problem(gateway: &Gateway, controllers: &[&Value]) -> Option<&'static str> {
    // A declared network is not enough for a pod that the gateway sees.
    if !controllers.is_empty() {
        Some(
            "is behind an ingress, but does not trust the namespace of its controller, so all \
             external callers count as one client; add that namespace to SlimFaas__ProxyNamespaces",
        )
    } else if gateway.config.trusted_proxies.is_empty() {
        Some(
            "is behind an ingress, but does not recognize its controller in the namespaces that it \
             watches, so all external callers count as one client, and one of them can fill the \
             share of all; list the controller's pods or their network in SlimFaas__TrustedProxies",
        )
    } else {
        None
    }
}

/// Returns whether a gateway sees the pods of a workload, and knows them as an ingress controller.
fn recognizes_as_ingress(gateway: &Gateway, object: &Value) -> bool {
    // If namespaces can join by a label, the gateway watches the pods of the whole cluster.
    let is_watched = gateway.config.namespace_label.is_some() || gateway.serves(namespace(object));
    if !is_watched || !annotations::is_ingress(&pod_labels(object)) {
        return false;
    }

    // The address of a node identifies no pod.
    let pod = template(object).and_then(|template| template.spec);
    pod.is_some_and(|pod| pod.host_network != Some(true))
}

fn examine_storage(inventory: &Inventory, gateway: &Gateway, findings: &mut Vec<Finding>) {
    // Only the store needs a majority.
    let replicas = gateway.object["spec"]["replicas"].as_u64().unwrap_or(1);
    if gateway.config.store_directory.is_some() && replicas > 0 && replicas.is_multiple_of(2) {
        let message = format!(
            "{replicas} gateways tolerate no more failures than {}; use an odd number",
            replicas - 1
        );
        findings.push(Finding::warning(&gateway.object, message));
    }

    if has_ephemeral_store(gateway) {
        let message = "queued requests are lost with its pods; give it a persistent volume (the \
                       chart's persistence.enabled)";
        findings.push(Finding::warning(&gateway.object, message));
    }

    for claim in inventory.of_kind("PersistentVolumeClaim") {
        if is_claim_of(&gateway.object, claim) && claim["status"]["phase"] == "Pending" {
            let message = "is not bound; mark a StorageClass as the default, or set the chart's \
                           persistence.storageClass";
            findings.push(Finding::error(claim, message));
        }
    }
}

fn has_ephemeral_store(gateway: &Gateway) -> bool {
    let Some(directory) = &gateway.config.store_directory else {
        return false;
    };

    // A StatefulSet adds a volume to its pods for each claim template.
    let mut pod = gateway.pod.clone();
    for name in claim_templates(&gateway.object) {
        pod.volumes.get_or_insert_default().push(Volume {
            name: name.into(),
            ..Volume::default()
        });
    }

    OwnPod::of(&pod, directory).is_some_and(|pod| pod.is_ephemeral)
}

fn claim_templates(workload: &Value) -> impl Iterator<Item = &str> {
    items(&workload["spec"]["volumeClaimTemplates"]).map(name)
}

fn is_claim_of(workload: &Value, claim: &Value) -> bool {
    let mut prefixes =
        claim_templates(workload).map(|template| format!("{template}-{}-", name(workload)));
    namespace(claim) == namespace(workload)
        && prefixes.any(|prefix| name(claim).starts_with(&prefix))
}

fn examine_agents(inventory: &Inventory, agents: &Value, findings: &mut Vec<Finding>) {
    let status = &agents["status"];
    let ready = status["numberReady"].as_u64().unwrap_or(0);
    let desired = status["desiredNumberScheduled"].as_u64().unwrap_or(0);
    if ready < desired {
        let message = format!(
            "has {ready} of {} ready; see their logs, and run `slimfaas-agent check` on the node",
            counted(desired, "agent")
        );
        findings.push(Finding::error(agents, message));
    }

    let nodes = inventory
        .of_kind("Node")
        .filter(|node| node["metadata"]["labels"]["kubernetes.io/os"] != "windows")
        .count() as u64;
    if desired < nodes {
        let message = format!(
            "covers {desired} of {}, and pods on the others are not guarded; check its \
             nodeSelector and tolerations",
            counted(nodes, "node")
        );
        findings.push(Finding::warning(agents, message));
    }
}

/// Returns whether a workload forwards the requests of external clients as an internal caller.
fn opens_private_functions(inventory: &Inventory, object: &Value) -> bool {
    let Some(containers) = trusted_containers(object) else {
        return false;
    };
    if !containers.iter().any(is_proxy) {
        return false;
    }

    let gateway = inventory.gateway_for(namespace(object));
    let declares_proxies =
        gateway.is_some_and(|gateway| !gateway.config.trusted_proxies.is_empty());
    let has_functions = inventory.in_namespace(namespace(object)).any(is_function);
    if declares_proxies || !has_functions {
        return false;
    }

    containers.iter().any(has_host_port) || inventory.exposing_service(object).is_some()
}

/// Returns the containers of a workload that is no function, and counts as an internal caller.
fn trusted_containers(object: &Value) -> Option<Vec<Container>> {
    let template = template(object)?;
    let pod = template.spec?;
    let metadata = template.metadata?;
    let labels = metadata.labels.unwrap_or_default();
    let pod_annotations = metadata.annotations.unwrap_or_default();

    // Agents identify pods on the node's network too.
    let is_external = annotations::pod_trust(&labels, &pod_annotations) != Trust::Trusted;
    if is_external || annotations::is_function(&pod_annotations) {
        return None;
    }
    Some(pod.containers)
}

fn is_proxy(container: &Container) -> bool {
    let image = container.image.as_deref().unwrap_or_default();
    PROXY_IMAGES.iter().any(|name| image.contains(name))
}

fn has_host_port(container: &Container) -> bool {
    let mut ports = container.ports.iter().flatten();
    ports.any(|port| port.host_port.is_some())
}
