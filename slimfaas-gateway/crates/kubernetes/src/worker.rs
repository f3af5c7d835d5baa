//! The task that applies what watches and probes report to the registry, and reports dependencies
//! and peers.

mod changes;
mod event_publisher;
mod tenants;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::{BoxFuture, FutureExt};
use futures::stream;
use futures::stream::{Stream, StreamExt};
use kube::Api;
use kube::runtime::watcher;
use slimfaas_config::annotations::caller_name;
use slimfaas_config::policy_kinds::ResourceScope;
use slimfaas_kube_objects::client::{FORBIDDEN, RequestError};
use slimfaas_kube_objects::extensions::ExtensionKind;
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::watches::WatchNotice;
use slimfaas_kube_objects::watches::backoff::is_unknown_kind;
use slimfaas_kube_objects::workload::uninstall::UninstallMarker;
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::net::peer::RecordedStore;
use slimfaas_model::plan::{Conflict, FunctionPlan, Mesh};
use slimfaas_model::problem::Problem;
use slimfaas_model::scaling::workload::RESTORE_NOTICE;
use slimfaas_orchestrator::DeletedNamespace;
use slimfaas_platform::clock::Instant;
use slimfaas_platform::readiness::ReadinessBlocker;
use slimfaas_platform::workers::{replace_if_changed, send_if_changed};
use slimfaas_platform::{clock, drain, workers};
use slimfaas_registry::listing::Listing;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use self::changes::{Change, NamespaceFacts, StartEventChange, WatchedKind};
use crate::events::ProblemEvent;
use crate::first_lists::FirstLists;
use crate::freezing::resizer;
use crate::freezing::resizer::Resizer;
use crate::freezing::thaw_monitor::ThawMonitor;
use crate::gateways::lease;
use crate::gateways::lease::LeaseCandidate;
use crate::gateways::store_record::StoreLease;
use crate::index::{Affected, gateways};
use crate::intake::TenantChange;
use crate::readiness::{ProbeResult, RunningProbes};
use crate::state::{KubeOptions, KubeOrchestrator};
use crate::turns::{TIME_SLICE, TurnQueue, with_cpu_time};
use crate::{services, sleep};

/// State of the running worker.
struct KubeWorker {
    kube: Arc<KubeOrchestrator>,
    /// Nothing is served before the lists are complete: until then a function would be shown
    /// without its pods.
    lists: FirstLists<WatchedKind>,
    /// The selected Namespaces that have been read, with the problems that were logged for each.
    namespaces: BTreeMap<Arc<str>, Vec<Problem>>,
    /// The kinds of network policies that a gateway of one namespace may not list.
    denied_policies: Vec<WatchedKind>,
    /// Keeps the gateway unready until the first functions are published.
    blocker: Option<ReadinessBlocker>,
    /// The mesh whose sidecar runs in this gateway's pod, which forbids the start.
    own_sidecar: Option<Mesh>,
    /// The marker of a restore that the registry shows.
    uninstall_marker: Option<UninstallMarker>,
    unpublished: Unpublished,
    /// The changed functions that await the turn of their namespace.
    turns: TurnQueue,
    /// The ledger's listing, as last seen.
    admitted: Listing,
    /// The ledger's listing of the optional kinds and the readable objects, as last seen.
    optional_listing: Listing,
    /// Time of the ledger's next attempt to list a namespace.
    next_retry: Option<Instant>,
    /// Background tasks that run for as long as the worker does.
    tasks: JoinSet<()>,
    probes: RunningProbes,
    /// Problems that were already published as Events, by workload.
    announced: BTreeMap<Uid, Vec<ProblemEvent>>,
    /// The Namespaces that are being deleted, served or not. One that vanishes without this step may
    /// have been lost in a restore of etcd.
    terminating_namespaces: BTreeMap<Uid, Arc<str>>,
    resizer: Resizer,
    thaws: ThawMonitor,
    end: drain::Watch,
}

/// The changes of the index that are not in the registry yet.
#[derive(Default)]
struct Unpublished {
    functions: BTreeSet<FunctionId>,
    /// The current batch has changed a workload, on which functions may depend.
    workloads_changed: bool,
    pods_changed: bool,
    /// A namespace has joined or left, or the state of its lists has changed.
    namespaces_changed: bool,
}

impl Unpublished {
    fn add(&mut self, affected: Affected) {
        if let Some(function) = affected.function {
            self.functions.insert(function);
        }
        if affected.dependency {
            self.workloads_changed = true;
        }
    }
}

impl KubeOrchestrator {
    /// Watches the cluster until `end`, and drops `readiness_blocker` once the first functions are
    /// published. Beside the sidecar of a service mesh, none ever is. Call it only once.
    pub fn run(
        self: Arc<Self>,
        readiness_blocker: ReadinessBlocker,
        end: drain::Watch,
    ) -> BoxFuture<'static, ()> {
        // Without the box, the caller's crate would compile the worker and all its tasks.
        Box::pin(self.run_worker(readiness_blocker, end))
    }

    async fn run_worker(self: Arc<Self>, readiness_blocker: ReadinessBlocker, end: drain::Watch) {
        // The channel needs no bound: a pod sends two results, then at most one per health check.
        let (result_sender, mut probe_results) = mpsc::unbounded_channel();
        let probes = RunningProbes::new(result_sender);
        let mut is_leader = self.leads();
        let mut job_definitions = self.jobs.definitions.subscribe();
        self.index_jobs();
        let mut worker = KubeWorker::new(self, probes, readiness_blocker, end);

        let mut changes = worker.watch();
        worker.start_tasks();
        let mut resize_timer = tokio::time::interval(resizer::PERIOD);
        resize_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);

        while worker.own_sidecar.is_none() {
            let deadline = worker.next_deadline();
            let mut is_slice_used_up = false;

            tokio::select! {
                biased; // probes before watches: requests wait for them
                () = worker.end.signaled() => break,
                Some((uid, result)) = probe_results.recv() => worker.apply_probe(&uid, result),
                Some(first) = changes.next() => is_slice_used_up = worker.apply(first, &mut changes),
                () = worker.kube.intake.changed() => {}
                Ok(()) = is_leader.changed() => worker.leadership_changed(),
                Ok(()) = job_definitions.changed() => worker.kube.index_jobs(),
                Some(finished) = worker.resizer.writes.next_finished() => {
                    worker.resizer.finish_write(finished);
                }
                _ = resize_timer.tick(), if worker.has_frozen_pods_to_check() => {
                    worker.check_frozen_pods();
                }
                Some(join_result) = worker.tasks.join_next() => {
                    // A task may finish, but its panic is propagated.
                    let _ = workers::unless_panicked(join_result);
                }
                Some(()) = worker.probes.reap() => {}
                () = clock::until(deadline) => {}
            }

            worker.publish_changes().await;
            if is_slice_used_up {
                tokio::task::yield_now().await;
            }
        }

        drop(changes);
        if let Some(mesh) = worker.own_sidecar {
            tracing::error!(
                "refusing to serve: this pod has {mesh}, which routes by headers and could deliver \
                 public calls to private functions; remove the gateway from the mesh with {}",
                mesh.opt_out()
            );
            worker.end.signaled().await;
        }

        worker.probes.shutdown().await;
        // The task that holds the Lease releases it and ends by itself.
        while worker.tasks.join_next().await.is_some() {}
    }

    /// Tells the index which jobs are defined, so that it does not report their exclusions.
    fn index_jobs(&self) {
        let mut jobs: BTreeSet<_> = self
            .jobs
            .definitions
            .borrow()
            .jobs
            .keys()
            .cloned()
            .collect();
        for name in &self.options.configured_jobs {
            jobs.insert(FunctionId::new(&self.options.namespace, &caller_name(name)));
        }
        self.index_mut().exclusions.set_jobs(jobs);
    }

    /// Keeps the Events in the index current until `end`. Functions are served even without
    /// permission to list them.
    async fn watch_start_events(self: Arc<Self>, mut end: drain::Watch) {
        let mut changes = changes::start_events(&self);

        loop {
            tokio::select! {
                biased;
                () = end.signaled() => return,
                Some(change) = changes.next() => self.apply_start_event(change),
            }
        }
    }

    fn apply_start_event(&self, change: StartEventChange) {
        match change {
            StartEventChange::Applied(event) => {
                self.index_mut().failures.events.put(event);
                self.jobs.pod_changed();
            }
            StartEventChange::Notice(WatchNotice::Gone(uid)) => {
                self.index_mut().failures.events.remove(&uid)
            }
            StartEventChange::Notice(WatchNotice::Failed(error)) => {
                self.report_watch_failure("events", &error);
            }
            StartEventChange::Notice(WatchNotice::Listed) => {}
        }
    }

    /// Logs the failure of a watch, and returns whether a permission is missing.
    pub(crate) fn report_watch_failure(&self, kind: &str, error: &watcher::Error) -> bool {
        let is_denied = self.permissions.report_if_watch_denied(error);
        if !is_denied {
            tracing::warn!(kind, error = %format_args!("{error:#}"), "a watch failed; will retry");
        }
        is_denied
    }
}

impl KubeWorker {
    fn new(
        kube: Arc<KubeOrchestrator>,
        probes: RunningProbes,
        readiness_blocker: ReadinessBlocker,
        end: drain::Watch,
    ) -> Self {
        let lists = FirstLists::new(kinds_to_watch(&kube.options));

        Self {
            resizer: Resizer::new(Arc::clone(&kube)),
            thaws: ThawMonitor::default(),
            turns: TurnQueue::new(&kube.options.namespace),
            admitted: Listing::COMPLETE,
            optional_listing: Listing::COMPLETE,
            next_retry: None,
            kube,
            lists,
            namespaces: BTreeMap::new(),
            denied_policies: Vec::new(),
            blocker: Some(readiness_blocker),
            own_sidecar: None,
            uninstall_marker: None,
            unpublished: Unpublished::default(),
            tasks: JoinSet::new(),
            announced: BTreeMap::new(),
            terminating_namespaces: BTreeMap::new(),
            probes,
            end,
        }
    }

    /// Starts the awaited watches, and returns their changes.
    fn watch(&self) -> impl Stream<Item = TenantChange<Change>> + Unpin + use<> {
        let kinds = kinds_to_watch(&self.kube.options).into_iter();
        stream::select_all(kinds.map(|kind| kind.watch(&self.kube)))
    }

    fn is_publishing(&self) -> bool {
        self.blocker.is_none()
    }

    /// Returns the time at which there is something to publish, even without a change.
    fn next_deadline(&self) -> Option<Instant> {
        if !self.is_publishing() {
            return None;
        }

        let of_pods = self.kube.index().pods.next_deadline();
        let of_rules = self.kube.index().services.next_rule_update();
        [of_pods, self.turns.next_round(), self.next_retry, of_rules]
            .into_iter()
            .flatten()
            .min()
    }

    /// Starts the tasks that do not depend on the initial lists.
    fn start_tasks(&mut self) {
        let kube = &self.kube;
        self.tasks
            .spawn(Arc::clone(kube).watch_jobs(self.end.clone()));

        for shared in kube.shared_secrets.lock().drain(..) {
            let client = kube.clients.coordination.clone();
            let secrets = Api::namespaced(client, &kube.options.namespace);
            let task = shared.run(secrets, kube.permissions.clone(), self.end.clone());
            self.tasks.spawn(task);
        }
    }

    /// Applies the `first` change to the index, and `further` ones that are ready, so that they cost
    /// one view of the registry. Returns whether this has used up a time slice.
    fn apply(
        &mut self,
        first: TenantChange<Change>,
        further: &mut (impl Stream<Item = TenantChange<Change>> + Unpin),
    ) -> bool {
        let slice_end = clock::now() + TIME_SLICE;
        self.advance_time();

        let mut next = Some(first);
        while let Some(admitted) = next {
            let namespace = admitted.namespace.as_ref();
            let ((), cpu_time) = with_cpu_time(|| self.apply_in(namespace, admitted.change));
            if admitted.is_churn
                && let Some(namespace) = namespace
            {
                self.kube.intake.ledger().charge_churn(namespace, cpu_time);
            }

            if clock::now() >= slice_end {
                return true;
            }
            next = further.next().now_or_never().flatten();
        }
        false
    }

    /// Applies a change of a `namespace`, and tells the ledger if that has other records now.
    fn apply_in(&mut self, namespace: Option<&Arc<str>>, change: Change) {
        let changes_records = concerns_records(&change);
        self.unpublished.pods_changed |= concerns_pod(&change);
        self.apply_one(change);

        if changes_records && let Some(namespace) = namespace {
            let index = self.kube.index();
            let keys = index.records.keys(namespace, &self.kube.options.namespace);
            self.kube.intake.ledger().set_recorded(namespace, keys);
        }
    }

    fn advance_time(&mut self) {
        if self.is_publishing() {
            let unix_secs = clock::utc().timestamp();
            for affected in self.kube.index_mut().advance(clock::now(), unix_secs) {
                self.unpublished.add(affected);
            }
        }
    }

    /// Publishes the changes of the index, unless the start still waits for lists.
    async fn publish_changes(&mut self) {
        self.advance_time();
        self.follow_ledger();

        if self.lists.is_waiting() {
            return;
        }

        // A pod's containers never change. Without functions and peers, the gateway forwards nothing.
        if !self.is_publishing() {
            self.own_sidecar = self.kube.this_gateway().sidecar(&self.kube.index().pods);
            if self.own_sidecar.is_some() {
                return;
            }
        }

        let pods_changed = std::mem::take(&mut self.unpublished.pods_changed);
        if pods_changed || !self.is_publishing() {
            self.find_gateway_workload();
            let affected = self.kube.index_mut().update_gateway_mesh();
            self.unpublished.functions.extend(affected);
        }
        self.follow_uninstall_marker();
        self.publish_functions().await;

        // The readiness blocker is still held only in the first batch that is published.
        let workloads_changed = std::mem::take(&mut self.unpublished.workloads_changed);
        if let Some(blocker) = self.blocker.take() {
            self.publish_gateways_and_jobs();
            self.finish_listing(blocker);
        } else if pods_changed {
            // This includes the desired gateways, so it covers changed workloads too.
            self.publish_gateways_and_jobs();
        } else if workloads_changed {
            self.publish_desired_gateways();
        }

        // Any workload may be a dependency of a function, so its readiness must be read again.
        if workloads_changed {
            self.kube
                .dependency_generation
                .send_modify(|generation| *generation += 1);
        }
    }

    fn follow_uninstall_marker(&mut self) {
        let index = self.kube.index();
        let marker = index.uninstall_marker();
        if marker == self.uninstall_marker.as_ref() {
            return;
        }

        if marker.is_some() {
            tracing::warn!("{RESTORE_NOTICE}");
        }
        self.uninstall_marker = marker.cloned();
        for function in self.kube.registry.view().iter() {
            self.unpublished.functions.insert(function.id.clone());
        }
    }

    /// Publishes the changed functions, and then the namespaces in which they are complete.
    async fn publish_functions(&mut self) {
        let namespaces_changed = std::mem::take(&mut self.unpublished.namespaces_changed);
        if namespaces_changed {
            self.update_served_namespaces();
        }

        let mut functions = std::mem::take(&mut self.unpublished.functions);
        functions.extend(self.kube.index_mut().apply_subset_rules(clock::now()));
        functions.extend(self.kube.index_mut().take_policy_changes());
        functions.extend(self.kube.index_mut().take_exclusion_changes());
        functions.extend(self.kube.index_mut().operators.take_changes());
        self.turns.extend(functions);

        if !self.is_publishing() {
            // The start waits for each namespace until that has used up its time.
            for namespace in self.turns.round() {
                while self.turns.is_due(&namespace) {
                    self.take_turn(Arc::clone(&namespace));
                }
            }
            self.finish_joins();
            return self.publish_listing();
        }

        // The functions of a closed namespace must not pass for deleted, or their calls are dropped.
        if namespaces_changed {
            self.publish_listing();
        }
        for namespace in self.turns.round() {
            self.take_turn(namespace);
            self.turns.yield_if_due().await;
        }
        if self.finish_joins() {
            self.publish_listing();
        }
    }

    fn apply_one(&mut self, change: Change) {
        let kube = &self.kube;
        let unpublished = &mut self.unpublished;

        let affected = match change {
            Change::Namespace(facts) => return self.apply_namespace(*facts),
            Change::NamespaceUnreadable(error) => return self.own_namespace_failed(&error),
            Change::Notice(kind, notice) => return self.apply_notice(kind, notice),
            Change::Workload(facts) => {
                return unpublished.add(kube.index_mut().put_workload(*facts));
            }
            Change::Pod(facts) => return unpublished.add(kube.index_mut().put_pod(*facts)),
            Change::SubsetRule(rule) => return kube.index_mut().put_subset_rule(*rule),
            Change::Policy(facts) => return kube.index_mut().policies.put(*facts),
            Change::PluginPolicy(facts) => return kube.index_mut().policies.put_unread(*facts),
            Change::Records(records) => kube.index_mut().put_records(*records),
            Change::Wishes(wishes) => Vec::from_iter(kube.index_mut().put_wishes(*wishes)),
            Change::Claim(claim) => kube.index_mut().put_claim(*claim),
            Change::Autoscaler(facts) => kube.index_mut().put_autoscaler(*facts),
            Change::Budget(facts) => kube.index_mut().put_budget(*facts),
            Change::Ingress(facts) => kube.index_mut().put_ingress(*facts),
            Change::Extension(facts) => {
                let uid = Uid::clone(&facts.uid);
                kube.index_mut().set_extension(&uid, Some(*facts))
            }
            Change::Service(facts) => {
                let uid = Uid::clone(&facts.uid);
                kube.index_mut().set_service(&uid, Some(*facts))
            }
        };
        unpublished.functions.extend(affected);
    }

    fn apply_namespace(&mut self, facts: NamespaceFacts) {
        let namespace = facts.name;
        if facts.is_terminating {
            self.terminating_namespaces
                .insert(Uid::clone(&facts.uid), Arc::clone(&namespace));
        } else {
            self.terminating_namespaces.remove(&facts.uid);
        }

        self.kube
            .index_mut()
            .policies
            .put_namespace(&facts.uid, &namespace, facts.labels);
        let Some(settings) = facts.settings else {
            if self.namespaces.contains_key(&namespace) {
                self.remove_namespace(&facts.uid);
            }
            return;
        };

        let former = self.namespaces.remove(&namespace);
        if former.is_none() {
            self.kube.intake.ledger().select(&namespace);
            self.unpublished.namespaces_changed = true;
        }

        let logged = former.unwrap_or_default();
        for problem in settings.problems.iter().filter(|new| !logged.contains(new)) {
            tracing::warn!(%namespace, key = problem.key, "{}", problem.message);
        }
        self.namespaces
            .insert(Arc::clone(&namespace), settings.problems);
        self.kube
            .index_mut()
            .namespaces
            .uids
            .insert(Arc::clone(&namespace), facts.uid);

        let affected = self
            .kube
            .index_mut()
            .set_namespace_mesh(&namespace, settings.mesh);
        self.unpublished.functions.extend(affected);
        let affected = self
            .kube
            .index_mut()
            .set_namespace(&namespace, settings.annotations);
        self.unpublished.functions.extend(affected);

        // A Namespace that is polled has no list.
        if !self.kube.namespaces.is_cluster_wide() {
            self.stop_awaiting(WatchedKind::Namespace);
        }
    }

    fn own_namespace_failed(&mut self, error: &RequestError) {
        let namespace = &self.kube.namespaces.own;
        if !self.kube.permissions.report_if_request_denied(error) {
            tracing::warn!(%namespace, %error, "failed to read the Namespace; will retry");
        }

        if error.code() == Some(FORBIDDEN) {
            self.kube.index_mut().namespaces.note_unreadable(namespace);
            self.stop_awaiting(WatchedKind::Namespace);
        }
    }

    /// Forgets a Namespace that was deleted, or has lost its label.
    fn remove_namespace(&mut self, uid: &Uid) {
        let Some(name) = self.kube.index().namespaces.with_uid(uid) else {
            return;
        };

        self.namespaces.remove(&name);
        if !self.kube.namespaces.is_own(&name) {
            self.kube.intake.ledger().deselect(&name);
        }
        let affected = self.kube.index_mut().remove_namespace(&name);
        self.unpublished.functions.extend(affected);
        self.unpublished.namespaces_changed = true;
    }

    fn announce_deletion(&mut self, namespace: &Uid) {
        if let Some(name) = self.terminating_namespaces.remove(namespace) {
            // A gateway without a store has no subscriber.
            let _ = self.kube.deleted_namespaces.send(DeletedNamespace {
                name,
                seen_at: clock::now(),
            });
        }
    }

    fn apply_notice(&mut self, kind: WatchedKind, notice: WatchNotice) {
        match notice {
            WatchNotice::Gone(uid) => self.remove(kind, &uid),
            WatchNotice::Listed => self.list_completed(kind),
            WatchNotice::Failed(error) => self.watch_failed(kind, &error),
        }
    }

    fn remove(&mut self, kind: WatchedKind, uid: &Uid) {
        let kube = Arc::clone(&self.kube);
        let functions = &mut self.unpublished.functions;

        match kind {
            WatchedKind::Namespace => {
                kube.index_mut().policies.remove_namespace(uid);
                self.remove_namespace(uid);
                self.announce_deletion(uid);
            }
            WatchedKind::Workloads(_) => {
                self.announced.remove(uid);
                self.unpublished.add(kube.index_mut().remove_workload(uid));
            }
            WatchedKind::Policies => kube.index_mut().policies.remove(uid),
            WatchedKind::PluginPolicies(_) => kube.index_mut().policies.remove_unread(uid),
            WatchedKind::Pods => self.unpublished.add(kube.index_mut().remove_pod(uid)),
            WatchedKind::Autoscalers => self
                .unpublished
                .add(kube.index_mut().remove_autoscaler(uid)),
            WatchedKind::Records => functions.extend(kube.index_mut().remove_records(uid)),
            WatchedKind::Wishes => functions.extend(kube.index_mut().remove_wishes(uid)),
            WatchedKind::Claims => functions.extend(kube.index_mut().remove_claim(uid)),
            WatchedKind::Budgets => functions.extend(kube.index_mut().remove_budget(uid)),
            WatchedKind::DestinationRules => kube.index_mut().remove_subset_rule(uid),
            WatchedKind::Ingresses => functions.extend(kube.index_mut().remove_ingress(uid)),
            WatchedKind::Extensions(_) => {
                functions.extend(kube.index_mut().set_extension(uid, None))
            }
            WatchedKind::Services => functions.extend(kube.index_mut().set_service(uid, None)),
        }
    }

    fn list_completed(&mut self, kind: WatchedKind) {
        self.stop_awaiting(kind);
        self.note_permitted(kind);

        let kube = &self.kube;
        match kind {
            WatchedKind::Namespace => kube.intake.start_watches(),
            WatchedKind::Services => kube.switches.set_services_denied(false),
            _ => {}
        }
    }

    /// Relays connections again once no kind of policies is denied any longer.
    fn note_permitted(&mut self, kind: WatchedKind) {
        if !self.denied_policies.contains(&kind) {
            return;
        }

        self.denied_policies.retain(|denied| *denied != kind);
        if self.denied_policies.is_empty() {
            let namespace = &self.kube.namespaces.own;
            self.kube.index_mut().policies.note_listed(namespace);
        }
    }

    fn watch_failed(&mut self, kind: WatchedKind, error: &watcher::Error) {
        // Most clusters have no Istio, and only some operators, which deserves no warning.
        if kind.is_optional() && is_unknown_kind(error) {
            self.note_permitted(kind);
            return self.stop_awaiting(kind);
        }
        let is_denied = self.kube.report_watch_failure(kind.plural(), error);

        if let WatchedKind::Workloads(WorkloadKind::Custom(_)) = kind {
            return self.custom_kind_failed(kind, error);
        }
        if kind.tolerates(error) {
            return self.stop_awaiting(kind);
        }

        if let WatchedKind::Pods | WatchedKind::Workloads(_) = kind {
            self.kube.watch_failures.fetch_add(1, Ordering::Relaxed);
        }
        if is_denied {
            self.watch_denied(kind, error);
        }
    }

    /// Serves the other kinds without a custom one, whose conversion webhook may be down. Only a
    /// kind that is not installed is known to have no objects.
    fn custom_kind_failed(&mut self, kind: WatchedKind, error: &watcher::Error) {
        if is_unknown_kind(error) {
            self.stop_awaiting(kind);
        } else if self.lists.skip(kind) {
            self.unpublished.namespaces_changed = true;
        }
    }

    fn watch_denied(&mut self, kind: WatchedKind, error: &watcher::Error) {
        // A ClusterRole is not optional in any part.
        if self.kube.namespaces.is_cluster_wide() {
            return;
        }

        match kind {
            // A denied watch is followed by a list, so the last known policies stay until then.
            WatchedKind::Policies | WatchedKind::PluginPolicies(_) => {
                if let watcher::Error::InitialListFailed(_) = error {
                    if !self.denied_policies.contains(&kind) {
                        self.denied_policies.push(kind);
                    }
                    let namespace = &self.kube.namespaces.own;
                    self.kube.index_mut().policies.note_unlisted(namespace);
                    self.stop_awaiting(kind);
                }
            }
            WatchedKind::Services => {
                self.stop_awaiting(kind);
                self.kube.switches.set_services_denied(true);
            }
            _ => {}
        }
    }

    fn stop_awaiting(&mut self, kind: WatchedKind) {
        if self.lists.complete(kind) {
            self.unpublished.namespaces_changed = true;
        }
    }

    /// Starts the tasks that need the complete lists. The switches then release `blocker`.
    fn finish_listing(&mut self, blocker: ReadinessBlocker) {
        tracing::info!(
            functions = self.kube.registry.view().iter().count(),
            "listed all workloads and pods"
        );

        self.contend_for_lease();
        let publisher = event_publisher::run(Arc::clone(&self.kube), self.end.clone());
        self.tasks.spawn(publisher);
        self.follow_store_record();
        self.kube.is_synced.send_replace(true);

        let start_events = Arc::clone(&self.kube).watch_start_events(self.end.clone());
        self.tasks.spawn(start_events);
        let switches = services::run(Arc::clone(&self.kube), blocker, self.end.clone());
        self.tasks.spawn(switches);
        let reconciler = sleep::reconciler::run(Arc::clone(&self.kube), self.end.clone());
        self.tasks.spawn(reconciler);
    }

    fn apply_probe(&mut self, uid: &Uid, result: ProbeResult) {
        let affected = self.kube.index_mut().put_probe_result(uid, result);
        self.unpublished.add(affected);
    }

    fn has_frozen_pods_to_check(&self) -> bool {
        !self.resizer.is_idle() || !self.thaws.is_idle()
    }

    fn check_frozen_pods(&mut self) {
        let mut changed = self.resizer.reconcile_all();
        changed.append(&mut self.thaws.check_all(&self.kube));
        self.unpublished.functions.extend(changed);
    }

    /// Brings the registry, the probes and the Events up to date with the index.
    fn publish(&mut self, plans: BTreeMap<FunctionId, Option<FunctionPlan>>) {
        let functions: BTreeSet<_> = plans.keys().cloned().collect();
        if functions.is_empty() {
            return;
        }

        // Nothing may be awaited between the reports and the plans: other tasks of this thread
        // would see a new spec with the former plan.
        let with_host_changes = self.publish_reports(&functions);
        for (id, plan) in plans {
            self.publish_details(&id, plan);
        }
        self.kube.switches.changed(functions.iter().cloned());

        if self.kube.is_leader() {
            for id in functions.iter().chain(&with_host_changes) {
                self.announce_problems(id);
            }
        }
    }

    /// Updates all `functions` in one view. Returns those whose host name problems have changed.
    fn publish_reports(&self, functions: &BTreeSet<FunctionId>) -> Vec<FunctionId> {
        let now = clock::now();
        let mut reports = Vec::new();
        let mut removed = Vec::new();
        let mut reached = Vec::new();

        let index = self.kube.index();
        for id in functions {
            match index.report(id) {
                Some(report) => reports.push(report),
                None => removed.push(id.clone()),
            }
            if let Some(phase) = index.replicas(id).phase_reached() {
                reached.push((id, phase));
            }
        }
        drop(index);

        // The phases come first, since the update notifies the requests that read them.
        for (id, phase) in reached {
            self.kube.registry.note_start(id, phase, now);
        }
        self.kube.registry.update(reports, &removed)
    }

    /// Updates a function's plan, its resources and the tasks that follow its pods.
    fn publish_details(&mut self, id: &FunctionId, plan: Option<FunctionPlan>) {
        let index = self.kube.index();
        self.resizer.track_pods(&index, id);
        self.thaws.track(&index, id);
        let resources = index.replicas(id).resources();
        let probe_targets = index.replicas(id).probe_targets();
        let initial_delay = index.replicas(id).initial_delay();
        drop(index);

        if let Some(plan) = plan {
            self.kube.registry.set_plan(id, plan);
        }
        self.kube.registry.set_resources(id, resources);
        self.probes.reconcile(id, probe_targets, initial_delay);
    }

    fn leadership_changed(&mut self) {
        let ids = self.kube.index().workloads.ids();
        self.kube.switches.changed(ids.iter().cloned());

        if self.kube.is_leader() {
            // Also problems that the previous leader has announced: the API server keeps Events for
            // an hour only.
            for id in &ids {
                self.announce_problems(id);
            }
        } else {
            self.announced.clear();
        }
    }

    /// Logs the new problems of the workloads with this name, and creates Events for them.
    fn announce_problems(&mut self, id: &FunctionId) {
        let mut function_events = self.conflicts_to_announce(id);
        for problem in self.kube.registry.host_problems(id) {
            function_events.push(ProblemEvent::invalid(problem));
        }

        let index = self.kube.index();
        for problem in index.exclusion_problems(id) {
            function_events.push(ProblemEvent::invalid(problem));
        }
        let function_uid = index
            .workloads
            .function_workload(id)
            .map(|workload| &workload.uid);
        for (workload, problems) in index.workloads.problems(id) {
            let mut events: Vec<_> = problems.into_iter().map(ProblemEvent::invalid).collect();
            if Some(&workload.uid) == function_uid {
                events.extend_from_slice(&function_events);
            }

            let announced = self.announced.entry(Uid::clone(&workload.uid)).or_default();
            for event in events.iter().filter(|new| !announced.contains(new)) {
                let problem = &event.problem;
                tracing::warn!(function = %id, key = problem.key, "{}", problem.message);
                self.kube.events.problem(workload.reference(), event);
            }
            *announced = events;
        }
    }

    fn conflicts_to_announce(&self, id: &FunctionId) -> Vec<ProblemEvent> {
        let view = self.kube.registry.view();
        let Some(function) = view.function(id) else {
            return Vec::new();
        };

        let conflicts = function.plan.conflicts.iter();
        conflicts
            .filter(|conflict| deserves_event(conflict))
            .map(|conflict| ProblemEvent::of_conflict(conflict, &function.spec))
            .collect()
    }

    /// Finds the workload that runs this gateway. The result is kept, since the lookup scans all
    /// pods.
    fn find_gateway_workload(&mut self) {
        let kube = &self.kube;
        if kube.gateway_workload.get().is_some() {
            return;
        }

        let mut index = kube.index_mut();
        let owner = index
            .pods
            .controller_of(&kube.options.namespace, &kube.options.pod_name);
        if let Some(owner) = owner.cloned() {
            kube.gateway_workload.get_or_init(|| owner.clone());
            self.unpublished.add(index.set_gateway_workload(owner));
        }
    }

    /// Publishes what follows from the pods of gateways and jobs.
    fn publish_gateways_and_jobs(&self) {
        self.publish_peers();
        // The slices of all functions list the gateways.
        self.kube.switches.changed([]);
        self.kube.jobs.pod_changed();
        self.publish_desired_gateways();
    }

    /// Publishes the peers: the other pods of the workload that runs this gateway.
    fn publish_peers(&self) {
        let kube = &self.kube;
        let options = &kube.options;
        let index = kube.index();

        let Some(workload) = kube.gateway_workload.get() else {
            return;
        };

        let peers = gateways::peers(&index.pods, workload, &options.pod_name, options.peer_port);
        send_if_changed(&kube.is_only_gateway, peers.is_empty());
        send_if_changed(&kube.peers, peers.into());
    }

    /// Publishes which gateways should exist: only a scale-down of the gateway's own workload
    /// removes one.
    fn publish_desired_gateways(&self) {
        let Some(workload) = self.kube.gateway_workload.get() else {
            return;
        };

        let mut desired = self.kube.index().desired_pods(workload);
        self.kube.desired.send_if_modified(|current| {
            // Other tasks own these fields.
            desired.are_ephemeral = current.are_ephemeral;
            desired.store = current.store.clone();
            replace_if_changed(current, desired)
        });
    }

    /// Starts to read and write the record of the store. Only the pods of a StatefulSet return to
    /// their volumes.
    fn follow_store_record(&mut self) {
        let kube = &self.kube;
        let workload = kube.gateway_workload.get();
        let Some(workload) = workload.filter(|workload| workload.has_stable_pods()) else {
            return;
        };

        kube.desired
            .send_modify(|desired| desired.store = RecordedStore::Unknown);
        let lease = StoreLease {
            api: Api::namespaced(kube.clients.coordination.clone(), &workload.namespace),
            name: format!("{}-store", workload.name),
            led: kube.led_store.subscribe(),
            desired: kube.desired.clone(),
        };
        self.tasks
            .spawn(lease.run(kube.permissions.clone(), self.end.clone()));
    }

    fn contend_for_lease(&mut self) {
        let kube = &self.kube;
        let options = &kube.options;
        let candidate = LeaseCandidate {
            namespace: options.namespace.clone(),
            lease: kube.lease_name().to_owned(),
            name: options.pod_name.clone(),
            ordinal: ordinal(&options.pod_name),
        };

        self.tasks.spawn(lease::run(
            kube.clients.coordination.clone(),
            candidate,
            kube.permissions.clone(),
            kube.is_leader.clone(),
            kube.lease_expiry.clone(),
            kube.is_view_stale.clone(),
            self.end.clone(),
        ));
    }
}

fn kinds_to_watch(options: &KubeOptions) -> Vec<WatchedKind> {
    let mut kinds: Vec<_> = WatchedKind::all(&options.workload_kinds).collect();

    // A group needs Services that wake it.
    let has_groups = options.service_ports.is_some();
    if has_groups || options.namespace_label.is_some() {
        kinds.push(WatchedKind::Namespace);
    }
    if has_groups {
        kinds.extend([
            WatchedKind::Policies,
            WatchedKind::Ingresses,
            WatchedKind::DestinationRules,
        ]);
    }
    for kind in options.policy_kinds {
        let is_visible =
            kind.scope == ResourceScope::Namespaced || options.namespace_label.is_some();
        if has_groups && is_visible {
            kinds.push(WatchedKind::PluginPolicies(kind));
        }
    }
    // Only a ClusterRole can grant these.
    if options.namespace_label.is_some() {
        kinds.extend(ExtensionKind::ALL.map(WatchedKind::Extensions));
    }
    kinds
}

fn concerns_records(change: &Change) -> bool {
    matches!(
        change,
        Change::Records(_) | Change::Notice(WatchedKind::Records, WatchNotice::Gone(_))
    )
}

fn concerns_pod(change: &Change) -> bool {
    matches!(
        change,
        Change::Pod(_) | Change::Notice(WatchedKind::Pods, WatchNotice::Gone(_))
    )
}

/// Conflicts about Services get no Event, since they come and go while manifests are applied.
fn deserves_event(conflict: &Conflict) -> bool {
    let is_about_services = matches!(
        conflict,
        Conflict::NoService | Conflict::GroupUnreachable | Conflict::NoEligibleService { .. }
    );
    !is_about_services && !conflict.has_own_status()
}

/// The ordinal of a StatefulSet's pod; 0 for other pods.
fn ordinal(pod_name: &str) -> u32 {
    pod_name
        .rsplit_once('-')
        .and_then(|(_, number)| number.parse().ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_that_may_be_yet_to_come_causes_no_event() {
        assert!(!deserves_event(&Conflict::NoService));
        assert!(!deserves_event(&Conflict::GroupUnreachable));
        assert!(deserves_event(&Conflict::GroupNeedsServices));
    }

    #[test]
    fn ordinals_of_pods() {
        assert_eq!(ordinal("slimfaas-0"), 0);
        assert_eq!(ordinal("slimfaas-12"), 12);
        assert_eq!(ordinal("laptop"), 0);
        assert_eq!(ordinal("a-b"), 0);
    }
}
