//! The reconciler that grants the wishes of each namespace, and writes its status, on the leader.
//!
//! A namespace gets a `turn` after a change, and only one at a time. Its writes have a rate limit,
//! and then wait in one queue with those of the others, so no tenant delays another by more than
//! one write.

mod rate_limit;
mod turn;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, FuturesUnordered, StreamExt};
use slimfaas_kube_objects::watches::{self, WatchNotice};
use slimfaas_kube_objects::wishes::STATUS;
use slimfaas_orchestrator::WishHandler;
use slimfaas_platform::clock;
use tokio::time::MissedTickBehavior;

use self::rate_limit::WritePermits;
use self::turn::{NamespaceTurn, StatusWriter, StoredStatus};
pub(crate) use self::turn::{remove, store_hold};
use crate::state::KubeOrchestrator;

/// Time in which changes are collected for one turn.
const DEBOUNCE: Duration = Duration::from_secs(1);

enum StatusChange {
    Stored(StoredStatus),
    Notice(WatchNotice),
}

#[derive(Default)]
struct StatusReconciler {
    /// The stored statuses are known. RBAC may deny their list.
    is_listed: bool,
    stored: BTreeMap<Arc<str>, StoredStatus>,
    /// The namespaces whose status may be outdated. A follower keeps them for its election.
    changed: BTreeSet<Arc<str>>,
    /// The state of each namespace between its turns.
    idle: BTreeMap<Arc<str>, NamespaceTurn>,
    /// The namespaces that are taking a turn.
    running: BTreeSet<Arc<str>>,
    /// Registry generation up to which changes were collected.
    generation: u64,
}

pub(crate) async fn run(kube: &KubeOrchestrator, handler: &dyn WishHandler) -> ! {
    let writer = StatusWriter {
        kube,
        handler,
        permits: WritePermits::new(),
    };
    let mut changes = watch(kube);
    let mut reconciler = StatusReconciler::default();
    let mut running = FuturesUnordered::new();
    let mut timer = tokio::time::interval(DEBOUNCE);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        tokio::select! {
            biased;
            _ = timer.tick() => {
                reconciler.collect_changes(kube, handler);
                if kube.is_leader() {
                    running.extend(reconciler.due_turns().into_iter().map(|turn| writer.run(turn)));
                }
            }
            Some(turn) = running.next() => reconciler.finish(turn),
            Some(change) = changes.next() => reconciler.apply(kube, change),
        }
    }
}

fn watch(kube: &KubeOrchestrator) -> BoxStream<'static, StatusChange> {
    let gateway = kube.options.namespace.clone();
    watches::follow(
        watches::api(&kube.clients.background, &kube.namespaces.scope()),
        watches::config().fields(&format!("metadata.name={STATUS}")),
        move |object| StoredStatus::of(object, &gateway).map(StatusChange::Stored),
        StatusChange::Notice,
    )
}

impl StatusReconciler {
    fn apply(&mut self, kube: &KubeOrchestrator, change: StatusChange) {
        match change {
            StatusChange::Stored(status) => {
                self.changed.insert(Arc::clone(&status.namespace));
                self.stored.insert(Arc::clone(&status.namespace), status);
            }
            StatusChange::Notice(WatchNotice::Gone(uid)) => {
                let removed = self.stored.extract_if(.., |_, status| status.uid == uid);
                self.changed.extend(removed.map(|(namespace, _)| namespace));
            }
            StatusChange::Notice(WatchNotice::Listed) => self.is_listed = true,
            StatusChange::Notice(WatchNotice::Failed(error)) => {
                kube.report_watch_failure("configmaps", &error);
            }
        }
    }

    fn collect_changes(&mut self, kube: &KubeOrchestrator, handler: &dyn WishHandler) {
        self.changed.extend(handler.take_changed_namespaces());
        match kube.registry.changed_since(&mut self.generation) {
            Some(ids) => self.changed.extend(ids.into_iter().map(|id| id.namespace)),
            None => self.changed.extend(self.stored.keys().cloned()),
        }

        let now = clock::utc();
        for (namespace, status) in &self.stored {
            if status.is_own && status.needs_renewal(now) {
                self.changed.insert(Arc::clone(namespace));
            }
        }

        let mut index = kube.index_mut();
        self.changed.append(&mut index.wishes.changed);

        // A namespace that is not evaluable has no functions whose change would show that.
        let listing = index.namespaces.listing();
        let is_closed = |name: &str| listing.excess(name).is_some();
        self.changed
            .extend(listing.unlisted().filter(|name| is_closed(name)).cloned());

        let is_relevant = |name: &str| {
            self.stored.contains_key(name) || index.namespaces.serves(name) || is_closed(name)
        };
        self.changed.retain(|name| is_relevant(name));
        self.idle.retain(|name, _| is_relevant(name));
    }

    fn due_turns(&mut self) -> Vec<NamespaceTurn> {
        let mut due = Vec::new();
        for namespace in std::mem::take(&mut self.changed) {
            if self.is_listed && self.running.insert(Arc::clone(&namespace)) {
                let former = self.idle.remove(&namespace);
                let mut turn = former.unwrap_or_else(|| NamespaceTurn::new(&namespace));
                turn.stored = self.stored.get(&namespace).cloned();
                due.push(turn);
            } else {
                self.changed.insert(namespace);
            }
        }
        due
    }

    fn finish(&mut self, turn: NamespaceTurn) {
        if turn.needs_retry {
            self.changed.insert(Arc::clone(&turn.namespace));
        }
        self.running.remove(&turn.namespace);
        self.idle.insert(Arc::clone(&turn.namespace), turn);
    }
}
