//! The RBAC permissions that a gateway needs, and their evaluation in manifests.

use std::collections::BTreeMap;

use serde_json::Value;

use super::installation::Gateway;
use super::{Finding, Severity, items, namespace, text};

/// API group, resource, verbs separated by spaces, and the name of the only object that is needed.
type Rule = (&'static str, &'static str, &'static str, &'static str);

const EVERYWHERE: &[Rule] = &[
    ("apps", "deployments", "list watch", ""),
    ("apps", "statefulsets", "list watch", ""),
    ("apps", "deployments/scale", "patch", ""),
    ("apps", "statefulsets/scale", "patch", ""),
    ("", "pods", "list watch", ""),
    ("", "services", "list watch", ""),
    ("autoscaling", "horizontalpodautoscalers", "list watch", ""),
    ("batch", "cronjobs", "list watch", ""),
    ("batch", "jobs", "get list watch create patch delete", ""),
    ("", "pods/log", "get", ""),
    ("", "events", "list watch", ""),
    ("events.k8s.io", "events", "create patch", ""),
];
const AT_HOME: &[Rule] = &[
    ("coordination.k8s.io", "leases", "create", ""),
    ("coordination.k8s.io", "leases", "get update", "slimfaas"),
    (
        "coordination.k8s.io",
        "leases",
        "get update",
        "slimfaas-store",
    ),
];
const PEER_KEY: &[Rule] = &[
    ("", "secrets", "create", ""),
    ("", "secrets", "get", "slimfaas-peer"),
];
const SERVICES: &[Rule] = &[
    (
        "discovery.k8s.io",
        "endpointslices",
        "list watch create patch delete",
        "",
    ),
    (
        "rbac.authorization.k8s.io",
        "rolebindings",
        "get",
        "slimfaas-services",
    ),
];
const RESIZE: &[Rule] = &[
    ("", "pods/resize", "patch", ""),
    ("", "pods/eviction", "create", ""),
];

/// Resources without which functions are still served and scaled.
const OPTIONAL: [&str; 6] = [
    "services",
    "horizontalpodautoscalers",
    "cronjobs",
    "jobs",
    "pods/log",
    "events",
];

/// One verb on one resource, for a gateway's service account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permission {
    /// Namespace and name of the service account.
    pub(crate) account: (String, String),
    pub(crate) namespace: String,
    pub(crate) group: &'static str,
    pub(crate) resource: &'static str,
    pub(crate) verb: &'static str,
    /// Name of the object; empty for all.
    pub(crate) name: &'static str,
}

pub(super) fn needed(gateway: &Gateway) -> Vec<Permission> {
    let (config, mut needed) = (&gateway.config, Vec::new());
    for namespace in gateway.namespaces() {
        let is_home = namespace == config.namespace;
        let sets = [
            (EVERYWHERE, true),
            (AT_HOME, is_home),
            (PEER_KEY, is_home && config.peer.key_file.is_none()),
            (SERVICES, config.service_ports.is_some()),
            (RESIZE, config.release_percent > 0),
        ];
        for &(group, resource, verbs, name) in sets
            .into_iter()
            .filter(|(_, applies)| *applies)
            .flat_map(|(rules, _)| rules)
        {
            let permission = |verb| Permission {
                account: gateway.account.clone(),
                namespace: namespace.to_owned(),
                group,
                resource,
                verb,
                name,
            };
            needed.extend(verbs.split(' ').map(permission));
        }
    }
    needed
}

pub(super) fn is_granted(objects: &[Value], permission: &Permission) -> bool {
    let (home, account) = &permission.account;
    let applies = |object: &Value, kind: &str| {
        object["kind"] == kind && namespace(object) == permission.namespace
            || object["kind"] == format!("Cluster{kind}")
    };
    let is_subject = |binding: &Value, subject: &Value| {
        let subject_home = subject["namespace"].as_str().unwrap_or(namespace(binding));
        subject["kind"] == "ServiceAccount" && subject["name"] == **account && subject_home == home
    };
    let allows = |rule: &Value| {
        let has = |field: &str, wanted: &str| {
            items(&rule[field]).any(|entry| [wanted, "*"].contains(&text(entry)))
        };
        has("apiGroups", permission.group)
            && has("resources", permission.resource)
            && has("verbs", permission.verb)
            && (items(&rule["resourceNames"]).next().is_none()
                || has("resourceNames", permission.name))
    };
    let bindings = objects.iter().filter(|it| {
        applies(it, "RoleBinding") && items(&it["subjects"]).any(|subject| is_subject(it, subject))
    });
    bindings.map(|binding| &binding["roleRef"]).any(|bound| {
        let is_bound = |role: &&Value| {
            applies(role, "Role")
                && (&role["kind"], &role["metadata"]["name"]) == (&bound["kind"], &bound["name"])
        };
        objects
            .iter()
            .filter(is_bound)
            .any(|role| items(&role["rules"]).any(allows))
    })
}

/// Returns one finding for each rule that a Role lacks, or one for a namespace without any
/// permission.
pub(super) fn findings(denied: &[Permission]) -> Vec<Finding> {
    let mut verbs = BTreeMap::<_, BTreeMap<_, Vec<&str>>>::new();
    for Permission {
        account,
        namespace,
        group,
        resource,
        verb,
        name,
    } in denied
    {
        verbs
            .entry((account, namespace))
            .or_default()
            .entry((*group, *resource, *name))
            .or_default()
            .push(verb);
    }
    let mut findings = Vec::new();
    for (((home, account), namespace), rules) in verbs {
        let mut add = |severity, message| {
            findings.push(Finding {
                severity,
                object: format!("ServiceAccount {home}/{account}"),
                message,
            })
        };
        if EVERYWHERE
            .iter()
            .all(|&(group, resource, _, name)| rules.contains_key(&(group, resource, name)))
        {
            add(
                Severity::Error,
                format!(
                    "has no permissions in the namespace {namespace}; add the gateway's Role and RoleBinding there"
                ),
            );
            continue;
        }
        for ((group, resource, name), verbs) in rules {
            let names = if name.is_empty() {
                String::new()
            } else {
                format!(", resourceNames: [{name}]")
            };
            let rule = format!(
                r#"{{apiGroups: ["{group}"], resources: [{resource}]{names}, verbs: [{}]}}"#,
                verbs.join(", ")
            );
            let severity = if OPTIONAL.contains(&resource) {
                Severity::Warning
            } else {
                Severity::Error
            };
            add(
                severity,
                format!("lacks a permission in the namespace {namespace}; add {rule} to its Role"),
            );
        }
    }
    findings
}
