//! Tracks the traffic of one function that does not use the gateway's routes: the connections to
//! its pods that node agents count, and the calls that its Services send to the gateway.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::agent::PodConnections;
use slimfaas_model::service::DirectConnections;
use slimfaas_model::switch::ClosingOutcome;
use slimfaas_platform::clock::Tick;

use crate::agents::NODE_TTL;
use crate::pod::{Pod, PodState};

/// Age from which a report says nothing about the present. Agents report every two seconds.
const STALE_AFTER: Duration = Duration::from_secs(5);
/// Maximum number of callers that are shown.
const CALLERS_MAX: usize = 4;

/// The direct traffic of one function.
#[derive(Default)]
pub struct DirectTraffic {
    /// Calls by a Service that had to wait for the function.
    held: AtomicU64,
    /// Calls by a Service that found the function awake.
    passed: AtomicU64,
    /// Closings that this gateway has led, by their outcome.
    closings: [AtomicU64; ClosingOutcome::ALL.len()],
    /// The latest report on each pod, with the time of its arrival.
    pods: Mutex<BTreeMap<String, (Tick, PodConnections)>>,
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
    pub fn report(&self, report: PodConnections, pods: &[Pod], now: Tick) -> Option<Tick> {
        let exists = |name: &str| pods.iter().any(|pod| *pod.name == *name);
        if !exists(&report.pod) {
            return None;
        }
        let mut reports = self.pods.lock();
        if reports.len() >= 2 * pods.len() {
            reports.retain(|name, _| exists(name));
        }
        let is_new = report.version
            != reports
                .get(&report.pod)
                .map_or(0, |(_, former)| former.version);
        let used_at = used_at(now, &report).filter(|_| is_new || report.open > 0);
        reports.insert(report.pod.clone(), (now, report));
        used_at
    }

    /// Summarizes the reports on `pods`.
    pub fn read(&self, pods: &[Pod], now: Tick) -> DirectConnections {
        let (reports, mut read) = (self.pods.lock(), DirectConnections::default());
        let used = pods
            .iter()
            .filter_map(|pod| reports.get(&*pod.name))
            .filter(|(_, report)| report.version > 0);
        for (at, report) in used.filter(|(at, _)| at.until(now) < NODE_TTL) {
            read.open = read.open.saturating_add(report.open);
            read.is_unknown |= at.until(now) >= STALE_AFTER;
            for caller in &report.callers {
                if read.callers.len() < CALLERS_MAX && !read.callers.contains(caller) {
                    read.callers.push(caller.clone());
                }
            }
        }
        read
    }

    /// Returns whether a report that arrived after `since` shows the pod without any connection,
    /// and without a direct one for `pause`.
    pub fn is_drained(&self, pod: &str, since: Tick, pause: Duration) -> bool {
        self.pods.lock().get(pod).is_some_and(|(at, report)| {
            let has_paused = used_at(*at, report).is_none_or(|used| used.until(*at) >= pause);
            *at > since && has_paused && report.passive == Some(0)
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
        let mut ready = pods.iter().filter(|pod| pod.state == PodState::Ready);
        ready.try_fold(now, |oldest, pod| {
            reports
                .get(&*pod.name)
                .map(|(at, _)| oldest.min(*at))
                .ok_or(pod)
        })
    }
}

/// Returns the time of the latest use in a report that arrived `at`.
fn used_at(at: Tick, report: &PodConnections) -> Option<Tick> {
    let idle_ms = if report.open > 0 { 0 } else { report.idle_ms };
    (report.version > 0).then_some(Tick(at.0.saturating_sub(idle_ms)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_count_until_they_close_and_while_their_agent_is_silent() {
        let pods = [Pod {
            name: "a".into(),
            url: None,
            direct_url: None,
            state: PodState::Ready,
            message: None,
        }];
        let (direct, at) = (DirectTraffic::default(), Tick(1_000_000));
        let report = |pod: &str, open, version, idle_ms| {
            let callers = vec!["shop/web".to_owned()];
            direct.report(
                PodConnections {
                    pod: pod.into(),
                    open,
                    version,
                    idle_ms,
                    callers,
                    ..PodConnections::default()
                },
                &pods,
                at,
            )
        };
        assert_eq!(report("another", 1, 1, 0), None);
        assert!(direct.counted_until(&pods, at).is_err());
        assert_eq!(
            (
                report("a", 0, 0, 5),
                direct.counted_until(&pods, at + STALE_AFTER).ok()
            ),
            (None, Some(at))
        );
        assert!(
            !direct.read(&pods, at + STALE_AFTER).is_in_use(),
            "it has never had a direct connection"
        );
        assert_eq!(
            (report("a", 2, 1, 9000), report("a", 2, 1, 9000)),
            (Some(at), Some(at))
        );
        assert_eq!(
            direct.read(&pods, at),
            DirectConnections {
                open: 2,
                is_unknown: false,
                callers: vec!["shop/web".into()]
            }
        );
        assert_eq!(
            (report("a", 0, 2, 300), report("a", 0, 2, 300)),
            (Some(Tick(999_700)), None)
        );
        let is_in_use = [Duration::ZERO, STALE_AFTER, NODE_TTL]
            .map(|age| direct.read(&pods, at + age).is_in_use());
        assert_eq!(is_in_use, [false, true, false]);
    }

    #[test]
    fn a_pod_is_drained_by_a_later_report_without_connections() {
        let pods = [Pod {
            name: "a".into(),
            url: None,
            direct_url: None,
            state: PodState::Ready,
            message: None,
        }];
        let is_drained = |open, passive, idle_ms, since| {
            let direct = DirectTraffic::default();
            let report = PodConnections {
                pod: "a".into(),
                open,
                passive,
                version: 1,
                idle_ms,
                ..Default::default()
            };
            direct.report(report, &pods, Tick(60_000));
            direct.is_drained("a", Tick(since), Duration::from_secs(5))
        };
        assert!(is_drained(0, Some(0), 5000, 59_000));
        assert!(!is_drained(0, Some(0), 5000, 61_000), "an earlier report");
        assert!(
            !is_drained(0, Some(0), 4000, 59_000),
            "a recent direct connection"
        );
        assert!(
            !is_drained(1, Some(0), 5000, 59_000),
            "an open direct connection"
        );
        assert!(
            !is_drained(0, Some(1), 5000, 59_000),
            "a connection of a gateway"
        );
        assert!(!is_drained(0, None, 5000, 59_000), "an older agent");
    }
}
