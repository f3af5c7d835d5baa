//! Passes the objects of one watch through the ledger, and lists namespaces again at its request.
//!
//! The watch goes on during such a list, so that no other namespace waits. It has the last word on
//! each object, since it will report all later versions too.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::channel::mpsc;
use futures::stream::{BoxStream, StreamExt};
use kube::runtime::watcher::{self, Event};
use kube::{Resource, ResourceExt};
use slimfaas_kube_objects::bounds;
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::watches::WatchNotice;
use slimfaas_kube_objects::watches::backoff::is_unknown_kind;
use slimfaas_platform::clock;

use super::ledger::{FactCharge, FactSource, OversizedObject, WatchId, WatchRequest};
use super::{Charged, FactIntake, FactPurpose, TenantChange};
use crate::turns::{TIME_SLICE, with_cpu_time};

/// Memory for the entries that refer to an object, here and in the index, in bytes.
const ENTRY_BYTES: usize = 256;

pub(super) type ObjectEvents<C> = BoxStream<'static, watcher::Result<Event<WatchedObject<C>>>>;

/// Starts a watcher for one namespace, or for the watch's whole scope.
type OpenWatcher<C> = Box<dyn Fn(Option<&str>) -> ObjectEvents<C> + Send>;

/// One version of an object of any kind.
pub(super) struct WatchedObject<C> {
    namespace: Arc<str>,
    uid: Uid,
    oversized: Option<OversizedObject>,
    /// `None` if the object is irrelevant or deleted.
    facts: Option<C>,
}

impl<C> WatchedObject<C> {
    fn of<K: Resource>(resource: &str, object: K, read: impl Fn(K) -> Option<C>) -> Self {
        let metadata = object.meta();
        let oversized = bounds::is_outline(metadata).then(|| OversizedObject {
            name: format!("{resource}/{}", object.name_any()).into(),
            has_settings: bounds::has_settings(metadata),
        });

        Self {
            namespace: metadata.namespace.as_deref().unwrap_or_default().into(),
            uid: metadata.uid.as_deref().unwrap_or_default().into(),
            oversized,
            facts: read(object),
        }
    }
}

/// Reads the object of an event. `resource` is the plural name of its kind.
pub(super) fn read_event<K: Resource, C>(
    resource: &str,
    event: Event<K>,
    read: impl Fn(K) -> Option<C>,
) -> Event<WatchedObject<C>> {
    match event {
        Event::Init => Event::Init,
        Event::InitApply(object) => Event::InitApply(WatchedObject::of(resource, object, read)),
        Event::InitDone => Event::InitDone,
        Event::Apply(object) => Event::Apply(WatchedObject::of(resource, object, read)),
        Event::Delete(object) => Event::Delete(WatchedObject {
            oversized: None,
            ..WatchedObject::of(resource, object, |_| None)
        }),
    }
}

pub(super) struct WatchFilter<C> {
    intake: Arc<FactIntake>,
    id: WatchId,
    requests: mpsc::UnboundedReceiver<WatchRequest>,
    open: OpenWatcher<C>,
    wrap_notice: Box<dyn Fn(WatchNotice) -> C + Send>,
    events: ObjectEvents<C>,
    /// CPU time spent on the next of the `events`. A large object arrives over many polls.
    decoding_time: Duration,
    lists: BTreeMap<Arc<str>, NamespaceList<C>>,
    /// The objects that the consumer has, by namespace.
    kept: BTreeMap<Arc<str>, BTreeMap<Uid, FactCharge>>,
    /// The namespace of each kept object that the current relist has not shown yet.
    unseen: BTreeMap<Uid, Arc<str>>,
    output: VecDeque<TenantChange<C>>,
}

struct NamespaceList<C> {
    events: ObjectEvents<C>,
    /// The objects that the watch has reported since the list began.
    superseded: BTreeSet<Uid>,
}

impl<C: Charged> WatchFilter<C> {
    pub(super) fn new(
        intake: Arc<FactIntake>,
        open: OpenWatcher<C>,
        wrap_notice: Box<dyn Fn(WatchNotice) -> C + Send>,
    ) -> Self {
        let (id, requests) = intake.ledger().register();
        Self {
            intake,
            id,
            requests,
            events: open(None),
            open,
            wrap_notice,
            decoding_time: Duration::ZERO,
            lists: BTreeMap::new(),
            kept: BTreeMap::new(),
            unseen: BTreeMap::new(),
            output: VecDeque::new(),
        }
    }

    pub(super) fn poll_change(&mut self, context: &mut Context<'_>) -> Poll<TenantChange<C>> {
        let started_at = clock::now();
        loop {
            // The output comes first, so a list ends only after the consumer has its objects.
            if let Some(change) = self.output.pop_front() {
                return Poll::Ready(change);
            }
            self.output.shrink_to(4);

            // A flood of dropped objects has no output, and must not keep the thread either.
            if started_at.elapsed() >= TIME_SLICE {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }

            while let Poll::Ready(Some(request)) = self.requests.poll_next_unpin(context) {
                self.handle_request(request);
            }
            let has_listed = self.poll_lists(context);
            let (polled, cpu_time) = with_cpu_time(|| self.events.poll_next_unpin(context));
            self.decoding_time += cpu_time;
            match polled {
                Poll::Ready(Some(event)) => self.apply_watch_event(event),
                _ if has_listed || !self.output.is_empty() => {}
                _ => return Poll::Pending,
            }
        }
    }

    fn handle_request(&mut self, request: WatchRequest) {
        match request {
            WatchRequest::List(namespace) => {
                let list = NamespaceList {
                    events: (self.open)(Some(&namespace)),
                    superseded: BTreeSet::new(),
                };
                self.lists.insert(namespace, list);
            }
            WatchRequest::Evict(namespace) => {
                for (uid, charge) in self.kept.get(&namespace).cloned().unwrap_or_default() {
                    if !self
                        .intake
                        .ledger()
                        .accept_or_skip(self.id, &namespace, charge.purpose)
                    {
                        self.remove(&namespace, &uid);
                    }
                }
            }
        }
    }

    /// Applies at most one event of each list, and returns whether there was any.
    fn poll_lists(&mut self, context: &mut Context<'_>) -> bool {
        let mut events = Vec::new();
        for (namespace, list) in &mut self.lists {
            if let Poll::Ready(Some(event)) = list.events.poll_next_unpin(context) {
                events.push((Arc::clone(namespace), event));
            }
        }

        let has_events = !events.is_empty();
        for (namespace, event) in events {
            self.apply_list_event(&namespace, event);
        }
        has_events
    }

    fn apply_list_event(
        &mut self,
        namespace: &Arc<str>,
        event: watcher::Result<Event<WatchedObject<C>>>,
    ) {
        let Some(list) = self.lists.get_mut(namespace) else {
            return;
        };

        match event {
            Ok(Event::Init) => list.superseded.clear(),
            Ok(Event::InitApply(object)) => {
                if !list.superseded.contains(&object.uid) {
                    self.put(object);
                }
            }
            Err(error) if !is_unknown_kind(&error) => {
                tracing::warn!(%namespace, %error, "failed to list a namespace; will retry");
                if (self.wrap_notice)(WatchNotice::Failed(error)).is_tolerable_failure() {
                    self.intake.ledger().note_failed_list(self.id, namespace);
                }
            }
            // The list is done, or its kind has been uninstalled.
            Ok(_) | Err(_) => {
                self.lists.remove(namespace);
                self.intake.ledger().finish_list(self.id, namespace);
            }
        }
    }

    fn apply_watch_event(&mut self, event: watcher::Result<Event<WatchedObject<C>>>) {
        let decoding_time = std::mem::take(&mut self.decoding_time);
        match event {
            Ok(Event::Init) => self.begin_relist(),
            Ok(Event::InitApply(object)) => self.put_watched(object),
            Ok(Event::Apply(object) | Event::Delete(object)) => {
                self.put_written(object, decoding_time)
            }
            Ok(Event::InitDone) => {
                // Objects that are missing from a relist were deleted while the watch was down.
                for (uid, namespace) in std::mem::take(&mut self.unseen) {
                    self.intake.ledger().remove_oversized(&namespace, &uid);
                    self.remove(&namespace, &uid);
                }
                self.notify(None, WatchNotice::Listed);
            }
            Err(error) => self.notify(None, WatchNotice::Failed(error)),
        }
    }

    fn begin_relist(&mut self) {
        self.unseen
            .extend(self.intake.ledger().oversized_of(self.id));
        for (namespace, objects) in &self.kept {
            for uid in objects.keys() {
                self.unseen.insert(Uid::clone(uid), Arc::clone(namespace));
            }
        }

        // An older list may contain an object whose deletion the watch has missed.
        for (namespace, list) in &mut self.lists {
            list.events = (self.open)(Some(namespace));
        }
    }

    /// Handles a write, and charges its namespace for it even if the object is dropped.
    fn put_written(&mut self, object: WatchedObject<C>, decoding_time: Duration) {
        let namespace = Arc::clone(&object.namespace);
        let earlier_changes = self.output.len();
        let ((), cpu_time) = with_cpu_time(|| self.put_watched(object));

        for change in self.output.range_mut(earlier_changes..) {
            change.is_churn = true;
        }
        self.intake
            .ledger()
            .charge_churn(&namespace, decoding_time + cpu_time);
    }

    fn put_watched(&mut self, object: WatchedObject<C>) {
        if let Some(list) = self.lists.get_mut(&object.namespace) {
            list.superseded.insert(Uid::clone(&object.uid));
        }
        self.intake.ledger().note_change(&object.namespace);
        self.put(object);
    }

    fn put(&mut self, object: WatchedObject<C>) {
        let WatchedObject { namespace, uid, .. } = object;
        self.unseen.remove(&uid);
        match object.oversized {
            Some(oversized) if C::MUST_BE_READABLE => {
                let mut ledger = self.intake.ledger();
                ledger.put_oversized(self.id, &namespace, &uid, oversized);
            }
            _ => self.intake.ledger().remove_oversized(&namespace, &uid),
        }

        let Some(mut change) = object.facts else {
            return self.remove(&namespace, &uid);
        };
        if !self
            .intake
            .ledger()
            .accept_or_skip(self.id, &namespace, change.purpose())
        {
            return self.remove(&namespace, &uid);
        }

        let former = self
            .kept
            .get(&namespace)
            .and_then(|kept| kept.get(&uid))
            .copied();
        match self.charge(&namespace, &mut change, former) {
            Some(charge) => {
                self.kept
                    .entry(Arc::clone(&namespace))
                    .or_default()
                    .insert(uid, charge);
                self.emit(Some(namespace), change);
            }
            // Nothing evaluates the outdated version, whereas its removal would look like a deletion.
            None if former.is_some_and(FactCharge::is_only_for_evaluation) => {}
            None => self.remove(&namespace, &uid),
        }
    }

    /// Charges the whole facts to their namespace's share, or else reduces them for a reserve.
    fn charge(
        &self,
        namespace: &Arc<str>,
        change: &mut C,
        former: Option<FactCharge>,
    ) -> Option<FactCharge> {
        let mut ledger = self.intake.ledger();
        if ledger.accept_or_skip(self.id, namespace, FactPurpose::Evaluation) {
            let whole = FactCharge::new(
                FactSource::Share,
                change.purpose(),
                ENTRY_BYTES + change.bytes(),
            );
            if let Some(charge) = ledger.charge(self.id, namespace, whole, former) {
                return Some(charge);
            }
        }

        let purpose = change.reduce();
        let reduced = FactCharge::new(FactSource::Reserve, purpose, ENTRY_BYTES + change.bytes());
        ledger.charge(self.id, namespace, reduced, former)
    }

    /// Reports an object as gone, if the consumer has it.
    fn remove(&mut self, namespace: &Arc<str>, uid: &Uid) {
        let Some(kept) = self.kept.get_mut(namespace) else {
            return;
        };
        let Some(charge) = kept.remove(uid) else {
            return;
        };

        if kept.is_empty() {
            self.kept.remove(namespace);
        }
        self.intake.ledger().release(namespace, charge);
        self.notify(
            Some(Arc::clone(namespace)),
            WatchNotice::Gone(Uid::clone(uid)),
        );
    }

    fn notify(&mut self, namespace: Option<Arc<str>>, notice: WatchNotice) {
        self.emit(namespace, (self.wrap_notice)(notice));
    }

    fn emit(&mut self, namespace: Option<Arc<str>>, change: C) {
        self.output.push_back(TenantChange {
            namespace,
            change,
            is_churn: false,
        });
    }
}
