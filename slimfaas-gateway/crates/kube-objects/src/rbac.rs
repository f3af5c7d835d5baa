//! Asks the API server for the RBAC permissions of service accounts. Reports each permission that
//! the gateway lacks once, with the rule that its Role needs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
};
use kube::api::PostParams;
use kube::core::Status;
use kube::runtime::watcher;
use kube::{Api, Client};
use parking_lot::Mutex;
use slimfaas_platform::clock;
use slimfaas_platform::clock::Instant;

use crate::client::{FORBIDDEN, RequestError};

/// Time without a denial after which a permission counts as granted, so that the next denial is
/// reported again. It is longer than any retry delay.
const FORGET_AFTER: Duration = Duration::from_secs(300);

/// Asks whether the service account `name` in `namespace` is allowed an `access`. Returns `None` if
/// the review has no result.
///
/// # Errors
/// Fails if the API server does not accept the review.
pub async fn review_access(
    client: Client,
    namespace: &str,
    name: &str,
    access: ResourceAttributes,
) -> kube::Result<Option<bool>> {
    // A review does not derive the user's groups, and a role may be bound to any of them.
    let groups = vec![
        "system:authenticated".to_owned(),
        "system:serviceaccounts".to_owned(),
        format!("system:serviceaccounts:{namespace}"),
    ];
    let spec = SubjectAccessReviewSpec {
        user: Some(format!("system:serviceaccount:{namespace}:{name}")),
        groups: Some(groups),
        resource_attributes: Some(access),
        ..SubjectAccessReviewSpec::default()
    };
    let review = SubjectAccessReview {
        spec,
        ..SubjectAccessReview::default()
    };

    let api = Api::<SubjectAccessReview>::all(client);
    let reviewed = api.create(&PostParams::default(), &review).await?;
    Ok(reviewed.status.map(|status| status.allowed))
}

/// Formats a rule in the syntax of a Role. An empty `name` stands for all objects.
pub fn format_rule(group: &str, resource: &str, name: &str, verbs: &str) -> String {
    let names = if name.is_empty() {
        String::new()
    } else {
        format!(", resourceNames: [{name}]")
    };
    format!(r#"{{apiGroups: ["{group}"], resources: [{resource}]{names}, verbs: [{verbs}]}}"#)
}

/// Returns whether RBAC has denied a request, and not a quota or an admission controller.
pub fn is_missing_permission(error: &RequestError) -> bool {
    error.status().and_then(MissingPermission::of).is_some()
}

/// The reported permissions, with the time of their last denial.
#[derive(Clone, Default)]
pub struct MissingPermissions(Arc<Mutex<BTreeMap<MissingPermission, Instant>>>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MissingPermission {
    namespace: String,
    /// The missing rule, in the syntax of a Role.
    rule: String,
}

impl MissingPermissions {
    /// Returns whether `error` is an RBAC denial, and logs it unless it was reported already.
    pub fn report_if_denied(&self, error: &kube::Error) -> bool {
        matches!(error, kube::Error::Api(status) if self.report_if_status_denied(status))
    }

    /// Like [`Self::report_if_denied`], for a request with a timeout.
    pub fn report_if_request_denied(&self, error: &RequestError) -> bool {
        error
            .status()
            .is_some_and(|status| self.report_if_status_denied(status))
    }

    /// Like [`Self::report_if_denied`], for a list or a watch.
    pub fn report_if_watch_denied(&self, error: &watcher::Error) -> bool {
        match error {
            watcher::Error::InitialListFailed(error)
            | watcher::Error::WatchStartFailed(error)
            | watcher::Error::WatchFailed(error) => self.report_if_denied(error),
            watcher::Error::WatchError(status) => self.report_if_status_denied(status),
            watcher::Error::NoResourceVersion => false,
        }
    }

    fn report_if_status_denied(&self, status: &Status) -> bool {
        let Some(missing) = MissingPermission::of(status) else {
            return false;
        };

        if self.should_report(&missing, clock::now()) {
            let MissingPermission { namespace, rule } = missing;
            tracing::error!(
                namespace,
                %rule,
                "the service account lacks an RBAC permission; add this rule to the gateway's Role \
                 in this namespace (docs/reference/kubernetes.md has the complete list)"
            );
        }
        true
    }

    fn should_report(&self, missing: &MissingPermission, now: Instant) -> bool {
        let last = self.0.lock().insert(missing.clone(), now);
        last.is_none_or(|last| now.saturating_duration_since(last) > FORGET_AFTER)
    }
}

impl MissingPermission {
    /// Parses an RBAC denial such as
    /// `… cannot list resource "pods" in API group "" in the namespace "demo"`. Returns `None` for
    /// any other error, including a 403 from a quota.
    fn of(status: &Status) -> Option<Self> {
        if status.code != FORBIDDEN {
            return None;
        }

        // The verb and the namespace appear only in the message, not in a field of the status.
        let (_, rest) = status.message.split_once(" cannot ")?;
        let (verb, rest) = rest.split_once(" resource \"")?;
        let (resource, rest) = rest.split_once("\" in API group \"")?;
        let (group, rest) = rest.split_once('"')?;
        // A cluster-scoped request has no namespace.
        let namespace = rest
            .split_once(" in the namespace \"")
            .and_then(|(_, rest)| rest.split_once('"'))
            .map_or("", |(namespace, _)| namespace);

        // The gateway watches whatever it lists, so the advice names both verbs.
        let verbs = if matches!(verb, "list" | "watch") {
            "list, watch"
        } else {
            verb
        };
        // An empty name yields a rule for all objects of the resource.
        let object_name = status.details.as_ref().map_or("", |details| &details.name);

        Some(Self {
            namespace: namespace.to_owned(),
            rule: format_rule(group, resource, object_name, verbs),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::decoded;

    const USER: &str = "User \"system:serviceaccount:demo:slimfaas\"";

    fn forbidden(name: &str, message: &str) -> Status {
        let status = json!({
            "status": "Failure", "reason": "Forbidden", "code": 403,
            "message": message, "details": {"name": name},
        });
        decoded(&status)
    }

    #[track_caller]
    fn check(name: &str, denied: &str, expected: Option<&str>) {
        let status = forbidden(name, &format!("forbidden: {USER} {denied}"));

        assert_eq!(MissingPermission::of(&status), expected.map(permission));
    }

    fn permission(rule: &str) -> MissingPermission {
        MissingPermission {
            namespace: "demo".to_owned(),
            rule: rule.to_owned(),
        }
    }

    #[test]
    fn names_the_missing_rule() {
        check(
            "",
            r#"cannot list resource "deployments" in API group "apps" in the namespace "demo""#,
            Some(r#"{apiGroups: ["apps"], resources: [deployments], verbs: [list, watch]}"#),
        );
        check(
            "slimfaas-peer",
            "cannot get resource \"secrets\" in API group \"\" in the namespace \"demo\": RBAC: \
             role not found",
            Some(
                "{apiGroups: [\"\"], resources: [secrets], resourceNames: [slimfaas-peer], \
                 verbs: [get]}",
            ),
        );
        check("x", "exceeded quota: pods, used: pods=10", None);
    }

    #[test]
    fn reports_a_missing_permission_once_until_it_is_granted() {
        let permissions = MissingPermissions::default();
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
