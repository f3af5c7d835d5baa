//! Notices when a function has a new release, which refills its retry budget.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::workload::Rollout;

/// The facts by which one release of a function differs from the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReleaseFacts {
    pub(super) image: Option<Arc<str>>,
    pub(super) rollout: Rollout,
    pub(super) edits: u64,
}

/// The last known facts of the functions that have a queue.
#[derive(Default)]
pub(super) struct ReleaseTracker {
    known: BTreeMap<FunctionId, ReleaseFacts>,
}

impl ReleaseTracker {
    /// Records the facts of a function. Returns whether a release has completed since the last call.
    pub(super) fn observe(&mut self, id: &FunctionId, facts: ReleaseFacts) -> bool {
        let Some(known) = self.known.get_mut(id) else {
            self.known.insert(id.clone(), facts);
            return false;
        };

        let is_new =
            known.rollout.is_open() || facts.image != known.image || facts.edits != known.edits;
        let is_released = is_new && !facts.rollout.is_open();
        *known = facts;
        is_released
    }

    pub(super) fn forget(&mut self, id: &FunctionId) {
        self.known.remove(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_in_local_mode_is_a_release() {
        let id = FunctionId::new("demo", "f");
        let mut tracker = ReleaseTracker::default();

        for (edits, expected) in [(0, false), (1, true), (1, false)] {
            let facts = ReleaseFacts {
                image: None,
                rollout: Rollout::Dormant,
                edits,
            };
            assert_eq!(tracker.observe(&id, facts), expected, "{edits}");
        }
    }

    #[test]
    fn a_release_counts_once_when_it_is_complete() {
        let id = FunctionId::new("demo", "f");
        let mut tracker = ReleaseTracker::default();

        for (image, rollout, expected) in [
            ("v1", Rollout::Dormant, false),
            ("v1", Rollout::Complete, false),
            ("v1", Rollout::Unfinished, false),
            ("v1", Rollout::Complete, true),
            ("v1", Rollout::Complete, false),
            ("v2", Rollout::Failed, false),
            ("v3", Rollout::Complete, true),
            ("v4", Rollout::Complete, true),
        ] {
            let image = Some(image.into());
            let facts = ReleaseFacts {
                image,
                rollout,
                edits: 0,
            };
            assert_eq!(tracker.observe(&id, facts.clone()), expected, "{facts:?}");
        }
    }
}
