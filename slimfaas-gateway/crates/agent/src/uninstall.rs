//! Distinguishes an uninstall, which detaches the programs, from a restart or an upgrade, which
//! must not. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_kubernetes::node::objects::AgentWatch;

/// Wait after SIGTERM for watch events that are still in transit.
const EVENT_WAIT: Duration = Duration::from_secs(1);
/// Wait after SIGTERM for the rest of an uninstall that may have begun; half of the default
/// termination grace period.
const UNINSTALL_WAIT: Duration = Duration::from_secs(15);

/// UIDs of the agents' DaemonSet, ServiceAccount and namespace; `None` after a deletion. An object
/// that was never seen does not count as deleted.
#[derive(Default)]
pub(crate) struct OwnObjects(BTreeMap<AgentWatch, Option<Arc<str>>>);

impl OwnObjects {
    pub(crate) fn put(&mut self, kind: AgentWatch, uid: Arc<str>) {
        self.0.insert(kind, Some(uid));
    }

    /// Records a deletion, unless the object was replaced already.
    pub(crate) fn remove(&mut self, kind: AgentWatch, uid: &str) {
        if self.uid(kind) == Some(uid) {
            self.0.insert(kind, None);
        }
    }

    pub(crate) fn uid(&self, kind: AgentWatch) -> Option<&str> {
        self.0.get(&kind)?.as_deref()
    }

    pub(crate) fn is_any_deleted(&self) -> bool {
        self.0.values().any(Option::is_none)
    }

    pub(crate) fn is_uninstalled(&self) -> bool {
        let is_deleted = |kind| self.0.get(&kind).is_some_and(Option::is_none);
        is_deleted(AgentWatch::Namespace)
            || (is_deleted(AgentWatch::DaemonSet) && is_deleted(AgentWatch::ServiceAccount))
    }

    /// Returns whether an agent that received SIGTERM `elapsed` ago knows enough to exit.
    pub(crate) fn may_exit(&self, elapsed: Duration) -> bool {
        self.is_uninstalled()
            || elapsed
                >= if self.is_any_deleted() {
                    UNINSTALL_WAIT
                } else {
                    EVENT_WAIT
                }
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_kubernetes::node::objects::AgentWatch::{DaemonSet, Namespace, ServiceAccount};

    use super::*;

    #[test]
    fn only_a_complete_removal_is_an_uninstall() {
        let check = |deleted: &[(AgentWatch, &str)], expected: (bool, bool)| {
            let mut own = OwnObjects::default();
            assert!(!own.is_uninstalled());
            [DaemonSet, ServiceAccount, Namespace]
                .into_iter()
                .for_each(|kind| own.put(kind, "new".into()));
            deleted
                .iter()
                .for_each(|(kind, uid)| own.remove(*kind, uid));
            assert_eq!(
                (own.is_uninstalled(), own.may_exit(EVENT_WAIT)),
                expected,
                "{deleted:?}"
            );
            assert!(own.may_exit(UNINSTALL_WAIT));
        };
        check(&[], (false, true));
        check(&[(DaemonSet, "new")], (false, false));
        check(&[(ServiceAccount, "new")], (false, false));
        check(
            &[(DaemonSet, "old"), (ServiceAccount, "old")],
            (false, true),
        );
        check(&[(DaemonSet, "new"), (ServiceAccount, "new")], (true, true));
        check(&[(Namespace, "new")], (true, true));
    }
}
