//! Converts the history into the API's models, for its route and the status stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_api::history::{ColdStartTimings, StepRow};
use slimfaas_api::report::UnreadNamespace;
use slimfaas_api::status::PhaseTiming;
use slimfaas_orchestrator::Orchestrator;
use slimfaas_registry::listing::Excess;
use slimfaas_registry::start::StartReceipt;
use slimfaas_registry::view::View;

use super::record::ReplicaStep;

/// Maximum age of the steps shown, in seconds.
const WINDOW_SECS: u64 = 60 * 60;

/// Returns the steps of the last hour, oldest first, starting with the one in effect an hour ago.
pub(crate) fn last_hour(steps: &[ReplicaStep], now_ms: u64) -> Vec<StepRow> {
    let mut rows = Vec::new();
    for step in steps.iter().rev() {
        let age_secs = (now_ms / 1000).saturating_sub(step.at.into());
        let failing = u8::from(step.failing);
        rows.push((
            age_secs.min(WINDOW_SECS),
            step.requested,
            step.ready,
            failing,
        ));

        if age_secs >= WINDOW_SECS {
            break;
        }
    }

    rows.reverse();
    rows
}

pub(crate) fn cold_start_timings(receipt: StartReceipt) -> ColdStartTimings {
    let phases = receipt.waited.parts().map(|(name, time)| PhaseTiming {
        name: name.to_owned(),
        milliseconds: fractional_millis(time),
    });

    ColdStartTimings {
        at: receipt.at,
        milliseconds: fractional_millis(receipt.waited.total()),
        gateway_milliseconds: fractional_millis(receipt.waited.own()),
        parts: phases.collect(),
    }
}

/// Converts to milliseconds with microsecond precision.
pub(super) fn fractional_millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}

/// Returns the namespaces that have no function because they exceed a limit. In any other, the
/// functions show the cause themselves.
pub(crate) fn unread_namespaces(
    view: &View,
    orchestrator: &dyn Orchestrator,
) -> Vec<UnreadNamespace> {
    let mut excesses = BTreeMap::new();
    for (namespace, object) in orchestrator.oversized_objects() {
        excesses.insert(namespace, Excess::ObjectSize(object));
    }
    for namespace in view.listing().unlisted() {
        if let Some(excess) = view.listing().excess(namespace) {
            excesses.insert(Arc::clone(namespace), excess);
        }
    }

    excesses
        .into_iter()
        .filter(|(namespace, _)| view.functions_in(namespace).is_empty())
        .map(|(namespace, excess)| UnreadNamespace {
            name: namespace.to_string(),
            reason: excess.to_string(),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(at: u32, ready: u16) -> ReplicaStep {
        ReplicaStep {
            at,
            requested: 1,
            ready,
            failing: ready == 0,
        }
    }

    #[test]
    fn includes_the_step_in_effect_an_hour_ago() {
        let steps = [step(1000, 1), step(2000, 0), step(9000, 1)];

        assert_eq!(
            last_hour(&steps, 10_000_000),
            [(3600, 1, 0, 1), (1000, 1, 1, 0)]
        );
        assert_eq!(last_hour(&steps[2..], 10_000_000), [(1000, 1, 1, 0)]);
        assert_eq!(last_hour(&[], 10_000_000), []);
    }
}
