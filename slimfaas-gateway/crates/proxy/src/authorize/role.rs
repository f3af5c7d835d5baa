//! Classifies a caller by its relation to the group of the called function. Pure.
//!
//! A role decides what a call waits for and whether it counts as use. It grants no access.

use slimfaas_model::access::caller::Caller;
use slimfaas_registry::decision::RequestHold;
use slimfaas_registry::view::{Function, View};

/// The relation of a caller to a function's group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallerRole {
    /// The caller wakes the group, and waits for all members.
    Outsider,
    /// The caller is an outsider until it turns out to be a new pod.
    Unidentified,
    /// The caller wakes the group, and waits only for its target, since the start may depend on
    /// the call. It is a Job, a starting function, or a member whose calls always pass the gateway.
    Insider,
    /// The caller is a member or a replica of the function. It never counts as use, and wakes only
    /// if it stays up while its group sleeps.
    Member,
}

impl CallerRole {
    /// Returns the role of a caller that would connect to the pods if they were awake.
    pub(crate) fn by_service(caller: &Caller, function: &Function, view: &View) -> Self {
        let group = function.group();
        match caller {
            Caller::Outside => Self::Unidentified,
            Caller::Pod { workload, .. } if *workload == function.id => Self::Member,
            _ if group.is_none() => Self::Outsider,
            Caller::Pod { workload, .. } if workload.namespace != function.id.namespace => {
                Self::Outsider
            }
            Caller::Pod { workload, .. } => match view.function(workload) {
                Some(other) if other.group() == group => Self::Member,
                Some(other) if other.replicas_requested > 0 && other.replicas_up() == 0 => {
                    Self::Insider
                }
                _ => Self::Outsider,
            },
            Caller::Job { job } if job.namespace == function.id.namespace => Self::Insider,
            Caller::Job { .. } | Caller::Page | Caller::Gateway | Caller::Operator => {
                Self::Outsider
            }
        }
    }

    /// Returns the role of a caller that uses a route, or a Service without a selector.
    pub(crate) fn by_route(caller: &Caller, function: &Function, view: &View) -> Self {
        if function.spec.group.is_none() {
            return Self::Outsider;
        }
        match Self::by_service(caller, function, view) {
            Self::Member => Self::Insider,
            role => role,
        }
    }

    /// Returns whether the start of the group may depend on the caller.
    pub(crate) fn is_inside(self) -> bool {
        matches!(self, Self::Insider | Self::Member)
    }

    /// Returns whether the caller's requests are forwarded during `hold`.
    pub(crate) fn passes(self, hold: RequestHold) -> bool {
        match hold {
            RequestHold::None | RequestHold::Queued => true,
            RequestHold::NonMembers => self.is_inside(),
            RequestHold::All => false,
        }
    }
}
