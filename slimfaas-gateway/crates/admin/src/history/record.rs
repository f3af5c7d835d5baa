//! The history of one function.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use slimfaas_api::history::{HistoryEntry, HistoryKind};
use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::scaling::workload::Rollout;
use slimfaas_model::spec::FunctionSpec;
use slimfaas_orchestrator::ScaleError;
use slimfaas_registry::decision::ReasonTerm;
use slimfaas_registry::pod::PodState;
use slimfaas_registry::view::Function;
use slimfaas_scaler::decide::{Decision, Reason};
use slimfaas_scaler::explain::{self, Concern, ExplainInput, Failure};
use slimfaas_store::state::queue::function::FunctionQueue;

use crate::merge::{ENTRIES_MAX, is_repetition};

const STEPS_MAX: usize = 256;

/// Maximum text length in bytes; messages from the cluster may be long.
const TEXT_MAX: usize = 300;

/// Time for which calls wait for a failed start that may recover: twice the kubelet's longest
/// backoff, and the default progress deadline of a Deployment.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);

/// Time after the start of one function in which it may still explain the crash of another, in
/// milliseconds. A container takes time to exit, and the kubelet to report that.
const CRASH_DELAY_MS: u64 = 30_000;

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

impl ReplicaStep {
    pub(crate) fn is_asleep(self) -> bool {
        self.requested == 0 && self.ready == 0
    }

    fn is_starting(self) -> bool {
        self.ready < self.requested
    }

    /// Returns whether both steps are asleep, both starting, or both up.
    fn has_same_state(self, other: Self) -> bool {
        self.is_asleep() == other.is_asleep() && self.is_starting() == other.is_starting()
    }

    /// Compares two steps, ignoring their timestamps.
    fn repeats(self, other: Self) -> bool {
        self.requested == other.requested
            && self.ready == other.ready
            && self.failing == other.failing
    }

    fn unix_ms(self) -> u64 {
        u64::from(self.at) * 1000
    }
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

/// The circumstances of one pass of the scaler.
#[derive(Clone, Copy)]
pub(super) struct ScalerPass {
    pub(super) unix_ms: u64,
    /// Whether this gateway is the scaling leader.
    pub(super) is_leader: bool,
}

/// The history of one function. Unless stated otherwise, times are Unix milliseconds.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct FunctionRecord {
    /// Replica changes, oldest first like the entries.
    steps: VecDeque<ReplicaStep>,
    entries: VecDeque<HistoryEntry>,
    /// Time of the last waking request that has an entry.
    #[serde(skip)]
    woken_at: u64,
    /// Time of the last decision with a reason other than a running timeout, such as an open request.
    #[serde(skip)]
    kept_up_at: u64,
    #[serde(skip)]
    observation: Option<ScalerObservation>,
    /// This gateway's latest scale request, until it is abandoned or the replicas change.
    #[serde(skip)]
    sent: Option<OwnScaling>,
    /// The latest request that was accepted. Others may follow it before the registry shows it.
    #[serde(skip)]
    accepted: Option<OwnScaling>,
    #[serde(skip)]
    queue: Option<QueueObservation>,
    /// Number of 5xx responses already recorded.
    #[serde(skip)]
    errors: u64,
    /// The last start failure in a sentence, until a replica is ready.
    #[serde(skip)]
    last_failure: Option<String>,
    /// The problem that was last reported, while it lasts.
    #[serde(skip)]
    reported: Option<Concern>,
    /// The current reason why pods cannot be frozen, which is already recorded.
    #[serde(skip)]
    freeze_blocker: Option<String>,
    /// The suspended CronJobs whose first missed run is already recorded.
    #[serde(skip)]
    skipped_cron_jobs: Vec<Arc<str>>,
}

/// A scale request of this gateway.
#[derive(Clone)]
struct OwnScaling {
    from: u32,
    to: u32,
    reason: Reason,
}

impl OwnScaling {
    /// Returns whether this request explains a change. A scale-down may remove only the idle pods.
    fn explains(&self, from: u32, to: u32) -> bool {
        self.from == from && (self.to == to || (self.to..self.from).contains(&to))
    }
}

/// Last observed state of the queue.
#[derive(Clone, Copy, Default)]
struct QueueObservation {
    postponed: u64,
    dead: u64,
    /// Total number of requests that became dead letters.
    dead_letters_total: u64,
}

/// State observed and decision made in the last pass of this gateway's scaler.
#[derive(Clone)]
pub(super) struct ScalerObservation {
    requested: u32,
    ready: u32,
    image: Option<Arc<str>>,
    spec: Arc<FunctionSpec>,
    pub(super) decision: Decision,
    pub(super) refusal: Option<ScaleRefusal>,
    /// Whether a requested replica is missing, or a pod is not ready.
    lacks_replicas: bool,
    is_serving: bool,
    rollout: Rollout,
    has_fallback: bool,
    /// Time at which a replica was last seen starting, in Unix milliseconds.
    pub(super) starting_at: Option<u64>,
    /// The latest `starting_at` of all other functions, if this one is in a crash loop.
    others_starting_at: Option<u64>,
    pub(super) failure: Option<ObservedFailure>,
}

/// A scale request that the orchestrator has rejected.
#[derive(Clone)]
pub(super) struct ScaleRefusal {
    pub(super) message: String,
    /// Whether a retry is futile.
    pub(super) is_denied: bool,
}

/// A start failure observed since the function was last ready.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ObservedFailure {
    pub(super) cause: StartFailure,
    /// Start of the failure, in Unix milliseconds.
    since: u64,
    /// Time at which the cause was first broken, in Unix milliseconds. Restarts in a crash loop do
    /// not reset it.
    broken_since: Option<u64>,
}

impl ObservedFailure {
    /// Starts a failure, or continues `previous` with a new cause.
    fn new(cause: StartFailure, previous: Option<&Self>, now: u64) -> Self {
        let mut broken_since = previous.and_then(|previous| previous.broken_since);
        if broken_since.is_none() && cause.is_broken() {
            broken_since = Some(now);
        }

        Self {
            cause,
            since: previous.map_or(now, |previous| previous.since),
            broken_since,
        }
    }

    fn at(&self, now: u64) -> Failure<'_> {
        let lasts = Duration::from_millis(now.saturating_sub(self.since));
        Failure {
            cause: &self.cause,
            lasts,
        }
    }
}

impl FunctionRecord {
    pub(super) fn observation(&self) -> Option<&ScalerObservation> {
        self.observation.as_ref()
    }

    pub(super) fn steps(&self) -> Vec<ReplicaStep> {
        self.steps.iter().copied().collect()
    }

    pub(super) fn entries(&self) -> Vec<HistoryEntry> {
        self.entries.iter().rev().cloned().collect()
    }

    pub(super) fn last_failure(&self) -> Option<&str> {
        self.last_failure.as_deref()
    }

    /// Returns the time since which only its inactivity timeout has kept the function up.
    pub(super) fn kept_up_at(&self) -> u64 {
        self.kept_up_at
    }

    /// Returns when the function entered its state (asleep, starting or up); `None` if before the
    /// first step.
    fn unchanged_since(&self) -> Option<u64> {
        let current = *self.steps.back()?;
        let last_different = self
            .steps
            .iter()
            .rposition(|step| !step.has_same_state(current))?;
        Some(self.steps.get(last_different + 1)?.unix_ms())
    }

    /// Adds what the history knows to the input of an explanation.
    pub(super) fn add_facts<'a>(&'a self, input: &mut ExplainInput<'a>) {
        if let Some(since) = self.unchanged_since() {
            input.unchanged_for = Some(Duration::from_millis(input.now.saturating_sub(since)));
        }

        input.last_failure = self.last_failure();

        let Some(last) = &self.observation else {
            return;
        };
        input.decision = Some(&last.decision);
        input.refused = last.refusal.as_ref().map(|refusal| &*refusal.message);
        input.failure = last.failure.as_ref().map(|failure| failure.at(input.now));
    }

    /// Records the changes since the previous observation.
    pub(super) fn observe(&mut self, function: &Function, decision: &Decision, pass: ScalerPass) {
        let now = pass.unix_ms;
        let mut current = ScalerObservation::new(function, decision);
        self.import_waking_request(function);

        if let Some(before) = self.observation.take() {
            current.inherit(&before);
            self.record_template_change(&before, function, now);
            if current.requested != before.requested {
                self.record_scaling(&before, &current, pass);
            }
            if let Some(text) = readiness_change(before.ready, function) {
                self.add(now, HistoryKind::Replica, text, None);
            }
        }

        let mut terms = decision.reasons.iter().map(|reason| reason.term);
        if terms.any(|term| !matches!(term, ReasonTerm::Left(_))) {
            self.kept_up_at = now;
        }
        if current.ready > 0 {
            self.last_failure = None;
        }
        self.push_step(current.step(now));
        self.observation = Some(current);
        self.record_freeze_blocker(function, now);
        self.record_skipped_runs(&function.workload.skipped_cron_jobs, now);
    }

    /// Records a change of the requested replicas, and its cause.
    fn record_scaling(
        &mut self,
        before: &ScalerObservation,
        current: &ScalerObservation,
        pass: ScalerPass,
    ) {
        // The pass that sees this change may already have sent the next request.
        let sent = self.sent.take_if(|sent| sent.from != current.requested);
        let own = [self.accepted.take(), sent]
            .into_iter()
            .flatten()
            .find(|own| own.explains(before.requested, current.requested));

        let own_reason = own.as_ref().map(|own| &own.reason);
        let details = match own_reason.or_else(|| before.reason_for(current)) {
            Some(reason) => Some(explain::because(reason, &current.spec)),
            // For a follower, an unexplained change may be the leader's.
            None if !pass.is_leader => None,
            // Any gateway wakes a function, and may do so before it reports the call.
            None if before.requested == 0 => Some("by another gateway or client".to_owned()),
            None => Some("by another client".to_owned()),
        };
        let text = format!("Scaled from {} to {}", before.requested, current.requested);
        self.add(pass.unix_ms, HistoryKind::Scaled, &text, details);
    }

    fn record_template_change(
        &mut self,
        before: &ScalerObservation,
        function: &Function,
        now: u64,
    ) {
        if let (Some(from), Some(to)) = (&before.image, &function.image)
            && from != to
        {
            let details = format!("from {from} to {to}");
            self.add(now, HistoryKind::Template, "Image changed", Some(details));
        }

        // Comparing the pointers first saves the deep comparison in most passes.
        if !Arc::ptr_eq(&before.spec, &function.spec) && before.spec != function.spec {
            let details = describe_changes(&before.spec, &function.spec);
            self.add(now, HistoryKind::Template, "Annotations changed", details);
        }
    }

    /// Records why pods cannot be frozen, since the agent's report ends with the pod.
    fn record_freeze_blocker(&mut self, function: &Function, now: u64) {
        let blocker = if function.spec.freeze_for.is_some() {
            function.frozen_pods().why_not().map(str::to_owned)
        } else {
            None
        };

        if blocker.is_some() && blocker != self.freeze_blocker {
            self.add(now, HistoryKind::Replica, "Not frozen", blocker.clone());
        }
        self.freeze_blocker = blocker;
    }

    /// Adds one entry for each suspension, so that a frequent CronJob does not flood the history.
    fn record_skipped_runs(&mut self, cron_jobs: &[Arc<str>], now: u64) {
        let recorded = std::mem::replace(&mut self.skipped_cron_jobs, cron_jobs.to_vec());
        for name in cron_jobs.iter().filter(|name| !recorded.contains(name)) {
            let text = format!("Skipping runs of the CronJob {name}");
            self.add(now, HistoryKind::Job, &text, None);
        }
    }

    /// Keeps the reason for a scale request, since the decision may change before the replicas do.
    pub(super) fn record_request(&mut self, from: u32, to: u32, reason: &Reason) {
        let reason = reason.clone();
        self.sent = Some(OwnScaling { from, to, reason });
    }

    /// Like [`Self::record_request`], for a request that the orchestrator has accepted.
    pub(super) fn record_acceptance(&mut self, from: u32, to: u32, reason: &Reason) {
        let reason = reason.clone();
        self.accepted = Some(OwnScaling { from, to, reason });
    }

    /// Forgets the latest request, so that it explains no later change by another client.
    pub(super) fn forget_request(&mut self) {
        self.sent = None;
    }

    /// Records that the orchestrator rejected a scale request.
    pub(super) fn refused(&mut self, error: &ScaleError) {
        if let Some(observation) = &mut self.observation {
            observation.refusal = Some(ScaleRefusal {
                message: truncated(&error.to_string()),
                is_denied: matches!(error, ScaleError::Denied(_)),
            });
        }
    }

    /// Records new 5xx responses. Called once a minute, so that a broken function does not flood
    /// its history.
    pub(super) fn count_errors(&mut self, function: &Function, now: u64) {
        let [.., errors] = function.live.stats.statuses.read();
        // A function that was removed and came back counts from zero.
        let new_errors = errors.checked_sub(self.errors).unwrap_or(errors);
        self.errors = errors;

        if new_errors > 0 {
            self.add_repeated(now, HistoryKind::Errors, "Answered with 5xx", new_errors);
        }
    }

    /// Records changes of the function's queue; `queue` is `None` if it has none.
    pub(super) fn observe_queue(&mut self, queue: Option<&FunctionQueue>, now: u64) {
        let current = queue.map(QueueObservation::of).unwrap_or_default();
        let before = self.queue.unwrap_or(current);
        self.queue = Some(current);

        if current.dead_letters_total > before.dead_letters_total {
            let text = "Queued request became a dead letter";
            self.add_repeated(
                now,
                HistoryKind::Queue,
                text,
                current.dead_letters_total - before.dead_letters_total,
            );
        }

        if current.postponed > 0 && before.postponed == 0 {
            let text = "Retries postponed, because queued requests keep failing";
            self.add_repeated(now, HistoryKind::Queue, text, 1);
        }
    }

    /// Makes the next reading of the queue a baseline, which records no event.
    pub(super) fn forget_queue(&mut self) {
        self.queue = None;
    }

    /// Prepends the history saved by a previous process.
    pub(super) fn continue_from(&mut self, previous: Self) {
        // `push_step` drops the first step of this process if it repeats the last saved one.
        let newer_steps = std::mem::take(&mut self.steps);
        for step in previous.steps.into_iter().chain(newer_steps) {
            self.push_step(step);
        }

        for entry in previous.entries.into_iter().rev() {
            self.entries.push_front(entry);
        }
        self.enforce_limits();
    }

    /// Replaces the steps of the time that a peer's steps cover. The peer was running while this
    /// gateway was not.
    pub(super) fn adopt_steps(&mut self, of_peer: &[ReplicaStep]) {
        let (Some(first), Some(last)) = (of_peer.first(), of_peer.last()) else {
            return;
        };

        let own = std::mem::take(&mut self.steps);
        let earlier = own.iter().filter(|step| step.at < first.at);
        let later = own.iter().filter(|step| step.at > last.at);
        for step in earlier.chain(of_peer).chain(later) {
            self.push_step(*step);
        }

        // The last step must have the counts that this gateway has observed last.
        if let Some(&present) = own.back() {
            let at = present.at.max(last.at);
            self.push_step(ReplicaStep { at, ..present });
        }
    }

    /// Returns whether the function may need attention or has a reported problem, as a cheap pre-check.
    pub(super) fn may_need_attention(&self) -> bool {
        let is_stuck = self
            .observation()
            .is_some_and(ScalerObservation::may_be_stuck);
        is_stuck || self.reported.is_some() || self.queue.is_some_and(|queue| queue.dead > 0)
    }

    /// Sets the problem to report, and returns whether it is a new one.
    pub(super) fn set_reported(&mut self, concern: Option<Concern>) -> bool {
        let is_new = concern.is_some() && concern != self.reported;
        self.reported = concern;
        is_new
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn import_waking_request(&mut self, function: &Function) {
        if let Some(request) = function.live.waking_request()
            && request.at != self.woken_at
        {
            self.woken_at = request.at;
            let details = Some(request.text().to_owned());
            self.add(
                request.at,
                HistoryKind::Scaled,
                "Woken by a request",
                details,
            );
        }
    }

    /// Adds an event that has occurred once.
    pub(super) fn add(&mut self, at: u64, kind: HistoryKind, text: &str, details: Option<String>) {
        self.insert(HistoryEntry {
            at,
            first: at,
            count: 1,
            kind,
            text: truncated(text),
            details: details.as_deref().map(truncated),
        });
    }

    /// Adds an event that has occurred `count` times.
    pub(super) fn add_repeated(&mut self, at: u64, kind: HistoryKind, text: &str, count: u64) {
        self.insert(HistoryEntry {
            at,
            first: at,
            count: u32::try_from(count).unwrap_or(u32::MAX),
            kind,
            text: truncated(text),
            details: None,
        });
    }

    /// Inserts an entry by its time, or merges it into an equal predecessor.
    fn insert(&mut self, entry: HistoryEntry) {
        // Entries may arrive out of order.
        let predecessor = self.entries.iter().rposition(|other| other.at <= entry.at);

        if let Some(index) = predecessor
            && is_repetition(&self.entries[index], &entry)
        {
            let merged = &mut self.entries[index];
            merged.count = merged.count.saturating_add(entry.count);
            merged.at = entry.at;
            return;
        }

        let position = predecessor.map_or(0, |index| index + 1);
        self.entries.insert(position, entry);
        self.enforce_limits();
    }

    fn enforce_limits(&mut self) {
        while self.entries.len() > ENTRIES_MAX {
            self.entries.pop_front();
        }
        let surplus = self.steps.len().saturating_sub(STEPS_MAX);
        self.steps.drain(..surplus);
    }

    /// Appends a step, unless it repeats the last one.
    fn push_step(&mut self, step: ReplicaStep) {
        if self.steps.back().is_none_or(|last| !step.repeats(*last)) {
            self.steps.push_back(step);
            self.enforce_limits();
        }
    }

    /// Records when any other function was last seen starting, in Unix milliseconds.
    pub(super) fn observe_other_starts(&mut self, latest: Option<u64>) {
        if let Some(observation) = &mut self.observation {
            observation.others_starting_at = latest;
        }
    }

    /// Records the current reason why replicas do not start.
    pub(super) fn observe_failure(&mut self, cause: Option<StartFailure>, now: u64) {
        let Some(mut observation) = self.observation.take() else {
            return;
        };

        if observation.lacks_replicas && !cause.as_ref().is_some_and(StartFailure::is_broken) {
            observation.starting_at = Some(now);
        }

        let previous = observation.failure.take();
        if let Some(cause) = cause {
            observation.failure = Some(self.record_failure(cause, previous, now));
        }

        self.push_step(observation.step(now));
        self.observation = Some(observation);
    }

    /// Returns the failure that follows `previous`, and adds an entry if its reason is new.
    fn record_failure(
        &mut self,
        cause: StartFailure,
        previous: Option<ObservedFailure>,
        now_ms: u64,
    ) -> ObservedFailure {
        // The wait for a node, a slow start and a failing one are timed separately, so a change
        // between them begins a new failure.
        let ongoing = previous.filter(|previous| timed_as(&previous.cause) == timed_as(&cause));
        let failure = ObservedFailure::new(cause, ongoing.as_ref(), now_ms);
        let text = truncated(&failure.at(now_ms).describe());
        // Each restart of a crashing pod begins as a slow start, which must not hide the crash.
        if self.last_failure.is_none() || failure.cause.severity > FailureSeverity::Slow {
            self.last_failure = Some(text.clone());
        }

        // Messages change with every attempt, so only reasons are compared.
        if ongoing.is_some_and(|previous| previous.cause.reason == failure.cause.reason) {
            return failure;
        }

        // Forget the report of the old reason, so that the new one is reported too.
        if matches!(
            self.reported,
            Some(Concern::SlowStart | Concern::StartFailure)
        ) {
            self.reported = None;
        }

        // A slow start gets no entry, because most starts are slow for a moment.
        if failure.cause.severity != FailureSeverity::Slow {
            self.add(
                now_ms,
                HistoryKind::Replica,
                &explain::capitalized(&text),
                None,
            );
        }
        failure
    }

    /// Tells the proxy whether the function's start has failed, and whether calls still wait.
    pub(super) fn publish_failure(&self, function: &Function, now: u64) {
        if self.has_failed_for(explain::ATTENTION_AFTER, now) {
            function.live.start.record_failure();
        }
        function.live.set_broken(self.is_broken(now));

        let failure = self.observation().and_then(|last| last.failure.as_ref());
        let awaits_node = failure.is_some_and(|failure| failure.at(now).awaits_node());
        function.live.start.set_awaits_node(awaits_node);
    }

    /// Returns whether calls should fail instead of waiting.
    fn is_broken(&self, now: u64) -> bool {
        let patience = if self
            .observation()
            .is_some_and(ScalerObservation::may_recover)
        {
            RECOVERY_TIMEOUT
        } else {
            explain::ATTENTION_AFTER
        };
        self.has_failed_for(patience, now)
    }

    fn has_failed_for(&self, time: Duration, now: u64) -> bool {
        let since = self.observation().and_then(ScalerObservation::broken_since);
        since.is_some_and(|since| Duration::from_millis(now.saturating_sub(since)) >= time)
    }

    pub(super) fn bytes(&self) -> usize {
        let entries: usize = self.entries.iter().map(entry_bytes).sum();
        entries + self.steps.len() * size_of::<ReplicaStep>()
    }

    /// Returns the timestamp in Unix milliseconds and the size in bytes of each entry and step.
    pub(super) fn costs(&self) -> impl Iterator<Item = (u64, usize)> {
        let entries = self
            .entries
            .iter()
            .map(|entry| (entry.at, entry_bytes(entry)));
        let steps = self
            .steps
            .iter()
            .map(|step| (step.unix_ms(), size_of::<ReplicaStep>()));
        entries.chain(steps)
    }

    /// Removes entries and steps up to `at`, except the last step, which is still current.
    pub(super) fn forget_until(&mut self, at: u64) {
        while self.entries.front().is_some_and(|entry| entry.at <= at) {
            self.entries.pop_front();
        }
        while self.steps.len() > 1 && self.steps[0].unix_ms() <= at {
            self.steps.pop_front();
        }
    }
}

impl QueueObservation {
    fn of(queue: &FunctionQueue) -> Self {
        Self {
            postponed: queue.postponed,
            dead: queue.dead,
            dead_letters_total: queue.totals.died,
        }
    }
}

impl ScalerObservation {
    fn new(function: &Function, decision: &Decision) -> Self {
        let requested = function.replicas_requested;
        let ready = function.replicas_up();
        let is_starting = function
            .pods
            .iter()
            .any(|pod| !matches!(pod.state, PodState::Ready | PodState::Terminating));

        Self {
            requested,
            ready,
            image: function.image.clone(),
            spec: Arc::clone(&function.spec),
            decision: decision.clone(),
            refusal: None,
            is_serving: function.is_serving,
            rollout: function.workload.rollout,
            has_fallback: function.workload.has_fallback,
            starting_at: None,
            others_starting_at: None,
            lacks_replicas: ready < requested || is_starting,
            failure: None,
        }
    }

    /// Takes over the findings of the previous observation that still apply.
    fn inherit(&mut self, before: &Self) {
        self.starting_at = before.starting_at;
        self.others_starting_at = before.others_starting_at;

        // A failure belongs to one start, and a new image may be the repair.
        let woke_or_stopped = (before.requested > 0) != (self.requested > 0);
        let is_same_start = !woke_or_stopped && before.ready == self.ready;
        if is_same_start && before.image == self.image {
            self.failure = before.failure.clone();
        }

        let is_scaling_pending =
            self.requested == before.requested && self.requested != self.decision.replicas;
        if is_scaling_pending {
            self.refusal = before.refusal.clone();
        }
    }

    fn step(&self, now: u64) -> ReplicaStep {
        ReplicaStep {
            at: u32::try_from(now / 1000).unwrap_or(u32::MAX),
            requested: u16::try_from(self.requested).unwrap_or(u16::MAX),
            ready: u16::try_from(self.ready).unwrap_or(u16::MAX),
            failing: self.is_failing(),
        }
    }

    fn may_be_stuck(&self) -> bool {
        self.lacks_replicas
            || self.failure.is_some()
            || self.refusal.is_some()
            || self.decision.conflict.is_some()
            || matches!(self.decision.reason, Reason::BlockedByDependency(_))
    }

    /// Returns whether the failure may end without a repair. A template that has been ready may
    /// crash while any other function starts, and a failed release is followed by its fallback.
    pub(super) fn may_recover(&self) -> bool {
        let Some(failure) = &self.failure else {
            return false;
        };
        if self.has_fallback {
            return self.requested > 0;
        }

        self.rollout == Rollout::Complete
            && failure.cause.severity == FailureSeverity::CrashLoop
            && self
                .others_starting_at
                .is_some_and(|at| at + CRASH_DELAY_MS >= failure.since)
    }

    /// Returns since when the function neither serves nor can start.
    fn broken_since(&self) -> Option<u64> {
        let failure = self.failure.as_ref()?;
        if self.is_serving || !failure.cause.is_broken() {
            return None;
        }
        failure.broken_since
    }

    fn is_failing(&self) -> bool {
        self.failure
            .as_ref()
            .is_some_and(|failure| failure.cause.severity > FailureSeverity::Slow)
    }

    /// Returns the reason for the replicas of `current`, or `None` if no decision explains them.
    fn reason_for<'a>(&'a self, current: &'a Self) -> Option<&'a Reason> {
        if self.decision.replicas == current.requested {
            return Some(&self.decision.reason);
        }

        // Another gateway may have woken the function a moment before this one decided to. In a
        // burst, this one already wants more replicas.
        let next = &current.decision;
        let is_in_demand = next.is_needed && next.reason != Reason::RecentStart;
        if self.requested == 0 && next.replicas >= current.requested && is_in_demand {
            return Some(&next.reason);
        }
        None
    }
}

fn timed_as(cause: &StartFailure) -> FailureSeverity {
    cause.severity.min(FailureSeverity::Delayed)
}

/// Describes a change of the ready replicas, unless a scale-down explains it.
fn readiness_change(ready_before: u32, function: &Function) -> Option<&'static str> {
    let ready = function.replicas_up();
    if ready > ready_before {
        return Some("Replica ready");
    }
    if ready == ready_before || ready >= function.replicas_requested {
        return None;
    }

    let is_replaced = function
        .pods
        .iter()
        .any(|pod| pod.state == PodState::Terminating);
    if is_replaced {
        Some("Replica terminating")
    } else {
        Some("Replica lost")
    }
}

/// Describes changes to the most commonly edited annotations.
fn describe_changes(from: &FunctionSpec, to: &FunctionSpec) -> Option<String> {
    let mut changes = Vec::new();
    for ((name, old), (_, new)) in std::iter::zip(common_annotations(from), common_annotations(to))
    {
        if old != new {
            changes.push(format!("{name} from {old} to {new}"));
        }
    }

    if changes.is_empty() {
        return None;
    }
    Some(changes.join(", "))
}

fn common_annotations(spec: &FunctionSpec) -> [(&'static str, String); 4] {
    let idle_secs = spec.idle_timeout.as_secs();
    let visibility = spec.default_visibility.as_str();
    [
        ("ReplicasMin", spec.replicas_min.to_string()),
        ("ReplicasAtStart", spec.replicas_at_start.to_string()),
        ("TimeoutSecondBeforeSetReplicasMin", idle_secs.to_string()),
        ("DefaultVisibility", visibility.to_owned()),
    ]
}

fn entry_bytes(entry: &HistoryEntry) -> usize {
    size_of::<HistoryEntry>() + entry.text.len() + entry.details.as_ref().map_or(0, String::len)
}

fn truncated(text: &str) -> String {
    if text.len() <= TEXT_MAX {
        return text.to_owned();
    }
    format!("{}…", &text[..text.floor_char_boundary(TEXT_MAX)])
}

#[cfg(test)]
mod tests;
