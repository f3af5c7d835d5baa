//! Remembers the objects that the gateway has failed to stop, start or restore, so that a person
//! sees it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_kube_objects::object::Uid;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::{self, Instant};

/// Time after which a failure that has not recurred is forgotten. Each write is repeated at least
/// once a minute, for as long as it is wanted.
const LIFETIME: Duration = Duration::from_secs(150);

/// The last failure of each object.
#[derive(Default)]
pub(crate) struct FailedWrites(Mutex<BTreeMap<Uid, FailedWrite>>);

#[derive(Clone)]
pub(crate) struct FailedWrite {
    pub(crate) object: FunctionId,
    pub(crate) reporter: FailureReporter,
    at: Instant,
}

/// The component that puts a failure into the status.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum FailureReporter {
    /// The scaler has made the write, and gets its error.
    Scaler,
    /// The sleep reconciler publishes this sentence.
    Reconciler(Arc<str>),
}

impl FailedWrites {
    /// Records a failure, and returns whether it differs from the object's last one.
    pub(crate) fn note(&self, uid: &Uid, object: &FunctionId, reporter: FailureReporter) -> bool {
        let failure = FailedWrite {
            object: object.clone(),
            reporter: reporter.clone(),
            at: clock::now(),
        };
        let former = self.0.lock().insert(Uid::clone(uid), failure);
        former.is_none_or(|former| former.reporter != reporter)
    }

    pub(crate) fn clear(&self, uid: &Uid) {
        self.0.lock().remove(uid);
    }

    pub(crate) fn current(&self) -> BTreeMap<Uid, FailedWrite> {
        let mut failures = self.0.lock();
        failures.retain(|_, failure| failure.at.elapsed() < LIFETIME);
        failures.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failure_lasts_for_as_long_as_it_recurs() {
        let failures = FailedWrites::default();
        let note = || {
            failures.note(
                &"1".into(),
                &FunctionId::new("shop", "sync"),
                FailureReporter::Scaler,
            )
        };

        assert!(note());
        tokio::time::advance(LIFETIME / 2).await;
        assert!(!note());
        tokio::time::advance(LIFETIME / 2).await;
        assert_eq!(failures.current().len(), 1);

        tokio::time::advance(LIFETIME / 2).await;
        assert!(failures.current().is_empty());
    }
}
