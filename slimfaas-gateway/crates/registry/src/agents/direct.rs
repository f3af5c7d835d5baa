//! Tracks the traffic of one function that does not use the gateway's routes: the connections to
//! its pods that node agents count, and the calls that its Services send to the gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::agent::{PodConnections, PodWork, WorkKind};
use slimfaas_model::example::UseExample;
use slimfaas_model::function::FunctionId;
use slimfaas_model::service::switch::ClosingOutcome;
use slimfaas_model::service::{DirectConnections, ReportedCallers};
use slimfaas_platform::clock::Tick;

use crate::agents::NODE_TTL;
use crate::calls::RequestGauge;
use crate::pod::{Pod, PodState};

/// Age from which a report says nothing about the present. Agents report every two seconds.
const STALE_AFTER: Duration = Duration::from_secs(5);
/// Time for which a failed connection shows that calls wait for its port. A refused call retries
/// twice a second. Any longer, and a port that was merely late in an ordinary wake would be reported
/// after it has opened.
const CLOSED_PORT_TTL: Duration = Duration::from_secs(2);
/// Maximum number of callers that are shown.
const CALLERS_MAX: usize = 4;
/// Maximum number of members that are remembered as callers of one function.
const REMEMBERED_MEMBERS_MAX: usize = 256;

/// The direct traffic of one function.
#[derive(Default)]
pub struct DirectTraffic {
    /// Open connections that this gateway relays as bytes, and that its restart would close.
    pub relayed: RequestGauge,
    /// Calls by a Service that had to wait for the function.
    held: AtomicU64,
    /// Calls by a Service that found the function awake.
    passed: AtomicU64,
    /// The port of the pods that has last kept a call by a Service waiting, and the time of that.
    closed_port: Mutex<Option<(u16, Tick)>>,
    /// Closings that this gateway has led, by their outcome.
    closings: [AtomicU64; ClosingOutcome::ALL.len()],
    /// The latest report on each pod, with the time of its arrival.
    pods: Mutex<BTreeMap<String, (Tick, PodConnections)>>,
    /// Names of the members that have called the function, and have not stopped since.
    remembered_members: Mutex<BTreeSet<String>>,
}

impl DirectTraffic {
    /// Counts a call by a Service that has to wait for the function.
    pub fn count_held(&self) {
        self.held.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a call by a Service that found the function awake.
    pub fn count_passed(&self) {
        self.passed.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that a call by a Service waits, because the pods accept no connection on `port`.
    pub fn record_closed_port(&self, port: u16, now: Tick) {
        *self.closed_port.lock() = Some((port, now));
    }

    /// Returns a port of the pods for which calls wait at this gateway.
    pub fn closed_port(&self, now: Tick) -> Option<u16> {
        let (port, at) = (*self.closed_port.lock())?;
        (at.until(now) < CLOSED_PORT_TTL).then_some(port)
    }

    /// Counts a closing that this gateway has led.
    pub fn count_closing(&self, outcome: ClosingOutcome) {
        self.closings[outcome as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the numbers of calls by a Service, each with its metric label.
    pub(crate) fn call_counts(&self) -> [(&'static str, u64); 2] {
        [
            ("held", self.held.load(Ordering::Relaxed)),
            ("passed", self.passed.load(Ordering::Relaxed)),
        ]
    }

    /// Returns the numbers of closings, each with its metric label.
    pub(crate) fn closing_counts(&self) -> [(&'static str, u64); ClosingOutcome::ALL.len()] {
        ClosingOutcome::ALL.map(|outcome| {
            let count = self.closings[outcome as usize].load(Ordering::Relaxed);
            (outcome.as_str(), count)
        })
    }

    /// Records a report on one of `pods`, and returns the time of the pod's latest use if that is
    /// new.
    pub fn report(&self, mut report: PodConnections, pods: &[Pod], now: Tick) -> Option<Tick> {
        let pod = pods.iter().find(|pod| *pod.name == *report.pod)?;

        // Reports on deleted pods are removed in batches, since that takes quadratic time.
        let mut reports = self.pods.lock();
        if reports.len() >= 2 * pods.len() {
            reports.retain(|name, _| has_pod(pods, name));
        }

        let previous = reports.get(&report.pod);
        let previous_version = previous.map_or(0, |(_, previous)| previous.version);
        let is_active = report.version != previous_version || report.open > 0;
        let new_use = if is_active && counts_as_use(pod) {
            used_at(now, &report)
        } else {
            None
        };

        // The restart of an agent must not end the protection of a job.
        if report.work == PodWork::Unmeasured
            && let Some((_, previous)) = previous
        {
            report.work = previous.work;
        }

        reports.insert(report.pod.clone(), (now, report));
        new_use
    }

    /// Summarizes the reports on `pods`.
    pub fn read(&self, pods: &[Pod], now: Tick) -> DirectConnections {
        let reports = self.pods.lock();
        let mut summary = DirectConnections::default();

        let counted = pods.iter().filter(|pod| counts_as_use(pod));
        for (at, report) in counted.filter_map(|pod| reports.get(&*pod.name)) {
            let age = at.until(now);
            if !was_ever_used(report) || age >= NODE_TTL {
                continue;
            }

            if age < STALE_AFTER {
                summary.open = summary.open.saturating_add(report.open);
            } else {
                summary.is_unknown = true;
            }
            for caller in &report.callers {
                if summary.callers.len() < CALLERS_MAX && !summary.callers.contains(caller) {
                    summary.callers.push(caller.clone());
                }
            }
        }
        summary
    }

    /// Returns the work of a busy one of `pods`. A pod stays busy for a time if its agent is silent.
    pub fn work<'a>(&self, pods: impl IntoIterator<Item = &'a Pod>, now: Tick) -> Option<WorkKind> {
        let reports = self.pods.lock();
        let mut counted = pods.into_iter().filter(|pod| counts_as_use(pod));
        counted.find_map(|pod| {
            let (at, report) = reports.get(&*pod.name)?;
            match report.work {
                PodWork::Busy(kind) if at.until(now) < NODE_TTL => Some(kind),
                _ => None,
            }
        })
    }

    /// Returns the most relevant use in the current reports on `pods`.
    pub fn example(&self, pods: &[Pod], now: Tick) -> Option<UseExample> {
        let reports = self.pods.lock();
        pods.iter()
            .filter(|pod| counts_as_use(pod))
            .filter_map(|pod| reports.get(&*pod.name))
            .filter(|(at, _)| at.until(now) < STALE_AFTER)
            .filter_map(|(_, report)| report.example.clone())
            .max_by_key(UseExample::relevance)
    }

    /// Returns the callers of `pods` that the current reports name, including members.
    pub fn reported_callers(&self, pods: &[Pod]) -> ReportedCallers {
        let reports = self.pods.lock();
        let mut callers = ReportedCallers::default();
        for (_, report) in pods.iter().filter_map(|pod| reports.get(&*pod.name)) {
            for caller in report.callers.iter().chain(&report.other_callers) {
                if let Some((namespace, name)) = caller.split_once('/') {
                    callers.workloads.insert(FunctionId::new(namespace, name));
                }
            }
            callers.addresses.extend(&report.addresses);

            for member in &report.members {
                let id = FunctionId::new(&report.namespace, member);
                callers.workloads.insert(id);
            }
        }
        callers
    }

    /// Returns the workloads that have caused the latest use of each of `pods`, with its time.
    pub fn latest_callers(&self, pods: &[Pod]) -> Vec<(FunctionId, Tick)> {
        let reports = self.pods.lock();
        let mut callers = Vec::new();
        for (at, report) in pods.iter().filter_map(|pod| reports.get(&*pod.name)) {
            let Some(used_at) = used_at(*at, report) else {
                continue;
            };
            let names = report
                .callers
                .iter()
                .filter_map(|name| name.split_once('/'));
            for (namespace, name) in names {
                callers.push((FunctionId::new(namespace, name), used_at));
            }
        }
        callers
    }

    /// Returns whether the pod of this name has accepted a connection of any caller.
    pub fn has_answered(&self, pod: &str) -> bool {
        let reports = self.pods.lock();
        reports
            .get(pod)
            .is_some_and(|(_, report)| was_ever_used(report))
    }

    /// Returns the names of the members of the function's group that call one of `pods`.
    pub fn calling_members(&self, pods: &[Pod]) -> BTreeSet<String> {
        let reports = self.pods.lock();
        pods.iter()
            .filter_map(|pod| reports.get(&*pod.name))
            .flat_map(|(_, report)| report.members.iter().cloned())
            .collect()
    }

    /// Remembers the [`Self::calling_members`], which reports name only for a minute. Returns
    /// whether one of them is new.
    pub fn remember_members(&self, pods: &[Pod]) -> bool {
        let mut has_new = false;
        for name in self.calling_members(pods) {
            has_new |= self.remember_member(name);
        }
        has_new
    }

    pub(crate) fn remember_member(&self, name: String) -> bool {
        let mut remembered = self.remembered_members.lock();
        remembered.len() < REMEMBERED_MEMBERS_MAX && remembered.insert(name)
    }

    /// Returns the members that have connected since they started.
    pub fn remembered_members(&self) -> BTreeSet<String> {
        self.remembered_members.lock().clone()
    }

    /// Forgets the remembered members that fail `is_running`, and returns the others.
    pub fn retain_members(&self, is_running: impl Fn(&str) -> bool) -> BTreeSet<String> {
        let mut remembered = self.remembered_members.lock();
        remembered.retain(|name| is_running(name));
        remembered.clone()
    }

    /// Returns whether a report that arrived after `since` shows the pod without any connection,
    /// and without a direct one for `pause`.
    pub fn is_drained(&self, pod: &str, since: Tick, pause: Duration) -> bool {
        self.pods.lock().get(pod).is_some_and(|(at, report)| {
            let has_paused = used_at(*at, report).is_none_or(|used| used.until(*at) >= pause);
            *at > since && has_paused && report.passive == 0
        })
    }

    /// Returns the time of the latest direct connection.
    pub fn last_use(&self) -> Option<Tick> {
        self.pods
            .lock()
            .values()
            .filter_map(|(at, report)| used_at(*at, report))
            .max()
    }

    /// Returns the time until which the connections of all ready pods are known, or a pod without a
    /// report.
    ///
    /// # Errors
    ///
    /// Returns the first ready pod that no agent has reported.
    pub fn counted_until<'a>(&self, pods: &'a [Pod], now: Tick) -> Result<Tick, &'a Pod> {
        let reports = self.pods.lock();
        let mut oldest = now;
        for pod in pods.iter().filter(|pod| pod.state == PodState::Ready) {
            let (at, _) = reports.get(&*pod.name).ok_or(pod)?;
            oldest = oldest.min(*at);
        }
        Ok(oldest)
    }
}

fn has_pod(pods: &[Pod], name: &str) -> bool {
    pods.iter().any(|pod| *pod.name == *name)
}

/// A terminating pod closes its connections, which must not wake the function that it has left.
fn counts_as_use(pod: &Pod) -> bool {
    pod.state != PodState::Terminating
}

fn was_ever_used(report: &PodConnections) -> bool {
    report.version > 0
}

/// Returns the time of the latest use in a report that arrived `at`.
fn used_at(at: Tick, report: &PodConnections) -> Option<Tick> {
    if !was_ever_used(report) {
        return None;
    }
    let idle_ms = if report.open > 0 { 0 } else { report.idle_ms };
    Some(Tick(at.0.saturating_sub(idle_ms)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pods() -> [Pod; 1] {
        [Pod {
            name: "a".into(),
            url: None,
            direct_url: None,
            instance: Default::default(),
            state: PodState::Ready,
            message: None,
        }]
    }

    fn connections(pod: &str, open: u32, version: u64, idle_ms: u64) -> PodConnections {
        PodConnections {
            pod: pod.into(),
            open,
            version,
            idle_ms,
            callers: vec!["shop/web".to_owned()],
            ..PodConnections::default()
        }
    }

    #[test]
    fn connections_count_until_they_close_and_while_their_agent_is_silent() {
        let pods = pods();
        let direct = DirectTraffic::default();
        let at = Tick(1_000_000);

        let foreign = connections("another", 1, 1, 0);
        assert_eq!(direct.report(foreign, &pods, at), None);
        assert!(direct.counted_until(&pods, at).is_err());

        let never_used = connections("a", 0, 0, 5);
        assert_eq!(direct.report(never_used, &pods, at), None);
        assert_eq!(direct.counted_until(&pods, at + STALE_AFTER), Ok(at));
        assert!(!direct.read(&pods, at + STALE_AFTER).is_in_use());

        let open = connections("a", 2, 1, 9000);
        assert_eq!(direct.report(open.clone(), &pods, at), Some(at));
        assert_eq!(direct.report(open, &pods, at), Some(at));
        let expected = DirectConnections {
            open: 2,
            is_unknown: false,
            callers: vec!["shop/web".into()],
        };
        assert_eq!(direct.read(&pods, at), expected);

        let closed = connections("a", 0, 2, 300);
        assert_eq!(
            direct.report(closed.clone(), &pods, at),
            Some(Tick(999_700))
        );
        assert_eq!(direct.report(closed, &pods, at), None);
        assert!(!direct.read(&pods, at).is_in_use());
        assert!(direct.read(&pods, at + STALE_AFTER).is_in_use());
        assert!(!direct.read(&pods, at + NODE_TTL).is_in_use());
    }

    #[test]
    fn the_connections_of_a_terminating_pod_are_no_use() {
        let mut pods = pods();
        pods[0].state = PodState::Terminating;
        let direct = DirectTraffic::default();
        let at = Tick(1_000_000);

        assert_eq!(direct.report(connections("a", 1, 1, 0), &pods, at), None);
        assert!(!direct.read(&pods, at).is_in_use());
        assert!(!direct.read(&pods, at + STALE_AFTER).is_in_use());
    }

    #[test]
    fn work_is_no_use_and_outlasts_a_restart_of_the_agent() {
        let mut pods = pods();
        let direct = DirectTraffic::default();
        let at = Tick(1_000_000);

        for work in [PodWork::Busy(WorkKind::Cpu), PodWork::Unmeasured] {
            let report = PodConnections {
                work,
                ..connections("a", 0, 0, 0)
            };
            assert_eq!(direct.report(report, &pods, at), None);
            assert_eq!(direct.work(&pods, at + STALE_AFTER), Some(WorkKind::Cpu));
        }
        assert_eq!(direct.work(&pods, at + NODE_TTL), None);

        pods[0].state = PodState::Terminating;
        assert_eq!(direct.work(&pods, at), None);
    }

    fn is_drained(open: u32, passive: u32, idle_ms: u64, since: Tick) -> bool {
        let direct = DirectTraffic::default();
        let report = PodConnections {
            passive,
            ..connections("a", open, 1, idle_ms)
        };
        direct.report(report, &pods(), Tick(60_000));
        direct.is_drained("a", since, Duration::from_secs(5))
    }

    #[test]
    fn a_pod_is_drained_by_a_later_report_without_connections() {
        let since = Tick(59_000);
        assert!(is_drained(0, 0, 5000, since));

        assert!(!is_drained(0, 0, 5000, Tick(61_000)), "an old report");
        assert!(!is_drained(0, 0, 4000, since), "a recent connection");
        assert!(!is_drained(1, 0, 5000, since), "an open connection");
        assert!(!is_drained(0, 1, 5000, since), "one of a gateway");
    }
}
