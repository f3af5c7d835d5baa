//! Cold start timing. Each phase is recorded when it is observed, and the breakdown is read once a
//! request is forwarded.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::time::duration;
use slimfaas_platform::clock::Instant;
use strum::VariantArray;

/// The phases from a scaling decision to a serving replica, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub enum StartPhase {
    /// The orchestrator is asked for replicas.
    Requested,
    /// The orchestrator has accepted the request.
    Accepted,
    /// A replica is assigned to a node.
    Scheduled,
    /// The process of a replica runs.
    Started,
    /// A replica answers the gateway's probe.
    Listening,
}

const PHASES: usize = StartPhase::VARIANTS.len();

/// Number of periods of waiting for dependencies that are kept. One start rarely has more than one.
const BLOCKED_PERIODS_MAX: usize = 4;

/// The timing of a function's current and latest cold start.
#[derive(Default)]
pub struct StartTrace {
    /// The time at which each phase was reached.
    marks: Mutex<[Option<Instant>; PHASES]>,
    /// The latest periods in which a dependency kept requests waiting.
    blocked: Mutex<VecDeque<BlockedPeriod>>,
    progress: Mutex<StartProgress>,
    last_receipt: Mutex<Option<StartReceipt>>,
}

struct BlockedPeriod {
    begin: Instant,
    end: Option<Instant>,
}

impl StartTrace {
    /// Records whether requests wait for a dependency from `now` on.
    pub fn set_blocked(&self, is_blocked: bool, now: Instant) {
        let mut periods = self.blocked.lock();
        let open_period = periods.back_mut().filter(|period| period.end.is_none());
        match open_period {
            Some(period) if !is_blocked => period.end = Some(now),
            None if is_blocked => periods.push_back(BlockedPeriod {
                begin: now,
                end: None,
            }),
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
        let index = self.marks.lock().iter().rposition(Option::is_some)?;
        Some(StartPhase::VARIANTS[index])
    }

    /// Resets the trace after the last replica is gone.
    pub(crate) fn clear(&self) {
        *self.marks.lock() = [None; PHASES];
    }

    /// Breaks down the wait of a request that arrived at `began` and got a replica at `now`. Phases
    /// that ended before `began` count as zero.
    pub fn receipt(&self, began: Instant, now: Instant) -> ColdStart {
        let marks = *self.marks.lock();
        // The time of a phase that was not observed is attributed to the next one.
        let end_of = |phase: StartPhase, start: Instant| {
            marks[phase as usize].unwrap_or(start).min(now).max(start)
        };

        let requested_at = end_of(StartPhase::Requested, began);
        let accepted_at = end_of(StartPhase::Accepted, requested_at);
        let scheduled_at = end_of(StartPhase::Scheduled, accepted_at);
        let started_at = end_of(StartPhase::Started, scheduled_at);
        let listening_at = end_of(StartPhase::Listening, started_at);

        let decision = requested_at.duration_since(began);
        let forwarded = now.saturating_duration_since(listening_at);

        // A dependency delays either the scale request or the forwarding.
        let blocked_decision = self.blocked_within(began, decision);
        let blocked_forwarding = self.blocked_within(now - forwarded, forwarded);

        ColdStart {
            decision: decision - blocked_decision,
            dependencies: blocked_decision + blocked_forwarding,
            scale: accepted_at.duration_since(requested_at),
            scheduled: scheduled_at.duration_since(accepted_at),
            started: started_at.duration_since(scheduled_at),
            listening: listening_at.duration_since(started_at),
            forwarded: forwarded - blocked_forwarding,
        }
    }

    /// Returns for how much of a past interval requests waited for a dependency.
    fn blocked_within(&self, from: Instant, length: Duration) -> Duration {
        let until = from + length;
        let mut blocked = Duration::ZERO;
        for period in self.blocked.lock().iter() {
            let begin = period.begin.max(from);
            let end = period.end.unwrap_or(until).min(until);
            blocked += end.saturating_duration_since(begin);
        }
        blocked.min(length)
    }

    /// Records a cold start. If several requests waited for the same start, the longest wait is
    /// kept.
    pub fn record_receipt(&self, receipt: StartReceipt) {
        let mut last = self.last_receipt.lock();
        if last.is_none_or(|last| receipt.supersedes(&last)) {
            *last = Some(receipt);
        }
    }

    /// Returns the latest cold start that a request waited for.
    pub fn last_receipt(&self) -> Option<StartReceipt> {
        *self.last_receipt.lock()
    }

    /// Returns the progress of the current start, whether or not a request waits for it.
    pub fn progress(&self) -> StartProgress {
        *self.progress.lock()
    }

    /// Follows a change of the function's replicas.
    pub(crate) fn record_replicas(&self, requested: u32, ready: usize, now: Instant) {
        let mut progress = self.progress.lock();
        let since = progress.since.take();
        if ready > 0 {
            progress.has_failed = false;
            if let Some(since) = since {
                progress.previous = Some(now.duration_since(since));
            }
        } else if requested > 0 {
            progress.since = since.or(Some(now));
        }
    }

    /// Sets [`StartProgress::has_failed`], without ending the wait of callers.
    pub fn record_failure(&self) {
        self.progress.lock().has_failed = true;
    }

    /// Sets [`StartProgress::awaits_node`].
    pub fn set_awaits_node(&self, awaits_node: bool) {
        self.progress.lock().awaits_node = awaits_node;
    }

    /// Sets [`StartProgress::is_broken`], and returns whether that changed it.
    pub(crate) fn set_broken(&self, is_broken: bool) -> bool {
        let mut progress = self.progress.lock();
        if progress.is_broken == is_broken {
            return false;
        }

        progress.is_broken = is_broken;
        if is_broken {
            progress.has_failed = true;
        }
        true
    }
}

/// The progress of a start, from the request for replicas to the first ready one.
#[derive(Clone, Copy, Debug, Default)]
pub struct StartProgress {
    /// Beginning of the current start, if the function is starting.
    pub since: Option<Instant>,
    /// Duration of the last successful start that this gateway has seen.
    pub previous: Option<Duration>,
    /// No replica serves, and none is expected to start without a repair.
    pub is_broken: bool,
    /// A start has failed, and no replica has become ready since.
    pub has_failed: bool,
    /// A node is being started for a pod of the function or of a dependency, and is not overdue.
    pub awaits_node: bool,
}

/// The timing of a completed cold start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct StartReceipt {
    /// Time at which the request was forwarded, in Unix milliseconds.
    pub at: u64,
    /// Wait of the request, by phase.
    pub waited: ColdStart,
}

impl StartReceipt {
    fn supersedes(&self, previous: &Self) -> bool {
        let waited = self.waited.total();
        let began = self.at.saturating_sub(duration::millis(waited));
        let is_later_start = began >= previous.at;
        is_later_start || waited > previous.waited.total()
    }
}

/// The time that a request waited in each phase of a cold start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ColdStart {
    /// Until the scaler has decided.
    decision: Duration,
    /// Until the dependencies are ready.
    dependencies: Duration,
    /// Until the orchestrator has accepted the replicas.
    scale: Duration,
    /// Until a replica is scheduled.
    scheduled: Duration,
    /// Until its process runs.
    started: Duration,
    /// Until it passes a probe.
    listening: Duration,
    /// Until the request is forwarded.
    forwarded: Duration,
}

impl ColdStart {
    /// Names of the phases, in order.
    pub const PARTS: [&'static str; 7] = [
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
        Self::PARTS.into_iter().zip(self.durations())
    }

    fn durations(&self) -> [Duration; 7] {
        [
            self.decision,
            self.dependencies,
            self.scale,
            self.scheduled,
            self.started,
            self.listening,
            self.forwarded,
        ]
    }

    /// Returns the total wait.
    pub fn total(&self) -> Duration {
        self.durations().iter().sum()
    }

    /// Returns the gateway's overhead: the time spent waiting for neither the orchestrator nor the
    /// function.
    pub fn own(&self) -> Duration {
        self.decision + self.forwarded
    }

    /// Formats the phases as a `Server-Timing` header value (W3C Server Timing), in milliseconds.
    pub fn server_timing(&self) -> String {
        let entries: Vec<String> = self
            .parts()
            .chain([("gateway", self.own())])
            .map(|(name, time)| format!("{name};dur={:.3}", time.as_secs_f64() * 1000.0))
            .collect();
        entries.join(", ")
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
            receipt.durations(),
            [ms(2), ms(0), ms(3), ms(15), ms(480), ms(30), ms(1)]
        );
        assert_eq!(receipt.own(), ms(3));
        assert_eq!(
            receipt.server_timing(),
            "decision;dur=2.000, dependencies;dur=0.000, scale;dur=3.000, \
             scheduled;dur=15.000, started;dur=480.000, listening;dur=30.000, \
             forwarded;dur=1.000, gateway;dur=3.000"
        );

        // A call that came when the process had just started.
        let late = trace.receipt(began + ms(510), began + ms(531));
        assert_eq!(
            late.durations(),
            [ms(0), ms(0), ms(0), ms(0), ms(0), ms(20), ms(1)]
        );

        // A call that needed nothing of this start.
        assert_eq!(
            trace.receipt(began + ms(900), began + ms(901)).durations(),
            [ms(0), ms(0), ms(0), ms(0), ms(0), ms(0), ms(1)]
        );
    }

    #[test]
    fn the_wait_for_a_dependency_is_not_the_gateways() {
        let began = clock::now();
        let trace = StartTrace::default();

        trace.set_blocked(true, began + ms(1));
        // A running function whose requests are held.
        assert_eq!(trace.receipt(began, began + ms(50)).own(), ms(1));

        trace.set_blocked(true, began + ms(70));
        trace.set_blocked(false, began + ms(800));
        trace.reach(StartPhase::Requested, began + ms(802));
        trace.reach(StartPhase::Listening, began + ms(900));
        let receipt = trace.receipt(began, began + ms(901));
        assert_eq!(
            receipt.durations(),
            [ms(3), ms(799), ms(0), ms(98), ms(0), ms(0), ms(1)]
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
            trace.receipt(began, began + ms(7)).durations(),
            [ms(0), ms(0), ms(0), ms(7), ms(0), ms(0), ms(0)]
        );

        trace.clear();
        assert_eq!(
            trace.receipt(began, began + ms(9)).durations(),
            [ms(0), ms(0), ms(0), ms(0), ms(0), ms(0), ms(9)]
        );
    }
}
