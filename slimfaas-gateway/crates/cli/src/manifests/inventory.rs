//! The objects under examination, and the relations between them.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Container;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
use slimfaas_config::annotations;
use slimfaas_config::annotations::NamespaceAnnotations;
use slimfaas_kube_objects::installation::AGENT_NAME;
use slimfaas_kube_objects::kinds::KindInfo;
use slimfaas_kube_objects::namespaces::{apply_policy, effective_labels};
use slimfaas_kube_objects::services::ServiceFacts;
use slimfaas_kube_objects::wishes::STATUS;
use slimfaas_kube_objects::workload::record::RECORDS;
use slimfaas_kubernetes::offline::PolicyCaller;
use slimfaas_model::function::{CustomKind, FunctionId, WorkloadKind};
use slimfaas_model::plan::AgentSupport;
use slimfaas_model::scaling::operator::Controlled;

use super::finding::{Finding, Severity};
use super::gateway::{Gateway, NamespaceLabels};
use super::manifest::{
    convert_types, is_scalable, items, kind, name, namespace, pod_labels, pod_template,
    slimfaas_annotations, template, text, title, typed,
};
use super::variables::{VariableSources, variable_sources};

/// The source of the objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// An API server, so an object that is missing does not exist.
    Cluster,
    /// Like `Cluster`, for a user who may not list the gateways or the agents.
    Tenant,
    /// Files, which others may complete.
    Manifests,
}

/// The namespaces that count as having `SlimFaas/Group`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum NamespaceGroups {
    Declared,
    /// Each namespace without a group gets one of its own name, and the report describes all groups.
    Assumed,
}

/// A ConfigMap or a Secret that the rules read.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DataReference {
    pub(crate) kind: &'static str,
    pub(crate) namespace: String,
    pub(crate) name: String,
}

pub(super) struct Inventory {
    pub(super) objects: Vec<Value>,
    pub(super) gateways: Vec<Gateway>,
    /// One pod of each possible caller in a cluster, such as a Deployment, a Job or a bare pod.
    pub(super) calling_pods: BTreeMap<FunctionId, PolicyCaller>,
    /// The `SlimFaas/…` annotations of each namespace.
    namespaces: BTreeMap<String, BTreeMap<String, String>>,
    pub(super) origin: Origin,
    /// Positions in `objects`, so that no rule reads all objects for each function.
    by_kind: BTreeMap<String, Vec<usize>>,
    by_namespace: BTreeMap<String, Vec<usize>>,
    /// The Services of each namespace, with their positions.
    services: BTreeMap<String, Vec<(usize, ServiceFacts)>>,
}

/// Returns the labels and the `SlimFaas/…` annotations of each namespace, with the gateways'
/// policies applied.
fn namespace_metadata(objects: &[Value], groups: NamespaceGroups) -> BTreeMap<String, ObjectMeta> {
    let mut namespaces = BTreeMap::<String, _>::new();
    for object in objects.iter().filter(|object| kind(object) == "Namespace") {
        let metadata = ObjectMeta {
            labels: typed(&object["metadata"]["labels"]),
            annotations: Some(slimfaas_annotations(object)),
            ..ObjectMeta::default()
        };
        namespaces.insert(name(object).to_owned(), metadata);
    }

    let policies = objects.iter().filter_map(|object| {
        let gateway = Gateway::of(object, objects, &NamespaceLabels::new(), &mut Vec::new())?;
        gateway.config.namespace_policy
    });
    for policy in policies {
        for (name, metadata) in &mut namespaces {
            apply_policy(&policy, name, metadata);
        }
    }
    if groups == NamespaceGroups::Declared {
        return namespaces;
    }

    let has_application = objects
        .iter()
        .any(|object| is_scalable(object) && !annotations::is_infrastructure(&pod_labels(object)));
    for object in objects {
        // A listing of one namespace includes the gateways, their options, agents and rules of others.
        let namespace = namespace(object);
        let is_infrastructure = matches!(
            kind(object),
            "ServiceAccount" | "ConfigMap" | "DestinationRule"
        ) || annotations::is_infrastructure(&pod_labels(object));
        // A lone pod in another namespace than the application's, such as a client, is no group.
        let is_bystander = has_application && matches!(kind(object), "Pod" | "Namespace");
        if namespace.is_empty() || is_infrastructure || is_bystander {
            continue;
        }

        let metadata = namespaces.entry(namespace.to_owned()).or_default();
        let own = metadata.annotations.get_or_insert_default();
        own.entry(annotations::GROUP.to_owned())
            .or_insert_with(|| namespace.to_owned());
    }
    namespaces
}

impl Inventory {
    /// Normalizes the objects, and reports those that Kubernetes or a gateway would reject.
    /// `namespace` is the namespace to check, or empty for all.
    pub(super) fn new(
        mut objects: Vec<Value>,
        origin: Origin,
        namespace: &str,
        groups: NamespaceGroups,
        findings: &mut Vec<Finding>,
    ) -> Self {
        for (position, object) in objects.iter_mut().enumerate() {
            normalize(object, position, origin, namespace, findings);
        }

        let namespaces = namespace_metadata(&objects, groups);
        let labels: NamespaceLabels = namespaces
            .iter()
            .map(|(name, metadata)| (name.clone(), effective_labels(metadata)))
            .collect();

        // A check of one namespace ignores the gateways that do not serve it, and their findings.
        let checks_one_namespace = !namespace.is_empty();
        if origin != Origin::Manifests && checks_one_namespace {
            let mut foreign = BTreeSet::new();
            for object in &objects {
                if let Some(gateway) = Gateway::of(object, &objects, &labels, &mut Vec::new())
                    && !gateway.serves(namespace)
                {
                    foreign.insert(title(object));
                }
            }
            objects.retain(|object| !foreign.contains(&title(object)));
        }

        let namespaces = namespaces
            .into_iter()
            .map(|(name, metadata)| (name, metadata.annotations.unwrap_or_default()))
            .collect();
        let mut inventory = Self {
            objects,
            gateways: Vec::new(),
            calling_pods: BTreeMap::new(),
            namespaces,
            origin,
            by_kind: BTreeMap::new(),
            by_namespace: BTreeMap::new(),
            services: BTreeMap::new(),
        };
        inventory.index_objects(0);

        let objects = &inventory.objects;
        let gateways = objects
            .iter()
            .filter_map(|object| Gateway::of(object, objects, &labels, findings));
        inventory.gateways = gateways.collect();
        inventory
    }

    /// Adds objects that an API server has returned.
    pub(super) fn extend(&mut self, objects: Vec<Value>) {
        let first = self.objects.len();
        self.objects.extend(objects);
        self.index_objects(first);
    }

    /// Returns the status of each namespace with functions or members. For the members and the
    /// functions that Services wake, it adds the records of sleep and the sources of variables.
    pub(super) fn data_references(&self) -> BTreeSet<DataReference> {
        let mut references = BTreeSet::new();
        for object in self.objects.iter().filter(|object| self.is_managed(object)) {
            references.insert(DataReference {
                kind: "ConfigMap",
                namespace: namespace(object).to_owned(),
                name: STATUS.to_owned(),
            });

            let own = slimfaas_annotations(pod_template(object));
            if self.declared_group(object).is_none()
                && !own.contains_key(annotations::WAKE_ON_SERVICE)
            {
                continue;
            }

            let pod = template(object)
                .and_then(|template| template.spec)
                .unwrap_or_default();
            let containers = pod.init_containers.iter().flatten().chain(&pod.containers);
            let sources = containers.flat_map(variable_sources);
            for (kind, name) in sources.chain([("ConfigMap", RECORDS)]) {
                references.insert(DataReference {
                    kind,
                    namespace: namespace(object).to_owned(),
                    name: name.to_owned(),
                });
            }
        }
        references
    }

    fn index_objects(&mut self, first: usize) {
        for (position, object) in self.objects.iter().enumerate().skip(first) {
            let of_kind = self.by_kind.entry(kind(object).to_owned());
            of_kind.or_default().push(position);
            let in_namespace = self.by_namespace.entry(namespace(object).to_owned());
            in_namespace.or_default().push(position);

            if kind(object) == "Service"
                && let Some(facts) = typed(object).and_then(ServiceFacts::of)
            {
                let services = self.services.entry(namespace(object).to_owned());
                services.or_default().push((position, facts));
            }
        }
    }

    /// Returns the annotations that the workloads of a namespace inherit.
    pub(super) fn inherited(&self, namespace: &str) -> NamespaceAnnotations {
        let own = self.namespaces.get(namespace);
        own.map(NamespaceAnnotations::of).unwrap_or_default()
    }

    /// Returns the Namespace from which a workload inherits the annotation `key`, or else the
    /// workload.
    pub(super) fn source_of<'a>(&'a self, workload: &'a Value, key: &str) -> &'a Value {
        let has_key = |object: &Value| object["metadata"]["annotations"].get(key).is_some();
        let is_own = has_key(pod_template(workload))
            || (annotations::WORKLOAD_ANNOTATIONS.contains(&key) && has_key(workload));
        if is_own || !annotations::INHERITED.contains(&key) {
            return workload;
        }

        self.of_kind("Namespace")
            .find(|object| name(object) == namespace(workload) && has_key(object))
            .unwrap_or(workload)
    }

    /// Returns the group of a whole namespace.
    pub(super) fn group_of(&self, namespace: &str) -> Option<&str> {
        annotations::group_name(self.namespaces.get(namespace)?)
    }

    /// Returns whether an object is a function or a member of a group.
    pub(super) fn is_managed(&self, object: &Value) -> bool {
        let own = slimfaas_annotations(pod_template(object));
        let inherited = self.inherited(namespace(object));
        let may_stop = match self
            .operator_kind(object)
            .and_then(|kind| kind.operator.as_ref())
        {
            Some(row) => {
                matches!(row.controls, Controlled::Pods(_))
                    && !annotations::opts_out(&slimfaas_annotations(object))
            }
            None => is_scalable(object),
        };
        may_stop && inherited.apply_to(&pod_labels(object), &own).is_some()
    }

    /// Returns the kind of an operator's resource, if its gateway has a row for it.
    pub(super) fn operator_kind(&self, object: &Value) -> Option<&CustomKind> {
        let (group, _version) = text(&object["apiVersion"]).split_once('/')?;
        let mut kinds = self
            .gateway_for(namespace(object))?
            .config
            .workload_kinds
            .iter();
        kinds.find(|custom| {
            custom.operator.is_some() && custom.group == group && custom.kind == kind(object)
        })
    }

    /// Returns the group that an object's pods name, or else its namespace, even if the object is
    /// no member.
    pub(super) fn declared_group(&self, object: &Value) -> Option<String> {
        let own = slimfaas_annotations(pod_template(object));
        annotations::group_name(&own)
            .or_else(|| self.group_of(namespace(object)))
            .map(str::to_owned)
    }

    /// Returns whether the objects exist, and have a status, as opposed to manifests.
    pub(super) fn is_from_api_server(&self) -> bool {
        self.origin != Origin::Manifests
    }

    /// Returns whether gateways and agents that are not among the objects do not exist.
    pub(super) fn has_all_installations(&self) -> bool {
        self.origin == Origin::Cluster
    }

    /// Reports a reference of `object` to another that is not in the inventory.
    pub(super) fn dangling_reference(
        &self,
        object: &Value,
        message: impl std::fmt::Display,
    ) -> Finding {
        let severity = match self.origin {
            Origin::Cluster | Origin::Tenant => Severity::Error,
            Origin::Manifests => Severity::Warning,
        };
        Finding::new(severity, object, message)
    }

    pub(super) fn of_kind(&self, wanted: &'static str) -> impl Iterator<Item = &Value> {
        let positions = self.by_kind.get(wanted).into_iter().flatten();
        positions.map(|position| &self.objects[*position])
    }

    pub(super) fn in_namespace(&self, wanted: &str) -> impl Iterator<Item = &Value> {
        let positions = self.by_namespace.get(wanted).into_iter().flatten();
        positions.map(|position| &self.objects[*position])
    }

    pub(super) fn gateway_for(&self, namespace: &str) -> Option<&Gateway> {
        self.gateways
            .iter()
            .find(|gateway| gateway.serves(namespace))
    }

    /// Resolves the variables of a container. Most have no source, and need no search for it.
    pub(super) fn resolve_variables(&self, namespace: &str, container: &mut Container) {
        if !variable_sources(container).is_empty() {
            VariableSources::among(self.in_namespace(namespace), namespace).resolve(container);
        }
    }

    /// Returns the DaemonSet of the node agents.
    pub(super) fn agents(&self) -> Option<&Value> {
        self.of_kind("DaemonSet").find(|set| {
            set["spec"]["template"]["metadata"]["labels"]["app.kubernetes.io/name"] == AGENT_NAME
        })
    }

    pub(super) fn agent_support(&self) -> AgentSupport {
        match self.agents() {
            Some(agents) if !has_freezer(agents) => AgentSupport::WithoutFreezer,
            None if self.has_all_installations() => AgentSupport::NotInstalled,
            Some(_) | None => AgentSupport::Available,
        }
    }

    /// Returns the Services that select a workload's pods.
    pub(super) fn services_of(&self, workload: &Value) -> impl Iterator<Item = &Value> {
        let id = FunctionId::new(namespace(workload), name(workload));
        // The pods of a DaemonSet have no ordinals either.
        let kind =
            KindInfo::named(kind(workload)).map_or(WorkloadKind::Deployment, |info| info.kind);
        let labels = pod_labels(workload);

        let services = self.services.get(namespace(workload)).into_iter().flatten();
        services
            .filter(move |(_, facts)| facts.selects(&id, kind, &labels))
            .map(|(position, _)| &self.objects[*position])
    }

    /// Returns the name of a Service by which external clients reach a workload's pods.
    pub(super) fn exposing_service(&self, workload: &Value) -> Option<&str> {
        self.services_of(workload)
            .find(|service| self.is_exposed(service))
            .map(name)
    }

    /// Returns the Ingresses that lead to a workload's pods.
    pub(super) fn ingresses_of(&self, workload: &Value) -> Vec<&Value> {
        self.services_of(workload)
            .flat_map(|service| self.ingresses_to(service))
            .collect()
    }

    /// Returns the workloads behind the address that a controller has published for an Ingress.
    pub(super) fn controllers_of(&self, ingress: &Value) -> Vec<&Value> {
        let published = load_balancer_addresses(ingress);
        let is_published = |service: &Value| {
            let addresses = load_balancer_addresses(service);
            !addresses.is_disjoint(&published)
        };

        let namespaces: BTreeSet<_> = self
            .of_kind("Service")
            .filter(|service| is_published(service))
            .map(namespace)
            .collect();
        namespaces
            .into_iter()
            .flat_map(|name| self.in_namespace(name))
            .filter(|object| template(object).is_some())
            .filter(|workload| self.services_of(workload).any(is_published))
            .collect()
    }

    fn is_exposed(&self, service: &Value) -> bool {
        matches!(text(&service["spec"]["type"]), "LoadBalancer" | "NodePort")
            || !self.ingresses_to(service).is_empty()
    }

    /// Returns the Ingresses that have a Service among their backends.
    fn ingresses_to(&self, service: &Value) -> Vec<&Value> {
        self.of_kind("Ingress")
            .filter(|ingress| namespace(ingress) == namespace(service))
            .filter(|ingress| {
                backends(ingress).any(|backend| backend["service"]["name"] == name(service))
            })
            .collect()
    }
}

/// Gives an object the form that an API server would return. The UID of a manifest is its
/// `position`.
fn normalize(
    object: &mut Value,
    position: usize,
    origin: Origin,
    default_namespace: &str,
    findings: &mut Vec<Finding>,
) {
    if !object["metadata"].is_object() {
        return;
    }

    let metadata = &mut object["metadata"];
    if origin == Origin::Manifests || metadata["uid"].is_null() {
        metadata["uid"] = json!(position.to_string());
    }
    if metadata["namespace"].is_null() {
        metadata["namespace"] = json!(default_namespace);
    }

    let mut unquoted = Vec::new();
    convert_types(object, &mut unquoted);
    for key in unquoted {
        let message =
            format!("{key}: Kubernetes rejects a value that is not a string; put it in quotes");
        findings.push(Finding::error(object, message));
    }
}

/// The watchdog, which thaws pods if the agent fails, is only installed with the freezer.
fn has_freezer(agents: &Value) -> bool {
    let containers = &agents["spec"]["template"]["spec"]["containers"];
    items(containers).any(|container| container["name"] == "watchdog")
}

fn backends(ingress: &Value) -> impl Iterator<Item = &Value> {
    let paths = items(&ingress["spec"]["rules"]).flat_map(|rule| items(&rule["http"]["paths"]));
    paths
        .map(|path| &path["backend"])
        .chain([&ingress["spec"]["defaultBackend"]])
}

/// Returns the IP addresses and the host names in the status of a Service or an Ingress.
fn load_balancer_addresses(object: &Value) -> BTreeSet<&str> {
    items(&object["status"]["loadBalancer"]["ingress"])
        .flat_map(|entry| [&entry["ip"], &entry["hostname"]])
        .filter_map(Value::as_str)
        .collect()
}
