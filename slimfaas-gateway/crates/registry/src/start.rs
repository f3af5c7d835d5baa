//! Cold start timing. Each phase is recorded when it is observed, and the breakdown is read once a
//! request is forwarded.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_platform::clock::Instant;

/// The phases from a scaling decision to a serving replica, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StartPhase {
    /// The cluster is asked for replicas.
    Requested,
    /// The cluster has accepted the request.
    Accepted,
    /// A replica is assigned to a node.
    Scheduled,
    /// The process of a replica runs.
    Started,
    /// A replica answers the gateway's probe.
    Listening,
}

const PHASES: usize = 5;

/// Number of periods of waiting for dependencies that are kept. One start rarely has more than one.
const BLOCKED_PERIODS_MAX: usize = 4;

/// The times at which a function's current or latest cold start reached each phase.
#[derive(Default)]
pub struct StartTrace {
    marks: Mutex<[Option<Instant>; PHASES]>,
    /// Beginnings and ends of the latest periods in which a dependency kept requests waiting.
    blocked: Mutex<VecDeque<(Instant, Option<Instant>)>>,
}

impl StartTrace {
    /// Records whether requests wait for a dependency from `now` on.
    pub fn set_blocked(&self, is_blocked: bool, now: Instant) {
        let mut periods = self.blocked.lock();
        match (
            periods.back_mut().filter(|(_, end)| end.is_none()),
            is_blocked,
        ) {
            (Some((_, end)), false) => *end = Some(now),
            (None, true) => periods.push_back((now, None)),
            _ => {}
        }
        if periods.len() > BLOCKED_PERIODS_MAX {
            periods.pop_front();
        }
    }

    /// Records a phase and the earlier ones that it implies. The first time recorded for a phase is
    /// kept.
    pub fn reach(&self, phase: StartPhase, at: Instant) {
        let mut marks = self.marks.lock();
        let first = match phase {
            StartPhase::Requested => {
                *marks = [None; PHASES];
                phase
            }
            StartPhase::Accepted => phase,
            // Steps may be seen together: a replica that runs was scheduled.
            _ => StartPhase::Scheduled,
        };
        for mark in &mut marks[first as usize..=phase as usize] {
            mark.get_or_insert(at);
        }
    }

    /// Returns the latest phase that the current start has reached.
    pub fn reached(&self) -> Option<StartPhase> {
        const ALL: [StartPhase; PHASES] = [
            StartPhase::Requested,
            StartPhase::Accepted,
            StartPhase::Scheduled,
            StartPhase::Started,
            StartPhase::Listening,
        ];
        let marks = self.marks.lock();
        ALL.into_iter()
            .zip(*marks)
            .rfind(|(_, mark)| mark.is_some())
            .map(|(phase, _)| phase)
    }

    /// Resets the trace after the last replica is gone.
    pub fn clear(&self) {
        *self.marks.lock() = [None; PHASES];
    }

    /// Breaks down the wait of a request that arrived at `began` and got a replica at `now`. Phases
    /// that ended before `began` count as zero.
    pub fn receipt(&self, began: Instant, now: Instant) -> ColdStart {
        let marks = *self.marks.lock();
        let mut reached = began;
        let [decision, scale, scheduled, started, listening, forwarded] =
            std::array::from_fn(|phase| {
                let at = marks
                    .get(phase)
                    .map_or(now, |mark| mark.unwrap_or(reached))
                    .clamp(reached, now.max(reached));
                at.duration_since(std::mem::replace(&mut reached, at))
            });
        // A dependency delays either the scale request or the forwarding.
        let periods = self.blocked.lock();
        let blocked = |from: Instant, time: Duration| {
            let overlap = |&(begin, end): &(Instant, Option<Instant>)| {
                end.unwrap_or(now)
                    .min(from + time)
                    .saturating_duration_since(begin.max(from))
            };
            periods.iter().map(overlap).sum::<Duration>().min(time)
        };
        let (before, after) = (
            blocked(began, decision),
            blocked(reached - forwarded, forwarded),
        );
        ColdStart([
            decision - before,
            before + after,
            scale,
            scheduled,
            started,
            listening,
            forwarded - after,
        ])
    }
}

/// The progress of a start, from the request for replicas to the first ready one.
#[derive(Clone, Copy, Debug, Default)]
pub struct StartProgress {
    /// Beginning of the current start, if the function is starting.
    pub since: Option<Instant>,
    /// Duration of the last successful start that this gateway has seen.
    pub previous: Option<Duration>,
    /// A start was known to be broken, and no replica has become ready since.
    pub has_failed: bool,
}

impl StartProgress {
    /// Follows a change of the function's replicas.
    pub(crate) fn observe(&mut self, is_requested: bool, is_ready: bool, now: Instant) {
        let since = self.since.take();
        if is_ready {
            self.previous = since
                .map(|since| now.duration_since(since))
                .or(self.previous);
            self.has_failed = false;
        } else if is_requested {
            self.since = since.or(Some(now));
        }
    }
}

/// The latest cold start that a request waited for.
#[derive(Default)]
pub struct LastStart(Mutex<Option<StartReceipt>>);

/// The timing of a completed cold start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct StartReceipt {
    /// Time at which the request was forwarded, in Unix milliseconds.
    pub at: u64,
    /// Wait of the request, by phase.
    pub waited: ColdStart,
}

impl LastStart {
    /// Records a cold start. If several requests waited for the same start, the longest wait is
    /// kept.
    pub fn record(&self, receipt: StartReceipt) {
        let mut last = self.0.lock();
        let is_same_start = last.is_some_and(|last| receipt.began() < last.at);
        if !is_same_start || last.is_some_and(|last| receipt.waited.total() > last.waited.total()) {
            *last = Some(receipt);
        }
    }

    /// Returns the latest cold start, if there was one.
    pub fn read(&self) -> Option<StartReceipt> {
        *self.0.lock()
    }
}

impl StartReceipt {
    fn began(&self) -> u64 {
        self.at
            .saturating_sub(u64::try_from(self.waited.total().as_millis()).unwrap_or(u64::MAX))
    }
}

/// The time that a request waited in each phase of a cold start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(from = "Vec<Duration>")]
pub struct ColdStart([Duration; PHASES + 2]);

impl From<Vec<Duration>> for ColdStart {
    /// Also reads the histories of releases without the phase `dependencies`.
    fn from(mut parts: Vec<Duration>) -> Self {
        if parts.len() == PHASES + 1 {
            parts.insert(1, Duration::ZERO);
        }
        Self(parts.try_into().unwrap_or_default())
    }
}

impl ColdStart {
    /// Names of the phases. They end when, in turn, the scaler has decided, dependencies are ready,
    /// the cluster accepts, a replica is scheduled, its process runs, it passes a probe, and the
    /// request is forwarded.
    pub const PARTS: [&'static str; PHASES + 2] = [
        "decision",
        "dependencies",
        "scale",
        "scheduled",
        "started",
        "listening",
        "forwarded",
    ];

    /// Yields the name and duration of each phase, in order.
    pub fn parts(&self) -> impl Iterator<Item = (&'static str, Duration)> + '_ {
        Self::PARTS.into_iter().zip(self.0)
    }

    /// Returns the total wait.
    pub fn total(&self) -> Duration {
        self.0.iter().sum()
    }

    /// Returns the gateway's overhead: the time spent waiting for neither the cluster nor the
    /// function.
    pub fn own(&self) -> Duration {
        self.0[0] + self.0[PHASES + 1]
    }

    /// Formats the phases as a `Server-Timing` header value (W3C Server Timing), in milliseconds.
    pub fn server_timing(&self) -> String {
        let mut text = String::with_capacity(160);
        for (name, time) in self.parts().chain([("gateway", self.own())]) {
            if !text.is_empty() {
                text.push_str(", ");
            }
            text.push_str(name);
            text.push_str(&format!(";dur={:.3}", time.as_secs_f64() * 1000.0));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_platform::clock;

    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn every_part_of_a_wait_is_accounted_for() {
        let began = clock::now();
        let trace = StartTrace::default();
        for (phase, at) in [
            (StartPhase::Requested, 2),
            (StartPhase::Accepted, 5),
            (StartPhase::Scheduled, 20),
            (StartPhase::Started, 500),
            (StartPhase::Scheduled, 600),
            (StartPhase::Listening, 530),
        ] {
            trace.reach(phase, began + ms(at));
        }
        let receipt = trace.receipt(began, began + ms(531));
        assert_eq!(
            receipt.0,
            [ms(2), ms(0), ms(3), ms(15), ms(480), ms(30), ms(1)]
        );
        assert_eq!(receipt.own(), ms(3));
        assert_eq!(
            receipt.server_timing(),
            "decision;dur=2.000, dependencies;dur=0.000, scale;dur=3.000, scheduled;dur=15.000, started;dur=480.000, \
             listening;dur=30.000, forwarded;dur=1.000, gateway;dur=3.000"
        );
        // A call that came when the process had just started.
        let late = trace.receipt(began + ms(510), began + ms(531));
        assert_eq!(late.0, [ms(0), ms(0), ms(0), ms(0), ms(0), ms(20), ms(1)]);
        // A call that needed nothing of this start.
        assert_eq!(
            trace.receipt(began + ms(900), began + ms(901)).0,
            [ms(0), ms(0), ms(0), ms(0), ms(0), ms(0), ms(1)]
        );
    }

    #[test]
    fn the_wait_for_a_dependency_is_not_the_gateways() {
        let (began, trace) = (clock::now(), StartTrace::default());
        trace.set_blocked(true, began + ms(1));
        // A running function whose requests are held.
        assert_eq!(trace.receipt(began, began + ms(50)).own(), ms(1));
        trace.set_blocked(true, began + ms(70));
        trace.set_blocked(false, began + ms(800));
        trace.reach(StartPhase::Requested, began + ms(802));
        trace.reach(StartPhase::Listening, began + ms(900));
        let receipt = trace.receipt(began, began + ms(901));
        assert_eq!(
            receipt.0,
            [ms(3), ms(799), ms(0), ms(98), ms(0), ms(0), ms(1)]
        );
        assert_eq!(
            ColdStart::from(vec![ms(1); 6]).0,
            [ms(1), ms(0), ms(1), ms(1), ms(1), ms(1), ms(1)]
        );
    }

    #[test]
    fn steps_seen_together_have_one_time() {
        let began = clock::now();
        let trace = StartTrace::default();
        trace.reach(StartPhase::Requested, began);
        trace.reach(StartPhase::Listening, began + ms(7));
        // The cluster's answer was never seen (a peer asked): its time is part of the next step.
        assert_eq!(
            trace.receipt(began, began + ms(7)).0,
            [ms(0), ms(0), ms(0), ms(7), ms(0), ms(0), ms(0)]
        );
        trace.clear();
        assert_eq!(
            trace.receipt(began, began + ms(9)).0,
            [ms(0), ms(0), ms(0), ms(0), ms(0), ms(0), ms(9)]
        );
    }
}
