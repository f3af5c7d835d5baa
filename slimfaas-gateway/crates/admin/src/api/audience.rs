//! The functions and jobs that the reader of a status or wake route may see.

use std::sync::Arc;

use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::visibility::Visibility;
use slimfaas_proxy::{Tenancy, visibility};
use slimfaas_registry::view::Function;

/// The reader of a status or wake route.
pub(super) enum Audience {
    /// Sees everything.
    Operator,
    /// Has no token, and sees what the installation reveals to this caller.
    Caller(Caller, Arc<Tenancy>),
}

impl Audience {
    /// Returns whether the reader sees a function that it has not named.
    pub(super) fn lists(&self, function: &Function) -> bool {
        self.lists_namespace(&function.id.namespace) && self.sees(function)
    }

    /// Returns whether lists show the reader anything of a namespace.
    pub(super) fn lists_namespace(&self, namespace: &str) -> bool {
        match self {
            Self::Operator => true,
            Self::Caller(caller, tenancy) => tenancy.lists(caller, namespace),
        }
    }

    /// Returns whether the reader sees a function that it has named.
    pub(super) fn sees(&self, function: &Function) -> bool {
        if !function.spec.has_routes {
            return matches!(self, Self::Operator);
        }
        function.spec.default_visibility == Visibility::Public || self.sees_private(function)
    }

    /// Returns whether the reader sees the private parts of a function.
    pub(super) fn sees_private(&self, function: &Function) -> bool {
        match self {
            Self::Operator => true,
            Self::Caller(caller, tenancy) => {
                // A caller that the function excludes sees no more than an external one.
                visibility::is_internal(caller, &function.id, &function.spec)
                    || tenancy.is_open(&function.id.namespace)
            }
        }
    }

    /// Returns whether the reader sees the callers of a function, which may be of any namespace.
    pub(super) fn sees_callers(&self, function: &Function) -> bool {
        match self {
            Self::Caller(caller, tenancy) if tenancy.is_cluster_wide() => {
                visibility::is_internal(caller, &function.id, &function.spec)
            }
            Self::Operator | Self::Caller(..) => self.sees_private(function),
        }
    }

    /// Returns whether the reader sees the private jobs of a namespace.
    pub(super) fn sees_private_jobs(&self, namespace: &str) -> bool {
        match self {
            Self::Operator => true,
            Self::Caller(caller, tenancy) => tenancy.reveals_private(caller, namespace),
        }
    }
}
