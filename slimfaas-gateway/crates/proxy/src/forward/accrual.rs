//! Counts the outcome of each attempt towards the [health](slimfaas_registry::health) of its
//! replica.

use http::StatusCode;
use slimfaas_registry::health::{EJECTING_FAILURES, limit_ejections};
use slimfaas_registry::view::Function;

use super::web::affinity::Placement;
use crate::context::warnings::SubjectWarnings;
use crate::rejection::Side;
use crate::upstream::offer::ForwardFailure;
use crate::upstream::slot::{CallAttempt, Slot};

thread_local! {
    static EJECTION_WARNINGS: SubjectWarnings = const { SubjectWarnings::new() };
}

/// The evidence that one attempt gives about its replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaOutcome {
    Served,
    /// The replica has sent a 5xx or a broken response, or none in time.
    Failed,
    /// The replica has accepted no connection.
    Refused,
    /// The caller or the gateway has ended the attempt.
    Unknown,
}

impl ReplicaOutcome {
    pub(crate) fn of_status(status: u16) -> Self {
        if status >= StatusCode::INTERNAL_SERVER_ERROR.as_u16() {
            Self::Failed
        } else {
            Self::Served
        }
    }

    pub(crate) fn of_failure<R>(failure: &ForwardFailure<R>) -> Self {
        match failure {
            ForwardFailure::Unsent(_) => Self::Refused,
            ForwardFailure::Final(rejection) if rejection.side() == Side::Function => Self::Failed,
            ForwardFailure::Final(_) | ForwardFailure::ClientGone => Self::Unknown,
        }
    }
}

/// Records the outcome of the attempt that holds `slot`. The request's next attempt, if it gets one,
/// prefers another replica.
pub(crate) fn record(
    function: &Function,
    placement: &mut Placement,
    slot: &Slot,
    outcome: ReplicaOutcome,
) {
    let endpoint = &slot.endpoint;
    placement.attempt = CallAttempt::Retry {
        after: Some(endpoint.id),
    };

    // Any pod of a Service may have answered.
    if placement.endpoint(slot).url.is_service {
        return;
    }

    let pool = function.endpoints.iter().map(|endpoint| &endpoint.health);
    match outcome {
        ReplicaOutcome::Served => endpoint.health.record_success(pool),
        ReplicaOutcome::Unknown => {}
        // A caller must not eject a replica of its choice.
        ReplicaOutcome::Failed if placement.is_bound() => {}
        ReplicaOutcome::Failed | ReplicaOutcome::Refused => {
            let is_newly_ejected = endpoint.health.record_failure();
            if !is_newly_ejected {
                return;
            }

            limit_ejections(pool);
            if endpoint.health.penalty().is_some() {
                report_ejection(function, &endpoint.pod);
            }
        }
    }
}

fn report_ejection(function: &Function, pod: &str) {
    function.live.stats.count_ejection();

    if EJECTION_WARNINGS.with(|warnings| warnings.is_due(&function.id)) {
        tracing::warn!(
            function = %function.id,
            pod,
            "ejected a replica after {EJECTING_FAILURES} failed calls in a row; it gets single \
             calls until one succeeds (check its log)"
        );
    }
}
