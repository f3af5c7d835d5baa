//! The history of one function.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::spec::FunctionSpec;
use slimfaas_orchestrator::ScaleError;
use slimfaas_platform::clock::Instant;
use slimfaas_registry::pod::PodState;
use slimfaas_registry::start::StartReceipt;
use slimfaas_registry::view::Function;
use slimfaas_scaler::decide::{Decision, Reason};
use slimfaas_scaler::explain::{self, Concern, Failure, QueueSummary};
use slimfaas_store::state::queue::function::FunctionQueue;

const ENTRIES_MAX: usize = 64;

const STEPS_MAX: usize = 256;

/// Maximum gap between equal entries that are merged, in milliseconds.
const MERGED_WITHIN_MS: u64 = 15 * 60 * 1000;

/// Maximum text length in bytes; messages from the cluster may be long.
const TEXT_MAX: usize = 300;

/// Tolerated skew between the timers of two gateways.
const TIMER_SKEW: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HistoryKind {
    Scaled,
    Replica,
    Template,
    Queue,
    Job,
    Start,
    Errors,
    Operator,
}

/// An event, with the number of its consecutive occurrences.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct HistoryEntry {
    /// Time of the last occurrence, in Unix milliseconds.
    pub at: u64,
    /// Time of the first occurrence, in Unix milliseconds.
    pub first: u64,
    pub count: u32,
    pub kind: HistoryKind,
    pub text: String,
    pub details: Option<String>,
}

/// Replica counts of a function, valid until the next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(u32, u16, u16, bool)", into = "(u32, u16, u16, bool)")]
pub struct ReplicaStep {
    /// Start of the step, in Unix seconds.
    pub at: u32,
    pub requested: u16,
    pub ready: u16,
    /// Whether a replica is failing to start.
    pub failing: bool,
}

impl From<(u32, u16, u16, bool)> for ReplicaStep {
    fn from((at, requested, ready, failing): (u32, u16, u16, bool)) -> Self {
        Self {
            at,
            requested,
            ready,
            failing,
        }
    }
}

impl From<ReplicaStep> for (u32, u16, u16, bool) {
    fn from(step: ReplicaStep) -> Self {
        (step.at, step.requested, step.ready, step.failing)
    }
}

/// One instant on both the monotonic clock and the wall clock.
#[derive(Clone, Copy)]
pub(super) struct HistoryTime {
    pub(super) at: Instant,
    pub(super) millis: u64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct FunctionRecord {
    /// Replica changes, oldest first like the entries.
    steps: VecDeque<ReplicaStep>,
    entries: VecDeque<HistoryEntry>,
    /// Total size of the entries, in bytes.
    #[serde(skip)]
    text_bytes: usize,
    cold_start: Option<StartReceipt>,
    #[serde(skip)]
    seen: Option<Seen>,
    #[serde(skip)]
    queue: Option<SeenQueue>,
    /// Number of 5xx responses already recorded.
    #[serde(skip)]
    errors: u64,
    /// The problem that was last reported, while it lasts.
    #[serde(skip)]
    reported: Option<Concern>,
    /// The current reason why pods cannot be frozen, which is already recorded.
    #[serde(skip)]
    freeze_obstacle: Option<String>,
}

/// Last observed state of the queue.
#[derive(Clone, Copy, Default)]
struct SeenQueue {
    summary: QueueSummary,
    /// Total number of requests that became dead letters.
    died: u64,
}

/// State observed and decision made in the last pass of this gateway's scaler.
#[derive(Clone)]
pub(super) struct Seen {
    requested: u32,
    ready: u32,
    image: Option<Arc<str>>,
    spec: Arc<FunctionSpec>,
    pub(super) decision: Decision,
    pub(super) decided: Instant,
    pub(super) scaled_by_others: bool,
    pub(super) refused: Option<String>,
    /// Whether retrying the refused scale request is futile.
    pub(super) is_denied: bool,
    /// Whether a requested replica is missing, or a pod is not ready.
    is_short: bool,
    is_serving: bool,
    pub(super) failure: Option<SeenFailure>,
}

/// A start failure observed since the function was last ready.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SeenFailure {
    pub(super) cause: StartFailure,
    /// Start of the failure, in Unix milliseconds.
    since: u64,
    /// Time at which the cause was first broken, in Unix milliseconds. Restarts in a crash loop do
    /// not reset it.
    broken_since: Option<u64>,
}

impl SeenFailure {
    pub(super) fn at(&self, now: u64) -> Failure<'_> {
        let lasts = Duration::from_millis(now.saturating_sub(self.since));
        Failure {
            cause: &self.cause,
            lasts,
        }
    }
}

impl FunctionRecord {
    pub(super) fn seen(&self) -> Option<&Seen> {
        self.seen.as_ref()
    }

    pub(super) fn steps(&self) -> Vec<ReplicaStep> {
        self.steps.iter().copied().collect()
    }

    pub(super) fn entries(&self) -> Vec<HistoryEntry> {
        self.entries.iter().rev().cloned().collect()
    }

    pub(super) fn cold_start(&self) -> Option<StartReceipt> {
        self.cold_start
    }

    /// Returns when the function entered its state (asleep, starting or up); `None` if before the
    /// first step.
    pub(super) fn unchanged_since(&self) -> Option<u64> {
        let condition = |step: &ReplicaStep| {
            (
                step.requested == 0 && step.ready == 0,
                step.ready >= step.requested,
            )
        };
        let now = condition(self.steps.back()?);
        let before = self.steps.iter().rposition(|step| condition(step) != now)?;
        Some(u64::from(self.steps.get(before + 1)?.at) * 1000)
    }

    /// Records the changes since the previous observation.
    pub(super) fn observe(
        &mut self,
        function: &Function,
        decision: &Decision,
        leads: bool,
        now: HistoryTime,
    ) {
        let before = self.seen.take();
        let (requested, ready) = (function.replicas_requested, function.replicas_ready());
        let same_start = before
            .as_ref()
            .filter(|before| before.ready == ready && (before.requested > 0) == (requested > 0));
        // A new image may be the repair.
        let same_start = same_start.filter(|before| before.image == function.image);
        let failure = same_start.and_then(|before| before.failure.clone());
        let is_starting = function
            .pods
            .iter()
            .any(|pod| !matches!(pod.state, PodState::Ready | PodState::Terminating));
        let mut seen = Seen {
            requested,
            ready,
            image: function.image.clone(),
            spec: Arc::clone(&function.spec),
            decision: decision.clone(),
            decided: now.at,
            scaled_by_others: before
                .as_ref()
                .is_some_and(|before| before.scaled_by_others),
            refused: None,
            is_denied: false,
            is_serving: function.is_serving,
            is_short: ready < requested || is_starting,
            failure,
        };
        if let Some(before) = before {
            self.follow_template(&before, function, now.millis);
            if requested != before.requested {
                let reason = before.reason_for(requested, decision, now.at);
                seen.scaled_by_others = reason.is_none() && leads;
                let details = match reason {
                    Some(reason) => Some(explain::because(&reason, &function.spec)),
                    None => leads.then(|| "by another client".to_owned()),
                };
                let text = format!("Scaled from {} to {requested}", before.requested);
                self.add(now.millis, HistoryKind::Scaled, text, details, 1);
            } else if decision.replicas != requested {
                // The scale request has not taken effect yet.
                (seen.refused, seen.is_denied) = (before.refused, before.is_denied);
            }
            if ready > before.ready {
                self.add(
                    now.millis,
                    HistoryKind::Replica,
                    "Replica ready".to_owned(),
                    None,
                    1,
                );
            } else if ready < before.ready && ready < requested {
                let is_replaced = function
                    .pods
                    .iter()
                    .any(|pod| pod.state == PodState::Terminating);
                let text = if is_replaced {
                    "Replica terminating"
                } else {
                    "Replica lost"
                };
                self.add(now.millis, HistoryKind::Replica, text.to_owned(), None, 1);
            }
        }
        self.step(now.millis, requested, ready, seen.is_failing());
        self.seen = Some(seen);
        self.follow_freezing(function, now.millis);
        self.import_cold_start(function);
    }

    /// Records that the cluster rejected a scale request.
    pub(super) fn refused(&mut self, error: &ScaleError) {
        if let Some(seen) = &mut self.seen {
            seen.refused = Some(truncated(error.to_string()));
            seen.is_denied = matches!(error, ScaleError::Denied(_));
        }
    }

    /// Records new 5xx responses. Called once a minute, so that a broken function does not flood
    /// its history.
    pub(super) fn count_errors(&mut self, function: &Function, now: u64) {
        let [.., errors] = function.live.stats.statuses.read();
        // A function that was removed and came back counts from zero.
        let new = errors
            .checked_sub(std::mem::replace(&mut self.errors, errors))
            .unwrap_or(errors);
        if new > 0 {
            let count = u32::try_from(new).unwrap_or(u32::MAX);
            self.add(
                now,
                HistoryKind::Errors,
                "Answered with 5xx".to_owned(),
                None,
                count,
            );
        }
    }

    /// Records changes of the function's queue; `queue` is `None` if it has none.
    pub(super) fn follow_queue(&mut self, queue: Option<&FunctionQueue>, now: u64) {
        let read = queue.map_or_else(SeenQueue::default, |queue| SeenQueue {
            summary: QueueSummary {
                pending: queue.pending(),
                dead: queue.dead,
                paused: queue.paused,
            },
            died: queue.totals.died,
        });
        let Some(before) = self.queue.replace(read) else {
            return;
        };
        if let Some(died) = read.died.checked_sub(before.died).filter(|died| *died > 0) {
            let count = u32::try_from(died).unwrap_or(u32::MAX);
            self.add(
                now,
                HistoryKind::Queue,
                "Queued request became a dead letter".to_owned(),
                None,
                count,
            );
        }
        if read.summary.paused != before.summary.paused {
            let text = if read.summary.paused {
                "Queue paused"
            } else {
                "Queue resumed"
            };
            self.add(now, HistoryKind::Queue, text.to_owned(), None, 1);
        }
    }

    /// Makes the next reading of the queue a baseline, which records no event.
    pub(super) fn forget_queue(&mut self) {
        self.queue = None;
    }

    pub(super) fn queue(&self) -> QueueSummary {
        self.queue.map(|queue| queue.summary).unwrap_or_default()
    }

    /// Prepends the history saved by a previous process.
    pub(super) fn continue_from(&mut self, previous: Self) {
        let Self {
            steps,
            entries,
            cold_start,
            ..
        } = previous;
        for (index, step) in steps.into_iter().enumerate() {
            self.steps.insert(index, step);
        }
        for (index, entry) in entries.into_iter().enumerate() {
            self.text_bytes += cost(&entry) - size_of::<HistoryEntry>();
            self.entries.insert(index, entry);
        }
        self.cold_start = self.cold_start.or(cold_start);
        // The first step of this process may duplicate the last saved one.
        self.steps =
            std::mem::take(&mut self.steps)
                .into_iter()
                .fold(VecDeque::new(), |mut steps, step| {
                    if steps
                        .back()
                        .is_none_or(|last: &ReplicaStep| !last.equals(step))
                    {
                        steps.push_back(step);
                    }
                    steps
                });
        self.enforce_limits();
    }

    /// Returns whether the function may need attention, as a cheap pre-check.
    pub(super) fn may_need_attention(&self) -> bool {
        let is_blocked =
            |seen: &Seen| matches!(seen.decision.reason, Reason::BlockedByDependency(_));
        let is_stuck = |seen: &Seen| {
            seen.is_short || seen.failure.is_some() || seen.refused.is_some() || is_blocked(seen)
        };
        self.seen
            .as_ref()
            .is_some_and(|seen| is_stuck(seen) || seen.decision.conflict.is_some())
            || self.queue().dead > 0
    }

    pub(super) fn is_reported(&self) -> bool {
        self.reported.is_some()
    }

    /// Sets the problem to report, and returns whether it is a new one.
    pub(super) fn set_reported(&mut self, concern: Option<Concern>) -> bool {
        std::mem::replace(&mut self.reported, concern) != concern && concern.is_some()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Imports the last cold start that a request has recorded.
    pub(super) fn import_cold_start(&mut self, function: &Function) {
        let Some(receipt) = function.live.start.last_receipt() else {
            return;
        };
        if self.cold_start == Some(receipt) {
            return;
        }
        let text = format!("Cold start of {}", seconds(receipt.waited.total()));
        let details = receipt.waited.parts().max_by_key(|(_, time)| *time);
        let details = details.map(|(part, time)| format!("{} until {part}", seconds(time)));
        self.add(receipt.at, HistoryKind::Start, text, details, 1);
        self.cold_start = Some(receipt);
    }

    /// Adds an entry, merging consecutive equal ones.
    pub(super) fn add(
        &mut self,
        at: u64,
        kind: HistoryKind,
        text: String,
        details: Option<String>,
        count: u32,
    ) {
        let (text, details) = (truncated(text), details.map(truncated));
        // Entries may arrive out of order.
        let index = self
            .entries
            .iter()
            .rposition(|entry| entry.at <= at)
            .map_or(0, |before| before + 1);
        let is_same =
            |last: &HistoryEntry| last.kind == kind && last.text == text && last.details == details;
        let is_recent = |last: &HistoryEntry| at.saturating_sub(last.at) <= MERGED_WITHIN_MS;
        let same = |last: &&mut HistoryEntry| is_same(last) && is_recent(last);
        if let Some(last) = index
            .checked_sub(1)
            .and_then(|last| self.entries.get_mut(last))
            .filter(same)
        {
            last.count = last.count.saturating_add(count);
            last.at = at;
            return;
        }
        self.text_bytes += text.len() + details.as_ref().map_or(0, String::len);
        self.entries.insert(
            index,
            HistoryEntry {
                at,
                first: at,
                count,
                kind,
                text,
                details,
            },
        );
        self.enforce_limits();
    }

    fn enforce_limits(&mut self) {
        while self.entries.len() > ENTRIES_MAX {
            self.drop_first_entry();
        }
        let surplus = self.steps.len().saturating_sub(STEPS_MAX);
        self.steps.drain(..surplus);
    }

    fn step(&mut self, at: u64, requested: u32, ready: u32, failing: bool) {
        let count = |replicas: u32| u16::try_from(replicas).unwrap_or(u16::MAX);
        let at = u32::try_from(at / 1000).unwrap_or(u32::MAX);
        let step = ReplicaStep {
            at,
            requested: count(requested),
            ready: count(ready),
            failing,
        };
        if self.steps.back().is_none_or(|last| !last.equals(step)) {
            self.steps.push_back(step);
            self.enforce_limits();
        }
    }

    /// Records the current reason why replicas do not start, at `now` in Unix milliseconds.
    pub(super) fn follow_failure(&mut self, cause: Option<StartFailure>, now: u64) {
        let Some(seen) = &mut self.seen else { return };
        let is_slow = |cause: &StartFailure| cause.severity == FailureSeverity::Slow;
        let previous = seen.failure.take();
        let mut entry = None;
        if let Some(cause) = cause {
            let previous = previous
                .as_ref()
                .filter(|previous| is_slow(&previous.cause) == is_slow(&cause));
            // Messages change with every attempt, and most starts are slow for a moment.
            let has_changed = previous.is_none_or(|previous| previous.cause.reason != cause.reason);
            let is_new = has_changed && !is_slow(&cause);
            self.reported
                .take_if(|concern| has_changed && *concern == Concern::StartFailure);
            let since = previous.map_or(now, |previous| previous.since);
            let broken_since = previous
                .and_then(|previous| previous.broken_since)
                .or(cause.is_broken().then_some(now));
            let failure = seen.failure.insert(SeenFailure {
                cause,
                since,
                broken_since,
            });
            entry = is_new.then(|| explain::capitalized(&failure.at(now).describe()));
        }
        let (requested, ready, is_failing) = (seen.requested, seen.ready, seen.is_failing());
        self.step(now, requested, ready, is_failing);
        if let Some(text) = entry {
            self.add(now, HistoryKind::Replica, text, None, 1);
        }
    }

    /// Returns whether calls should fail instead of waiting, at `now` in Unix milliseconds.
    pub(super) fn is_broken(&self, now: u64) -> bool {
        let failure = self
            .seen
            .as_ref()
            .filter(|seen| !seen.is_serving)
            .and_then(|seen| seen.failure.as_ref());
        let since = failure
            .filter(|failure| failure.cause.is_broken())
            .and_then(|failure| failure.broken_since);
        since.is_some_and(|since| {
            Duration::from_millis(now.saturating_sub(since)) >= explain::ATTENTION_AFTER
        })
    }

    /// Records why pods cannot be frozen, since the agent's report ends with the pod.
    fn follow_freezing(&mut self, function: &Function, now: u64) {
        let obstacle = function
            .spec
            .freeze_for
            .and_then(|_| function.frozen_pods().why_not().map(str::to_owned));
        if obstacle.is_some() && obstacle != self.freeze_obstacle {
            self.add(
                now,
                HistoryKind::Replica,
                "Not frozen".to_owned(),
                obstacle.clone(),
                1,
            );
        }
        self.freeze_obstacle = obstacle;
    }

    fn follow_template(&mut self, before: &Seen, function: &Function, now: u64) {
        if let (Some(from), Some(to)) = (&before.image, &function.image)
            && from != to
        {
            self.add(
                now,
                HistoryKind::Template,
                "Image changed".to_owned(),
                Some(format!("from {from} to {to}")),
                1,
            );
        }
        if !Arc::ptr_eq(&before.spec, &function.spec) && before.spec != function.spec {
            let details = changes(&before.spec, &function.spec);
            let details = (!details.is_empty()).then(|| details.join(", "));
            self.add(
                now,
                HistoryKind::Template,
                "Annotations changed".to_owned(),
                details,
                1,
            );
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.entries.len() * size_of::<HistoryEntry>()
            + self.text_bytes
            + self.steps.len() * size_of::<ReplicaStep>()
    }

    /// Returns the timestamp in Unix milliseconds and the size in bytes of each entry and step.
    pub(super) fn costs(&self) -> impl Iterator<Item = (u64, usize)> {
        let entries = self.entries.iter().map(|entry| (entry.at, cost(entry)));
        let steps = self
            .steps
            .iter()
            .map(|step| (u64::from(step.at) * 1000, size_of::<ReplicaStep>()));
        entries.chain(steps)
    }

    /// Removes entries and steps up to `at`, except the last step, which is still current.
    pub(super) fn forget_until(&mut self, at: u64) {
        while self.entries.front().is_some_and(|entry| entry.at <= at) {
            self.drop_first_entry();
        }
        while self.steps.len() > 1
            && self
                .steps
                .front()
                .is_some_and(|step| u64::from(step.at) * 1000 <= at)
        {
            self.steps.pop_front();
        }
    }

    fn drop_first_entry(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.text_bytes -= cost(&entry) - size_of::<HistoryEntry>();
        }
    }
}

impl ReplicaStep {
    /// Compares two steps, ignoring their timestamps.
    fn equals(self, other: Self) -> bool {
        Self {
            at: other.at,
            ..self
        } == other
    }
}

impl Seen {
    fn is_failing(&self) -> bool {
        self.failure
            .as_ref()
            .is_some_and(|failure| failure.cause.severity > FailureSeverity::Slow)
    }

    /// Returns the reason for scaling to `to` replicas, or `None` if no decision explains it.
    fn reason_for(&self, to: u32, next: &Decision, now: Instant) -> Option<Reason> {
        if self.decision.replicas == to {
            return Some(self.decision.reason.clone());
        }
        // Another gateway may have decided a moment before this one.
        let is_awaited =
            next.replicas == to && next.needed_for.is_some() && next.reason != Reason::RecentStart;
        if self.requested == 0 && is_awaited {
            return Some(next.reason.clone());
        }
        let age = now.saturating_duration_since(self.decided);
        let is_over = self
            .decision
            .needed_for
            .is_some_and(|left| left <= age + TIMER_SKEW);
        (is_over
            && to
                == self
                    .decision
                    .scheduled_min
                    .unwrap_or(self.spec.replicas_min))
        .then_some(Reason::Idle)
    }
}

/// Describes changes to the most commonly edited annotations.
fn changes(from: &FunctionSpec, to: &FunctionSpec) -> Vec<String> {
    let secs = |time: Duration| time.as_secs().to_string();
    let read = |spec: &FunctionSpec| {
        [
            ("ReplicasMin", spec.replicas_min.to_string()),
            ("ReplicasAtStart", spec.replicas_at_start.to_string()),
            ("TimeoutSecondBeforeSetReplicasMin", secs(spec.idle_timeout)),
            (
                "DefaultVisibility",
                spec.default_visibility.as_str().to_owned(),
            ),
        ]
    };
    let pairs = read(from)
        .into_iter()
        .zip(read(to))
        .filter(|(from, to)| from != to);
    pairs
        .map(|((name, from), (_, to))| format!("{name} from {from} to {to}"))
        .collect()
}

fn cost(entry: &HistoryEntry) -> usize {
    size_of::<HistoryEntry>() + entry.text.len() + entry.details.as_ref().map_or(0, String::len)
}

fn seconds(time: Duration) -> String {
    match time.as_secs_f64() {
        secs if secs < 1.0 => format!("{:.0} ms", secs * 1000.0),
        secs => format!("{secs:.1} s"),
    }
}

fn truncated(mut text: String) -> String {
    if text.len() > TEXT_MAX {
        text.truncate(text.floor_char_boundary(TEXT_MAX));
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests;
