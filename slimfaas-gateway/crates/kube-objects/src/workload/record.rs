//! The annotation in which gateways keep what must outlast them: a workload's replicas from before
//! its sleep, and its last pod template that is known to start. Pure.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::rollout::TemplateHash;

/// Annotation of a workload, whose value is a [`WorkloadRecord`] as JSON.
pub const RECORD: &str = "slimfaas.io/record";

/// Annotation of the gateways' own workload, with which they put nothing to sleep.
pub const UNINSTALLING: &str = "slimfaas.io/uninstalling";

/// Maximum length of the annotation, which the workload's owner can edit.
const RECORD_BYTES_MAX: usize = 1024;

/// The content of the annotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadRecord {
    /// Namespace of the gateways that are responsible for restoring the workload.
    pub gateway: String,
    /// The workload's generation when the record was written.
    pub generation: Option<i64>,
    /// The last template whose pods were ready, or else the first one that a gateway saw.
    pub template: TemplateHash,
    /// The sleep that a gateway has begun, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sleep: Option<SleepRecord>,
}

/// A scale-down for sleep, which is recorded before it is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SleepRecord {
    /// The replicas from before the sleep.
    pub from: u32,
    /// The sleep lasts while the workload has at most these replicas.
    pub to: u32,
    /// Time of the scale-down, in Unix seconds.
    pub since: i64,
}

impl WorkloadRecord {
    /// Reads the record among a workload's annotations. An invalid one counts as absent.
    pub fn of(annotations: &BTreeMap<String, String>) -> Option<Self> {
        let text = annotations.get(RECORD)?;
        if text.len() > RECORD_BYTES_MAX {
            return None;
        }

        // Kubernetes would reject more replicas for ever, which would fail an uninstallation.
        let record: Self = serde_json::from_str(text).ok()?;
        if record
            .sleep
            .is_some_and(|sleep| i32::try_from(sleep.from).is_err())
        {
            return None;
        }
        Some(record)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(replicas: u32) -> Option<WorkloadRecord> {
        let sleep = json!({"from": replicas, "to": 0, "since": 0});
        let record = json!({"gateway": "slimfaas", "template": 1, "sleep": sleep});
        WorkloadRecord::of(&[(RECORD.to_owned(), record.to_string())].into())
    }

    #[test]
    fn a_record_of_impossible_replicas_is_ignored() {
        assert!(read(3).is_some());
        assert!(read(1 << 31).is_none());
    }
}
