//! Attempts: their start on a peer, and what follows their end.

use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::id::RequestId;
use slimfaas_model::queue::delivery;

use super::{Queue, Txn, index};
use crate::state::queue::call::{CallOutcome, CallResponse};
use crate::state::queue::command::{Assignment, PodSuccessor, Reply, StateEffect};
use crate::state::queue::function::FunctionQueue;
use crate::state::queue::request::{
    AttemptEnd, AttemptKind, AttemptRecord, PeerRun, QueuedRequest, ReportedOutcome, RequestPhase,
};
use crate::state::queue::retry::{self, ACCEPTED, NextAction};
use crate::state::tables::{Result, StateTable, Tables, pair};

/// Peers enforce the timeout of an attempt themselves, after up to 130 seconds in which they fetch
/// its body and wait for a slot. If none has reported an end this long after the timeout, the
/// attempt was lost. The attempts of a peer that is gone end earlier.
pub(super) const LEASE_GRACE_MS: u64 = 180_000;

/// Attempts that one command ends with their pod, so that no log entry takes long to apply.
const ENDED_WITH_POD_MAX: u32 = 256;

impl Queue {
    /// Assigns a request that is in no phase to the peer `by`, with a lease for the attempt.
    pub(super) fn start_attempt(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
        by: PeerRun,
    ) -> Result<()> {
        // `attempts` identifies the attempt and only grows; `tries` counts against the retry
        // policy.
        queued.attempts += 1;
        queued.tries += 1;
        if queued.attempt_kind == AttemptKind::First {
            queued.attempt_kind = AttemptKind::Paid;
        }

        self.meta.last_assigned = by.node;
        let started_ms = self.meta.clock_ms;
        // A delayed request counts as enqueued at its start time.
        let enqueued_ms = self.start_ms(queued);
        let queue = self.function_mut(queued.function)?;
        queue.record_start(started_ms);

        let timeout_ms = queue.policy.timeout_ms;
        let uses_retry = queued.attempt_kind != AttemptKind::Released;
        txn.effects.push(StateEffect::Assigned(Assignment {
            to: by,
            id,
            attempt: queued.attempts,
            try_number: queued.tries,
            is_last_try: uses_retry && retry::is_last(&queue.policy, queued.tries),
            function: queue.id.clone(),
            client: queued.client,
            timeout_ms,
            enqueued_ms,
            receivers: queued.receivers(),
        }));

        // The lease outlasts the attempt, so that the peer has time to report a timeout itself.
        let lease_end_ms = (started_ms + LEASE_GRACE_MS).saturating_add(timeout_ms);
        let phase = RequestPhase::Running { by, started_ms };
        self.enter_phase(txn, id, queued, phase, Some(lease_end_ms))
    }

    pub(super) fn complete(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        attempt: u32,
        end: AttemptEnd,
        response: Option<&CallResponse>,
    ) -> Result<Reply> {
        let Some(queued) = super::queued_request(txn.tables, id)? else {
            return Ok(Reply::Stale);
        };

        let is_running = matches!(queued.phase, RequestPhase::Running { .. });
        let is_current_attempt = is_running && queued.attempts == attempt;
        if !is_current_attempt || end.is_decided_by_state() {
            return Ok(Reply::Stale);
        }

        self.end_attempt(txn, id, queued, end, response)?;
        Ok(Reply::Done)
    }

    /// Applies a function's completion report, which may overtake the 202 of its own attempt, or
    /// arrive after the attempt timed out.
    pub(super) fn apply_report(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        report: ReportedOutcome,
    ) -> Result<Reply> {
        let Some(mut queued) = super::queued_request(txn.tables, id)? else {
            return Ok(Reply::Stale);
        };
        if matches!(report, ReportedOutcome::FailureOf(attempt) if attempt != queued.attempts) {
            return Ok(Reply::Stale);
        }
        let is_final = is_final_success(&queued, report);

        match (queued.phase, &mut queued.extras) {
            (RequestPhase::Running { .. }, Some(extras)) => {
                extras.early_report = extras.early_report.max(Some(report));
                txn.put_request(id, &queued)?;
            }
            (RequestPhase::Running { .. } | RequestPhase::Accepted { .. }, _) => {
                txn.revoke_attempt(id, &queued);
                self.end_attempt(txn, id, queued, report.into(), None)?;
            }
            // A late success saves the next attempt or the replay. A late failure changes nothing.
            _ if is_final => {
                cov_mark::hit!(late_success_spares_an_attempt);
                let function = queued.function;
                self.leave_phase(txn, &mut queued)?;
                self.delete_result(txn, id)?;
                self.succeed(txn, id, queued, None)?;
                self.dispatch(txn, function)?;
            }
            _ => return Ok(Reply::Stale),
        }
        Ok(Reply::Done)
    }

    /// Fails the attempts that await a report from a pod instance that has ended. Those that started
    /// after its end await the report of its `successor` instead.
    pub(super) fn end_attempts_of_pod(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        function: &FunctionId,
        pod: u64,
        reason: &str,
        successor: Option<PodSuccessor>,
    ) -> Result<Reply> {
        let Some(function) = self.number_of(function) else {
            return Ok(Reply::Changed {
                count: 0,
                more: false,
            });
        };

        for count in 0..ENDED_WITH_POD_MAX {
            let first = index::first_under(txn.tables, StateTable::Accepted, &pair(function, pod))?;
            let Some((id, mut queued)) = first else {
                return Ok(Reply::Changed { count, more: false });
            };

            if let Some(successor) = successor
                && let Some((_, started_ms)) = queued.active_attempt()
                && started_ms >= successor.since_ms.saturating_add(self.meta.ahead_ms)
            {
                let phase = queued.phase;
                let report_due_ms = queued.timer_ms;
                self.leave_phase(txn, &mut queued)?;
                queued.accepted_by = Some(successor.pod);
                self.enter_phase(txn, id, &mut queued, phase, report_due_ms)?;
                continue;
            }

            txn.revoke_attempt(id, &queued);
            let end = AttemptEnd::PodEnded(reason.to_owned());
            self.end_attempt(txn, id, queued, end, None)?;
        }
        Ok(Reply::Changed {
            count: ENDED_WITH_POD_MAX,
            more: true,
        })
    }

    /// Ends a detached request for good.
    fn succeed(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        mut queued: QueuedRequest,
        response: Option<&CallResponse>,
    ) -> Result<()> {
        let queue = self.function_mut(queued.function)?;
        queue.totals.succeeded += 1;
        queue.budget.record_success();
        self.end_request(txn, id, &mut queued, CallOutcome::Succeeded, response)?;

        // A result that is newer than the callback is that of a replay.
        if let Some(call) = queued.carries().map(|response| response.of_call)
            && let Some(result) = super::result(txn.tables, call)?
            && result.entry.order < queued.order
        {
            self.mark_read(txn, call)?;
        }
        self.succeeded.push((id, queued));
        Ok(())
    }

    /// Handles the outcome of a request's current attempt: records it, moves the request to its
    /// next phase, and fills the function's free slots. `response` is the function's response, if
    /// it was kept for a result or a callback.
    pub(super) fn end_attempt(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        mut queued: QueuedRequest,
        end: AttemptEnd,
        response: Option<&CallResponse>,
    ) -> Result<()> {
        let Some((by, started_ms)) = queued.active_attempt() else {
            return Ok(());
        };
        let got_accepted = end.status() == Some(ACCEPTED) && end != AttemptEnd::AcceptedAsSuccess;
        let (end, response) = match take_early_report(&mut queued, &end, got_accepted) {
            Some(report) => (report, None),
            None => (end, response),
        };

        let now_ms = self.meta.clock_ms;
        let function = queued.function;
        let status = end.status();
        self.leave_phase(txn, &mut queued)?;
        queued.accepted_by = match end {
            AttemptEnd::AcceptedBy(pod) => Some(pod),
            _ => None,
        };

        let queue = self.function_mut(function)?;
        let action = record_end(queue, &mut queued, &end, now_ms);
        // The timeout starts again for a report, because the attempt may have waited for a slot.
        let report_due_ms = now_ms.saturating_add(queue.policy.timeout_ms);

        // The history lists only attempts that were sent and have a final outcome, and the denial
        // that ends a request.
        let is_finished = action != NextAction::AwaitReport;
        let was_sent = !end.is_given_back() && !end.is_unauthorized();
        if is_finished && (was_sent || action == NextAction::Dead) {
            queued.record_attempt(AttemptRecord {
                try_number: queued.tries,
                node: by.node,
                started_ms,
                ended_ms: now_ms,
                end,
            });
        }
        if is_finished && got_accepted {
            txn.revoke_attempt(id, &queued);
        }
        if was_sent
            && matches!(
                action,
                NextAction::Retry(_) | NextAction::ExcusedRetry(_) | NextAction::UncountedRetry(_)
            )
        {
            self.retry_causes.insert(function, status);
        }

        match action {
            NextAction::Done => self.succeed(txn, id, queued, response)?,
            NextAction::AwaitReport => {
                let phase = RequestPhase::Accepted { by, started_ms };
                self.enter_phase(txn, id, &mut queued, phase, Some(report_due_ms))?;
            }
            // A cancelled call is neither retried nor dead-lettered.
            _ if queued.is_cancelled() => {
                self.end_request(txn, id, &mut queued, CallOutcome::Cancelled, None)?;
            }
            NextAction::Retry(delay_ms) => self.schedule_retry(txn, id, &mut queued, delay_ms)?,
            NextAction::ExcusedRetry(delay_ms) | NextAction::UncountedRetry(delay_ms) => {
                queued.tries -= 1;
                self.schedule_retry(txn, id, &mut queued, delay_ms)?;
            }
            NextAction::Dead => self.dead_letter(txn, id, &mut queued, response)?,
        }
        self.dispatch(txn, function)
    }

    fn schedule_retry(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
        delay_ms: u64,
    ) -> Result<()> {
        if delay_ms == 0 {
            return self.make_ready(txn, id, queued);
        }

        let delay_ms = retry::with_jitter(delay_ms, id, queued.attempts);
        let due = self.meta.clock_ms.saturating_add(delay_ms);
        self.enter_phase(txn, id, queued, RequestPhase::Waiting, Some(due))
    }
}

/// Counts the end of an attempt for its request and its function, and decides what follows.
fn record_end(
    queue: &mut FunctionQueue,
    queued: &mut QueuedRequest,
    end: &AttemptEnd,
    now_ms: u64,
) -> NextAction {
    let is_lost = *end == AttemptEnd::PeerLost;
    queued.losses += u32::from(is_lost);
    if end.is_unauthorized() {
        queued.denials = queued.denials.saturating_add(1);
    } else if !end.is_given_back() {
        queued.denials = 0;
    }
    if queued.failures == 0 {
        queued.first_failure_ms = now_ms;
    }
    if let Some(status) = end.status() {
        queued.was_retryable = queue.policy.retry_statuses.contains(&status);
    }

    let action = retry::decide(&queue.policy, queued, end, now_ms);
    match action {
        // The target of a callback sends no completion report, so its 202 is final.
        NextAction::AwaitReport if queue.id.is_part(StoredPart::Callbacks) => {
            return NextAction::Done;
        }
        NextAction::Retry(_) | NextAction::ExcusedRetry(_) => {
            if queued.failures == 0 && queue.waiting + queue.postponed == 0 {
                queue.budget.record_pause();
            }
            let retries = queue.policy.retry_delays_ms.len() as u64;
            queue.budget.record_failure(now_ms, retries);
            queued.record_failure();
            queue.totals.failed_attempts += 1;
        }
        NextAction::Dead => queue.totals.failed_attempts += 1,
        NextAction::UncountedRetry(_) => queue.totals.failed_attempts += u64::from(is_lost),
        NextAction::Done | NextAction::AwaitReport => {}
    }
    action
}

/// Returns whether a report ends its call even if no attempt awaits it.
fn is_final_success(queued: &QueuedRequest, report: ReportedOutcome) -> bool {
    let is_durable = queued.extras.is_some();
    match report {
        ReportedOutcome::Failure | ReportedOutcome::FailureOf(_) => false,
        // Knowing the id of a durable call must not be enough to end it.
        ReportedOutcome::AnonymousSuccess => !is_durable || queued.is_report_overdue(),
        ReportedOutcome::Success => !is_durable || queued.attempts > 0,
    }
}

/// Removes the report that has arrived during an attempt, and returns it if it replaces `end`: any
/// report replaces a 202, and a final success replaces a failure.
fn take_early_report(
    queued: &mut QueuedRequest,
    end: &AttemptEnd,
    got_accepted: bool,
) -> Option<AttemptEnd> {
    let report = queued.extras.as_mut()?.early_report.take()?;
    let has_failed = !end.status().is_some_and(delivery::is_success);
    let replaces_failure = has_failed && is_final_success(queued, report);
    (got_accepted || replaces_failure).then(|| report.into())
}
