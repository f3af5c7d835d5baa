//! The facts about a workload that decide whether it may stop, and how it comes back.

use std::sync::Arc;
use std::time::Duration;

use super::autoscaler::Autoscaler;
use super::group::ForcedStop;
use super::operator::OperatedState;

/// Wait for readiness, unless the workload allows more: the default progress deadline of a
/// Deployment. A shorter startup probe does not count the time to add a node and pull the image.
pub const STARTUP_LIMIT_MIN: Duration = Duration::from_secs(600);

/// Cap on a workload's startup limit. `progressDeadlineSeconds` is turned off by its largest value,
/// which would keep a pod that never becomes ready for ever.
pub const STARTUP_LIMIT_MAX: Duration = Duration::from_secs(24 * 3600);

/// Explains [`WorkloadState::is_being_restored`].
pub const RESTORE_NOTICE: &str = "SlimFaas is being uninstalled or upgraded, so nothing goes to sleep; if \
    that has failed, repeat it, or remove the annotation slimfaas.io/uninstalling from its StatefulSet";

/// The state of a function's workload beyond its replicas and pods. The default describes a local
/// process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkloadState {
    /// The record of the present sleep, if a gateway has removed replicas that should come back.
    pub sleep: Option<RecordedSleep>,
    /// End of the latest hold by `slimfaas wake --for`, in Unix seconds. It may have passed.
    pub held_until: Option<i64>,
    /// An uninstall or an upgrade restores the workload, so no gateway may stop it.
    pub is_being_restored: bool,
    /// The workload is a member that its owner has scaled to zero, so no wake starts it.
    pub is_stopped_by_owner: bool,
    /// The progress of the latest change to the pod template.
    pub rollout: Rollout,
    /// The controller has yet to replace pods of an earlier template.
    pub has_old_pods: bool,
    /// In local mode, the number of edits that have replaced the processes. They have no rollout.
    pub edits: u64,
    /// Pods of the last working template take over if the present ones fail.
    pub has_fallback: bool,
    /// The time that the workload allows for a start, by its progress deadline or a startup probe.
    pub startup_limit: Option<Duration>,
    /// The workload is at zero, and must not start before its stop is complete.
    pub awaits_stop: bool,
    /// The time at which the last of its terminating pods is killed, in Unix seconds.
    pub terminating_until: Option<i64>,
    /// Replicas that other workloads can rely on: Kubernetes reports them as ready, and their
    /// Services route to them. `None` if these are the gateway's own endpoints.
    pub replicas_routable: Option<u32>,
    /// The step of the most advanced pod that is still starting.
    pub wake_step: Option<WakeStep>,
    /// One of the probes that the gateway runs sends an HTTP request.
    pub has_http_probe: bool,
    /// The kubelet keeps connecting to the pods, which thaws frozen ones.
    pub has_recurring_probe: bool,
    /// The namespace has NetworkPolicies, or they cannot be read.
    pub has_network_policies: bool,
    /// Name of a Job of the member's group that has a running pod, or has just had one.
    pub running_job: Option<Arc<str>>,
    /// Name of such a Job whose CronJob is due at most once a day. It wakes the group.
    pub daily_job: Option<Arc<str>>,
    /// The latest such Job that is a hook of a release. It wakes the group during `Off`.
    pub release_job: Option<ReleaseJob>,
    /// Name of any other unfinished Job of the group, such as one whose image is missing.
    pub stuck_job: Option<Arc<str>>,
    /// Names of the group's CronJobs that have missed a run in their present suspension.
    pub skipped_cron_jobs: Vec<Arc<str>>,
    /// Kinds and names of the objects in the group's namespace whose pods no gateway can stop.
    pub unmanaged_owners: Arc<[String]>,
    /// A sentence about a stop or a restore that has failed: of the workload, of its autoscaler, or
    /// of a CronJob in its group.
    pub failed_write: Option<Arc<str>>,
    /// Pods of a freezable function whose node is not ready, or that do not answer after a thaw.
    /// Kubernetes replaces the former only after minutes.
    pub lost_pods: u32,
    /// The owner accepts that a pod runs beside its replacement.
    pub can_surge: bool,
    /// The GitOps tool that manages the workload.
    pub gitops: Option<GitOpsTool>,
    /// `None` unless an operator stops and starts the pods for the gateway.
    pub operated: Option<Arc<OperatedState>>,
    /// The gateway can pause the resource from which the workload's autoscaler is created.
    pub has_pausable_autoscaler: bool,
}

impl WorkloadState {
    /// Returns the time for which a start that has not failed counts as progressing.
    pub fn progress_deadline(&self) -> Duration {
        let limit = self.startup_limit.unwrap_or_default();
        limit.clamp(STARTUP_LIMIT_MIN, STARTUP_LIMIT_MAX)
    }

    /// Returns whether the zero of [`Self::is_stopped_by_owner`] is that of an autoscaler. KEDA
    /// deletes the workload's `autoscaler` while it is paused.
    pub fn is_stopped_by_autoscaler(&self, autoscaler: Option<&Autoscaler>) -> bool {
        self.is_stopped_by_owner
            && (self.has_pausable_autoscaler || autoscaler.is_some_and(Autoscaler::decides_zero))
    }

    /// Returns whether a pod has the role by which a Service selects.
    pub fn has_role(&self, pod: &Arc<str>, service: &str) -> bool {
        self.operated
            .as_ref()
            .and_then(|operated| operated.pods_by_service.get(service))
            .is_some_and(|pods| pods.contains(pod))
    }

    /// Returns whether the operator has given no pod the role by which a Service selects, and is
    /// not expected to.
    pub fn lacks_role(&self, service: &str) -> bool {
        self.operated.as_ref().is_some_and(|operated| {
            let pods = operated.pods_by_service.get(service);
            operated.has_assigned_roles && pods.is_some_and(Vec::is_empty)
        })
    }
}

/// A Job that Helm or Argo CD runs as a hook, such as a migration. A later one is greater.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReleaseJob {
    /// Time of its creation, in Unix seconds.
    pub created_at: i64,
    /// Name of the Job.
    pub name: Arc<str>,
}

/// The steps from a request for replicas until other workloads can use them, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum WakeStep {
    /// The pod is created and scheduled, gets its image and volumes, and runs its init containers.
    Pod,
    /// The program runs, but does not listen or pass its probes yet.
    Program,
    /// The program listens, but a probe's `initialDelaySeconds` have not passed.
    InitialDelay,
    /// Only the kubelet can report the pod as ready.
    Kubelet,
    /// A pod is ready, but the StatefulSet has yet to create those that complete a majority.
    Majority,
    /// The pod is ready, but not all nodes send connections to it yet.
    Routing,
}

/// The facts that a gateway has recorded in Kubernetes before it put a workload to sleep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordedSleep {
    /// Replicas before the sleep.
    pub replicas: u32,
    /// Start of the sleep, in Unix seconds.
    pub since: i64,
    /// The cause of the stop, if it was forced.
    pub forced: Option<ForcedStop>,
}

/// The progress of a change to the pod template. A wake with an unchanged template is no rollout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Rollout {
    /// No release waits for the template, and it is not known to start: the workload was created
    /// without replicas, or its owner has paused the rollout.
    #[default]
    Dormant,
    /// The template is new, and its pods are not ready yet. A sleeping workload has to start.
    Unfinished,
    /// The pods of the new template cannot start, or have missed their deadline.
    Failed,
    /// The template has replaced all others.
    Complete,
}

impl Rollout {
    /// Returns whether a release has begun, and has not succeeded.
    pub fn is_open(self) -> bool {
        matches!(self, Self::Unfinished | Self::Failed)
    }
}

/// A controller that keeps objects as a repository declares them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GitOpsTool {
    /// Argo CD.
    ArgoCd,
    /// Flux's kustomize-controller.
    FluxKustomization,
    /// Flux's helm-controller.
    FluxHelmRelease,
}
