//! Handles a held call whose caller is itself a function, so that holding it never prevents a start.
//!
//! - A starting pod is refused if its target waits for that start, directly or through others.
//! - A member that stays up wakes the stopped member that it calls. The stop order keeps that member
//!   up from then on, so a crash loop wakes its group only once.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use slimfaas_model::access::caller::Caller;
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::autoscaler::Autoscaler;
use slimfaas_model::scaling::group::GroupPhase;
use slimfaas_model::spec::Dependency;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::Registry;
use slimfaas_registry::decision::{Reason, RequestHold};
use slimfaas_registry::pod::PodState;
use slimfaas_registry::view::{Address, BaseUrl, Function, View};
use slimfaas_registry::waits::{RENEWAL_INTERVAL, WorkloadWait};

use crate::context::connection::Connection;

/// Interval between the first checks of a held call. It grows to [`RENEWAL_INTERVAL`].
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Interval between the checks of a call from a pod that belongs to no function.
const BYSTANDER_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Interval at which a relayed connection is reported again, for peers that have missed it.
const RELAY_REPORT_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitVerdict {
    /// The caller is a known pod of no function, so no rule applies to it.
    Bystander,
    /// The caller is a function's pod that has started, and calls no member of its group.
    Started,
    /// The wait is recorded, or the caller may be a new pod.
    Hold,
    /// Only the caller's own start could end the wait.
    Circular,
}

/// Renews the wait for `target`, and resolves once it is circular. That takes two checks in a row,
/// since the caller may have become ready just before it called.
pub(super) async fn until_circular(connection: &Connection, target: &FunctionId) {
    let started = clock::now();
    let mut previous = WaitVerdict::Hold;
    loop {
        let verdict = renew_wait(connection, target);
        if verdict == WaitVerdict::Circular && previous == verdict {
            return;
        }
        previous = verdict;

        // Frequent checks of thousands of held calls would take the whole traffic thread.
        let pause = match verdict {
            WaitVerdict::Bystander => BYSTANDER_CHECK_INTERVAL,
            WaitVerdict::Started => RENEWAL_INTERVAL,
            WaitVerdict::Hold | WaitVerdict::Circular => {
                ((clock::now() - started) / 10).clamp(CHECK_INTERVAL_MIN, RENEWAL_INTERVAL)
            }
        };
        tokio::time::sleep(pause).await;
    }
}

/// Records on all gateways that the caller waits for `target`, and applies this module's rules.
pub(super) fn renew_wait(connection: &Connection, target: &FunctionId) -> WaitVerdict {
    let gateway = connection.gateway();
    // This is read first, so that a pod that becomes known meanwhile is not taken for a bystander.
    let is_known_pod = gateway.callers.tenant_at(connection.peer.ip()).is_some();
    let workload = match connection.presumed_caller() {
        Caller::Pod { workload, .. } => workload,
        _ if is_known_pod => return WaitVerdict::Bystander,
        _ => return WaitVerdict::Hold,
    };
    let view = gateway.registry.view();
    let (Some(caller), Some(target)) = (view.function(&workload), view.function(target)) else {
        return WaitVerdict::Bystander;
    };

    let now = Tick::of(clock::now());
    let blocks_start = is_starting_pod(caller, connection.peer.ip());
    let service = connection.service.as_ref();
    let is_passive = service.is_some_and(|service| service.authorization.is_passive());
    let is_member_call = caller.shares_group_with(target) && !is_passive;

    if !blocks_start && !is_member_call {
        return WaitVerdict::Started;
    }

    let wait = WorkloadWait {
        caller: workload,
        target: target.id.clone(),
        blocks_start,
    };
    publish(&gateway.registry, wait);

    if blocks_start && awaits_start_of(target, caller, &view, now) {
        return WaitVerdict::Circular;
    }
    if is_member_call && stays_up(caller) && is_wakeable(target) {
        gateway.wake.wake(target, now);
    }
    WaitVerdict::Hold
}

/// Reports the relayed connection of a member for the stop order, since agents see only the gateway.
pub(super) async fn report_relay(connection: &Connection, target: &FunctionId) -> ! {
    loop {
        if let Caller::Pod { workload, .. } = connection.presumed_caller() {
            let wait = WorkloadWait {
                caller: workload,
                target: target.clone(),
                blocks_start: false,
            };
            publish(&connection.gateway().registry, wait);
        }
        tokio::time::sleep(RELAY_REPORT_INTERVAL).await;
    }
}

pub(super) fn publish(registry: &Registry, wait: WorkloadWait) {
    if wait.caller != wait.target {
        registry.record_wait(&wait, Tick::of(clock::now()));
        registry.unsent_waits.push(wait);
    }
}

/// Returns whether `url` leads to the pod with this address.
pub(super) fn leads_to(url: &BaseUrl, address: IpAddr) -> bool {
    matches!(url.address, Address::Socket(socket) if socket.ip() == address)
}

/// Returns whether the pod of `caller` that has `address` is yet to become ready. The address of a
/// new pod may be unknown.
fn is_starting_pod(caller: &Function, address: IpAddr) -> bool {
    let mut has_starting_pod = false;
    for pod in &caller.pods {
        let url = pod.direct_url.as_ref().or(pod.url.as_ref());
        if !matches!(pod.state, PodState::Ready | PodState::Terminating) {
            has_starting_pod = true;
        } else if url.is_some_and(|url| leads_to(url, address)) {
            return false;
        }
    }
    has_starting_pod
}

/// Returns whether `target` is `caller`, or waits for its start through any chain of functions.
fn awaits_start_of(target: &Function, caller: &Function, view: &View, now: Tick) -> bool {
    let mut visited = BTreeSet::new();
    let mut pending = vec![target];

    while let Some(function) = pending.pop() {
        if function.id == caller.id {
            return true;
        }
        if !visited.insert(&function.id) {
            continue;
        }

        pending.extend(blocking_dependencies(function, view));
        // The waits of a completed start take a moment to expire.
        if function.replicas_up() < function.replicas_requested {
            let awaited = function.live.awaited_by_start.current(now);
            let awaited = awaited.iter().filter_map(|id| view.function(id));
            pending.extend(awaited.map(AsRef::as_ref));
        }
    }
    false
}

/// Returns the functions that must become ready before `function` starts or gets calls.
fn blocking_dependencies<'a>(function: &Function, view: &'a View) -> Vec<&'a Function> {
    let mut blocking = Vec::new();
    if function.replicas_requested > 0 && function.hold != RequestHold::All {
        return blocking;
    }

    for dependency in &function.spec.depends_on {
        if let Dependency::Workload(name) = dependency
            && let Some(other) = view.function(&FunctionId::new(&function.id.namespace, name))
            && other.replicas_up() < other.replicas_to_be_ready()
        {
            blocking.push(&**other);
        }
    }
    blocking
}

/// Returns whether a member keeps running although its group is not in use.
fn stays_up(member: &Function) -> bool {
    let decision = member.live.decision();
    match (member.group_phase(), &decision.reason) {
        (None | Some(GroupPhase::Starting | GroupPhase::Awake), _)
        | (
            Some(GroupPhase::Stopping),
            Reason::StopsAfter(_) | Reason::RunningJob(_) | Reason::StuckJob(_),
        )
        | (_, Reason::Frozen) => false,
        (Some(GroupPhase::Stopping | GroupPhase::Idle | GroupPhase::Asleep), _) => {
            decision.wants_replicas()
        }
    }
}

/// Returns whether a member is stopped, and a wake is expected to start it. KEDA would stop it
/// again.
fn is_wakeable(member: &Function) -> bool {
    member.replicas_requested == 0
        && !member.is_kept_stopped()
        && !member
            .autoscaler
            .as_deref()
            .is_some_and(Autoscaler::decides_zero)
        && !member.live.start.progress().has_failed
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use slimfaas_model::function::WorkloadKind;
    use slimfaas_model::spec::FunctionSpec;
    use slimfaas_registry::FunctionReport;
    use slimfaas_registry::pod::Pod;
    use slimfaas_registry::pod::PodState::{Ready, Starting, Terminating};

    use super::*;

    const NOW: Tick = Tick(1_000_000);

    fn id(name: &str) -> FunctionId {
        FunctionId::new("shop", name)
    }

    /// Adds a function whose pods have the addresses 10.0.0.0, 10.0.0.1 and so on.
    fn put(registry: &Registry, name: &str, states: &[PodState], depends_on: &[&str]) {
        let pods = (0..).zip(states).map(|(ordinal, state)| Pod {
            name: format!("{name}-{ordinal}").into(),
            url: Some(BaseUrl::http(Address::Socket(
                ([10, 0, 0, ordinal], 80).into(),
            ))),
            direct_url: None,
            instance: Default::default(),
            state: state.clone(),
            message: None,
        });
        let depends_on = depends_on
            .iter()
            .map(|name| Dependency::Workload((*name).into()));

        registry.put(FunctionReport {
            id: id(name),
            kind: WorkloadKind::StatefulSet,
            created: 0,
            spec: Arc::new(FunctionSpec {
                depends_on: depends_on.collect(),
                ..FunctionSpec::default()
            }),
            problems: Arc::default(),
            image: None,
            replicas_requested: states.len().try_into().unwrap(),
            autoscaler: None,
            workload: Default::default(),
            pods: pods.collect(),
        });
    }

    /// Returns whether a call of the starting `db` is circular, beside these other waits.
    fn is_circular(target: &str, waits: &[(&str, &str)]) -> bool {
        let registry = Registry::new("shop");
        for name in ["db", "api", "web"] {
            put(&registry, name, &[Starting], &[]);
        }
        put(&registry, "started", &[Ready], &["db"]);
        put(&registry, "dependent", &[], &["api", "db"]);
        put(&registry, "indirect", &[], &["dependent"]);
        put(&registry, "unblocked", &[], &["started"]);

        for (caller, target) in waits {
            let wait = WorkloadWait {
                caller: id(caller),
                target: id(target),
                blocks_start: true,
            };
            registry.record_wait(&wait, NOW);
        }

        let view = registry.view();
        let function = |name| view.function(&id(name)).unwrap();
        awaits_start_of(function(target), function("db"), &view, NOW)
    }

    #[test]
    fn a_wait_is_circular_if_it_leads_back_to_the_caller() {
        assert!(is_circular("db", &[]));
        assert!(is_circular("indirect", &[]));
        assert!(is_circular("web", &[("web", "api"), ("api", "db")]));
        assert!(is_circular("web", &[("web", "dependent")]));

        assert!(!is_circular("web", &[("api", "db")]));
        assert!(!is_circular("web", &[("web", "api"), ("api", "web")]));
        assert!(!is_circular(
            "web",
            &[("web", "started"), ("started", "db")]
        ));
        assert!(!is_circular("unblocked", &[]));
    }

    #[test]
    fn a_pod_that_has_started_may_wait_for_its_peers() {
        let registry = Registry::new("shop");
        put(&registry, "db", &[Ready, Terminating, Starting], &[]);
        let view = registry.view();
        let db = view.function(&id("db")).unwrap();

        let starting = [0, 1, 2, 3].map(|ordinal| is_starting_pod(db, [10, 0, 0, ordinal].into()));
        assert_eq!(starting, [false, false, true, true]);
    }
}
