//! Distinguishes an uninstall, which detaches the programs, from a restart or an upgrade, which
//! must not. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::api_server::objects::AgentWatch;

/// Wait after SIGTERM for watch events that are still in transit.
const EVENT_WAIT: Duration = Duration::from_secs(1);
/// Wait after SIGTERM for the rest of an uninstall that may have begun; half of the default
/// termination grace period.
const UNINSTALL_WAIT: Duration = Duration::from_secs(15);

/// UIDs of the agents' DaemonSet, ServiceAccount and namespace; `None` after a deletion. An object
/// that was never seen does not count as deleted.
#[derive(Default)]
pub(crate) struct AgentObjects(BTreeMap<AgentWatch, Option<Arc<str>>>);

impl AgentObjects {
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

    fn is_deleted(&self, kind: AgentWatch) -> bool {
        self.0.get(&kind).is_some_and(Option::is_none)
    }

    pub(crate) fn is_uninstalled(&self) -> bool {
        if self.is_deleted(AgentWatch::Namespace) {
            return true;
        }

        // Either one alone may be deleted in order to be created again.
        self.is_deleted(AgentWatch::DaemonSet) && self.is_deleted(AgentWatch::ServiceAccount)
    }

    /// Returns whether an agent that received SIGTERM `elapsed` ago knows enough to exit.
    pub(crate) fn may_exit(&self, elapsed: Duration) -> bool {
        let wait = if self.is_any_deleted() {
            UNINSTALL_WAIT
        } else {
            EVENT_WAIT
        };
        self.is_uninstalled() || elapsed >= wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api_server::objects::AgentWatch::{DaemonSet, Namespace, ServiceAccount};

    #[derive(PartialEq)]
    enum Cause {
        Restart,
        Undecided,
        Uninstall,
    }

    #[track_caller]
    fn check(deleted: &[(AgentWatch, &str)], expected: Cause) {
        let mut objects = AgentObjects::default();
        assert!(!objects.is_uninstalled());

        for kind in [DaemonSet, ServiceAccount, Namespace] {
            objects.put(kind, "new".into());
        }
        for (kind, uid) in deleted {
            objects.remove(*kind, uid);
        }

        assert_eq!(objects.is_uninstalled(), expected == Cause::Uninstall);
        assert_eq!(objects.may_exit(EVENT_WAIT), expected != Cause::Undecided);
        assert!(objects.may_exit(UNINSTALL_WAIT));
    }

    #[test]
    fn only_a_complete_deletion_is_an_uninstall() {
        use Cause::{Restart, Undecided, Uninstall};

        check(&[], Restart);
        check(&[(DaemonSet, "new")], Undecided);
        check(&[(ServiceAccount, "new")], Undecided);
        check(&[(DaemonSet, "old"), (ServiceAccount, "old")], Restart);
        check(&[(DaemonSet, "new"), (ServiceAccount, "new")], Uninstall);
        check(&[(Namespace, "new")], Uninstall);
    }
}
