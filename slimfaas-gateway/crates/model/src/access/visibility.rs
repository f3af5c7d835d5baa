//! Access control settings, which the proxy enforces.

use crate::access::path::PathPrefix;
use crate::net::network::IpNetwork;

/// The entry of a function's excluded callers that excludes every workload.
pub const ALL_WORKLOADS: &str = "*";

/// The set of callers that may use a function, path, event or job.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    Default,
    serde::Serialize,
    serde::Deserialize,
    schemars::JsonSchema,
    strum::IntoStaticStr,
    strum::EnumString,
)]
#[strum(ascii_case_insensitive)]
pub enum Visibility {
    /// Every caller is allowed.
    #[default]
    Public,
    /// Only internal callers are allowed.
    Private,
}

impl Visibility {
    /// Returns the name used in annotations and in the status.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The trust level of a workload's outgoing calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, strum::IntoStaticStr)]
pub enum Trust {
    /// The workload's calls count as internal.
    #[default]
    Trusted,
    /// The workload's calls count as external.
    Untrusted,
}

impl Trust {
    /// Returns the name used in annotations and in the status.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The policy for connections to a function's pods that bypass the gateway. Requires node agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, strum::IntoStaticStr)]
pub enum DirectAccess {
    /// Callers may connect if they may call every path. A function with a public path is open.
    #[default]
    ByVisibility,
    /// Every caller may connect.
    Open,
    /// Only the gateway may connect, so that limits and scaling apply to every call.
    Guarded,
}

impl DirectAccess {
    /// Returns the name used in annotations.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// A set of callers, written as `workload`, `namespace/workload` or `namespace/*`.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct CallerSelector {
    /// Namespace of the callers. An empty one stands for the function's; see [`Self::relative_to`].
    pub namespace: String,
    /// Name of the workload, of any kind; `None` selects the whole namespace.
    pub workload: Option<String>,
}

impl CallerSelector {
    /// Parses `namespace/workload` or `namespace/*`. Returns `None` if a part cannot be a
    /// Kubernetes name.
    pub fn parse(text: &str) -> Option<Self> {
        let (namespace, workload) = text.split_once('/')?;
        if !is_kubernetes_name(namespace) {
            return None;
        }

        let workload = match workload {
            ALL_WORKLOADS => None,
            name if is_kubernetes_name(name) => Some(name.to_owned()),
            _ => return None,
        };
        Some(Self {
            namespace: namespace.to_owned(),
            workload,
        })
    }

    /// Parses a selector in a function's annotation, which may also be the name of a workload in
    /// the function's namespace.
    pub fn parse_relative(text: &str) -> Option<Self> {
        if !is_kubernetes_name(text) {
            return Self::parse(text);
        }
        Some(Self {
            namespace: String::new(),
            workload: Some(text.to_owned()),
        })
    }

    /// Returns whether the selector includes a workload.
    pub fn selects(&self, namespace: &str, workload: &str) -> bool {
        self.namespace == namespace && self.workload.as_ref().is_none_or(|name| name == workload)
    }

    /// Returns the selector with `namespace` in place of an empty one.
    pub fn relative_to(&self, namespace: &str) -> Self {
        let namespace = if self.namespace.is_empty() {
            namespace
        } else {
            &self.namespace
        };
        Self {
            namespace: namespace.to_owned(),
            workload: self.workload.clone(),
        }
    }
}

/// The callers for which the gateways stand in for a Service, from `SlimFaas/RelayedCallers`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum RelayedCallers {
    /// The owner has named none. All are relayed, unless a policy cannot be read.
    #[default]
    Unnamed,
    /// All callers, written as `*`.
    Everyone,
    /// Only these callers.
    Only(RelayedCallerList),
}

/// The callers that an owner has listed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RelayedCallerList {
    /// The workloads whose pods are relayed.
    pub workloads: Vec<CallerSelector>,
    /// The networks of clients that are no pods.
    pub networks: Vec<IpNetwork>,
}

impl RelayedCallers {
    /// Returns the only callers that are relayed, or `None` if the annotation excludes no caller.
    pub fn limit(&self) -> Option<&RelayedCallerList> {
        match self {
            Self::Unnamed | Self::Everyone => None,
            Self::Only(list) => Some(list),
        }
    }
}

/// Maximum length of a Kubernetes object's name, in bytes.
const NAME_BYTES_MAX: usize = 253;

fn is_kubernetes_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
}

/// One entry of `SlimFaas/PathsStartWithVisibility`; the first match wins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathRule {
    /// Prefix of the paths that the rule covers.
    pub prefix: PathPrefix,
    /// Visibility of the covered paths.
    pub visibility: Visibility,
}

/// One entry of `SlimFaas/SubscribeEvents`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventSubscription {
    /// Name of the event.
    pub event: String,
    /// Callers that may publish the event to this subscriber.
    pub visibility: Visibility,
    /// The way in which the event reaches the function.
    pub mode: SubscriptionMode,
}

/// The way in which an event reaches a subscribed function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscriptionMode {
    /// The event is sent from memory to every ready replica.
    Broadcast,
    /// The event is stored as one queued call.
    Stored,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_name_selects_a_workload_of_the_functions_namespace() {
        for (text, namespace, workload) in [
            ("backup", "shop", Some("backup")),
            ("tools/debugger", "tools", Some("debugger")),
            ("tools/*", "tools", None),
        ] {
            let selector = CallerSelector::parse_relative(text)
                .unwrap()
                .relative_to("shop");

            assert_eq!(selector.namespace, namespace, "{text}");
            assert_eq!(selector.workload.as_deref(), workload, "{text}");
        }
    }

    #[test]
    fn rejects_other_wildcards_and_a_bare_name_without_a_function() {
        for text in ["", "*", "*/*", "*/web", "/*", "tools/web*"] {
            assert_eq!(CallerSelector::parse_relative(text), None, "{text}");
        }
        assert_eq!(CallerSelector::parse("monitoring"), None);
    }
}
