//! The annotation that keeps gateways from putting restored workloads to sleep again. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use slimfaas_model::scaling::workload::Rollout;

/// The annotation of the gateways' StatefulSet that holds an [`UninstallMarker`] as JSON.
pub const UNINSTALLING: &str = "slimfaas.io/uninstalling";

/// The workloads that the gateways must leave alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UninstallMarker {
    /// All workloads, for as long as the annotation exists.
    All,
    /// Those of the namespaces in which an upgrade drops workloads, until it is rolled out.
    Upgrade {
        /// The StatefulSet's `metadata.generation` before the upgrade.
        generation: i64,
        /// The names of those namespaces.
        namespaces: BTreeSet<String>,
    },
}

/// The progress of the change for which the gateways were marked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MarkedChange {
    /// It has not reached their StatefulSet.
    Pending,
    /// Gateways from before the change may still run.
    RollingOut,
    /// The marker no longer applies.
    Complete,
}

impl UninstallMarker {
    /// Reads the annotation. An unknown value counts as [`Self::All`].
    pub fn of(annotations: &BTreeMap<String, String>) -> Option<Self> {
        let value = annotations.get(UNINSTALLING)?;
        Some(serde_json::from_str(value).unwrap_or(Self::All))
    }

    /// Returns the progress, given the StatefulSet's `present` generation and its `rollout`.
    pub fn progress(&self, present: Option<i64>, rollout: Option<Rollout>) -> MarkedChange {
        let Self::Upgrade { generation, .. } = self else {
            return MarkedChange::Pending;
        };
        match present.unwrap_or(0).saturating_sub(*generation) {
            0 => MarkedChange::Pending,
            1 if rollout != Some(Rollout::Complete) => MarkedChange::RollingOut,
            _ => MarkedChange::Complete,
        }
    }

    /// Returns whether the marker is about the workloads of a namespace.
    pub fn covers(&self, namespace: &str) -> bool {
        match self {
            Self::All => true,
            Self::Upgrade { namespaces, .. } => namespaces.contains(namespace),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::MarkedChange::{Complete, Pending, RollingOut};
    use super::*;

    fn marker(value: &str) -> UninstallMarker {
        UninstallMarker::of(&[(UNINSTALLING.to_owned(), value.to_owned())].into()).unwrap()
    }

    #[test]
    fn the_marker_of_an_upgrade_ends_with_its_rollout() {
        let marker = marker(r#"{"upgrade": {"generation": 4, "namespaces": ["shop"]}}"#);
        assert!(marker.covers("shop"));
        assert!(!marker.covers("billing"));

        for (generation, rollout, expected) in [
            (4, Some(Rollout::Complete), Pending),
            (5, None, RollingOut),
            (5, Some(Rollout::Unfinished), RollingOut),
            (5, Some(Rollout::Complete), Complete),
            (6, Some(Rollout::Unfinished), Complete),
            (1, Some(Rollout::Complete), Complete),
        ] {
            let found = marker.progress(Some(generation), rollout);
            assert_eq!(found, expected, "{generation} {rollout:?}");
        }
    }

    #[test]
    fn any_other_value_covers_everything_for_good() {
        assert!(marker("true").covers("shop"));
        assert_eq!(
            marker("true").progress(Some(9), Some(Rollout::Complete)),
            Pending
        );
    }
}
