//! States of a group that random faults rarely reach, or that last too long for them.

use crate::application::Component;

/// The state that a seed sets up instead of random changes by the owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupSituation {
    /// The first release of a member never becomes ready.
    FailedRollout,
    /// A Job never gets a pod.
    StuckJob,
    /// A pod computes for many idle timeouts.
    Busy,
    /// A Deployment has an exclusive claim, and no consent to a stop.
    ExclusiveClaim,
    /// A pod computes for ever.
    Spinning,
    /// A StatefulSet has two pods, and no consent to a stop.
    PossibleCluster,
    /// A person has run `slimfaas wake --for`.
    Held,
    /// A person has run `slimfaas sleep`, long before the idle timeout.
    RequestedSleep,
    /// The last caller has just left.
    Idle,
}

impl GroupSituation {
    const ALL: [Self; 9] = [
        Self::FailedRollout,
        Self::Busy,
        Self::ExclusiveClaim,
        Self::Spinning,
        Self::PossibleCluster,
        Self::Held,
        Self::RequestedSleep,
        Self::Idle,
        Self::StuckJob,
    ];

    /// Returns the situation of a seed that ends in 3 or 9.
    pub fn of_seed(seed: u64) -> Option<Self> {
        match seed % 10 {
            3 | 9 => Some(Self::ALL[(seed / 5) as usize % Self::ALL.len()]),
            _ => None,
        }
    }

    /// Returns the members besides `web`, if the situation needs particular ones.
    pub(crate) fn backends(self) -> Option<&'static [Component]> {
        match self {
            Self::ExclusiveClaim => Some(&[Component::Cache]),
            Self::PossibleCluster => Some(&[Component::Database, Component::Worker]),
            _ => None,
        }
    }
}
