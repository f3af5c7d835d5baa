//! JSON views of the history, shared by the API and the status stream.

use std::time::Duration;

use serde::Serialize;
use slimfaas_registry::start::StartReceipt;

use super::record::ReplicaStep;

/// Maximum age of the steps shown, in seconds.
const WINDOW_SECS: u64 = 60 * 60;

/// A step as age in seconds, requested replicas, ready replicas, and 1 if a replica is failing to
/// start.
pub(crate) type StepRow = (u64, u16, u16, u8);

/// Returns the steps of the last hour, oldest first, starting with the one in effect an hour ago.
pub(crate) fn last_hour(steps: &[ReplicaStep], now_ms: u64) -> Vec<StepRow> {
    let ago = |step: &ReplicaStep| (now_ms / 1000).saturating_sub(step.at.into());
    let first = steps
        .iter()
        .rposition(|step| ago(step) >= WINDOW_SECS)
        .unwrap_or(0);
    let row = |step: &ReplicaStep| {
        (
            ago(step).min(WINDOW_SECS),
            step.requested,
            step.ready,
            u8::from(step.failing),
        )
    };
    steps[first..].iter().map(row).collect()
}

/// Duration of a cold start, broken down by phase.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ColdStartView {
    at: u64,
    milliseconds: f64,
    /// Time spent in the gateway itself, in milliseconds.
    own_milliseconds: f64,
    parts: Vec<PartView>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct PartView {
    name: &'static str,
    milliseconds: f64,
}

impl From<StartReceipt> for ColdStartView {
    fn from(StartReceipt { at, waited }: StartReceipt) -> Self {
        let parts = waited.parts().map(|(name, time)| PartView {
            name,
            milliseconds: millis(time),
        });
        Self {
            at,
            milliseconds: millis(waited.total()),
            own_milliseconds: millis(waited.own()),
            parts: parts.collect(),
        }
    }
}

/// Converts to milliseconds with microsecond precision.
fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn includes_the_step_in_effect_an_hour_ago() {
        let step = |at, ready| ReplicaStep {
            at,
            requested: 1,
            ready,
            failing: ready == 0,
        };
        let steps = [step(1000, 1), step(2000, 0), step(9000, 1)];
        assert_eq!(
            last_hour(&steps, 10_000_000),
            [(3600, 1, 0, 1), (1000, 1, 1, 0)]
        );
        assert_eq!(last_hour(&steps[2..], 10_000_000), [(1000, 1, 1, 0)]);
        assert_eq!(last_hour(&[], 10_000_000), []);
    }
}
