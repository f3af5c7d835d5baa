//! Groups: the workloads of an application, which sleep and wake as one. `docs/guides/groups.md`
//! describes the behaviour.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The `terminationGracePeriodSeconds` of a pod that sets none.
pub const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The grace period of a member that may be in the middle of a job. It is the Cluster Autoscaler's
/// default for `--max-graceful-termination-sec`.
pub const EXTENDED_GRACE_PERIOD: Duration = Duration::from_mins(10);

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

/// Whether the decisions about a namespace are carried out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum RunMode {
    /// Workloads stop and start.
    #[default]
    Real,
    /// The decisions are only reported.
    Dry,
}

impl RunMode {
    /// Returns whether the namespace must be left as it is.
    pub fn is_dry(self) -> bool {
        self == Self::Dry
    }
}

/// The ways in which a cluster lets a group or a function stop and start. A group has the lowest
/// ability of its members.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, strum::Display,
)]
pub enum SleepAbility {
    /// Its use cannot be observed, or some client could not wake it. It runs unless it is off.
    #[strum(serialize = "only by schedule and by hand")]
    Scheduled,
    /// It also sleeps when it is idle, and any request wakes it.
    #[default]
    #[strum(serialize = "on demand, by schedule and by hand")]
    OnDemand,
}

/// The cause of a stop that does not rely on a request to end it, so the gateway has to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForcedStop {
    /// The schedule says `Off` or `OnClick`.
    Schedule,
    /// A person has run `slimfaas sleep`.
    Request {
        /// The next change of the schedule's mode, in Unix seconds.
        until: Option<i64>,
    },
}

/// The state of a group as a whole.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    JsonSchema,
    strum::Display,
    strum::IntoStaticStr,
)]
pub enum GroupPhase {
    /// The group is in use, and callers from outside wait for members that start.
    Starting,
    /// The group is in use, or its inactivity timeout has not ended.
    Awake,
    /// The group is not in use. Its members stop in order, once its Jobs have ended.
    Stopping,
    /// The group is not in use, but all members have to stay up.
    Idle,
    /// The members are stopped or frozen, except for those that have to stay up.
    Asleep,
}

impl GroupPhase {
    /// Returns whether the members should run.
    pub fn is_up(self) -> bool {
        matches!(self, Self::Starting | Self::Awake)
    }
}
