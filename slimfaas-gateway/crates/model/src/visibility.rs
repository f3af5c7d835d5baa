//! Settings of access control. `proxy::visibility` decides by them.

use crate::path::PathPrefix;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Visibility {
    #[default]
    Public,
    /// For internal callers only.
    Private,
}

impl Visibility {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Public => "Public",
            Self::Private => "Private",
        }
    }
}

/// Whether a workload's own calls count as internal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Trust {
    #[default]
    Trusted,
    Untrusted,
}

impl Trust {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Trusted => "Trusted",
            Self::Untrusted => "Untrusted",
        }
    }
}

/// Whether callers may connect to a function's pods without the gateway. Requires node agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum DirectAccess {
    /// Callers that may call every path. A function with a public path is open.
    #[default]
    ByVisibility,
    /// Everyone.
    Open,
    /// Only the gateway, so that limits and scaling apply to every call.
    Guarded,
}

impl DirectAccess {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::ByVisibility => "ByVisibility",
            Self::Open => "Open",
            Self::Guarded => "Guarded",
        }
    }
}

/// One entry of `SlimFaas/PathsStartWithVisibility`; the first match wins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathRule {
    pub prefix: PathPrefix,
    pub visibility: Visibility,
}

/// One entry of `SlimFaas/SubscribeEvents`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventSubscription {
    pub event: String,
    pub visibility: Visibility,
}
