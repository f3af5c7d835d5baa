//! Gathers the facts that explain the state of a function.

use std::time::Duration;

use slimfaas_model::function::StoredPart;
use slimfaas_model::scaling::group::DEFAULT_GRACE_PERIOD;
use slimfaas_model::scaling::workload::RESTORE_NOTICE;
use slimfaas_model::status::FunctionState;
use slimfaas_platform::clock;
use slimfaas_registry::decision::Reason;
use slimfaas_registry::start::StartPhase;
use slimfaas_registry::view::Function;
use slimfaas_scaler::explain::{
    self, ExplainInput, Explanation, QueueSummary, ReasonDetail, ReasonList, obstacle_behind,
};
use slimfaas_store::Store;

use super::History;
use super::reading_time;

impl History {
    /// Returns the state of a function and the reason for it.
    pub(crate) fn explain(&self, function: &Function, detail: ReasonDetail) -> Explanation {
        let mut explanation = self.explain_scaling(function, detail);
        if function.workload.is_being_restored && !explanation.text.contains(RESTORE_NOTICE) {
            explanation.text = format!("{RESTORE_NOTICE}. {}", explanation.text);
        }

        if explanation.state == FunctionState::Asleep
            && let Some(left) = long_drain_left(function)
        {
            explanation.state = FunctionState::Awake;
            explanation.text = explain::describe_drain(left);
        }

        let is_stopped =
            explanation.state == FunctionState::Asleep && function.replicas_requested == 0;
        if is_stopped && let Some(warning) = service_warning(function) {
            explanation.text += &format!(" {warning}");
        }

        // The routes add the failures at all gateways, whereas a stored text asks no peer.
        if detail == ReasonDetail::Lasting {
            explanation.text += &self.lasting_ejection_warning(function);
        }

        explanation.text += &explain::describe_release(function);
        explanation.text += &explain::describe_scheduled_calls(&function.spec);

        if let Some(mesh) = function.plan.mesh
            && function.spec.has_routes
        {
            explanation.text += &format!(
                " Its pods have {mesh}: the mesh must admit the gateway without mutual TLS, and \
                 takes it for the caller of every request by its routes."
            );
        }

        // A group shows that once for all its members.
        if let Some(failure) = &function.workload.failed_write
            && function.spec.group.is_none()
        {
            explanation.state = FunctionState::Attention;
            explanation.text = format!("{failure} {}", explanation.text);
        }

        if function.live.protection.is_unprotected() {
            let warning = "The guard of its pods is missing or unconfirmed.";
            explanation.state = FunctionState::Attention;
            explanation.text = format!("{warning} {}", explanation.text);
        }
        explanation
    }

    /// Returns the name of a function or a group as an argument of `slimfaas`.
    pub(super) fn command_name(&self, namespace: &str, name: &str) -> String {
        if **self.registry.view().own_namespace() == *namespace {
            name.to_owned()
        } else {
            format!("{name}.{namespace}")
        }
    }

    /// Explains a function's number of replicas from its live counters and its recorded history.
    fn explain_scaling(&self, function: &Function, detail: ReasonDetail) -> Explanation {
        let calls = function.live.calls.total();
        let reasons = ReasonList::of_function(function, reading_time());

        // With an Off period, the owner is taken to accept a sleep only by schedule.
        let sleeps_by_schedule = || self.registry.view().sleeps_by_schedule(function);
        let is_accepted =
            |conflict| function.plan.only_limits_ability(conflict) && sleeps_by_schedule();
        let mut problems = function.problems.to_vec();
        for conflict in &function.plan.conflicts {
            if is_accepted(conflict) {
                problems.retain(|problem| *problem != conflict.to_problem_for(&function.spec));
            }
        }

        // The reasons name these conflicts already.
        let mut has_obstacle = false;
        for entry in reasons.entries() {
            if let Some(conflict) = obstacle_behind(function, &entry.up.reason) {
                problems.retain(|problem| *problem != conflict.to_problem_for(&function.spec));
                // A group shows the obstacles that keep all its members up.
                has_obstacle |= entry.up.reason == Reason::HarmfulStop
                    || (function.spec.group.is_none() && !is_accepted(conflict));
            }
        }

        let stop_blocker = function.services.stop_blocker.as_ref();
        let can_freeze = function.spec.freeze_for.is_some();
        // The record's copy of the queue is up to a second old.
        let queue = self
            .store
            .as_ref()
            .map(|store| summarize_queue(store, function));

        let name = self.command_name(&function.id.namespace, &function.id.name);
        let mut input = ExplainInput {
            now: clock::unix_millis(),
            name: &name,
            spec: &function.spec,
            problems: &problems,
            reasons: reasons.summarize(detail),
            has_obstacle,
            wake: explain::NextWake::of(function),
            rollout: function.workload.rollout,
            replicas_requested: function.replicas_requested,
            replicas_ready: function.replicas_up(),
            start_step: function.live.start.reached().and_then(next_step),
            frozen: can_freeze.then(|| function.frozen_pods()),
            has_recurring_probe: function.workload.has_recurring_probe,
            waiting: calls.waiting,
            stop_blocker: stop_blocker.filter(|_blocker| !sleeps_by_schedule()),
            is_draining: function.live.is_draining(),
            queue: queue.unwrap_or_default(),
            // The record supplies the remaining facts.
            decision: None,
            unchanged_for: None,
            missing_dependency: None,
            refused: None,
            failure: None,
            last_failure: None,
        };

        let records = self.records.lock();
        if let Some(record) = records.functions.get(&function.id) {
            record.add_facts(&mut input);
        }
        if function.replicas_requested == 0 {
            input.missing_dependency = records.missing_dependencies.get(&function.id);
        }
        // The sleep may have begun before this gateway started.
        input.unchanged_for = input.unchanged_for.or(function.asleep_for(input.now));
        if records.is_scaling_unsupported {
            // The orchestrator cannot scale, so the scaler's decision does not explain the
            // replicas.
            input.decision = None;
        }

        // Any gateway starts a function from zero, but all other changes are the leader's.
        let requested = function.replicas_requested;
        let is_scaling = input
            .decision
            .is_some_and(|decision| decision.replicas != requested);
        let missing_leader = records.expired_lease.as_deref().map(describe_expired_lease);
        if is_scaling && requested > 0 {
            input.refused = input.refused.or(missing_leader.as_deref());
        }

        // A function without a port is ready without being an endpoint.
        if input.failure.is_none() {
            input.replicas_ready = input.replicas_ready.max(function.replicas_routable());
        }
        match detail {
            ReasonDetail::Lasting => explain::summarize(&input),
            ReasonDetail::Callers | ReasonDetail::Requests => explain::explain(&input),
        }
    }
}

fn summarize_queue(store: &Store, function: &Function) -> QueueSummary {
    let id = &function.id;
    let queue = store.queue(id).unwrap_or_default();
    let callbacks = store
        .queue(&id.part(StoredPart::Callbacks))
        .unwrap_or_default();
    QueueSummary {
        pending: if queue.paused { 0 } else { queue.active() },
        dead: queue.dead,
        waits: queue.waits(),
        retry_cause: store.retry_cause(id),
        undelivered_callbacks: callbacks.pending() - callbacks.running + callbacks.dead,
        reached_replica_max: reached_replica_max(function),
    }
}

/// Returns the limit of `SlimFaas/Scale`, if it keeps the gateways from adding a replica.
fn reached_replica_max(function: &Function) -> Option<u32> {
    if function.autoscaler.is_some() {
        return None;
    }

    let declared = function.spec.scale.as_ref()?.replicas_max;
    let max = declared.or(function.plan.load.demand_max)?;
    (function.replicas_requested >= max).then_some(max)
}

/// Returns the time until the pods of a stopped function are killed, if that takes longer than a
/// default stop.
pub(super) fn long_drain_left(function: &Function) -> Option<Duration> {
    if function.replicas_requested > 0 {
        return None;
    }

    let until = Duration::from_secs(function.workload.terminating_until?.try_into().ok()?);
    let left = until.saturating_sub(Duration::from_millis(clock::unix_millis()));
    if function.drain_time().unwrap_or(left) <= DEFAULT_GRACE_PERIOD {
        return None;
    }
    Some(left)
}

fn describe_expired_lease(name: &str) -> String {
    format!("no gateway holds the Lease {name}; check the API server and the gateways' logs")
}

/// Returns why the callers of a function's Services cannot wake it.
fn service_warning(function: &Function) -> Option<String> {
    let services = &function.services.all;
    let has_direct_callers = function.live.direct.last_use().is_some();
    if services.is_empty() && has_direct_callers {
        let warning = "Callers of its own Services are refused; see docs/guides/services.md.";
        return Some(warning.to_owned());
    }

    let service = services.iter().find(|service| !service.reason.is_empty())?;
    Some(format!("Service {}: {}.", service.name, service.reason))
}

/// Describes what a start waits for after the phase `reached`.
fn next_step(reached: StartPhase) -> Option<&'static str> {
    match reached {
        StartPhase::Requested => Some("the cluster has not answered yet"),
        StartPhase::Accepted => Some("no node has been chosen yet"),
        StartPhase::Scheduled => Some("its process does not run yet"),
        StartPhase::Started => Some("its process does not answer yet"),
        StartPhase::Listening => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use slimfaas_model::function::FunctionId;
    use slimfaas_model::net::address::{Address, BaseUrl};
    use slimfaas_model::scaling::autoscaler::Autoscaler;
    use slimfaas_model::scaling::workload::Rollout;
    use slimfaas_model::spec::{FunctionSpec, ScheduledCall};
    use slimfaas_platform::clock::Tick;
    use slimfaas_registry::decision::{Decision, ReasonEffect, ReasonScope, ReasonTerm, UpReason};
    use slimfaas_registry::pod::{Pod, PodInstance, PodState};
    use slimfaas_registry::{FunctionReport, Registry};

    use super::*;

    fn web() -> FunctionReport {
        FunctionReport::deployment(FunctionId::new("shop", "web"))
    }

    /// Returns a function that requests one replica, and has pods in these states.
    fn web_with_pods(states: &[PodState]) -> FunctionReport {
        let mut report = web();
        report.replicas_requested = 1;
        for (port, state) in (1_u16..).zip(states) {
            let address = Address::Socket(([127, 0, 0, 1], port).into());
            report.pods.push(Pod {
                name: format!("web-{port}").into(),
                url: Some(BaseUrl::http(address)),
                direct_url: None,
                instance: PodInstance::default(),
                state: state.clone(),
                message: None,
            });
        }
        report
    }

    /// Returns the function of `report`, and a history without records.
    fn register(report: FunctionReport) -> (Arc<Function>, Arc<History>) {
        let registry = Registry::new("shop");
        registry.put(report);
        let function = Arc::clone(&registry.view().functions()[0]);
        (function, History::new(&registry, None, usize::MAX))
    }

    #[test]
    fn names_the_unready_pods_of_a_release_before_it_has_failed() {
        for (rollout, has_old_pods, names_pod, names_old_version) in [
            (Rollout::Unfinished, true, true, true),
            (Rollout::Failed, true, true, true),
            (Rollout::Unfinished, false, true, false),
            (Rollout::Complete, false, false, false),
        ] {
            let mut report = web_with_pods(&[PodState::Ready, PodState::Starting]);
            report.workload.rollout = rollout;
            report.workload.has_old_pods = has_old_pods;
            let (function, history) = register(report);

            let text = history.explain(&function, ReasonDetail::Requests).text;

            let pod = "The release of web waits for 1 unready pod: web-2.";
            assert_eq!(text.contains(pod), names_pod, "{text}");
            assert_eq!(
                text.contains("earlier version"),
                names_old_version,
                "{text}"
            );
        }
    }

    #[test]
    fn advises_no_rollback_once_the_pods_of_a_failed_rollout_are_ready() {
        for (has_old_pods, expected) in [
            (
                false,
                "is recovering from a failed rollout. Its pods are ready",
            ),
            (true, "has a failed rollout. Release a working version"),
        ] {
            let mut report = web_with_pods(&[PodState::Ready]);
            report.workload.rollout = Rollout::Failed;
            report.workload.has_old_pods = has_old_pods;
            let (function, _) = register(report);
            function.live.publish_decision(Decision {
                reasons: vec![UpReason {
                    reason: Reason::FailedRollout,
                    effect: ReasonEffect::Keep,
                    scope: ReasonScope::Workload,
                    age: None,
                    term: ReasonTerm::AtMost(Duration::from_mins(59)),
                }],
                at: Tick::of(clock::now()),
                ..Decision::default()
            });

            let reasons = ReasonList::of_function(&function, reading_time());
            let text = reasons.summarize(ReasonDetail::Requests).unwrap().text;

            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn replica_max_is_reached_only_where_it_limits_the_replicas() {
        let hpa = Arc::new(Autoscaler {
            name: "web".into(),
            is_keda: false,
            replicas_min: 1,
        });
        for (scale, replicas_requested, autoscaler, expected) in [
            (r#"{"ReplicaMax": 3}"#, 2, None, None),
            (r#"{"ReplicaMax": 3}"#, 3, None, Some(3)),
            (r#"{"ReplicaMax": 3}"#, 3, Some(hpa), None),
            ("{}", 10, None, Some(10)),
        ] {
            let annotations = [("SlimFaas/Scale".to_owned(), scale.to_owned())];
            let (spec, _) = slimfaas_config::annotations::parse(&annotations.into());
            let (function, _) = register(FunctionReport {
                spec: Arc::new(spec),
                replicas_requested,
                autoscaler,
                ..web()
            });

            assert_eq!(reached_replica_max(&function), expected, "{scale}");
        }
    }

    #[test]
    fn the_status_follows_the_ejections_of_a_peer() {
        let (function, history) = register(web_with_pods(&[PodState::Ready, PodState::Ready]));

        for (ejected, is_written) in [(0, false), (1, true), (1, false), (0, true)] {
            function.live.set_ejected_by_peer(ejected);
            history.publish_ejections();

            let text = history.explain(&function, ReasonDetail::Lasting).text;
            let is_named = text.contains("failing on at least 1 of 2 replicas");
            assert_eq!(is_named, ejected == 1, "{text}");
            assert_eq!(
                history.take_changed_namespaces().contains("shop"),
                is_written
            );
        }
    }

    #[test]
    fn names_the_times_of_scheduled_calls_but_not_their_paths() {
        let mut spec = FunctionSpec::default();
        let zones = [None, Some(" Europe/Paris\n"), Some(""), None];
        for (hour, zone) in (1..).zip(zones) {
            spec.durable.schedules.push(ScheduledCall {
                schedule: format!("0 {hour}\n* * *"),
                time_zone: zone.map(str::to_owned),
                path: Some("/secret".to_owned()),
                ..ScheduledCall::default()
            });
        }
        let (function, history) = register(FunctionReport {
            spec: Arc::new(spec),
            ..web()
        });

        let expected = " Scheduled calls: `0 1 * * *` (UTC), `0 2 * * *` (Europe/Paris), \
                        `0 3 * * *` (UTC) and 1 more.";
        for detail in [ReasonDetail::Lasting, ReasonDetail::Requests] {
            let text = history.explain(&function, detail).text;
            assert!(text.ends_with(expected), "{text}");
        }
    }
}
