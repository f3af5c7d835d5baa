//! Decides what happens to the pods of an idle function.

use std::time::Duration;

use super::conflict::{Conflict, DataLoss, FreezeConflict, FurtherRisk, ReleaseConflict};
use super::input::{
    AgentSupport, ClaimRisk, PlanInput, PodData, PodTraits, ResizeTraits, ServiceSupport,
    WorkloadTraits,
};
use super::mesh;
use super::traffic::{TrafficPath, conflict_without_service};
use crate::scaling::group::{DEFAULT_GRACE_PERIOD, EXTENDED_GRACE_PERIOD, SleepAbility};
use crate::spec::FunctionSpec;

/// The steps by which an idle function goes to sleep, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SleepMethod {
    /// The pods are frozen first.
    pub freezes: bool,
    /// Percentage of their requests that frozen pods release.
    pub release_percent: u8,
    /// The condition for stopping the last pod.
    pub scale_to_zero: ScaleToZero,
    /// Some client could not wake this member, a mesh hides its use, or the API server calls it. Its
    /// whole group therefore runs unless a stop is forced.
    pub keeps_group_up: bool,
    /// `SlimFaas/ReplicasMin` keeps a pod at all times, so no client has to wake the function.
    pub has_minimum: bool,
    /// The pods can write to a volume claim.
    pub has_claim: bool,
    /// A Service leads callers other than scrapers to the pods.
    pub has_service: bool,
    /// The grace period of the pods when they stop for sleep.
    pub drain: PodDrain,
}

impl SleepMethod {
    /// Returns the ability that the plan allows. A member that never stops need not be wakeable.
    pub fn ability(self) -> SleepAbility {
        use ScaleToZero::{AfterSwitch, AtOnce, Harmful, WhenForced};

        match self.scale_to_zero {
            _ if self.keeps_group_up => SleepAbility::Scheduled,
            AtOnce | AfterSwitch | Harmful => SleepAbility::OnDemand,
            WhenForced if self.has_minimum => SleepAbility::OnDemand,
            _ => SleepAbility::Scheduled,
        }
    }
}

/// The replacement of a template's grace period when its pods stop for sleep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodDrain {
    /// The pods get their own grace period.
    None,
    /// The pods get the time in `SlimFaas/DrainSeconds`.
    Declared(Duration),
    /// The pods get this time if they call another member, from which they may have taken a job.
    IfConnected(Duration),
}

/// The condition for stopping the last pod of a function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScaleToZero {
    /// All calls that should wake the function pass a gateway anyway.
    AtOnce,
    /// The function's Services are switched to the gateways first.
    AfterSwitch,
    /// Not until a node agent reports, since agents carry out the switch.
    AwaitsAgents,
    /// Not until a Service selects the pods. A function that is at zero stays there.
    AwaitsService,
    /// Some of its clients could not wake the function, or agents could miss them. Only a schedule
    /// or a person stops it.
    WhenForced,
    /// Removing any replica would do harm, such as a loss of data. A conflict names it.
    Harmful,
}

pub(super) fn resolve(
    input: &PlanInput<'_>,
    traffic: &TrafficPath,
    conflicts: &mut Vec<Conflict>,
) -> SleepMethod {
    let has_minimum = always_has_minimum(input.spec);
    let Some(workload) = input.workload else {
        return SleepMethod {
            freezes: input.spec.freeze_for.is_some(),
            release_percent: 0,
            scale_to_zero: ScaleToZero::AtOnce,
            keeps_group_up: false,
            has_minimum,
            has_claim: false,
            has_service: false,
            drain: PodDrain::None,
        };
    };

    let freezes = resolve_freezing(input, workload, conflicts);
    let release_percent = resolve_release_percent(input, workload, conflicts);

    let is_member = input.spec.group.is_some();
    let mut scale_to_zero = resolve_scale_to_zero(input, traffic, conflicts);
    // One consent accepts this and a loss of data, so neither conflict may hide the other.
    if let Some(extension) = input.api_extension
        && (is_member || !has_minimum)
    {
        conflicts.push(Conflict::CalledByApiServer(extension.to_owned()));
        scale_to_zero = ScaleToZero::Harmful;
    } else if let Some(extension) = input.api_extension_of_group {
        conflicts.push(Conflict::BehindApiExtension(extension.to_owned()));
        scale_to_zero = ScaleToZero::Harmful;
    }
    if let Some(harm) = harm_of_stopping(input, workload) {
        conflicts.push(harm);
        scale_to_zero = ScaleToZero::Harmful;
    }
    // A worker can look like a cluster, and would lose its jobs without the drain.
    if may_need_ordered_stop(input, workload)
        && let Some(seconds) = longer_drain_seconds(input.spec, workload)
    {
        conflicts.push(Conflict::DrainWouldBreakOrder(seconds));
        scale_to_zero = ScaleToZero::Harmful;
    }
    // This comes last, so that a summary first names any harm that the same consent accepts.
    if !has_minimum && may_hide_session(input.spec, workload) {
        conflicts.push(Conflict::HostNetwork);
        if scale_to_zero != ScaleToZero::Harmful {
            scale_to_zero = ScaleToZero::WhenForced;
        }
    }

    let is_behind_mesh = input.replica_mesh.is_some() || traffic.has_subsets();
    let is_unwakeable = scale_to_zero == ScaleToZero::WhenForced && !has_minimum;
    // A webhook may need any member for its answer, whose pod could then never be created.
    let may_block_wakes = input.api_extension.is_some();
    SleepMethod {
        freezes,
        release_percent,
        scale_to_zero,
        keeps_group_up: is_member && (is_behind_mesh || is_unwakeable || may_block_wakes),
        has_minimum,
        has_claim: workload.pod.has_claim,
        has_service: has_service(input, workload),
        drain: resolve_drain(input, workload, conflicts),
    }
}

fn always_has_minimum(spec: &FunctionSpec) -> bool {
    let mut entries = spec.schedule.iter().flat_map(|schedule| &schedule.entries);
    spec.replicas_min > 0 && entries.all(|entry| entry.overrides.replicas_min != Some(0))
}

/// Returns whether an idle stop could cut a session that agents miss, without the owner's consent.
/// Plain functions are written to be stopped, and the gateways count the calls that they forward.
fn may_hide_session(spec: &FunctionSpec, workload: WorkloadTraits<'_>) -> bool {
    spec.wakes_on_service && workload.pod.uses_host_network && !spec.is_safe_to_stop
}

fn harm_of_stopping(input: &PlanInput<'_>, workload: WorkloadTraits<'_>) -> Option<Conflict> {
    let spec = input.spec;
    let lifecycle = workload.lifecycle;
    if let Some(controller) = &lifecycle.controller
        && spec.group.is_some()
    {
        return Some(Conflict::Operated(controller.clone()));
    }
    if let Some(object) = input.oversized_object
        && spec.wakes_on_service
    {
        return Some(Conflict::OversizedObject(object.to_owned()));
    }
    if input.is_name_shared && spec.wakes_on_service {
        return Some(Conflict::SharedName);
    }

    if spec.is_safe_to_stop {
        None
    } else if lifecycle.deletes_claims {
        let mut risks = further_risks(spec, workload);
        risks.extend(pod_data_loss(spec, workload).map(FurtherRisk::Loss));
        Some(Conflict::LosesData(DataLoss::ClaimsDeleted, risks))
    } else if let Some(loss) = pod_data_loss(spec, workload) {
        Some(Conflict::LosesData(loss, further_risks(spec, workload)))
    } else if may_be_cluster(spec, workload) {
        Some(Conflict::MayBeCluster)
    } else if workload.claim_risk == ClaimRisk::Possible {
        Some(Conflict::ExclusiveClaim)
    } else {
        None
    }
}

/// Returns the loss of data that would prevent a stop without `SlimFaas/SafeToStop`.
pub(super) fn accepted_loss(input: &PlanInput<'_>) -> Option<DataLoss> {
    let workload = input.workload?;
    if !input.spec.is_safe_to_stop {
        None
    } else if workload.lifecycle.deletes_claims {
        Some(DataLoss::ClaimsDeleted)
    } else {
        pod_data_loss(input.spec, workload)
    }
}

fn further_risks(spec: &FunctionSpec, workload: WorkloadTraits<'_>) -> Vec<FurtherRisk> {
    let mut risks = Vec::new();
    if may_be_cluster(spec, workload) {
        risks.push(FurtherRisk::Cluster);
    }
    if workload.claim_risk == ClaimRisk::Possible {
        risks.push(FurtherRisk::TwoWriters);
    }
    risks
}

fn may_be_cluster(spec: &FunctionSpec, workload: WorkloadTraits<'_>) -> bool {
    // The replicas that the gateway adds for load say nothing about the application.
    let pods = match spec.scale {
        Some(_) => workload.named_pods.min(spec.replicas_at_start),
        None => workload.named_pods,
    };
    pods > 1 && !workload.lifecycle.stops_by_operator
}

fn pod_data_loss(spec: &FunctionSpec, workload: WorkloadTraits<'_>) -> Option<DataLoss> {
    let lifecycle = workload.lifecycle;

    // Plain functions are written to be stopped, so a guess about data does not keep them up.
    if !spec.wakes_on_service {
        return None;
    }
    match &workload.pod.data {
        PodData::Lost(loss) => Some(loss.clone()),
        PodData::Unknown if lifecycle.has_stable_pods => Some(DataLoss::NoClaim),
        PodData::KeptByPodName if !lifecycle.has_stable_pods => Some(DataLoss::PodNameChanges),
        PodData::Unknown | PodData::Kept | PodData::KeptByPodName => None,
    }
}

fn has_service(input: &PlanInput<'_>, workload: WorkloadTraits<'_>) -> bool {
    let mut services = input.services.iter();
    services.any(|bound| workload.pod.ports.is_called_by(bound.service))
}

/// Returns whether the pods may be a cluster that, like Galera, starts again only from the pod that
/// has stopped last. A drain time on the workload itself shows that its owner accepts a drain.
fn may_need_ordered_stop(input: &PlanInput<'_>, workload: WorkloadTraits<'_>) -> bool {
    workload.lifecycle.stops_in_order
        && !workload.has_own_drain_time
        && may_be_cluster(input.spec, workload)
        && workload.pod.has_claim
        && has_service(input, workload)
}

/// Returns `SlimFaas/DrainSeconds` if it exceeds the pods' own grace period.
fn longer_drain_seconds(spec: &FunctionSpec, workload: WorkloadTraits<'_>) -> Option<u64> {
    let own_period = workload.pod.grace_period.unwrap_or(DEFAULT_GRACE_PERIOD);
    let longer = spec.drain_time.filter(|time| *time > own_period);
    longer.map(|time| time.as_secs())
}

fn resolve_drain(
    input: &PlanInput<'_>,
    workload: WorkloadTraits<'_>,
    conflicts: &mut Vec<Conflict>,
) -> PodDrain {
    if workload.lifecycle.stops_by_operator {
        return PodDrain::None;
    }

    if workload.excludes_overlap {
        let seconds = longer_drain_seconds(input.spec, workload);
        conflicts.extend(seconds.map(Conflict::DrainWouldOverlap));
        return PodDrain::None;
    }
    if may_need_ordered_stop(input, workload) {
        return PodDrain::None;
    }

    let own_period = workload.pod.grace_period.unwrap_or(DEFAULT_GRACE_PERIOD);
    let may_fetch_jobs = input.spec.group.is_some() && !has_service(input, workload);
    // Draining deletes pods, and the gateways have that permission only together with Services.
    let can_drain = input.gateway.services != ServiceSupport::Disabled;
    match input.spec.drain_time {
        None if own_period == DEFAULT_GRACE_PERIOD && may_fetch_jobs && can_drain => {
            PodDrain::IfConnected(EXTENDED_GRACE_PERIOD)
        }
        None | Some(Duration::ZERO) => PodDrain::None,
        Some(time) => PodDrain::Declared(time),
    }
}

/// Returns whether idle pods are frozen.
fn resolve_freezing(
    input: &PlanInput<'_>,
    workload: WorkloadTraits<'_>,
    conflicts: &mut Vec<Conflict>,
) -> bool {
    if input.spec.freeze_for.is_none() || workload.lifecycle.stops_by_operator {
        return false;
    }
    if let Some(conflict) = conflict_of_freezing(input, workload) {
        conflicts.push(conflict);
        return false;
    }

    // The agents' quiet period may be shorter than the probe's, and members freeze despite traffic.
    if let Some(probe) = &workload.pod.loopback_probe
        && input.spec.group.is_none()
    {
        conflicts.push(Conflict::ProbeCallsPod(probe.clone()));
    }
    true
}

fn conflict_of_freezing(input: &PlanInput<'_>, workload: WorkloadTraits<'_>) -> Option<Conflict> {
    if input.replica_mesh.is_some() {
        return Some(Conflict::NeverFrozen(FreezeConflict::Mesh));
    }
    if let Some(reason) = workload.pod.freeze_conflict() {
        return Some(Conflict::NeverFrozen(reason));
    }

    // Pods that a minimum keeps would block a drain without freezing too.
    if let Some(budget) = workload.blocking_budget
        && input.spec.replicas_min == 0
    {
        return Some(Conflict::BudgetBlocksDrain(budget.to_owned()));
    }

    match input.agents {
        AgentSupport::NotInstalled => Some(Conflict::FreezingNeedsAgents),
        AgentSupport::WithoutFreezer => Some(Conflict::FreezingDisabled),
        AgentSupport::Available | AgentSupport::NotReporting => None,
    }
}

/// Returns the percentage of their resource requests that frozen pods release; 0 if they keep all.
/// Anything that prevents the release is added to `conflicts`.
fn resolve_release_percent(
    input: &PlanInput<'_>,
    workload: WorkloadTraits<'_>,
    conflicts: &mut Vec<Conflict>,
) -> u8 {
    if !input.spec.releases_requests {
        return 0;
    }

    // A thawed pod that does not get its requests back is replaced through an extra replica. The
    // owner must accept that replica, and an autoscaler would remove it.
    let workload_conflict = if input.gateway.release_percent == 0 {
        Some(ReleaseConflict::FeatureDisabled)
    } else if !workload.can_surge {
        Some(ReleaseConflict::NoSurge)
    } else if input.autoscaler.is_some() {
        Some(ReleaseConflict::Autoscaler)
    } else {
        workload.pod.resize.conflict()
    };
    if let Some(reason) = workload_conflict {
        conflicts.push(Conflict::RequestsKept(reason));
        return 0;
    }

    // The conflict of one pod does not keep the others from releasing their requests.
    if let Some(reason) = workload.pod_release_conflict {
        conflicts.push(Conflict::RequestsKept(reason.clone()));
    }
    input.gateway.release_percent
}

fn resolve_scale_to_zero(
    input: &PlanInput<'_>,
    traffic: &TrafficPath,
    conflicts: &mut Vec<Conflict>,
) -> ScaleToZero {
    if mesh::keeps_up(input, traffic) {
        return ScaleToZero::WhenForced;
    }

    let has_host_port = input
        .workload
        .is_some_and(|workload| workload.pod.has_host_port);
    if input.spec.wakes_on_service && has_host_port {
        conflicts.push(Conflict::HostPort);
        return ScaleToZero::WhenForced;
    }

    let lacks_service = input.spec.wakes_on_service && traffic.routes.is_empty();
    if lacks_service && conflict_without_service(input).is_some() {
        return ScaleToZero::AwaitsService;
    }
    if traffic.first_ineligible().is_some() {
        return ScaleToZero::WhenForced;
    }
    if let Some(conflict) = input.caller_conflict
        && traffic.is_switched()
    {
        conflicts.push(Conflict::NetworkPolicy(conflict.clone()));
        return ScaleToZero::WhenForced;
    }

    let with_agents = if traffic.is_switched() {
        ScaleToZero::AfterSwitch
    } else if input.spec.group.is_some() {
        // Only agents can tell that the other members are not in use.
        ScaleToZero::AtOnce
    } else {
        return ScaleToZero::AtOnce;
    };

    match input.agents {
        AgentSupport::Available | AgentSupport::WithoutFreezer => with_agents,
        AgentSupport::NotReporting => ScaleToZero::AwaitsAgents,
        AgentSupport::NotInstalled => {
            conflicts.push(Conflict::WakingNeedsAgents);
            ScaleToZero::AwaitsAgents
        }
    }
}

impl PodTraits {
    fn freeze_conflict(&self) -> Option<FreezeConflict> {
        if self.uses_host_network {
            Some(FreezeConflict::HostNetwork)
        } else if self.has_system_priority {
            Some(FreezeConflict::SystemPriority)
        } else if self.uses_devices {
            Some(FreezeConflict::Devices)
        } else {
            None
        }
    }
}

impl ResizeTraits {
    /// Returns why a pod with these properties cannot release its requests.
    pub fn conflict(self) -> Option<ReleaseConflict> {
        if self.lacks_container_requests {
            Some(ReleaseConflict::NoRequests)
        } else if self.is_guaranteed {
            Some(ReleaseConflict::Guaranteed)
        } else if self.is_on_old_node {
            Some(ReleaseConflict::OldNode)
        } else if self.cannot_record_originals {
            Some(ReleaseConflict::CannotRecord)
        } else if self.restarts_container {
            Some(ReleaseConflict::RestartsContainer)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::WorkloadLifecycle;

    #[test]
    fn a_member_is_drained_by_default_only_if_the_gateways_may_delete_pods() {
        let spec = FunctionSpec {
            group: Some("shop".into()),
            ..FunctionSpec::default()
        };
        let workload = WorkloadTraits {
            name: "worker",
            pod: &PodTraits::default(),
            can_surge: true,
            excludes_overlap: false,
            has_own_drain_time: false,
            claim_risk: ClaimRisk::None,
            pod_release_conflict: None,
            blocking_budget: None,
            named_pods: 0,
            lifecycle: &WorkloadLifecycle::default(),
        };

        for (services, expected) in [
            (
                ServiceSupport::Available,
                PodDrain::IfConnected(EXTENDED_GRACE_PERIOD),
            ),
            (ServiceSupport::Disabled, PodDrain::None),
        ] {
            let mut input = PlanInput::standalone(&spec);
            input.gateway.services = services;
            assert_eq!(resolve_drain(&input, workload, &mut Vec::new()), expected);
        }

        let mut input = PlanInput::standalone(&spec);
        input.gateway.services = ServiceSupport::Available;
        let with_own_period = WorkloadTraits {
            pod: &PodTraits {
                grace_period: Some(Duration::from_secs(1)),
                ..PodTraits::default()
            },
            ..workload
        };
        let recreated = WorkloadTraits {
            excludes_overlap: true,
            ..workload
        };
        for workload in [with_own_period, recreated] {
            let drain = resolve_drain(&input, workload, &mut Vec::new());
            assert_eq!(drain, PodDrain::None);
        }
    }
}
