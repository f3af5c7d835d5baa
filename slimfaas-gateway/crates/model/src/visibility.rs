//! Access control settings, which the proxy enforces.

use crate::path::PathPrefix;

/// The entry of a function's excluded callers that excludes every workload.
pub const ALL_WORKLOADS: &str = "*";

/// The set of callers that may use a function, path, event or job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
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
        match self {
            Self::Public => "Public",
            Self::Private => "Private",
        }
    }
}

/// The trust level of a workload's outgoing calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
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
        match self {
            Self::Trusted => "Trusted",
            Self::Untrusted => "Untrusted",
        }
    }
}

/// The policy for connections to a function's pods that bypass the gateway. Requires node agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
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
        match self {
            Self::ByVisibility => "ByVisibility",
            Self::Open => "Open",
            Self::Guarded => "Guarded",
        }
    }
}

/// All workloads of a namespace, or those with one name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallerSelector {
    /// Namespace of the callers.
    pub namespace: String,
    /// Name of the workload, of any kind; `None` selects the whole namespace.
    pub workload: Option<String>,
}

impl CallerSelector {
    /// Parses `name` or `name.namespace`. The former yields an empty namespace; see
    /// [`Self::relative_to`].
    pub fn parse_workload(text: &str) -> Option<Self> {
        let (name, namespace) = text
            .rsplit_once('.')
            .map_or((text, None), |(name, rest)| (name, Some(rest)));
        let parsed = Self::parse(&format!("{}/{name}", namespace.unwrap_or("own")))?;
        Some(Self {
            namespace: namespace.unwrap_or_default().to_owned(),
            ..parsed
        })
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

    /// Parses `namespace` or `namespace/workload`. Returns `None` if a part cannot be a Kubernetes
    /// name.
    pub fn parse(text: &str) -> Option<Self> {
        let is_name = |name: &str| {
            (1..=253).contains(&name.len())
                && name
                    .bytes()
                    .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
        };
        let (namespace, workload) = text
            .split_once('/')
            .map_or((text, None), |(first, rest)| (first, Some(rest)));
        (is_name(namespace) && workload.is_none_or(is_name)).then(|| Self {
            namespace: namespace.to_owned(),
            workload: workload.map(str::to_owned),
        })
    }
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
}
