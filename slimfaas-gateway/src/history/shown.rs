//! How history is shown: the JSON that the API and the status stream share.

use std::time::Duration;

use serde::Serialize;
use slimfaas_table::start::StartReceipt;

use super::record::ReplicaStep;

/// Steps older than this are not shown.
const SHOWN: u64 = 60 * 60;

/// Seconds ago, requested, ready, and 1 if a replica cannot start.
pub(crate) type StepRow = (u64, u16, u16, u8);

/// The steps of the last hour, the oldest first. The first row is the step that held when the hour began.
pub(crate) fn last_hour(steps: &[ReplicaStep], now_ms: u64) -> Vec<StepRow> {
    let ago = |step: &ReplicaStep| (now_ms / 1000).saturating_sub(step.at.into());
    let first = steps.iter().rposition(|step| ago(step) >= SHOWN).unwrap_or(0);
    let row = |step: &ReplicaStep| (ago(step).min(SHOWN), step.requested, step.ready, u8::from(step.failing));
    steps[first..].iter().map(row).collect()
}

/// What a request waited for, part by part.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ColdStartView {
    at: u64,
    milliseconds: f64,
    /// The gateway's own share.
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
        let parts = waited.parts().map(|(name, time)| PartView { name, milliseconds: millis(time) });
        Self {
            at,
            milliseconds: millis(waited.total()),
            own_milliseconds: millis(waited.own()),
            parts: parts.collect(),
        }
    }
}

/// To the microsecond.
fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_the_last_hour_and_what_held_before() {
        let step = |at, ready| ReplicaStep { at, requested: 1, ready, failing: ready == 0 };
        let steps = [step(1000, 1), step(2000, 0), step(9000, 1)];
        assert_eq!(last_hour(&steps, 10_000_000), [(3600, 1, 0, 1), (1000, 1, 1, 0)]);
        assert_eq!(last_hour(&steps[2..], 10_000_000), [(1000, 1, 1, 0)]);
        assert_eq!(last_hour(&[], 10_000_000), []);
    }
}
