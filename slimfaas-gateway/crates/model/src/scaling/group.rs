//! Groups: the workloads of an application, which sleep and wake as one. `docs/guides/groups.md`
//! describes the behaviour.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Default grace period of a worker's pods when they stop for sleep.
pub const WORKER_DRAIN_TIME: Duration = Duration::from_hours(1);

/// The namespace and name of a group. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId {
    /// Namespace of all members.
    pub namespace: Arc<str>,
    /// Value of `SlimFaas/Group`.
    pub name: Arc<str>,
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// The state of a group as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, strum::Display)]
pub enum GroupPhase {
    /// The group is in use, and callers from outside wait for members that start.
    Starting,
    /// The group is in use, or its inactivity timeout has not ended.
    Awake,
    /// The group is not in use. Its members stop in order, once its Jobs have ended.
    Stopping,
    /// Each member is stopped or frozen, or has a reason of its own to stay up.
    Asleep,
}

impl GroupPhase {
    /// Returns whether the members should run.
    pub fn is_up(self) -> bool {
        matches!(self, Self::Starting | Self::Awake)
    }
}

/// The part that a member plays, as far as its manifest shows. Members stop in this order, because
/// their connections do not show what a running job is yet to call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MemberRole {
    /// The member fetches its work, and may be in the middle of a job without any caller.
    Worker,
    /// The member answers calls.
    #[default]
    Server,
    /// The member is a database or a broker.
    Store,
}
