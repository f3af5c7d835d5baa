//! The scaler's decision for one function, with its reasons. Pure.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::agent::WorkKind;
use slimfaas_model::function::FunctionId;
use slimfaas_model::keep_up::{KeepUp, KeepUpSetting};
use slimfaas_model::scaling::autoscaler::Autoscaler;
use slimfaas_model::scaling::freeze::MayFreeze;
use slimfaas_model::scaling::group::{ForcedStop, GroupPhase, SleepAbility};
use slimfaas_model::scaling::schedule::{CalendarState, WakeMode};
use slimfaas_model::spec::Dependency;
use slimfaas_platform::clock::Tick;

/// Wanted replicas of one function.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// Desired number of replicas.
    pub replicas: u32,
    /// The reason for that number.
    pub reason: Reason,
    /// All reasons that the function itself has to be up, the strongest first. Those of the other
    /// members of its group are in their decisions.
    pub reasons: Vec<UpReason>,
    /// Time of the decision, from which its durations count.
    pub at: Tick,
    /// Time until the decision may change without any event; `None`: never.
    pub next: Option<Duration>,
    /// A call to the function or to a dependent would change this decision or those for its
    /// dependencies.
    pub awaits_call: bool,
    /// A use or a delay calls for the replicas, as opposed to a minimum or a freeze.
    pub is_needed: bool,
    /// Permission to freeze the function's pods.
    pub may_freeze: MayFreeze,
    /// A replica can be spared for the replacement of a pod without its requests.
    pub has_surge: bool,
    /// The inactivity timeout that applied.
    pub idle_timeout: Duration,
    /// Replicas that the demand rule recommends and why, even if an external autoscaler decides.
    pub demand: Option<(u32, DemandSummary)>,
    /// The settings that keep the function up without calls.
    pub keep_up: KeepUp,
    /// The mode that a schedule or a hold gives the function and its group.
    pub calendar: CalendarState,
    /// The ways in which the function and its group can stop and start.
    pub ability: SleepAbility,
    /// The cause that lets the function stop without a switch of its Services.
    pub forced_stop: Option<ForcedStop>,
    /// The requests that must wait, even if replicas are ready.
    pub hold: RequestHold,
    /// The state of the function's group, which all its members share.
    pub group: Option<Arc<GroupDecision>>,
    /// An agent has seen the member connect to another one since it started.
    pub calls_members: bool,
    /// The member's autoscaler has to be paused, so that the member can stop with its group.
    pub pauses_autoscaler: bool,
    /// The conflict with another writer of the replica count, if there is one.
    pub conflict: Option<ReplicaConflict>,
    /// In a dry run, the decision that would be carried out. All other fields then ask for nothing.
    pub dry_run: Option<Arc<Decision>>,
}

impl Decision {
    /// Wraps this decision in one that keeps the present `replicas`, and holds, rejects and freezes
    /// nothing. The code that acts on decisions therefore need not know of dry runs.
    #[must_use]
    pub fn without_effects(self, replicas: u32) -> Self {
        Self {
            replicas,
            reason: Reason::DryRun,
            next: self.next,
            awaits_call: self.awaits_call && !self.calendar.mode.is_off(),
            may_freeze: MayFreeze::No,
            idle_timeout: self.idle_timeout,
            dry_run: Some(Arc::new(self)),
            ..Self::default()
        }
    }

    /// Shortens [`Self::next`] to `time`, if that is sooner.
    pub fn recheck_within(&mut self, time: Option<Duration>) {
        self.next = [self.next, time].into_iter().flatten().min();
    }

    /// Returns whether the function should have at least one replica.
    pub fn wants_replicas(&self) -> bool {
        self.replicas > 0
    }

    /// Returns whether the requests of clients neither wake the function nor keep it awake.
    pub fn ignores_traffic(&self) -> bool {
        self.calendar.mode.is_off()
    }

    /// Returns whether its schedule stops the function, so that no call may wait for it.
    pub fn is_off(&self) -> bool {
        if !self.calendar.mode.is_off() {
            return false;
        }
        let Some(group) = &self.group else {
            // A start may have to wait for a dependency, or for the end of a stop.
            let mut reasons = self.reasons.iter();
            let is_needed = reasons.any(|up| up.effect == ReasonEffect::Start);
            return !is_needed && (!self.wants_replicas() || self.reason.is_finishing());
        };
        match &group.reason {
            Some(reason) => reason.is_finishing(),
            None => matches!(group.phase, GroupPhase::Stopping | GroupPhase::Asleep),
        }
    }

    /// Returns whether the function is off until a visitor presses the button of its waiting page.
    pub fn awaits_click(&self) -> bool {
        self.calendar.mode == WakeMode::OnClick && self.is_off()
    }

    /// Returns the replicas that the demand rule recommends; zero if it has not run.
    pub fn demanded_replicas(&self) -> u32 {
        self.demand.map_or(0, |(replicas, _)| replicas)
    }
}

/// The requests that wait although a function has a ready replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestHold {
    /// No request waits.
    #[default]
    None,
    /// Queued calls wait, so that those that are running can end before a stop.
    Queued,
    /// Callers outside of the function's group wait for its other members.
    NonMembers,
    /// All callers wait, for a dependency or for a closing.
    All,
}

impl RequestHold {
    /// Returns whether every synchronous call may pass.
    pub fn admits_calls(self) -> bool {
        matches!(self, Self::None | Self::Queued)
    }
}

/// The state of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupDecision {
    /// The state of the group as a whole.
    pub phase: GroupPhase,
    /// The strongest reason of any member, if the group is up.
    pub reason: Option<Reason>,
    /// The members that are yet to become routable during a start, or to stop during a stop.
    pub awaited: Vec<FunctionId>,
}

/// One entry in the list of reasons for which a workload is up. Without any, it sleeps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpReason {
    /// Its kind, with its subject.
    pub reason: Reason,
    /// Whether it starts replicas, or only keeps them.
    pub effect: ReasonEffect,
    /// The workloads to which it applies.
    pub scope: ReasonScope,
    /// Time since the event that began it, such as a call; `None` for a state.
    pub age: Option<Duration>,
    /// Its end.
    pub term: ReasonTerm,
}

/// The effect of an [`UpReason`], the weaker one first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReasonEffect {
    /// Replicas that run are kept.
    Keep,
    /// Replicas are started too.
    Start,
}

/// The workloads to which an [`UpReason`] applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReasonScope {
    /// The rest of its group sleeps without the workload.
    Workload,
    /// All members stay up with it.
    Group,
}

/// The end of an [`UpReason`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReasonTerm {
    /// It is a use that goes on. The inactivity timeout begins at its end.
    InUse,
    /// It ends after this time.
    Left(Duration),
    /// It may end at any moment, and no longer counts after this time.
    AtMost(Duration),
    /// Only a change of the workload or of the cluster ends it.
    Indefinite,
}

/// The reason for a function's number of replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Reason {
    /// Requests wait for the function.
    WaitingRequests,
    /// Requests are being answered.
    Busy,
    /// Connections that bypass the gateways are open.
    DirectConnections,
    /// The function is not needed, but its Services could not be switched to the gateways safely.
    ServiceObstacle,
    /// Requests could not wake this member, so its group runs whenever it is not off.
    NotOff,
    /// The function was called within its inactivity timeout.
    Call,
    /// A setting keeps the function up.
    KeptUp(KeepUpSetting),
    /// The function is not needed, since its schedule ignores calls at this time.
    ScheduledOff,
    /// An `Off` period has begun, and the queued calls that were running have to end first.
    FinishingCalls,
    /// The function is not in use, but one of its pods is busy.
    Working(WorkKind),
    /// A function that depends on it has requests, or waits to start.
    DependentWaiting(FunctionId),
    /// A function that depends on it was used within this one's inactivity timeout.
    DependentCalled(FunctionId),
    /// A function that depends on it is not in use, but cannot stop yet.
    DependentUp(FunctionId),
    /// Some function was called, and this one wakes with any.
    AnyCalled,
    /// The function was never called, and the operator wants such functions awake at first.
    NeverCalled,
    /// The function was running when first seen. Its last call is unknown, so it gets one
    /// inactivity timeout.
    FoundRunning,
    /// The function is still starting, or its new replicas became ready within its inactivity
    /// timeout.
    RecentStart,
    /// The function is not needed.
    #[default]
    Idle,
    /// The function is not needed, since an operator has ended its inactivity timeout.
    SleepRequested,
    /// The function is not needed, and is kept frozen for a time.
    Frozen,
    /// The function is needed, but a dependency is not ready.
    BlockedByDependency(Blocker),
    /// The function is needed, but the pods of its last stop have to end first.
    StartsAfterStop,
    /// Only a schedule needs the function, and other starts go first.
    AwaitsTurn,
    /// More replicas are wanted, but the orchestrator cannot schedule those already requested.
    Unschedulable,
    /// The load needs more or fewer replicas than the function has.
    Demand(DemandSummary),
    /// An external autoscaler sets the replicas.
    Autoscaler(Autoscaler),
    /// The triggers of `SlimFaas/Scale` set the replicas.
    Triggers,
    /// An extra replica replaces a frozen pod that is lost or does not get its requests back, or
    /// has done so.
    Replacement,
    /// The namespace is in a dry run, so the replicas stay as they are.
    DryRun,
    /// `SlimFaas/Paused` is `Stopped`.
    Paused,
    /// The workload is a member that its owner has scaled to zero.
    StoppedByOwner,
    /// The workload is a member that an autoscaler has scaled to zero.
    StoppedByAutoscaler,
    /// A rollout is unfinished, or has ended within the inactivity timeout.
    Rollout,
    /// A rollout has failed. A stop would remove the pods that still work, and hide the failure.
    FailedRollout,
    /// Removing a replica would do harm, which a conflict of the plan names.
    HarmfulStop,
    /// A pod has had direct connections, and its node agent has stopped reporting.
    UnknownConnections,
    /// Requests wait for this other member of the function's group.
    MemberWaiting(FunctionId),
    /// This other member keeps the function's group up.
    MemberUp(FunctionId),
    /// The group is not in use, and this other member has to stop first.
    StopsAfter(FunctionId),
    /// The group is not in use, and the Job of this name has to end first. During `Off`, the Job
    /// of a release's hook is a use too.
    RunningJob(Arc<str>),
    /// The group is not in use, and the Job of this name has no running pod.
    StuckJob(Arc<str>),
    /// During `OnClick`, a running Job or a held function has called, through this caller or
    /// as it. The caller may be another tenant's.
    CalledForJobOrHold(FunctionId),
    /// The Job of this name runs for a CronJob that is due at most once a day.
    DailyJob(Arc<str>),
}

impl Reason {
    /// Returns the dependency that the function waits for, if that is the reason.
    pub fn blocker(&self) -> Option<&Blocker> {
        match self {
            Self::BlockedByDependency(blocker) => Some(blocker),
            _ => None,
        }
    }

    /// Returns whether a request may be waiting for the function to start.
    pub fn is_awaited(&self) -> bool {
        matches!(
            self,
            Self::WaitingRequests | Self::DependentWaiting(_) | Self::MemberWaiting(_)
        )
    }

    /// Returns whether a client's requests or connections are the reason.
    pub fn is_traffic(&self) -> bool {
        matches!(
            self,
            Self::WaitingRequests | Self::Busy | Self::DirectConnections | Self::Call
        )
    }

    /// Returns the name of the Job that delays the stop, if that is the reason.
    pub fn job(&self) -> Option<&Arc<str>> {
        match self {
            Self::RunningJob(name) | Self::StuckJob(name) => Some(name),
            _ => None,
        }
    }

    /// Returns whether a busy pod, a Job or a rollout delays the stop.
    pub fn is_work(&self) -> bool {
        self.job().is_some() || matches!(self, Self::Working(_) | Self::FailedRollout)
    }

    /// Returns whether only the function's own work delays its stop.
    fn is_finishing(&self) -> bool {
        matches!(self, Self::FinishingCalls | Self::Working(_))
    }

    /// Returns the stable value of the metric label `reason`.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::KeptUp(setting) => setting.into(),
            _ => self.into(),
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())?;
        match self {
            Self::DependentWaiting(function)
            | Self::DependentUp(function)
            | Self::DependentCalled(function)
            | Self::MemberWaiting(function)
            | Self::MemberUp(function)
            | Self::StopsAfter(function) => {
                write!(f, " {function}")
            }
            Self::BlockedByDependency(blocker) => write!(f, " {blocker}"),
            _ => Ok(()),
        }
    }
}

/// Another client repeatedly reverts the gateway's replica count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaConflict {
    /// The client's field manager, if the orchestrator has recorded one.
    pub manager: Option<Arc<str>>,
    /// The count that the client last set.
    pub replicas: u32,
    /// Time until the gateway may act on its decision; `None`: at once.
    pub backoff: Option<Duration>,
}

/// A dependency that is not ready.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocker {
    /// The entry of `SlimFaas/DependsOn`.
    pub dependency: Dependency,
    /// The kind of workload or process that the entry names.
    pub kind: BlockerKind,
}

/// The kind of a dependency that is not ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockerKind {
    /// Another function.
    Function,
    /// A helper process or a plain workload.
    Other,
    /// No workload or process has that name.
    Unknown,
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Dependency::Workload(name) | Dependency::Process(name)) = &self.dependency;
        f.write_str(name)
    }
}

/// The measurements that a recommendation follows from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DemandSummary {
    /// The factor that determined the number of replicas.
    pub reason: DemandReason,
    /// Estimated arrival rate, in calls per minute.
    pub calls_per_minute: u32,
    /// Estimated duration of a call, in milliseconds; `None` if no call has ended recently.
    pub call_millis: Option<u32>,
    /// Effective concurrency of one replica.
    pub slots_per_replica: u32,
}

/// The factor that determined the number of replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DemandReason {
    /// The rate of calls and their duration.
    Load,
    /// A backlog needs more replicas than the load alone.
    Waiting,
    /// Queued calls or long calls are unfinished.
    Unfinished,
    /// More replicas are needed, but the limit of concurrent starts is reached.
    Starting,
    /// Fewer replicas are needed, but scale-down stabilization keeps them.
    Hold,
    /// The configured minimum, maximum or concurrency limit applies.
    Bounds,
}
