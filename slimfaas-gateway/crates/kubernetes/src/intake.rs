//! The one way by which the objects of tenants enter the gateway.
//!
//! Each object has a [`FactPurpose`] and a size. The `ledger` decides from these whether its facts
//! are kept, and charges them to their namespace. Nothing is remembered of a dropped object, since
//! their number has no bound. When a namespace opts in, or may be within its budget again, each
//! `filter` that has dropped something lists that namespace anew.

mod filter;
mod ledger;

use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt};
use kube::Api;
use kube::runtime::watcher;
use parking_lot::{Mutex, MutexGuard};
use slimfaas_kube_objects::collection::{ApiExt as _, Collection, WatchEvents};
use slimfaas_kube_objects::kinds::SleepKind;
use slimfaas_kube_objects::namespaces::NamespaceSelection;
use slimfaas_kube_objects::watches::backoff::{ListPermission, with_backoff};
use slimfaas_kube_objects::watches::{WatchNotice, Watchable};
use tokio::sync::{Notify, SetOnce};

use self::filter::{ObjectEvents, WatchFilter};
use self::ledger::{NamespaceLedger, RecordKey};

/// The reason for keeping the facts of an object. Only `Evaluation` needs a served namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FactPurpose {
    /// The object is an input of functions, groups or jobs.
    Evaluation,
    /// The object identifies a caller, or decides the way of its calls.
    Caller,
    /// The object is a NetworkPolicy, whose egress rules apply to the callers in its namespace.
    Egress,
    /// The reduced facts of a pod that has an address. They are never dropped, or a tenant could
    /// hide its pods behind a flood. The capacity of the nodes bounds their number.
    Address,
    /// The object is the ConfigMap of records, without which nothing can be restored.
    Records,
    /// The object is needed to undo a sleep.
    Restore,
    /// `Restore` while the object has this record, and otherwise `Evaluation`.
    RestoreIfRecorded(RecordKey),
}

impl FactPurpose {
    pub(crate) fn of_sleeper(kind: SleepKind, name: &str) -> Self {
        Self::RestoreIfRecorded(RecordKey::of(&kind.record_key(name)))
    }
}

/// The changes that a watch delivers. Most methods concern those with an object's facts.
pub(crate) trait Charged: Send + 'static {
    /// Whether an object beyond the decoder's bounds keeps the groups of its namespace up.
    const MUST_BE_READABLE: bool = true;

    fn purpose(&self) -> FactPurpose;

    /// Estimates the memory of the facts, and of all that is derived from them.
    fn bytes(&self) -> usize;

    /// Drops the facts that only an evaluation needs, and returns the purpose of the rest.
    fn reduce(&mut self) -> FactPurpose {
        self.purpose()
    }

    /// Returns whether this is the failure of a list without which a namespace can be served.
    fn is_tolerable_failure(&self) -> bool {
        false
    }
}

/// A change, with the namespace of its object if it has one.
pub(crate) struct TenantChange<C> {
    pub(crate) namespace: Option<Arc<str>>,
    pub(crate) change: C,
    /// A write has caused the change. Lists are no churn, since the gateway asks for them.
    pub(crate) is_churn: bool,
}

pub(crate) struct FactIntake {
    ledger: Mutex<NamespaceLedger>,
    ledger_changed: Arc<Notify>,
    /// Watches start once the served namespaces are known, or each would have to be listed twice.
    has_selection: SetOnce<()>,
}

impl FactIntake {
    /// Creates the intake with this `memory_limit` for objects, in bytes.
    pub(crate) fn new(selection: &NamespaceSelection, memory_limit: Option<u64>) -> Arc<Self> {
        let ledger_changed = Arc::default();
        let mut ledger =
            NamespaceLedger::new(&selection.own, memory_limit, Arc::clone(&ledger_changed));
        ledger.select(&selection.own);

        let intake = Self {
            ledger: Mutex::new(ledger),
            ledger_changed,
            has_selection: SetOnce::new(),
        };
        if !selection.is_cluster_wide() {
            intake.start_watches();
        }
        Arc::new(intake)
    }

    pub(crate) fn ledger(&self) -> MutexGuard<'_, NamespaceLedger> {
        self.ledger.lock()
    }

    /// Waits until the ledger's listing or the time of its next retry may have changed.
    pub(crate) async fn changed(&self) {
        self.ledger_changed.notified().await;
    }

    pub(crate) fn start_watches(&self) {
        // The Namespaces are listed again after each long outage.
        let _ = self.has_selection.set(());
    }

    /// Watches objects as a stream of changes. An object is reported as gone if it is deleted, is
    /// missing from a relist, or if `read` or the ledger no longer accepts it.
    pub(crate) fn follow<K: Watchable, C: Charged>(
        self: &Arc<Self>,
        api: Api<K>,
        config: watcher::Config,
        read: impl Fn(K) -> Option<C> + Clone + Send + 'static,
        notify: impl Fn(WatchNotice) -> C + Send + 'static,
    ) -> BoxStream<'static, C> {
        let watch = move |objects: Collection<K>| {
            with_backoff(objects.watch(config.clone()), ListPermission::Required)
        };
        self.follow_with(api, watch, read, notify)
            .map(|admitted| admitted.change)
            .boxed()
    }

    /// Like [`Self::follow`], for a caller that chooses how to `watch`, and needs the namespaces.
    pub(crate) fn follow_with<K: Watchable, C: Charged>(
        self: &Arc<Self>,
        api: Api<K>,
        watch: impl Fn(Collection<K>) -> WatchEvents<K> + Send + 'static,
        read: impl Fn(K) -> Option<C> + Clone + Send + 'static,
        notify: impl Fn(WatchNotice) -> C + Send + 'static,
    ) -> BoxStream<'static, TenantChange<C>> {
        let path = api.resource_url();
        let resource: Arc<str> = path.rsplit('/').next().unwrap_or(path).into();

        let open = move |namespace: Option<&str>| -> ObjectEvents<C> {
            let objects = match namespace {
                Some(namespace) => api.collection().within(namespace),
                None => api.collection(),
            };
            let read = read.clone();
            let resource = Arc::clone(&resource);
            watch(objects)
                .map(move |event| event.map(|event| filter::read_event(&resource, event, &read)))
                .boxed()
        };
        self.filter(WatchFilter::new(
            Arc::clone(self),
            Box::new(open),
            Box::new(notify),
        ))
    }

    fn filter<C: Charged>(
        self: &Arc<Self>,
        mut filter: WatchFilter<C>,
    ) -> BoxStream<'static, TenantChange<C>> {
        let intake = Arc::clone(self);
        let started = async move {
            intake.has_selection.wait().await;
            stream::poll_fn(move |context| filter.poll_change(context).map(Some))
        };
        stream::once(started).flatten().boxed()
    }
}

#[cfg(test)]
mod tests;
