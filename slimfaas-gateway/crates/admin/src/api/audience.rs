//! The functions and jobs that the reader of a status or wake route may see.

use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::visibility::Visibility;
use slimfaas_proxy::visibility;
use slimfaas_registry::view::Function;

/// The reader of a status or wake route.
pub(super) enum Audience {
    /// Sees everything.
    Operator,
    /// Sees all functions and jobs, but no member without routes.
    Unrestricted,
    /// Sees the public functions and jobs, and those to which the caller is internal.
    Restricted(Caller),
}

impl Audience {
    pub(super) fn sees(&self, function: &Function) -> bool {
        if !function.spec.has_routes {
            return matches!(self, Self::Operator);
        }
        function.spec.default_visibility == Visibility::Public || self.sees_private(function)
    }

    /// Returns whether the reader sees the private parts of a function.
    pub(super) fn sees_private(&self, function: &Function) -> bool {
        match self {
            Self::Operator | Self::Unrestricted => true,
            Self::Restricted(caller) => {
                visibility::is_internal(caller, &function.id, &function.spec)
            }
        }
    }

    /// Returns whether the reader sees the private jobs of a namespace.
    pub(super) fn sees_private_jobs(&self, namespace: &str) -> bool {
        match self {
            Self::Operator | Self::Unrestricted => true,
            Self::Restricted(caller) => visibility::is_inside(caller, namespace),
        }
    }
}
