//! The part of a function's queue that is in memory: slots and counters, but no requests.

use std::collections::BTreeMap;

use slimfaas_model::codec::{record, tagged, trailing};
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::queue::retry_budget::RetryBudget;
use slimfaas_model::queue::wait::WaitReason;

use crate::state::queue::call::Retained;
use crate::state::queue::request::{Policy, QueuedRequest, RequestPhase};
use crate::state::queue::share::{LargestHolders, QueueHolding};

/// Concurrency limit of one function's callbacks to other servers.
const CALLBACK_SLOTS: u64 = 16;

/// Timers and commits take milliseconds, so a high rate is reached only if the starts of this many
/// microseconds may happen at once.
const BURST_US: u64 = 50_000;

const US_PER_MS: u64 = 1000;

record! {
    /// Requests of one function by phase, and totals of those that are gone. Also the source of
    /// metrics and of the API.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct FunctionQueue {
        /// Function to which the queue belongs.
        pub id: FunctionId,
        /// Requests that may run or await their completion report at once; zero while the function
        /// has no ready replica.
        pub slots: u32,
        /// True if an administrator has paused deliveries.
        pub paused: bool,
        /// Requests that wait for a slot.
        pub ready: u64,
        /// The part of `ready` that waits until its own clients have read their results.
        pub awaiting_room: u64,
        /// Requests with an attempt in flight.
        pub running: u64,
        /// Requests that were accepted with 202 and await their report. They hold their slots.
        pub accepted: u64,
        /// Requests that wait for a retry delay to pass.
        pub waiting: u64,
        /// Requests whose retry waits for the retry budget.
        pub postponed: u64,
        /// Number of dead letters.
        pub dead: u64,
        /// Cumulative counters.
        pub totals: Totals,
        /// Counters of durable calls.
        pub retained: Retained,
        /// The data of all clients.
        pub held: QueueHolding,
        /// The clients that hold most of it.
        pub holders: LargestHolders,
        /// The function's settings. They arrive with the slots, so no attempt starts without them.
        pub policy: Policy,
        /// The retry budget of all clients.
        pub budget: RetryBudget,
        /// Time from which the rate limit counts its interval, in microseconds of log time.
        pub last_start_us: u64,
        /// The order by which the next postponed retry is chosen.
        pub release_order: ReleaseOrder,
        /// The pods that have answered 202 and owe a report, by the id of their instance.
        pub awaited_pods: BTreeMap<u64, AwaitedPod> as trailing,
    }
}

record! {
    /// The outstanding completion reports of one pod instance.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct AwaitedPod {
        /// Their number, which is never zero.
        pub reports: u64,
        /// Start of the attempt since which the pod has owed reports, in milliseconds of log time.
        pub since_ms: u64,
    }
}

tagged! {
    /// The orders in which postponed retries are released. They alternate, so that neither old nor
    /// new bad calls can take all probes.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum ReleaseOrder {
        /// The call that was queued last.
        #[default]
        Youngest = 0,
        /// The oldest call with the fewest failures, which tries each call in turn.
        FewestFailures = 1,
    }
}

record! {
    /// Cumulative counters of a function's queue. They are reset when the function has no requests,
    /// slots or pause.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Totals {
        /// Requests stored.
        pub enqueued: u64,
        /// Requests that the state machine rejected because of a limit.
        pub refused: u64,
        /// Requests delivered successfully.
        pub succeeded: u64,
        /// Attempts that failed, timed out, or were lost.
        pub failed_attempts: u64,
        /// Requests that became dead letters.
        pub died: u64,
        /// Dead letters that `WhenFull: DropOldest` has evicted.
        pub evicted_dead_letters: u64,
        /// Idempotency keys that it has evicted.
        pub evicted_keys: u64,
        /// Unread results that it has evicted.
        pub evicted_results: u64,
    }
}

impl FunctionQueue {
    /// Requests that are not delivered, or not reported as complete.
    pub fn pending(&self) -> u64 {
        self.ready + self.running + self.accepted + self.waiting + self.postponed
    }

    /// The pending requests that keep the function awake. The others may wait for long.
    pub fn active(&self) -> u64 {
        self.pending() - self.postponed - self.awaiting_room
    }

    /// Requests that wait for their start time or their ordering key.
    pub fn deferred(&self) -> u64 {
        self.retained.delayed + self.retained.blocked
    }

    /// Returns the requests that more replicas would deliver sooner: none while a slot is unused.
    /// Once an outage is over, that includes its backlog, since each success releases more of it.
    pub fn deliverable(&self) -> u64 {
        if self.has_free_slot() {
            return 0;
        }

        let backlog = if self.budget.is_failing() {
            0
        } else {
            self.postponed
        };
        self.ready - self.awaiting_room + backlog
    }

    /// Returns the reasons for which requests wait, each with their number.
    pub fn waits(&self) -> Vec<(WaitReason, u64)> {
        let of_ready = if self.paused {
            WaitReason::Paused
        } else if self.concurrency() == 0 {
            WaitReason::NoReplica
        } else if self.has_free_slot() && self.policy.interval_us > 0 {
            WaitReason::RateLimit
        } else {
            WaitReason::ConcurrencyLimit
        };

        let mut waits = vec![
            (of_ready, self.ready - self.awaiting_room),
            (WaitReason::UnreadResults, self.awaiting_room),
            (WaitReason::RetryBudget, self.postponed),
            (WaitReason::RetryDelay, self.waiting),
            (WaitReason::CompletionReport, self.accepted),
            (WaitReason::OrderingKey, self.retained.blocked),
            (WaitReason::StartTime, self.retained.delayed),
        ];
        waits.retain(|(_, count)| *count > 0);
        waits
    }

    /// Returns the size of the deferred requests, idempotency keys and results.
    pub fn retained_bytes(&self) -> u64 {
        self.held.deferred.bytes + self.held.keys.bytes + self.held.results().bytes
    }

    /// Returns whether the queue has nothing but totals, and can be removed.
    pub(crate) fn is_blank(&self) -> bool {
        self.held.total().bytes == 0 && self.slots == 0 && !self.paused
    }

    /// Replaces the settings. A new policy may be the repair, so it refills the budget.
    pub(super) fn configure(&mut self, slots: u32, policy: Policy) {
        if policy != self.policy {
            self.budget = RetryBudget::default();
        }
        self.slots = slots;
        self.policy = policy;
    }

    pub(super) fn has_free_slot(&self) -> bool {
        !self.paused && self.running + self.accepted < self.concurrency()
    }

    /// Returns the earliest start that the rate limit allows, in milliseconds of log time.
    pub(super) fn next_start_ms(&self) -> u64 {
        self.next_start_us().div_ceil(US_PER_MS)
    }

    fn next_start_us(&self) -> u64 {
        self.last_start_us.saturating_add(self.policy.interval_us)
    }

    /// Counts a start against the rate limit, by the generic cell rate algorithm (ITU-T I.371).
    pub(super) fn record_start(&mut self, now_ms: u64) {
        let credit_us = BURST_US.saturating_sub(self.policy.interval_us);
        let earliest_us = now_ms.saturating_mul(US_PER_MS).saturating_sub(credit_us);
        self.last_start_us = self.next_start_us().max(earliest_us);
    }

    fn concurrency(&self) -> u64 {
        if self.id.is_part(StoredPart::Callbacks) {
            CALLBACK_SLOTS
        } else {
            self.slots.into()
        }
    }

    /// Adds a request in its present phase, or removes it, as `change` does with a counter.
    pub(super) fn count(&mut self, queued: &QueuedRequest, change: fn(&mut u64)) {
        change(match queued.phase {
            RequestPhase::Ready => &mut self.ready,
            RequestPhase::Running { .. } => &mut self.running,
            RequestPhase::Accepted { .. } => &mut self.accepted,
            RequestPhase::Waiting => &mut self.waiting,
            RequestPhase::Postponed => &mut self.postponed,
            RequestPhase::Dead { .. } => &mut self.dead,
            RequestPhase::Delayed => &mut self.retained.delayed,
            RequestPhase::Blocked => &mut self.retained.blocked,
        });

        if let RequestPhase::Accepted { started_ms, .. } = queued.phase
            && let Some(pod) = queued.accepted_by
        {
            let awaited = self.awaited_pods.entry(pod).or_insert(AwaitedPod {
                reports: 0,
                since_ms: started_ms,
            });
            change(&mut awaited.reports);
            if awaited.reports == 0 {
                self.awaited_pods.remove(&pod);
            }
        }
    }
}
