//! Decides how a queue backs off as a whole while its function fails or is overloaded.
//!
//! A retry policy judges one call. If a function's database is down, every call would use up its
//! retries and become a dead letter. So the queue also watches all outcomes together:
//!
//! - When different calls fail in a row, it suspends deliveries and sends only *probes*, like a
//!   circuit breaker. The first success ends the suspension, and the rate then rises gradually.
//! - When different calls get 429, it spaces its deliveries. It lowers their rate at each 429 and
//!   raises it at each success, as TCP does with its congestion window.
//!
//! A failed probe or such a 429 is the function's fault, and uses none of the call's retries.
//!
//! Both rules apply to a *lane*: the calls of one client. A client whose calls are bad therefore
//! holds back only its own calls. A few clients get a lane each, and all others share one.

use slimfaas_model::codec::{Codec, record};
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::delivery::{self, ResponseClass};
use slimfaas_model::status::BackoffState;

use crate::state::queue::attempt::{AttemptEnd, Policy};
use crate::state::queue::pace::{Pace, US_PER_MS};
use crate::state::queue::request::QueuedRequest;
use crate::state::queue::retry::scramble;

/// Number of clients that can have a lane of their own. Each lane costs a failing function one
/// round of requests before it is suspended.
pub(crate) const CLIENT_LANES_MAX: usize = 3;

/// Number of calls that are taken for bad calls if they fail with nothing else to try. More calls
/// than this are worth a suspension, and are likely to include one that can end it.
pub(crate) const FEW_CALLS: u64 = 10;

/// Different calls that must fail in a row before a queue is suspended.
const FAILED_CALLS_MIN: u64 = 2;

/// Number of calls that are worth a suspension if the function says that it is unavailable.
const UNAVAILABLE_CALLS_MIN: u64 = 3;

/// Statuses that describe the server and not the request (RFC 9110 §15.6).
const UNAVAILABLE_STATUSES: [u16; 3] = [502, 503, 504];
const TOO_MANY_REQUESTS: u16 = 429;

/// The wait between two probes starts at the minimum, and doubles up to the maximum.
const WAIT_MIN_MS: u64 = 100;
pub(crate) const WAIT_MAX_MS: u64 = 10_000;

/// Longest `Retry-After` that holds back other calls than the one that got it.
const RETRY_AFTER_MAX_MS: u64 = 60_000;

/// A shorter suspension was caused by bad calls, so the function needs no time to recover.
const OUTAGE_MIN_MS: u64 = 1000;

/// Successes of its own that a lane needs after an outage. Fewer may be stray ones, as of a call that
/// needs no database.
const PROBATION_SUCCESSES: u32 = 3;

/// Time after its failures in which a lane yields free slots to the other lanes.
const YIELD_MS: u64 = 10_000;

/// After an outage, the interval between deliveries starts at this fraction of its duration, and at
/// most at the maximum.
const RECOVERY_INTERVAL_DIVISOR: u64 = 100;
const RECOVERY_INTERVAL_MAX_US: u64 = 200_000;

/// Interval between deliveries after the first 429s.
const OVERLOAD_INTERVAL_US: u64 = 10_000;

/// Reductions of the rate, without a success in between, after which a lane is suspended instead.
const REDUCTIONS_IN_A_ROW_MAX: u32 = 2;

/// A shorter interval limits nothing in practice, and is dropped.
const INTERVAL_MIN_US: u64 = 500;
const INTERVAL_MAX_US: u64 = WAIT_MAX_MS * US_PER_MS;

/// `t` seconds after its last reduction, a rate grows by `t` times this many percent per second. It
/// stays near the function's limit at first, and then leaves a limit that is gone ever faster.
const GROWTH_PERCENT_PER_SECOND: u64 = 2;

/// Most that one success shortens the interval, in parts per million.
const SPEED_UP_MAX_PPM: u64 = 40_000;
const PPM: u64 = 1_000_000;

/// Time for which a lane remembers a 429 that has not slowed it, or a pace that it no longer uses.
const SLOWDOWN_KEPT_MS: u64 = 10_000;

/// The information that the end of an attempt gives about the function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HealthSignal {
    /// It has processed the call.
    Success,
    /// It has rejected the call for good, so it can at least answer this client.
    Rejection,
    /// It asks for fewer requests.
    Overload,
    /// It says that it cannot serve any request.
    Unavailable,
    /// The attempt has failed, through the fault of either the function or the call.
    Failure,
}

impl HealthSignal {
    /// Returns the signal of an attempt, or `None` if its end says nothing about the function.
    pub(super) fn of(policy: &Policy, end: &AttemptEnd) -> Option<Self> {
        if let Some(status) = end.status() {
            return Some(Self::of_status(policy, status));
        }

        match end {
            AttemptEnd::Returned
            | AttemptEnd::PeerLost
            | AttemptEnd::Denied(_)
            | AttemptEnd::Undecided => None,
            AttemptEnd::ReportedSuccess => Some(Self::Success),
            _ => Some(Self::Failure),
        }
    }

    fn of_status(policy: &Policy, status: u16) -> Self {
        match delivery::classify(status, &policy.retry_statuses) {
            ResponseClass::Success => Self::Success,
            ResponseClass::PermanentFailure => Self::Rejection,
            ResponseClass::TransientFailure if status == TOO_MANY_REQUESTS => Self::Overload,
            ResponseClass::TransientFailure if UNAVAILABLE_STATUSES.contains(&status) => {
                Self::Unavailable
            }
            ResponseClass::TransientFailure => Self::Failure,
        }
    }
}

/// The failures that a call has had before an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EarlierFailures {
    None,
    /// They were all the function's fault.
    Excused,
    /// The call may be bad, so another failure is no news about the function.
    Counted,
}

impl EarlierFailures {
    pub(super) fn of(queued: &QueuedRequest) -> Self {
        match (queued.tries, queued.excused) {
            (1, 0) => Self::None,
            (1, _) => Self::Excused,
            _ => Self::Counted,
        }
    }
}

/// A probe that may start now.
#[derive(Clone, Copy, Debug)]
pub(super) struct DueProbe {
    /// The suspended lane whose turn it is.
    pub lane: Option<LaneId>,
    /// Number of earlier turns of that lane.
    pub turn: u32,
    /// Time since the start of the suspension.
    pub suspended_ms: u64,
}

/// An attempt that has ended. Times are milliseconds of log time.
#[derive(Clone, Copy, Debug)]
pub(super) struct ObservedAttempt {
    pub signal: HealthSignal,
    pub client: ClientId,
    /// The call's position among all requests, which identifies it.
    pub order: u64,
    pub earlier_failures: EarlierFailures,
    /// Other calls may be waiting for this one's ordering key, so that they cannot be tried.
    pub is_blocking: bool,
    /// The attempt was started as a probe.
    pub is_probe: bool,
    pub started_ms: u64,
    pub ended_ms: u64,
    /// The response's `Retry-After`; zero if it has none.
    pub retry_after_ms: u64,
    /// Calls that a failing function would turn into dead letters, including this one.
    pub queued_calls: u64,
}

impl ObservedAttempt {
    /// Returns the time until which its `Retry-After` holds back other calls.
    fn retry_at_ms(&self) -> u64 {
        let wait_ms = self.retry_after_ms.min(RETRY_AFTER_MAX_MS);
        self.ended_ms.saturating_add(wait_ms)
    }
}

/// The party that a failed attempt counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Blame {
    /// The attempt uses up one of the call's retries.
    Call,
    /// The attempt is repeated without using up a retry.
    Function,
}

/// The calls of one client, or of all clients without a lane of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LaneId {
    Client(ClientId),
    Others,
}

record! {
    /// The backoff of one function's queue. The default value holds nothing back.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct QueueBackoff {
        /// The lanes of clients whose calls have failed lately; at most [`CLIENT_LANES_MAX`].
        clients: Vec<(ClientId, Lane)>,
        others: Lane,
        /// Holds back the lanes that have several failed calls.
        suspension: Option<Suspension>,
        /// Start of the latest attempt that has succeeded, in milliseconds of log time.
        healthy_at_ms: u64,
    }
}

record! {
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    struct Lane {
        /// Different calls that have failed since the function's last success.
        failed_calls: u64,
        /// The clients of those calls, as a Bloom filter with one bit for each.
        failed_clients: u64,
        /// Attempts that have failed since the lane's own last success.
        failures_in_a_row: u32,
        /// End of the latest of them, in milliseconds of log time.
        last_failure_ms: u64,
        /// Successes that the lane still needs after an outage, before its failures count again.
        probation: u32,
        slowdown: Option<Slowdown>,
        /// No ready call of this lane has a lower order, so a search for one can start here.
        first_order: u64,
    }
}

record! {
    /// A time in which only probes are sent. Times are milliseconds of log time.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct Suspension {
        since_ms: u64,
        probes: u32,
        next_probe_ms: u64,
    }
}

record! {
    /// A reduced rate of deliveries.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    struct Slowdown {
        pace: Pace,
        /// Time of the last reduction, in milliseconds of log time. Attempts that started earlier
        /// say nothing about the present rate.
        reduced_ms: u64,
        /// Reductions since the lane's last success.
        reductions: u32,
        /// The lane has got a 429 since its last success.
        is_rejecting: bool,
        /// Order of the only call that has got 429 so far, which may be a bad call.
        only_call: Option<u64>,
    }
}

impl QueueBackoff {
    /// Returns the state that operators see, or `None` if no call is held back. A suspension that
    /// its first probe may end is not worth their attention.
    pub fn state(&self) -> Option<BackoffState> {
        if self
            .suspension
            .is_some_and(|suspension| suspension.probes > 1)
        {
            Some(BackoffState::Suspended)
        } else if self.requests_per_second().is_some() {
            Some(BackoffState::Slowed)
        } else {
            None
        }
    }

    /// Returns the rate of the slowest lane, or `None` if no lane is slowed.
    pub fn requests_per_second(&self) -> Option<f64> {
        self.lanes()
            .filter_map(|(_, lane)| lane.slowdown?.pace.per_second())
            .reduce(f64::min)
    }

    /// Returns whether any call may be held back, or overtaken by those of other lanes.
    pub(super) fn is_active(&self) -> bool {
        self.suspension.is_some()
            || self
                .lanes()
                .any(|(_, lane)| lane.is_slowed() || lane.keeps_failing())
    }

    /// Learns from an attempt, and decides whom it counts against if it has failed.
    pub(super) fn record_end(&mut self, attempt: &ObservedAttempt) -> Blame {
        match attempt.signal {
            HealthSignal::Success => {
                self.record_success(attempt);
                Blame::Call
            }
            HealthSignal::Rejection => {
                self.clear_failures(self.lane_of(attempt.client), attempt.ended_ms);
                Blame::Call
            }
            HealthSignal::Overload | HealthSignal::Unavailable | HealthSignal::Failure
                if attempt.is_probe =>
            {
                self.record_failed_probe(attempt);
                Blame::Function
            }
            HealthSignal::Overload => self.record_overload(attempt),
            HealthSignal::Unavailable | HealthSignal::Failure => self.record_failure(attempt),
        }
    }

    /// Ends all backoff, since the queue is empty. Failed calls are remembered, so that an outage
    /// is noticed even if calls are rare.
    pub(super) fn relax(&mut self) {
        self.suspension = None;
        self.others.relax();
        for (_, lane) in &mut self.clients {
            lane.relax();
        }
    }

    /// A success for any client shows that the function works, and that the failed calls are bad.
    fn record_success(&mut self, attempt: &ObservedAttempt) {
        self.healthy_at_ms = self.healthy_at_ms.max(attempt.started_ms);
        self.lane_mut(self.lane_of(attempt.client))
            .record_success(attempt);

        let failing: Vec<LaneId> = self.failing_lanes().collect();
        for id in failing {
            self.clear_failures(id, attempt.ended_ms);
        }
    }

    /// Forgets the failed calls of a lane. If it was suspended, its rate rises gradually.
    fn clear_failures(&mut self, id: LaneId, now_ms: u64) {
        let suspension = self.suspension;
        let lane = self.lane_mut(id);
        if lane.failed_calls == 0 {
            return;
        }

        if let Some(suspension) = suspension
            && lane.is_suspendable()
        {
            lane.recover(now_ms.saturating_sub(suspension.since_ms), now_ms);
        }
        lane.failed_calls = 0;
        lane.failed_clients = 0;

        if self.failing_lanes().next().is_none() {
            self.suspension = None;
        }
    }

    fn record_failure(&mut self, attempt: &ObservedAttempt) -> Blame {
        let is_suspended = self.suspension.is_some();
        let was_function_working = attempt.started_ms < self.healthy_at_ms;

        let lane = self.own_lane(attempt.client, attempt.ended_ms);
        lane.failures_in_a_row = lane.failures_in_a_row.saturating_add(1);
        lane.last_failure_ms = attempt.ended_ms;
        // A later attempt has succeeded, so this call is bad.
        if was_function_working {
            return Blame::Call;
        }

        let is_on_probation = lane.probation > 0;
        let is_news = match attempt.earlier_failures {
            EarlierFailures::None => true,
            // After a long suspension, most calls have been probes.
            EarlierFailures::Excused => attempt.queued_calls > FEW_CALLS,
            EarlierFailures::Counted => false,
        };
        if is_news || is_suspended || is_on_probation {
            lane.record_failed_call(attempt.client);
        }

        // No other call can show whether the function is down, so its status decides.
        let is_unavailable = attempt.signal == HealthSignal::Unavailable;
        let is_key_stuck = is_news && is_unavailable && attempt.is_blocking;
        if is_key_stuck {
            lane.mark_suspendable();
        }
        // The first probe starts at once: after a few bad calls, it ends the suspension.
        if is_key_stuck || self.is_outage(attempt) {
            self.suspend(attempt.ended_ms, attempt.ended_ms);
        }

        if is_on_probation {
            Blame::Function
        } else {
            Blame::Call
        }
    }

    fn record_failed_probe(&mut self, attempt: &ObservedAttempt) {
        // Another attempt may have ended the suspension meanwhile.
        if self.suspension.is_none() {
            return;
        }
        self.own_lane(attempt.client, attempt.ended_ms)
            .record_failed_call(attempt.client);

        // One client's `Retry-After` must not delay the probes of the others.
        let is_only_client = self.others.failed_calls == 0 && self.failing_lanes().count() == 1;
        if is_only_client && let Some(suspension) = &mut self.suspension {
            suspension.next_probe_ms = suspension.next_probe_ms.max(attempt.retry_at_ms());
        }
    }

    fn record_overload(&mut self, attempt: &ObservedAttempt) -> Blame {
        self.own_lane(attempt.client, attempt.ended_ms);
        let id = self.lane_of(attempt.client);

        // In the shared lane, one client's `Retry-After` would hold back all others.
        let retry_after_ms = match id {
            LaneId::Client(_) => attempt.retry_after_ms,
            LaneId::Others => 0,
        };
        let attempt = &ObservedAttempt {
            retry_after_ms,
            ..*attempt
        };

        let lane = self.lane_mut(id);
        let is_key_stuck = attempt.is_blocking && lane.is_only_overloaded_call(attempt.order);
        let blame = lane.record_overload(attempt);

        // A function that accepts nothing at any rate has used up a quota, which is an outage.
        let reductions = lane.slowdown.map_or(0, |slowdown| slowdown.reductions);
        if is_key_stuck || reductions > REDUCTIONS_IN_A_ROW_MAX {
            lane.record_failed_call(attempt.client);
            lane.mark_suspendable();
            // An earlier suspension may be waiting for another lane's `Retry-After`.
            let suspension = self.suspend(attempt.ended_ms, attempt.retry_at_ms());
            suspension.next_probe_ms = suspension.next_probe_ms.min(attempt.retry_at_ms());
        }
        blame
    }

    /// Begins a suspension, unless one has begun already.
    fn suspend(&mut self, now_ms: u64, first_probe_ms: u64) -> &mut Suspension {
        self.suspension.get_or_insert(Suspension {
            since_ms: now_ms,
            probes: 0,
            next_probe_ms: first_probe_ms,
        })
    }

    /// Returns whether the calls that have failed in a row are more likely an outage than bad.
    fn is_outage(&self, attempt: &ObservedAttempt) -> bool {
        let failed_calls: u64 = self.lanes().map(|(_, lane)| lane.failed_calls).sum();
        let calls_at_stake = attempt.queued_calls.max(failed_calls);

        let calls_min = if attempt.signal == HealthSignal::Unavailable {
            UNAVAILABLE_CALLS_MIN
        } else {
            FEW_CALLS + 1
        };
        failed_calls >= FAILED_CALLS_MIN && calls_at_stake >= calls_min
    }
}

/// Which calls may start.
impl QueueBackoff {
    /// Returns the probe that may start now, if any, and schedules the next one.
    pub(super) fn take_due_probe(&mut self, now_ms: u64) -> Option<DueProbe> {
        let suspension = self.suspension.as_mut()?;
        if suspension.next_probe_ms > now_ms {
            return None;
        }

        let number = suspension.probes;
        suspension.probes = number.saturating_add(1);
        suspension.next_probe_ms = now_ms.saturating_add(wait_ms(number));
        let suspended_ms = now_ms.saturating_sub(suspension.since_ms);

        let suspended: Vec<LaneId> = self
            .lanes()
            .filter(|(_, lane)| lane.is_suspendable())
            .map(|(id, _)| id)
            .collect();
        let lane_count = u32::try_from(suspended.len().max(1)).expect("there are few lanes");
        Some(DueProbe {
            lane: suspended.get((number % lane_count) as usize).copied(),
            turn: number / lane_count,
            suspended_ms,
        })
    }

    pub(super) fn record_start(&mut self, client: ClientId, now_ms: u64) {
        if let Some(slowdown) = &mut self.lane_mut(self.lane_of(client)).slowdown {
            slowdown.pace.record_start(now_ms);
        }
    }

    /// Returns the lanes in which a call may start now.
    pub(super) fn open_lanes(&self, now_ms: u64) -> Vec<LaneId> {
        self.unsuspended_lanes()
            .filter(|(_, lane)| lane.next_start_ms() <= now_ms)
            .map(|(id, _)| id)
            .collect()
    }

    /// Returns whether a client's calls keep failing, so that those of other lanes go first. Calls
    /// that hang would otherwise take every slot that becomes free.
    pub(super) fn yields_slots(&self, client: ClientId, now_ms: u64) -> bool {
        let lane = self.lane(self.lane_of(client));
        lane.keeps_failing() && now_ms.saturating_sub(lane.last_failure_ms) < YIELD_MS
    }

    /// Returns whether a call of this client may have failed since the last success.
    pub(super) fn may_have_failed(&self, client: ClientId) -> bool {
        self.lane(self.lane_of(client)).failed_clients & bit_of(client) != 0
    }

    /// Returns the next time after `now_ms` at which a lane opens or a probe is due.
    pub(super) fn next_opening_ms(&self, now_ms: u64) -> Option<u64> {
        let next_probe_ms = self.suspension.map(|suspension| suspension.next_probe_ms);
        self.unsuspended_lanes()
            .map(|(_, lane)| lane.next_start_ms())
            .chain(next_probe_ms)
            .filter(|time_ms| *time_ms > now_ms)
            .min()
    }

    /// Returns the order at which the search for a lane's oldest ready call starts.
    pub(super) fn search_start(&self, id: LaneId) -> u64 {
        self.lane(id).first_order
    }

    /// Records that the lane has no ready call below `order`.
    pub(super) fn record_search(&mut self, id: LaneId, order: u64) {
        self.lane_mut(id).first_order = order;
    }

    /// Records that a call has become ready, so that the next search of its lane finds it.
    pub(super) fn record_ready(&mut self, client: ClientId, order: u64) {
        let lane = self.lane_mut(self.lane_of(client));
        lane.first_order = lane.first_order.min(order);
    }
}

/// Lanes.
impl QueueBackoff {
    pub(super) fn lane_of(&self, client: ClientId) -> LaneId {
        if self.clients.iter().any(|(owner, _)| *owner == client) {
            LaneId::Client(client)
        } else {
            LaneId::Others
        }
    }

    fn lanes(&self) -> impl Iterator<Item = (LaneId, &Lane)> {
        self.clients
            .iter()
            .map(|(client, lane)| (LaneId::Client(*client), lane))
            .chain([(LaneId::Others, &self.others)])
    }

    fn failing_lanes(&self) -> impl Iterator<Item = LaneId> {
        self.lanes()
            .filter(|(_, lane)| lane.failed_calls > 0)
            .map(|(id, _)| id)
    }

    fn unsuspended_lanes(&self) -> impl Iterator<Item = (LaneId, &Lane)> {
        self.lanes()
            .filter(|(_, lane)| self.suspension.is_none() || !lane.is_suspendable())
    }

    fn lane(&self, id: LaneId) -> &Lane {
        let found = self.lanes().find(|(other, _)| *other == id);
        found.map_or(&self.others, |(_, lane)| lane)
    }

    fn lane_mut(&mut self, id: LaneId) -> &mut Lane {
        let mut clients = self.clients.iter_mut();
        match clients.find(|(client, _)| LaneId::Client(*client) == id) {
            Some((_, lane)) => lane,
            None => &mut self.others,
        }
    }

    /// Returns the lane of a client, which gets one of its own if there is room.
    fn own_lane(&mut self, client: ClientId, now_ms: u64) -> &mut Lane {
        if self.lane_of(client) == LaneId::Others {
            // An idle lane stays while there is room, so that its searches need not start over.
            if self.clients.len() == CLIENT_LANES_MAX {
                self.remove_unused_slowdowns(now_ms);
                self.remove_idle_lanes();
            }

            if self.clients.len() < CLIENT_LANES_MAX {
                let lane = Lane {
                    first_order: self.others.first_order,
                    ..Lane::default()
                };
                self.clients.push((client, lane));
            }
        }
        self.lane_mut(self.lane_of(client))
    }

    /// Frees the lanes of clients that were slowed, and have stopped calling.
    fn remove_unused_slowdowns(&mut self, now_ms: u64) {
        for (_, lane) in &mut self.clients {
            lane.slowdown.take_if(|slowdown| {
                let last_use_ms = slowdown.pace.next_start_ms().max(slowdown.reduced_ms);
                now_ms.saturating_sub(last_use_ms) > SLOWDOWN_KEPT_MS
            });
        }
    }

    /// Returns the calls of clients that need no backoff to the shared lane.
    fn remove_idle_lanes(&mut self) {
        let idle = self.clients.extract_if(.., |(_, lane)| {
            lane.failed_calls == 0 && lane.slowdown.is_none()
        });
        for (_, lane) in idle {
            self.others.first_order = self.others.first_order.min(lane.first_order);
        }
    }
}

impl Lane {
    /// Returns whether a suspension holds this lane back. One failure is not enough for that.
    fn is_suspendable(&self) -> bool {
        self.failed_calls >= FAILED_CALLS_MIN
    }

    fn mark_suspendable(&mut self) {
        self.failed_calls = self.failed_calls.max(FAILED_CALLS_MIN);
    }

    fn record_failed_call(&mut self, client: ClientId) {
        self.failed_calls += 1;
        self.failed_clients |= bit_of(client);
    }

    fn keeps_failing(&self) -> bool {
        u64::from(self.failures_in_a_row) >= FAILED_CALLS_MIN
    }

    /// Returns whether this call has got 429 before, and no other call has.
    fn is_only_overloaded_call(&self, order: u64) -> bool {
        self.slowdown
            .is_some_and(|slowdown| slowdown.only_call == Some(order))
    }

    fn relax(&mut self) {
        self.slowdown = None;
        self.failures_in_a_row = 0;
        self.probation = 0;
    }

    fn is_slowed(&self) -> bool {
        self.slowdown
            .is_some_and(|slowdown| slowdown.pace.interval_us > 0)
    }

    fn next_start_ms(&self) -> u64 {
        self.slowdown
            .map_or(0, |slowdown| slowdown.pace.next_start_ms())
    }

    /// Starts to raise the rate gradually, after a suspension of `outage_ms`.
    fn recover(&mut self, outage_ms: u64, now_ms: u64) {
        if outage_ms < OUTAGE_MIN_MS {
            return;
        }

        self.probation = PROBATION_SUCCESSES;

        let outage_us = outage_ms.saturating_mul(US_PER_MS);
        let interval_us = (outage_us / RECOVERY_INTERVAL_DIVISOR).min(RECOVERY_INTERVAL_MAX_US);
        let slowdown = self.slowdown.get_or_insert_default();
        slowdown.pace.interval_us = slowdown.pace.interval_us.max(interval_us);
        slowdown.reduced_ms = now_ms;
    }

    fn record_success(&mut self, attempt: &ObservedAttempt) {
        self.failures_in_a_row = 0;
        self.probation = self.probation.saturating_sub(1);

        let Some(slowdown) = &mut self.slowdown else {
            return;
        };
        slowdown.reductions = 0;
        slowdown.is_rejecting = false;
        if attempt.started_ms <= slowdown.reduced_ms {
            return;
        }

        let calm_ms = attempt.ended_ms.saturating_sub(slowdown.reduced_ms);
        slowdown.pace.interval_us = shortened(slowdown.pace.interval_us, calm_ms);
        if slowdown.pace.interval_us == 0 && calm_ms > SLOWDOWN_KEPT_MS {
            self.slowdown = None;
        }
    }

    fn record_overload(&mut self, attempt: &ObservedAttempt) -> Blame {
        let slowdown = self.slowdown.get_or_insert(Slowdown {
            only_call: Some(attempt.order),
            ..Slowdown::default()
        });

        // A single call that gets 429 may be a bad call.
        if slowdown.only_call == Some(attempt.order) {
            slowdown.reduced_ms = attempt.ended_ms;
            return Blame::Call;
        }
        slowdown.only_call = None;

        // A call that gets 429 again while others succeed may be bad too, so it does not reduce the
        // rate. If the function is overloaded, the next 429 follows without a success in between.
        let follows_success = !std::mem::replace(&mut slowdown.is_rejecting, true);
        if follows_success && attempt.earlier_failures != EarlierFailures::None {
            return Blame::Function;
        }

        // The attempts that were in flight at a reduction do not cause another one.
        if slowdown.pace.interval_us == 0 || attempt.started_ms > slowdown.reduced_ms {
            slowdown.reduce(attempt);
        }
        Blame::Function
    }
}

impl Slowdown {
    fn reduce(&mut self, attempt: &ObservedAttempt) {
        self.reductions = self.reductions.saturating_add(1);
        self.reduced_ms = attempt.ended_ms;

        let interval_us = match (self.pace.interval_us, self.reductions) {
            (0, _) => OVERLOAD_INTERVAL_US,
            // Successes in between show that the rate is near the function's limit.
            (interval_us, 1) => interval_us + interval_us / 10,
            (interval_us, 2..=REDUCTIONS_IN_A_ROW_MAX) => interval_us * 2,
            // The function accepts nothing for now, which says no more about its usual limit.
            (interval_us, _) => interval_us,
        };
        self.pace.interval_us = interval_us.min(INTERVAL_MAX_US);

        // Waiting after every 429 would leave much of the function's limit unused.
        if self.reductions == 1 {
            self.pace.hold_until(attempt.ended_ms);
        } else {
            self.pace.hold_until(attempt.retry_at_ms());
        }
    }
}

/// Returns the bit of a client in [`Lane::failed_clients`].
fn bit_of(client: ClientId) -> u64 {
    let bytes = client.to_row();
    let hash = bytes
        .into_iter()
        .fold(0, |hash, byte| scramble(hash ^ u64::from(byte)));
    1 << (hash % u64::from(u64::BITS))
}

/// Returns the interval after a success, `calm_ms` after the last reduction. Zero means no limit.
fn shortened(interval_us: u64, calm_ms: u64) -> u64 {
    // A success stands for one interval, so it gets that share of a second's growth.
    let growth_ppm = interval_us
        .saturating_mul(calm_ms)
        .saturating_mul(GROWTH_PERCENT_PER_SECOND)
        / (100 * US_PER_MS);
    let cut_us = (interval_us * growth_ppm.min(SPEED_UP_MAX_PPM)).div_ceil(PPM);

    match interval_us - cut_us {
        shorter_us if shorter_us < INTERVAL_MIN_US => 0,
        shorter_us => shorter_us,
    }
}

/// Returns the wait after the probe with this number: it doubles each time, up to a maximum.
fn wait_ms(probe: u32) -> u64 {
    let factor = 2_u64.saturating_pow(probe);
    WAIT_MIN_MS.saturating_mul(factor).min(WAIT_MAX_MS)
}
