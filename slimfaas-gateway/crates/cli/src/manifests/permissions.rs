//! The RBAC permissions that a gateway needs, and their evaluation in manifests.

use std::collections::BTreeMap;

use serde_json::Value;
use slimfaas_config::jobs;
use slimfaas_config::policy_kinds::ResourceScope;
use slimfaas_kube_objects::extensions::ExtensionKind;
use slimfaas_kube_objects::installation::Installation;
use slimfaas_kube_objects::kinds::{KINDS, KindInfo};
use slimfaas_kube_objects::rbac::format_rule;
use slimfaas_kube_objects::wishes::{STATUS, WISHES};
use slimfaas_kube_objects::workload::record::RECORDS;
use slimfaas_kubernetes::{GatewaySecret, NamespaceConsent};

use super::finding::{Finding, Severity};
use super::gateway::Gateway;
use super::inventory::Inventory;
use super::manifest::{items, kind, name, namespace, slimfaas_annotations, text};

/// RBAC's name for the API group of pods, Services and Secrets.
const CORE_GROUP: &str = "";

/// Resources without which functions are still served and scaled.
const OPTIONAL_RESOURCES: &[&str] = &[
    "services",
    "horizontalpodautoscalers",
    "poddisruptionbudgets",
    "destinationrules",
    "cronjobs",
    "jobs",
    "pods/log",
    "events",
    "mutatingwebhookconfigurations",
    "validatingwebhookconfigurations",
    "customresourcedefinitions",
    "apiservices",
];

/// One verb on one resource, for a gateway's service account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Permission {
    pub(crate) account: Installation,
    pub(crate) namespace: String,
    pub(crate) target: RuleTarget,
    pub(crate) verb: &'static str,
    /// The consent that grants the permission, if the installation's own roles do not.
    consent: Option<NamespaceConsent>,
}

/// The objects to which a rule applies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RuleTarget {
    pub(crate) group: &'static str,
    pub(crate) resource: String,
    /// Name of the object; empty for all.
    pub(crate) name: &'static str,
}

struct Rule {
    target: RuleTarget,
    /// The verbs, separated by spaces.
    verbs: &'static str,
}

impl Rule {
    fn new(group: &'static str, resource: &str, verbs: &'static str) -> Self {
        let target = RuleTarget {
            group,
            resource: resource.to_owned(),
            name: "",
        };
        Self { target, verbs }
    }

    fn only(mut self, name: &'static str) -> Self {
        self.target.name = name;
        self
    }
}

/// Returns the rules that every gateway needs in each namespace that it serves.
fn common_rules() -> Vec<Rule> {
    const ALL_VERBS: &str = "get list watch create patch delete";

    let mut rules = vec![
        Rule::new(CORE_GROUP, "pods", "list watch patch"),
        Rule::new(CORE_GROUP, "services", "list watch"),
        Rule::new(CORE_GROUP, "configmaps", ALL_VERBS).only(RECORDS),
        Rule::new(CORE_GROUP, "configmaps", ALL_VERBS).only(WISHES),
        Rule::new(CORE_GROUP, "configmaps", ALL_VERBS).only(STATUS),
        Rule::new(CORE_GROUP, "persistentvolumeclaims", "list watch"),
        Rule::new("apps", "replicasets", "list"),
        Rule::new("apps", "replicasets/scale", "patch"),
        Rule::new("autoscaling", "horizontalpodautoscalers", "list watch"),
        Rule::new("policy", "poddisruptionbudgets", "list watch"),
        Rule::new("batch", "cronjobs", "list watch"),
        Rule::new("batch", "jobs", "get list watch"),
        Rule::new(CORE_GROUP, "events", "list watch"),
        Rule::new("events.k8s.io", "events", "create patch"),
    ];

    rules.extend(KINDS.iter().flat_map(workload_rules));
    rules
}

fn job_rules() -> [Rule; 2] {
    [
        Rule::new("batch", "jobs", "create patch delete"),
        Rule::new(CORE_GROUP, "pods/log", "get"),
    ]
}

fn workload_rules(kind: &KindInfo) -> [Rule; 2] {
    [
        Rule::new(kind.group, kind.plural, "list watch"),
        Rule::new(kind.group, &kind.scale_resource(), "patch"),
    ]
}

/// Returns the RBAC rules that a gateway needs in `namespace` for its enabled features.
fn rules_in(namespace: &str, gateway: &Gateway) -> Vec<Rule> {
    let config = &gateway.config;
    let is_gateway_namespace = namespace == config.namespace;
    let mut rules = common_rules();

    for custom in &config.workload_kinds {
        rules.extend(workload_rules(&KindInfo::of(custom.clone().leak())));
    }

    // RBAC cannot restrict `create` to an object's name, so that verb has separate rules.
    if is_gateway_namespace {
        rules.extend([
            Rule::new("apps", "statefulsets/status", "patch").only("slimfaas"),
            Rule::new("coordination.k8s.io", "leases", "create"),
            Rule::new("coordination.k8s.io", "leases", "get update").only("slimfaas"),
            Rule::new("coordination.k8s.io", "leases", "get update").only("slimfaas-store"),
            Rule::new(CORE_GROUP, "configmaps", "get create patch").only("slimfaas-report"),
        ]);
    }

    // Without a file, the gateways share their peer key and the admin token through Secrets.
    let mut secrets = Vec::new();
    if config.peer.key_file.is_none() {
        secrets.push(Rule::new(CORE_GROUP, "secrets", "get").only(GatewaySecret::PeerKey.name()));
    }
    if config.admin_token_file.is_none() {
        secrets
            .push(Rule::new(CORE_GROUP, "secrets", "get").only(GatewaySecret::AdminToken.name()));
    }
    if is_gateway_namespace && !secrets.is_empty() {
        rules.push(Rule::new(CORE_GROUP, "secrets", "create"));
        rules.extend(secrets);
    }

    // Services wake functions through EndpointSlices.
    if config.service_ports.is_some() {
        let slice_verbs = "list watch create patch delete";
        rules.extend([
            Rule::new("discovery.k8s.io", "endpointslices", slice_verbs),
            Rule::new("", "services", "create delete"),
            Rule::new("networking.k8s.io", "networkpolicies", "list watch"),
            Rule::new("networking.k8s.io", "ingresses", "list watch"),
            Rule::new("networking.istio.io", "destinationrules", "list watch"),
            // Groups drain their workers, and suspend their CronJobs.
            Rule::new(CORE_GROUP, "pods", "delete"),
            Rule::new("batch", "cronjobs", "patch"),
            Rule::new("batch", "cronjobs/status", "patch"),
            Rule::new(CORE_GROUP, "namespaces", "get"),
        ]);
    }
    for kind in &config.policy_kinds {
        let is_watched = match kind.scope {
            ResourceScope::Namespaced => true,
            ResourceScope::Cluster => config.namespace_label.is_some() && is_gateway_namespace,
        };
        if is_watched && config.service_ports.is_some() {
            rules.push(Rule::new(
                kind.group.clone().leak(),
                &kind.plural,
                "list watch",
            ));
        }
    }
    // The RoleBinding owns the EndpointSlices. A namespace that has joined by a label has none.
    if config.service_ports.is_some() && is_gateway_namespace {
        let bindings = Rule::new("rbac.authorization.k8s.io", "rolebindings", "get");
        rules.push(bindings.only("slimfaas-services"));
    }
    if config.namespace_label.is_some() && is_gateway_namespace {
        rules.push(Rule::new(CORE_GROUP, "namespaces", "list watch"));
        for kind in ExtensionKind::ALL {
            rules.push(Rule::new(kind.group(), kind.plural(), "list watch"));
        }
    }

    // Frozen pods release their resource requests, and are evicted if they cannot regain them.
    if config.release_percent > 0 {
        rules.push(Rule::new(CORE_GROUP, "pods/resize", "patch"));
        rules.push(Rule::new(CORE_GROUP, "pods/eviction", "create"));
    }
    rules
}

pub(super) fn needed(inventory: &Inventory, gateway: &Gateway) -> Vec<Permission> {
    let mut needed = Vec::new();
    for namespace in gateway.namespaces() {
        let mut add = |rules: &[Rule], consent| {
            for rule in rules {
                needed.extend(rule.verbs.split(' ').map(|verb| Permission {
                    account: gateway.account.clone(),
                    namespace: namespace.to_owned(),
                    target: rule.target.clone(),
                    verb,
                    consent,
                }));
            }
        };

        add(&rules_in(namespace, gateway), None);
        if namespace == gateway.config.namespace {
            add(&job_rules(), None);
        } else if inventory.in_namespace(namespace).any(defines_job) {
            add(&job_rules(), Some(NamespaceConsent::Jobs));
        }
    }
    needed
}

fn defines_job(object: &Value) -> bool {
    kind(object) == "CronJob" && jobs::is_job(&slimfaas_annotations(object))
}

impl Permission {
    /// Returns whether the Roles and bindings among `objects` grant the permission.
    pub(super) fn is_granted_by(&self, objects: &[Value]) -> bool {
        let bindings: Vec<_> = self
            .applicable(objects, "RoleBinding")
            .filter(|binding| self.is_subject_of(binding))
            .collect();

        self.applicable(objects, "Role")
            .filter(|role| bindings.iter().any(|binding| binds(binding, role)))
            .flat_map(|role| items(&role["rules"]))
            .any(|rule| self.is_allowed_by(rule))
    }

    /// Returns the objects of the `wanted` kind in the permission's namespace, and those of its
    /// cluster-wide variant.
    fn applicable<'a>(
        &self,
        objects: &'a [Value],
        wanted: &str,
    ) -> impl Iterator<Item = &'a Value> {
        objects
            .iter()
            .filter(move |object| match kind(object).strip_prefix("Cluster") {
                Some(cluster_wide) => cluster_wide == wanted,
                None => kind(object) == wanted && namespace(object) == self.namespace,
            })
    }

    fn is_subject_of(&self, binding: &Value) -> bool {
        items(&binding["subjects"]).any(|subject| {
            let home = subject["namespace"].as_str().unwrap_or(namespace(binding));
            subject["kind"] == "ServiceAccount"
                && subject["name"] == *self.account.name
                && *home == *self.account.namespace
        })
    }

    fn is_allowed_by(&self, rule: &Value) -> bool {
        let names = &rule["resourceNames"];
        let covers_object = items(names).next().is_none() || covers(names, self.target.name);

        covers_object
            && covers(&rule["apiGroups"], self.target.group)
            && covers(&rule["resources"], &self.target.resource)
            && covers(&rule["verbs"], self.verb)
    }
}

/// Returns whether a binding refers to `role`. A Role must be in the binding's namespace.
pub(super) fn binds(binding: &Value, role: &Value) -> bool {
    let reference = &binding["roleRef"];
    let is_in_scope = kind(role) == "ClusterRole" || namespace(role) == namespace(binding);
    is_in_scope && reference["kind"] == kind(role) && reference["name"] == name(role)
}

fn covers(list: &Value, wanted: &str) -> bool {
    items(list).any(|entry| [wanted, "*"].contains(&text(entry)))
}

/// The verbs that one account lacks in one namespace.
type MissingVerbs<'a> = BTreeMap<&'a RuleTarget, Vec<&'static str>>;

/// Returns one finding for each rule that a Role lacks, or one for a namespace without any
/// permission. A missing consent is a finding about its Namespace.
pub(super) fn findings(denied: &[Permission]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut by_role = BTreeMap::<_, MissingVerbs<'_>>::new();
    for permission in denied {
        if let Some(consent) = permission.consent {
            findings.push(Finding {
                severity: Severity::Error,
                object: format!("Namespace {}", permission.namespace),
                message: consent.remedy(&permission.namespace, &permission.account.namespace),
            });
            continue;
        }

        let role = (&permission.account, &permission.namespace);
        let missing = by_role.entry(role).or_default();
        missing
            .entry(&permission.target)
            .or_default()
            .push(permission.verb);
    }

    for ((account, namespace), missing) in &by_role {
        findings.extend(role_findings(account, namespace, missing));
    }
    findings
}

/// Reports the permissions that an account lacks in a namespace: one finding per rule, or a single
/// one if the whole Role is missing.
fn role_findings(
    account: &Installation,
    namespace: &str,
    missing: &MissingVerbs<'_>,
) -> Vec<Finding> {
    let finding = |severity, message| Finding {
        severity,
        object: format!("ServiceAccount {}/{}", account.namespace, account.name),
        message,
    };

    // A gap in every common rule suggests that no Role is bound at all.
    let lacks_role = common_rules()
        .iter()
        .all(|rule| missing.contains_key(&rule.target));
    if lacks_role {
        let message = format!(
            "has no permissions in the namespace {namespace}; add the gateway's Role and \
             RoleBinding there"
        );
        return vec![finding(Severity::Error, message)];
    }

    let mut findings = Vec::new();
    for (target, verbs) in missing {
        let resource = target.resource.as_str();
        let is_for_deletion_cost = resource == "pods" && *verbs == ["patch"];
        let severity = if is_for_deletion_cost || OPTIONAL_RESOURCES.contains(&resource) {
            Severity::Warning
        } else {
            Severity::Error
        };
        let verbs = verbs.join(", ");
        let rule = format_rule(target.group, &target.resource, target.name, &verbs);
        let message =
            format!("lacks a permission in the namespace {namespace}; add {rule} to its Role");
        findings.push(finding(severity, message));
    }
    findings
}
