//! Allows one scale request per function at a time, and backs off after refusals.

use std::collections::BTreeMap;
use std::time::Duration;

use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::{self, Instant};
use tokio::task;

/// Retry interval after a refused scaling; doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// The latest scale request of each function.
#[derive(Default)]
pub(crate) struct ScaleAttempts(BTreeMap<FunctionId, ScaleAttempt>);

struct ScaleAttempt {
    to: u32,
    /// Number of consecutive refusals.
    failures: u32,
    state: AttemptState,
}

#[derive(PartialEq, Eq)]
enum AttemptState {
    Running(task::Id),
    Refused {
        retry_at: Instant,
    },
    /// The same request is not repeated for a while, whatever the registry shows.
    Settled {
        repeat_at: Instant,
    },
}

/// The action that follows from a decision.
pub(crate) enum ScaleStep {
    /// Nothing is to be done before the next event.
    Wait,
    WaitUntil(Instant),
    SendRequest,
}

impl ScaleAttempts {
    /// Returns when a request for `to` replicas may be sent.
    pub(crate) fn next_step(&self, function: &FunctionId, to: u32, now: Instant) -> ScaleStep {
        let Some(attempt) = self.0.get(function) else {
            return ScaleStep::SendRequest;
        };

        match attempt.state {
            AttemptState::Running(_) => ScaleStep::Wait,
            AttemptState::Refused { retry_at } if now < retry_at => ScaleStep::WaitUntil(retry_at),
            AttemptState::Settled { repeat_at } if attempt.to == to && now < repeat_at => {
                ScaleStep::WaitUntil(repeat_at)
            }
            AttemptState::Refused { .. } | AttemptState::Settled { .. } => ScaleStep::SendRequest,
        }
    }

    pub(crate) fn record_start(&mut self, function: &FunctionId, to: u32, task: task::Id) {
        let attempt = ScaleAttempt {
            to,
            failures: self.failures(function),
            state: AttemptState::Running(task),
        };
        self.0.insert(function.clone(), attempt);
    }

    /// Records a request that was accepted or superseded. A different request may follow at once,
    /// and the same one only after a pause.
    pub(crate) fn record_settled(&mut self, function: &FunctionId, to: u32) {
        let repeat_at = clock::now() + BACKOFF_MIN;
        let attempt = ScaleAttempt {
            to,
            failures: 0,
            state: AttemptState::Settled { repeat_at },
        };
        self.0.insert(function.clone(), attempt);
    }

    /// Records a failed request, and returns the time until its retry.
    pub(crate) fn record_refusal(&mut self, function: &FunctionId, to: u32) -> Duration {
        let failures = self.failures(function);
        let wait = BACKOFF_MIN
            .saturating_mul(2_u32.saturating_pow(failures))
            .min(BACKOFF_MAX);

        let retry_at = clock::now() + wait;
        let attempt = ScaleAttempt {
            to,
            failures: failures.saturating_add(1),
            state: AttemptState::Refused { retry_at },
        };
        self.0.insert(function.clone(), attempt);
        wait
    }

    /// Records that a function has the replicas that it needs.
    pub(crate) fn record_satisfied(&mut self, function: &FunctionId, now: Instant) {
        let Some(attempt) = self.0.get(function) else {
            return;
        };

        let is_over = match attempt.state {
            AttemptState::Running(_) => false,
            // A refused request is no longer wanted, so it must not delay the next one.
            AttemptState::Refused { .. } => true,
            AttemptState::Settled { repeat_at } => repeat_at <= now,
        };
        if is_over {
            self.0.remove(function);
        }
    }

    /// Forgets a removed function, unless its request is still running.
    pub(crate) fn forget(&mut self, function: &FunctionId) {
        let state = self.0.get(function).map(|attempt| &attempt.state);
        if !matches!(state, Some(AttemptState::Running(_))) {
            self.0.remove(function);
        }
    }

    /// Returns the function that a task scales, and the requested replicas.
    pub(crate) fn find_running(&self, task: task::Id) -> Option<(FunctionId, u32)> {
        let (function, attempt) = self
            .0
            .iter()
            .find(|(_, attempt)| attempt.state == AttemptState::Running(task))?;
        Some((function.clone(), attempt.to))
    }

    fn failures(&self, function: &FunctionId) -> u32 {
        self.0.get(function).map_or(0, |attempt| attempt.failures)
    }
}
