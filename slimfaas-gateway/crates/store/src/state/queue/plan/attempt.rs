//! Attempts: their start on a peer, and what follows their end.

use slimfaas_model::function::StoredPart;
use slimfaas_model::id::RequestId;

use super::room::SuccessAction;
use super::{Queue, Txn};
use crate::state::queue::call::{CallOutcome, CallResponse};
use crate::state::queue::command::{Assignment, Reply, StateEffect};
use crate::state::queue::flow::FlowId;
use crate::state::queue::function::FunctionQueue;
use crate::state::queue::request::{
    AttemptEnd, AttemptKind, AttemptRecord, PeerRun, QueuedRequest, RequestPhase,
};
use crate::state::queue::retry::{self, ACCEPTED, AttemptCounts, NextAction};
use crate::state::tables::{Result, Tables};

/// Peers enforce the timeout of an attempt themselves, after up to 130 seconds in which they fetch
/// its body and wait for a slot. If none has reported an end this long after the timeout, the
/// attempt was lost. The attempts of a peer that is gone end earlier.
pub(super) const LEASE_GRACE_MS: u64 = 180_000;

/// Tokens that a success adds to the retry budget. With more, the few successes of a function that
/// mostly fails would pay for the last retries of the other calls.
const TOKENS_PER_SUCCESS: u64 = 1;

/// An attempt that is running, or awaits its completion report.
#[derive(Clone, Copy)]
struct ActiveAttempt {
    node: u64,
    started_ms: u64,
}

impl ActiveAttempt {
    fn in_phase(phase: RequestPhase) -> Option<Self> {
        match phase {
            RequestPhase::Running { by, started_ms } => Some(Self {
                node: by.node,
                started_ms,
            }),
            RequestPhase::Accepted { node, started_ms } => Some(Self { node, started_ms }),
            _ => None,
        }
    }
}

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

        let started_ms = self.meta.clock_ms;
        let deadline_ms = started_ms.saturating_add(queued.policy.timeout_ms);
        // The lease outlasts the attempt, so that the peer has time to report a timeout itself.
        let lease_end_ms = deadline_ms.saturating_add(LEASE_GRACE_MS);
        let phase = RequestPhase::Running { by, started_ms };
        self.enter_phase(txn, id, queued, phase, Some(lease_end_ms))?;

        let queue = self.function_mut(queued.function)?;
        queue.rate_limit.record_start(started_ms);

        let function = queue.id.clone();
        let is_probe = queued.attempt_kind == AttemptKind::Probe;
        txn.effects.push(StateEffect::Assigned(Assignment {
            to: by,
            id,
            attempt: queued.attempts,
            try_number: queued.tries,
            is_last_try: retry::is_last(&queued.policy, queued.tries) && !is_probe,
            function,
            client: queued.client,
            timeout_ms: queued.policy.timeout_ms,
            // A delayed request counts as enqueued at its start time.
            enqueued_ms: self.start_ms(queued),
            receivers: queued.receivers(),
        }));
        Ok(())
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

        self.end_attempt(txn, id, queued, end, response)
    }

    /// Applies a function's completion report, which may overtake the 202 of its own attempt, or
    /// arrive after the attempt timed out.
    pub(super) fn apply_report(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        report: AttemptEnd,
    ) -> Result<Reply> {
        let Some(mut queued) = super::queued_request(txn.tables, id)? else {
            return Ok(Reply::Stale);
        };
        let succeeded = report == AttemptEnd::ReportedSuccess;

        match (queued.phase, &mut queued.extras) {
            // A durable call, which has extras, keeps the report until the function has answered
            // 202. Otherwise, knowing a call's id would be enough to end it.
            (RequestPhase::Running { .. }, Some(extras)) => {
                extras.early_report = Some(succeeded);
                txn.put_request(id, &queued)?;
                Ok(Reply::Done)
            }
            // A plain call's attempt ends at once, without waiting for the response.
            (RequestPhase::Running { .. }, None) => {
                cov_mark::hit!(callback_overtakes_its_attempt);
                txn.revoke_attempt(id, &queued);
                self.end_attempt(txn, id, queued, report, None)
            }
            (RequestPhase::Accepted { .. }, _) => self.end_attempt(txn, id, queued, report, None),
            // A late success saves the next attempt. A late failure changes nothing.
            (RequestPhase::Ready | RequestPhase::Waiting | RequestPhase::Postponed, _)
                if succeeded =>
            {
                self.apply_late_success(txn, id, queued)
            }
            _ => Ok(Reply::Stale),
        }
    }

    /// Ends a request whose success is reported between two attempts.
    fn apply_late_success(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        mut queued: QueuedRequest,
    ) -> Result<Reply> {
        // A durable call takes a report only after a 202. Between attempts, the evidence of a 202
        // is an attempt that timed out waiting for its report.
        let is_durable = queued.extras.is_some();
        let was_accepted = queued
            .history
            .iter()
            .any(|attempt| attempt.end == AttemptEnd::ReportTimedOut);
        if is_durable && !was_accepted {
            return Ok(Reply::Stale);
        }

        cov_mark::hit!(late_success_spares_an_attempt);
        self.function_mut(queued.function)?.totals.succeeded += 1;
        self.succeeded.push((id, queued.clone()));

        self.leave_phase(txn, &mut queued)?;
        self.end_request(txn, id, &mut queued, CallOutcome::Succeeded, None)?;
        self.dispatch(txn, queued.function)?;
        Ok(Reply::Done)
    }

    /// Handles the outcome of a request's current attempt: records it, moves the request to its
    /// next phase, and fills the function's free slots. `response` is the function's response, if
    /// it was kept for a result or a callback. Only a success can get [`Reply::Evicting`].
    pub(super) fn end_attempt(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        mut queued: QueuedRequest,
        end: AttemptEnd,
        response: Option<&CallResponse>,
    ) -> Result<Reply> {
        let Some(attempt) = ActiveAttempt::in_phase(queued.phase) else {
            return Ok(Reply::Stale);
        };

        // A function that responds with 202 reports the real outcome separately. If that report
        // arrived first, it replaces the 202 and its response. After any other outcome it is
        // dropped.
        let early_report = take_early_report(&mut queued);
        let (end, response) = match early_report {
            Some(report) if end == AttemptEnd::Status(ACCEPTED) => (report, None),
            _ => (end, response),
        };

        if end == AttemptEnd::PeerLost {
            queued.losses += 1;
        }
        if end.is_unauthorized() {
            queued.denials = queued.denials.saturating_add(1);
        } else if end != AttemptEnd::Returned {
            queued.denials = 0;
        }

        let now_ms = self.meta.clock_ms;
        let queue = self.function_mut(queued.function)?;
        let mut action = decide_next_action(queue, &queued, &end, now_ms);
        if action == NextAction::Done && queued.receivers() > 0 {
            match self.admit_response(txn, &queued, response)? {
                SuccessAction::End => {}
                SuccessAction::Repeat => action = NextAction::UncountedRetry(0),
                SuccessAction::ContinueEviction => return Ok(Reply::Evicting),
            }
        }

        self.leave_phase(txn, &mut queued)?;
        count_outcome(self.function_mut(queued.function)?, action, &end);
        self.update_budget(txn, &mut queued, action)?;

        // The history lists only attempts that were sent and have a final outcome, and the denial
        // that ends a request.
        let is_finished = action != NextAction::AwaitReport;
        let was_sent = end != AttemptEnd::Returned && !end.is_unauthorized();
        if is_finished && (was_sent || action == NextAction::Dead) {
            queued.record_attempt(AttemptRecord {
                try_number: queued.tries,
                node: attempt.node,
                started_ms: attempt.started_ms,
                ended_ms: now_ms,
                end,
            });
        }

        let flow_id = FlowId::of(&queued);
        self.apply_next_action(txn, id, queued, attempt, action, response)?;

        // The room that was reserved for this attempt's response may let the next call start.
        self.change_flow(txn.tables, flow_id, |flow| flow.awaits_room = false)?;
        self.dispatch(txn, flow_id.function)?;
        Ok(Reply::Done)
    }

    /// Lets the retry budget of a request's flow learn from the end of its attempt.
    fn update_budget(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        queued: &mut QueuedRequest,
        action: NextAction,
    ) -> Result<()> {
        let now_ms = self.meta.clock_ms;
        let retries = queued.policy.retry_delays_ms.len() as u64;
        let flow_id = FlowId::of(queued);
        let flow = self.flows.get_mut(txn.tables, flow_id)?;

        match action {
            NextAction::Done => {
                flow.budget
                    .record_success(TOKENS_PER_SUCCESS, flow.postponed);
                self.release_postponed(txn, flow_id)?;
            }
            NextAction::Retry(_) | NextAction::ExcusedRetry(_) => {
                if flow.failing == 0 && queued.failures == 0 {
                    flow.budget.record_pause();
                }
                flow.budget.record_failure(now_ms, retries);
                queued.record_failure(now_ms);
            }
            NextAction::AwaitReport | NextAction::UncountedRetry(_) | NextAction::Dead => {}
        }
        Ok(())
    }

    /// Moves a request that has left the phase of `attempt` to its next phase, or ends it.
    fn apply_next_action(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        mut queued: QueuedRequest,
        attempt: ActiveAttempt,
        action: NextAction,
        response: Option<&CallResponse>,
    ) -> Result<()> {
        match action {
            NextAction::Done => {
                self.end_request(txn, id, &mut queued, CallOutcome::Succeeded, response)?;
                self.succeeded.push((id, queued));
                Ok(())
            }
            NextAction::AwaitReport => {
                // The timeout starts again, because the attempt may have waited for a slot.
                let deadline_ms = self.meta.clock_ms.saturating_add(queued.policy.timeout_ms);
                let ActiveAttempt { node, started_ms } = attempt;
                let phase = RequestPhase::Accepted { node, started_ms };
                self.enter_phase(txn, id, &mut queued, phase, Some(deadline_ms))
            }
            // A cancelled call is neither retried nor dead-lettered.
            _ if queued.is_cancelled() => {
                self.end_request(txn, id, &mut queued, CallOutcome::Cancelled, None)
            }
            NextAction::Retry(delay_ms) => self.schedule_retry(txn, id, &mut queued, delay_ms),
            NextAction::ExcusedRetry(delay_ms) | NextAction::UncountedRetry(delay_ms) => {
                queued.tries -= 1;
                self.schedule_retry(txn, id, &mut queued, delay_ms)
            }
            NextAction::Dead => self.dead_letter(txn, id, &mut queued, response),
        }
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

/// Decides by the retry policy what follows an attempt.
fn decide_next_action(
    queue: &FunctionQueue,
    queued: &QueuedRequest,
    end: &AttemptEnd,
    now_ms: u64,
) -> NextAction {
    let counts = AttemptCounts {
        tries: queued.tries,
        losses: queued.losses,
        denials: queued.denials,
        earlier_failures: queued.failures,
        is_excused: retry::is_excused(queued, end, now_ms),
    };
    match retry::decide(&queued.policy, counts, end) {
        // The target of a callback sends no completion report, so its 202 is final.
        NextAction::AwaitReport if queue.id.is_part(StoredPart::Callbacks) => NextAction::Done,
        action => action,
    }
}

/// Adds the outcome of an attempt to the totals of its function.
fn count_outcome(queue: &mut FunctionQueue, action: NextAction, end: &AttemptEnd) {
    match action {
        NextAction::Done => queue.totals.succeeded += 1,
        NextAction::Retry(_) | NextAction::ExcusedRetry(_) | NextAction::Dead => {
            queue.totals.failed_attempts += 1;
        }
        NextAction::UncountedRetry(_) if *end == AttemptEnd::PeerLost => {
            queue.totals.failed_attempts += 1;
        }
        // An attempt that was returned unsent, or still awaits its report, has not failed.
        NextAction::UncountedRetry(_) | NextAction::AwaitReport => {}
    }
}

/// Returns the end of an attempt for the `succeeded` field of a completion report.
pub(super) fn reported_end(succeeded: bool) -> AttemptEnd {
    if succeeded {
        AttemptEnd::ReportedSuccess
    } else {
        AttemptEnd::ReportedFailure
    }
}

/// Removes the completion report that has overtaken the current attempt, if any.
fn take_early_report(queued: &mut QueuedRequest) -> Option<AttemptEnd> {
    let extras = queued.extras.as_mut()?;
    extras.early_report.take().map(reported_end)
}
