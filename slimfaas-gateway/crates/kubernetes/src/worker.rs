//! The task that applies what watches and probes report to the registry, and reports dependencies and
//! peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use futures::stream::{self, StreamExt};
use slimfaas_model::function::FunctionId;
use slimfaas_model::peer::{NOWHERE, Peer, RecordedStore};
use slimfaas_model::problem::Problem;
use slimfaas_platform::clock;
use slimfaas_platform::drain;
use slimfaas_platform::readiness::ReadinessBlocker;
use slimfaas_platform::workers;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::MissedTickBehavior;

use crate::index::Affected;
use crate::lease::{self, LeaseCandidate};
use crate::peer_key;
use crate::pod::Stage;
use crate::readiness::{self, ProbeResult, ProbeTarget};
use crate::resizer::{self, Resizer};
use crate::store_record::StoreLease;
use crate::watches::{self, Change, Kind, WatchNotice};
use crate::{KubeOrchestrator, Uid};

/// Changes that are applied together, so that a first list costs a few views of the registry instead
/// of one for each object.
const BATCH: usize = 512;

/// The Lease's name where the gateway is not run by a workload.
const LEASE: &str = "slimfaas";

/// State of the running worker.
struct KubeWorker {
    cluster: Arc<KubeOrchestrator>,
    /// Lists that are not complete yet: until then a function would be shown without its pods.
    awaited: BTreeSet<(usize, Kind)>,
    /// Keeps the gateway unready until all initial lists are complete.
    blocker: Option<ReadinessBlocker>,
    /// Functions whose changes are not in the registry yet.
    unpublished: BTreeSet<FunctionId>,
    /// Background tasks that run for as long as the worker does.
    tasks: JoinSet<()>,
    probes: JoinSet<()>,
    probe_results: mpsc::UnboundedSender<(Uid, ProbeResult)>,
    probing: BTreeMap<FunctionId, BTreeMap<Uid, RunningProbe>>,
    /// Problems that were already published as Events, by workload.
    announced: BTreeMap<Uid, Vec<Problem>>,
    resizer: Resizer,
    end: drain::Watch,
}

struct RunningProbe {
    target: ProbeTarget,
    task: AbortHandle,
}

impl KubeOrchestrator {
    /// Watches the cluster until `end`, and drops `listed` once the initial lists are complete.
    /// Call it only once.
    pub async fn run(self: Arc<Self>, listed: ReadinessBlocker, end: drain::Watch) {
        let namespaces: Vec<&str> = self.namespaces().collect();
        let numbered = |(number, namespace): (usize, &&str)| {
            watches::of_namespace(&self.client, namespace)
                .map(move |change| (number, change))
                .boxed()
        };
        let changes = stream::select_all(namespaces.iter().enumerate().map(numbered));
        let mut changes = changes.ready_chunks(BATCH);
        // Each pod sends two results, and then at most one for each health check.
        let (probe_results, mut results) = mpsc::unbounded_channel();
        let kinds = |number| Kind::ALL.map(|kind| (number, kind));
        let mut worker = KubeWorker {
            cluster: Arc::clone(&self),
            awaited: (0..namespaces.len()).flat_map(kinds).collect(),
            blocker: Some(listed),
            unpublished: BTreeSet::new(),
            tasks: JoinSet::new(),
            probes: JoinSet::new(),
            probe_results,
            probing: BTreeMap::new(),
            announced: BTreeMap::new(),
            resizer: Resizer::default(),
            end: end.clone(),
        };
        worker
            .tasks
            .spawn(Arc::clone(&self).watch_jobs(end.clone()));
        worker
            .tasks
            .spawn(Arc::clone(&self).watch_start_events(end.clone()));
        if self.options.shares_key {
            let (client, namespace) = (self.client.clone(), self.options.namespace.clone());
            let keys = self.peer_keys.clone();
            worker.tasks.spawn(peer_key::share(
                client,
                namespace,
                self.permissions.clone(),
                keys,
                end.clone(),
            ));
        }
        let (mut end, mut leads) = (end, self.leads());
        let mut resize = tokio::time::interval(resizer::PERIOD);
        resize.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased; // probes before watches: requests wait for them
                () = end.signaled() => break,
                Some((uid, result)) = results.recv() => worker.apply_probe(&uid, result),
                Some(changes) = changes.next() => worker.apply(changes),
                Ok(()) = leads.changed() => worker.leadership_changed(),
                Some(ended) = worker.resizer.writes.join_next(), if !worker.resizer.writes.is_empty() => {
                    workers::unless_panicked(ended).into_iter().for_each(|result| worker.resizer.wrote(&self, result));
                }
                _ = resize.tick(), if !worker.resizer.is_idle() => {
                    let changed = worker.resizer.pass(&self);
                    worker.publish(&changed);
                }
                Some(ended) = worker.tasks.join_next() => drop(workers::unless_panicked(ended)),
                Some(_ended) = worker.probes.join_next(), if !worker.probes.is_empty() => {}
            }
        }
        worker.probes.shutdown().await;
        // The task that holds the Lease releases it and ends by itself.
        while worker.tasks.join_next().await.is_some() {}
    }

    /// Keeps the Events in the index current until `end`. Functions are served even without
    /// permission to list them.
    async fn watch_start_events(self: Arc<Self>, mut end: drain::Watch) {
        let mut changes = stream::select_all(
            self.namespaces()
                .map(|name| watches::start_events(&self.client, name)),
        );
        loop {
            let change = tokio::select! {
                biased;
                () = end.signaled() => return,
                Some(change) = changes.next() => change,
            };
            match change {
                Ok(event) => {
                    self.index().events.put(event);
                    self.jobs.pod_changed();
                }
                Err(WatchNotice::Gone(uid)) => self.index().events.remove(&uid),
                Err(WatchNotice::Failed(error)) if !self.permissions.explain_watch(&error) => {
                    tracing::warn!(kind = "events", error = %format_args!("{error:#}"), "a watch failed; will retry");
                }
                Err(WatchNotice::Failed(_) | WatchNotice::Listed) => {}
            }
        }
    }

    pub(crate) fn namespaces(&self) -> impl Iterator<Item = &str> {
        let others = self
            .options
            .other_namespaces
            .iter()
            .filter(|other| **other != self.options.namespace);
        [&self.options.namespace]
            .into_iter()
            .chain(others)
            .map(String::as_str)
    }
}

impl KubeWorker {
    fn apply(&mut self, changes: Vec<(usize, Change)>) {
        let mut dependency = false;
        let mut pods_changed = false;
        for (number, change) in changes {
            pods_changed |= matches!(change, Change::Pod(_) | Change::PodGone(_));
            let affected = match change {
                Change::Listed(kind) => {
                    self.awaited.remove(&(number, kind));
                    self.note_listing(number, kind, true);
                    Affected::default()
                }
                Change::Failed(kind, error) => {
                    let is_denied = self.cluster.permissions.explain_watch(&error);
                    if !is_denied {
                        tracing::warn!(
                            kind = kind.as_str(), error = %format_args!("{error:#}"), "a watch failed; will retry"
                        );
                    }
                    if kind == Kind::Autoscalers || (kind == Kind::Services && is_denied) {
                        // Functions are served even without permission to list autoscalers or
                        // Services.
                        self.awaited.remove(&(number, kind));
                        self.note_listing(number, kind, false);
                    }
                    Affected::default()
                }
                Change::Autoscaler(facts) => {
                    self.unpublished
                        .extend(self.cluster.index().put_autoscaler(*facts));
                    Affected::default()
                }
                Change::AutoscalerGone(uid) => {
                    self.unpublished
                        .extend(self.cluster.index().remove_autoscaler(&uid));
                    Affected::default()
                }
                change => self.index(change),
            };
            dependency |= affected.dependency;
            self.unpublished.extend(affected.function);
        }
        if !self.awaited.is_empty() {
            return;
        }
        let functions = std::mem::take(&mut self.unpublished);
        self.publish(&functions);
        if pods_changed || self.blocker.is_some() {
            self.publish_peers();
            self.cluster.jobs.pod_changed();
        }
        if pods_changed || dependency || self.blocker.is_some() {
            self.publish_desired();
        }
        if let Some(blocker) = self.blocker.take() {
            tracing::info!(
                functions = self.cluster.registry.view().iter().count(),
                "listed all workloads and pods"
            );
            self.contend_for_lease();
            self.follow_store_record();
            self.cluster.listed.send_replace(true);
            self.tasks
                .spawn(Arc::clone(&self.cluster).run_switches(blocker, self.end.clone()));
        }
        if dependency {
            self.cluster
                .dependencies
                .send_modify(|generation| *generation += 1);
        }
    }

    fn index(&mut self, change: Change) -> Affected {
        let mut index = self.cluster.index();
        match change {
            Change::Workload(workload) => index.put_workload(*workload),
            Change::WorkloadGone(uid) => index.remove_workload(&uid),
            Change::Pod(facts) => index.put_pod(*facts),
            Change::PodGone(uid) => index.remove_pod(&uid),
            Change::Service(facts) => {
                self.unpublished
                    .extend(index.set_service(&Uid::clone(&facts.uid), Some(*facts)));
                Affected::default()
            }
            Change::ServiceGone(uid) => {
                self.unpublished.extend(index.set_service(&uid, None));
                Affected::default()
            }
            Change::Listed(_)
            | Change::Failed(..)
            | Change::Autoscaler(_)
            | Change::AutoscalerGone(_) => Affected::default(),
        }
    }

    fn apply_probe(&mut self, uid: &Uid, result: ProbeResult) {
        let affected = self.cluster.index().put_probe_result(uid, result);
        if self.awaited.is_empty() {
            self.publish(&affected.function.into_iter().collect());
        }
    }

    /// Brings the registry, the probes and the Events up to date with the index.
    fn publish(&mut self, functions: &BTreeSet<FunctionId>) {
        if functions.is_empty() {
            return;
        }
        let now = clock::now();
        let (mut reports, mut removed, mut reached, mut probe_targets) =
            (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let mut resources = Vec::new();
        {
            let index = self.cluster.index();
            for id in functions {
                self.resizer.follow(&index, id);
                resources.push((id, index.resources(id)));
                match index.report(id) {
                    Some(report) => reports.push(report),
                    None => removed.push(id.clone()),
                }
                reached.extend(index.phase_reached(id).map(|phase| (id, phase)));
                probe_targets.push((id, index.probe_targets(id)));
            }
        }
        // Before the registry, which notifies its readers.
        for (id, phase) in reached {
            self.cluster.registry.note_start(id, phase, now);
        }
        let contested = self.cluster.registry.update(reports, &removed);
        for (id, resources) in resources {
            self.cluster.registry.set_resources(id, resources);
        }
        self.cluster.switches.changed(functions.iter().cloned());
        for (id, wanted) in probe_targets {
            self.reconcile_probes(id, wanted);
        }
        if *self.cluster.leads.borrow() {
            functions
                .iter()
                .chain(&contested)
                .for_each(|id| self.announce_problems(id));
        }
    }

    /// Starts the probes of `wanted` and cancels the function's other probes.
    fn reconcile_probes(&mut self, function: &FunctionId, wanted: Vec<ProbeTarget>) {
        let mut former = self.probing.remove(function).unwrap_or_default();
        let mut probing = BTreeMap::new();
        for pod in wanted {
            let uid = Uid::clone(&pod.uid);
            let is_running = former.get(&uid).is_some_and(|former| former.target == pod);
            let same = if is_running {
                former.remove(&uid)
            } else {
                None
            };
            let entry = same.unwrap_or_else(|| {
                let (probe_results, about) = (self.probe_results.clone(), Uid::clone(&uid));
                let found = move |result| {
                    // An error means that the worker has ended.
                    let _sent = probe_results.send((Uid::clone(&about), result)).is_ok();
                };
                RunningProbe {
                    target: pod.clone(),
                    task: self.probes.spawn(readiness::probe_pod(pod, found)),
                }
            });
            probing.insert(uid, entry);
        }
        former.values().for_each(|former| former.task.abort());
        if !probing.is_empty() {
            self.probing.insert(function.clone(), probing);
        }
    }

    /// Tells the switches whether the Services of the namespace with this `number` are known.
    fn note_listing(&self, number: usize, kind: Kind, is_listed: bool) {
        if let Some(namespace) = self
            .cluster
            .namespaces()
            .nth(number)
            .filter(|_| kind == Kind::Services)
        {
            let mut unlisted = self.cluster.switches.unlisted.lock();
            _ = if is_listed {
                unlisted.remove(namespace)
            } else {
                unlisted.insert(namespace.to_owned())
            };
        }
    }

    fn leadership_changed(&mut self) {
        self.cluster.switches.changed(self.cluster.index().ids());
        if *self.cluster.leads.borrow() {
            // Also problems that the previous leader has announced: the API server keeps Events for
            // an hour only.
            let ids = self.cluster.index().ids();
            ids.iter().for_each(|id| self.announce_problems(id));
        } else {
            self.announced.clear();
        }
    }

    fn announce_problems(&mut self, id: &FunctionId) {
        let host_problems = self.cluster.registry.host_problems(id);
        let index = self.cluster.index();
        for (workload, mut problems) in index.problems(id) {
            if index
                .function_workload(id)
                .is_some_and(|chosen| chosen.uid == workload.uid)
            {
                problems.extend_from_slice(&host_problems);
            }
            let former = self
                .announced
                .insert(Uid::clone(&workload.uid), problems.clone())
                .unwrap_or_default();
            for problem in problems.iter().filter(|problem| !former.contains(problem)) {
                tracing::warn!(function = %id, key = problem.key, "{}", problem.message);
                self.cluster
                    .event_sender
                    .problem(workload.reference(), problem);
            }
        }
    }

    /// Publishes the peers: the other pods of the workload that runs this gateway.
    fn publish_peers(&self) {
        let (options, index) = (&self.cluster.options, self.cluster.index());
        let mut own = self.cluster.own_workload();
        if own.is_none() {
            // Cached, since the lookup scans all pods.
            *own = index
                .owner_of_pod(&options.namespace, &options.pod_name)
                .cloned();
        }
        let Some(workload) = own.clone() else { return };
        drop(own);
        // Also terminating pods: they still work on requests.
        let others = index
            .owned_by(&workload)
            .filter(|pod| *pod.name != *options.pod_name && pod.stage != Stage::Ended);
        let peer = |pod: &super::pod::PodFacts| {
            let runs = matches!(pod.stage, Stage::Running | Stage::Terminating);
            let address = pod
                .ip
                .filter(|_| runs)
                .map_or(NOWHERE, |ip| SocketAddr::new(ip, options.peer_port));
            Peer {
                name: Arc::clone(&pod.name),
                address,
                ready: pod.ready && pod.can_serve(),
            }
        };
        let mut peers: Vec<Peer> = others.map(peer).collect();
        peers.sort_by(|one, other| one.name.cmp(&other.name));
        let alone = peers.is_empty();
        self.cluster
            .alone
            .send_if_modified(|known| std::mem::replace(known, alone) != alone);
        self.cluster.peers.send_if_modified(|known| {
            let changed = **known != *peers;
            if changed {
                *known = peers.into();
            }
            changed
        });
    }

    /// Publishes which gateways should exist: only a scale-down of the gateway's own workload
    /// removes one.
    fn publish_desired(&self) {
        let Some(workload) = self.cluster.own_workload().clone() else {
            return;
        };
        let mut desired = self.cluster.index().desired_pods(&workload);
        self.cluster.desired.send_if_modified(|known| {
            (desired.are_ephemeral, desired.store) = (known.are_ephemeral, known.store.clone());
            let changed = *known != desired;
            *known = desired;
            changed
        });
    }

    /// Starts to read and write the record of the store. Only the pods of a StatefulSet return to
    /// their volumes.
    fn follow_store_record(&mut self) {
        let cluster = &self.cluster;
        let Some(own) = cluster
            .own_workload()
            .clone()
            .filter(|own| &*own.kind == "StatefulSet")
        else {
            return;
        };
        cluster
            .desired
            .send_modify(|desired| desired.store = RecordedStore::Unknown);
        let lease = StoreLease {
            api: kube::Api::namespaced(cluster.client.clone(), &own.namespace),
            name: format!("{}-store", own.name),
            led: cluster.led_store.subscribe(),
            desired: cluster.desired.clone(),
        };
        self.tasks
            .spawn(lease.run(cluster.permissions.clone(), self.end.clone()));
    }

    fn contend_for_lease(&mut self) {
        let cluster = &self.cluster;
        let options = &cluster.options;
        let lease = cluster
            .own_workload()
            .as_ref()
            .map_or(LEASE.to_owned(), |own| own.name.to_string());
        let candidate = LeaseCandidate {
            namespace: options.namespace.clone(),
            lease,
            name: options.pod_name.clone(),
            ordinal: ordinal(&options.pod_name),
        };
        let leads = cluster.leads.clone();
        let permissions = cluster.permissions.clone();
        self.tasks.spawn(lease::run(
            cluster.client.clone(),
            candidate,
            permissions,
            leads,
            self.end.clone(),
        ));
        let event_queue = cluster.event_queue.lock().take();
        if let Some(event_queue) = event_queue {
            let instance = options.pod_name.clone();
            let permissions = cluster.permissions.clone();
            self.tasks.spawn(event_queue.run(
                cluster.client.clone(),
                instance,
                permissions,
                self.end.clone(),
            ));
        }
    }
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
    fn ordinals_of_pods() {
        assert_eq!(
            [
                ordinal("slimfaas-0"),
                ordinal("slimfaas-12"),
                ordinal("laptop"),
                ordinal("a-b")
            ],
            [0, 12, 0, 0]
        );
    }
}
