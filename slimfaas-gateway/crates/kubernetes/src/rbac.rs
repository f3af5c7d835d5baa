//! Reports each RBAC permission that the gateway's service account lacks once, with the rule that
//! its Role needs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kube::core::Status;
use kube::runtime::watcher;
use parking_lot::Mutex;
use slimfaas_platform::clock::{self, Instant};

/// Time without a denial after which a permission counts as granted, so that the next denial is
/// reported again. It is longer than any retry delay.
const FORGET_AFTER: Duration = Duration::from_secs(300);

/// The reported permissions, with the time of their last denial.
#[derive(Clone, Default)]
pub(crate) struct MissingPermissions(Arc<Mutex<BTreeMap<MissingPermission, Instant>>>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MissingPermission {
    namespace: String,
    /// The missing rule, in the syntax of a Role.
    rule: String,
}

impl MissingPermissions {
    /// Returns whether `error` is an RBAC denial, and logs it unless it was reported already.
    pub(crate) fn explain(&self, error: &kube::Error) -> bool {
        matches!(error, kube::Error::Api(status) if self.explain_status(status))
    }

    pub(crate) fn explain_watch(&self, error: &watcher::Error) -> bool {
        match error {
            watcher::Error::InitialListFailed(error)
            | watcher::Error::WatchStartFailed(error)
            | watcher::Error::WatchFailed(error) => self.explain(error),
            watcher::Error::WatchError(status) => self.explain_status(status),
            watcher::Error::NoResourceVersion => false,
        }
    }

    pub(crate) fn explain_status(&self, status: &Status) -> bool {
        let Some(missing) = MissingPermission::of(status) else {
            return false;
        };
        if self.should_report(&missing, clock::now()) {
            let MissingPermission { namespace, rule } = missing;
            tracing::error!(
                namespace,
                %rule,
                "the service account lacks an RBAC permission; add this rule to the gateway's Role in this namespace \
                 (docs/kubernetes.md has the complete list)"
            );
        }
        true
    }

    fn should_report(&self, missing: &MissingPermission, now: Instant) -> bool {
        let mut known = self.0.lock();
        let last = known.insert(missing.clone(), now);
        last.is_none_or(|last| now.saturating_duration_since(last) > FORGET_AFTER)
    }
}

impl MissingPermission {
    /// Parses the API server's message:
    /// `… cannot list resource "pods" in API group "" in the namespace "demo"`. Other requests are
    /// forbidden too, for example by quotas.
    fn of(status: &Status) -> Option<Self> {
        let (_, denied) = status
            .message
            .split_once(" cannot ")
            .filter(|_| status.code == 403)?;
        let (verb, denied) = denied.split_once(" resource \"")?;
        let (resource, denied) = denied.split_once("\" in API group \"")?;
        let (group, denied) = denied.split_once('"')?;
        let namespace = denied
            .split_once(" in the namespace \"")
            .and_then(|(_, rest)| rest.split_once('"'));
        // A watch follows each list.
        let verbs = if matches!(verb, "list" | "watch") {
            "list, watch"
        } else {
            verb
        };
        let name = status.details.as_ref().map_or("", |details| &details.name);
        let names = if name.is_empty() {
            String::new()
        } else {
            format!(", resourceNames: [{name}]")
        };
        Some(Self {
            namespace: namespace.map_or("", |(namespace, _)| namespace).to_owned(),
            rule: format!(
                "{{apiGroups: [\"{group}\"], resources: [{resource}]{names}, verbs: [{verbs}]}}"
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const USER: &str = "User \"system:serviceaccount:demo:slimfaas\"";

    fn forbidden(name: &str, message: &str) -> Status {
        let status = json!({
            "status": "Failure", "reason": "Forbidden", "code": 403, "message": message, "details": {"name": name},
        });
        serde_json::from_value(status).expect("a Status")
    }

    #[test]
    fn names_the_missing_rule() {
        let check = |name: &str, denied: &str, expected: Option<&str>| {
            let found =
                MissingPermission::of(&forbidden(name, &format!("forbidden: {USER} {denied}")));
            assert_eq!(
                found.as_ref().map(|permission| &*permission.rule),
                expected,
                "{denied}"
            );
            assert!(
                found.is_none_or(|permission| permission.namespace == "demo"),
                "{denied}"
            );
        };
        check(
            "",
            r#"cannot list resource "deployments" in API group "apps" in the namespace "demo""#,
            Some(r#"{apiGroups: ["apps"], resources: [deployments], verbs: [list, watch]}"#),
        );
        check(
            "slimfaas-peer",
            r#"cannot get resource "secrets" in API group "" in the namespace "demo": RBAC: role not found"#,
            Some(
                r#"{apiGroups: [""], resources: [secrets], resourceNames: [slimfaas-peer], verbs: [get]}"#,
            ),
        );
        check("x", "exceeded quota: pods, used: pods=10", None);
    }

    #[test]
    fn reports_a_missing_permission_once_until_it_is_granted() {
        let permissions = MissingPermissions::default();
        let permission = |rule: &str| MissingPermission {
            namespace: "demo".to_owned(),
            rule: rule.to_owned(),
        };
        let start = clock::now();
        assert!(permissions.should_report(&permission("a"), start));
        assert!(permissions.should_report(&permission("b"), start));
        let mut now = start;
        for _ in 0..20 {
            now += Duration::from_secs(30);
            assert!(!permissions.should_report(&permission("a"), now));
        }
        assert!(permissions.should_report(&permission("b"), now));
    }
}
