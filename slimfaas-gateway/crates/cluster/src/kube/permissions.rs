//! Reports permissions that the gateway's service account lacks, once each, with the rule that its Role needs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kube::core::Status;
use kube::runtime::watcher;
use parking_lot::Mutex;
use slimfaas_runtime::clock::{self, Instant};

/// A right that was not refused for this long has been granted meanwhile, so the next refusal is reported again. Longer
/// than any retry delay.
const FORGET_AFTER: Duration = Duration::from_secs(300);

/// The reported permissions, and when they were last refused.
#[derive(Clone, Default)]
pub(super) struct MissingPermissions(Arc<Mutex<BTreeMap<MissingRight, Instant>>>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MissingRight {
    namespace: String,
    /// In the syntax of a Role.
    rule: String,
}

impl MissingPermissions {
    /// Whether `error` is caused by a missing right. If so, it has been reported.
    pub(super) fn explain(&self, error: &kube::Error) -> bool {
        matches!(error, kube::Error::Api(status) if self.explain_status(status))
    }

    pub(super) fn explain_watch(&self, error: &watcher::Error) -> bool {
        match error {
            watcher::Error::InitialListFailed(error)
            | watcher::Error::WatchStartFailed(error)
            | watcher::Error::WatchFailed(error) => self.explain(error),
            watcher::Error::WatchError(status) => self.explain_status(status),
            watcher::Error::NoResourceVersion => false,
        }
    }

    pub(super) fn explain_status(&self, status: &Status) -> bool {
        let Some(missing) = MissingRight::of(status) else { return false };
        if self.is_news(&missing, clock::now()) {
            let MissingRight { namespace, rule } = missing;
            tracing::error!(
                namespace,
                %rule,
                "the service account lacks a right; add this rule to the gateway's Role in this namespace \
                 (docs/kubernetes.md has the complete list)"
            );
        }
        true
    }

    fn is_news(&self, missing: &MissingRight, now: Instant) -> bool {
        let mut known = self.0.lock();
        let last = known.insert(missing.clone(), now);
        last.is_none_or(|last| now.saturating_duration_since(last) > FORGET_AFTER)
    }
}

impl MissingRight {
    /// Parses the API server's message: `… cannot list resource "pods" in API group "" in the namespace "demo"`. Other
    /// requests are forbidden too, for example by quotas.
    fn of(status: &Status) -> Option<Self> {
        let (_, refused) = status.message.split_once(" cannot ").filter(|_| status.code == 403)?;
        let (verb, refused) = refused.split_once(" resource \"")?;
        let (resource, refused) = refused.split_once("\" in API group \"")?;
        let (group, refused) = refused.split_once('"')?;
        let namespace = refused.split_once(" in the namespace \"").and_then(|(_, rest)| rest.split_once('"'));
        // A watch follows each list.
        let verbs = if matches!(verb, "list" | "watch") { "list, watch" } else { verb };
        let name = status.details.as_ref().map_or("", |details| &details.name);
        let names = if name.is_empty() { String::new() } else { format!(", resourceNames: [{name}]") };
        Some(Self {
            namespace: namespace.map_or("", |(namespace, _)| namespace).to_owned(),
            rule: format!("{{apiGroups: [\"{group}\"], resources: [{resource}]{names}, verbs: [{verbs}]}}"),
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
        let check = |name: &str, refused: &str, expected: Option<&str>| {
            let found = MissingRight::of(&forbidden(name, &format!("forbidden: {USER} {refused}")));
            assert_eq!(found.as_ref().map(|right| &*right.rule), expected, "{refused}");
            assert!(found.is_none_or(|right| right.namespace == "demo"), "{refused}");
        };
        check(
            "",
            r#"cannot list resource "deployments" in API group "apps" in the namespace "demo""#,
            Some(r#"{apiGroups: ["apps"], resources: [deployments], verbs: [list, watch]}"#),
        );
        check(
            "slimfaas-peer",
            r#"cannot get resource "secrets" in API group "" in the namespace "demo": RBAC: role not found"#,
            Some(r#"{apiGroups: [""], resources: [secrets], resourceNames: [slimfaas-peer], verbs: [get]}"#),
        );
        check("x", "exceeded quota: pods, used: pods=10", None);
    }

    #[test]
    fn reports_a_missing_right_once_until_it_was_granted() {
        let permissions = MissingPermissions::default();
        let right = |rule: &str| MissingRight { namespace: "demo".to_owned(), rule: rule.to_owned() };
        let start = clock::now();
        assert!(permissions.is_news(&right("a"), start));
        assert!(permissions.is_news(&right("b"), start));
        let mut now = start;
        for _ in 0..20 {
            now += Duration::from_secs(30);
            assert!(!permissions.is_news(&right("a"), now));
        }
        assert!(permissions.is_news(&right("b"), now));
    }
}
