//! Holds the pods, and finds them by owner, address and identity tag.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use slimfaas_ebpf::contract::NameDigest;
use slimfaas_ebpf::identity::workload_digest;
use slimfaas_kube_objects::network_policy::CompactLabels;
use slimfaas_kube_objects::object::{BARE_POD, PodOwner, Uid};
use slimfaas_kube_objects::pod::{PodFacts, Stage};
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::access::visibility::Trust;
use slimfaas_platform::clock::Instant;

use super::multi_map::MultiMap;
use super::tracked_pod::{PortUse, ReadyAge, ResizeState, Termination, ThawCheck, TrackedPod};
use super::unknown_addresses::UnknownAddresses;
use crate::readiness::ProbeResult;

/// Time from a pod's readiness until all nodes route to it, which no API reports. It is twice the
/// default `minSyncPeriod` of kube-proxy.
pub(super) const ROUTING_DELAY: Duration = Duration::from_secs(2);

/// Maximum wait for the port of a ready pod without a readiness probe. It leaves half of a call's
/// default timeout for the start of the dependents.
pub(super) const PORT_WAIT_MAX: Duration = Duration::from_secs(60);

/// Time after its grace period for which a terminating pod may still run: its kubelet may have seen
/// the deletion late, and clocks differ.
pub(super) const TERMINATION_MARGIN: Duration = Duration::from_secs(30);

/// The pods of all owners, with the results of their probes.
#[derive(Default)]
pub(crate) struct PodIndex {
    /// Boxed, since the nodes of a B-tree are often half empty.
    by_uid: BTreeMap<Uid, Box<TrackedPod>>,
    by_owner: MultiMap<PodOwner, Uid>,
    pub(crate) by_ip: Arc<PodAddresses>,
    by_digest: MultiMap<NameDigest, PodByTrust>,
    /// Pods that may run without a reported address, by namespace.
    without_ip: MultiMap<Arc<str>, Uid>,
    /// The time of the latest changes; `None` during the first lists.
    now: Option<Instant>,
    /// The same time in seconds since the Unix epoch.
    unix_secs: i64,
    /// The times at which pods reach their next [`ReadyAge`] or [`Termination`].
    deadlines: BTreeSet<(Instant, Uid)>,
}

impl PodIndex {
    /// Stores a new or updated pod, which receives calls on `port`.
    pub(super) fn put(&mut self, facts: PodFacts, port: u16, port_use: PortUse) {
        let uid = Uid::clone(&facts.uid);
        self.by_ip.replace(self.get(&uid), Some(&facts));
        let former = self.take(&uid);

        self.by_owner.insert(facts.owner.clone(), Uid::clone(&uid));
        if facts.awaits_address() {
            self.without_ip
                .insert(Arc::clone(&facts.namespace), Uid::clone(&uid));
        }
        if facts.stage != Stage::Ended {
            self.by_digest
                .insert(digest(&facts.owner), PodByTrust::of(&facts));
        }

        let was_routable = former.as_ref().is_some_and(|pod| pod.facts.is_routable());
        let mut pod = TrackedPod::new(facts, port, port_use, former);
        if pod.facts.is_routable() && !was_routable {
            self.note_ready(&mut pod);
        }
        self.note_termination(&mut pod);
        self.by_uid.insert(uid, Box::new(pod));
    }

    /// Lets a pod refer to the equal facts of another replica, so that they are stored once.
    pub(super) fn share_facts(&self, pod: &mut PodFacts) {
        let Some(replica) = self.owned_by(&pod.owner).next() else {
            return;
        };

        let owner = replica.owner.clone();
        if pod.labels == replica.labels {
            pod.labels = replica.labels.clone();
        }
        if pod.serving == replica.serving {
            pod.serving = Arc::clone(&replica.serving);
        }
        if pod.ports == replica.ports {
            pod.ports = Arc::clone(&replica.ports);
        }
        if pod.namespace == owner.namespace {
            pod.namespace = Arc::clone(&owner.namespace);
        }
        pod.owner = owner;
    }

    pub(super) fn remove(&mut self, uid: &Uid) -> Option<TrackedPod> {
        self.by_ip.replace(self.get(uid), None);
        self.take(uid)
    }

    /// Removes a pod from all maps but that of the addresses.
    fn take(&mut self, uid: &Uid) -> Option<TrackedPod> {
        let pod = *self.by_uid.remove(uid)?;
        let facts = &pod.facts;

        // A grace period can last for years, so its deadline must not outlive the pod.
        if let Termination::Due(deadline) = pod.termination {
            self.deadlines.remove(&(deadline, Uid::clone(uid)));
        }
        self.without_ip.remove(&facts.namespace, uid);
        self.by_owner.remove(&facts.owner, uid);
        self.by_digest
            .remove(&digest(&facts.owner), &PodByTrust::of(facts));
        Some(pod)
    }

    /// Starts the deadlines of a pod that Kubernetes has just reported as ready.
    fn note_ready(&mut self, pod: &mut TrackedPod) {
        let Some(now) = self.now else { return };

        pod.ready_age = ReadyAge::New { since: now };
        for delay in [ROUTING_DELAY, PORT_WAIT_MAX] {
            self.deadlines
                .insert((now + delay, Uid::clone(&pod.facts.uid)));
        }
    }

    /// Starts the deadline of a pod that is being deleted.
    fn note_termination(&mut self, pod: &mut TrackedPod) {
        let Some(now) = self.now else { return };
        let Some(grace_end) = pod.facts.terminating_until else {
            return;
        };

        let since_epoch = |seconds: i64| Duration::from_secs(seconds.try_into().unwrap_or(0));
        let end = since_epoch(grace_end) + TERMINATION_MARGIN;
        let remaining = end.saturating_sub(since_epoch(self.unix_secs));
        if remaining.is_zero() {
            pod.termination = Termination::Overdue;
        } else if let Some(deadline) = now.checked_add(remaining) {
            pod.termination = Termination::Due(deadline);
            self.deadlines
                .insert((deadline, Uid::clone(&pod.facts.uid)));
        }
    }

    /// Sets the time of the changes that follow, and returns the owners whose pods have reached
    /// a deadline. Pods that were ready before the first call count as ready for long.
    pub(super) fn advance(&mut self, now: Instant, unix_secs: i64) -> Vec<PodOwner> {
        let is_first = self.now.replace(now).is_none();
        self.unix_secs = unix_secs;

        let mut owners = Vec::new();
        if is_first {
            let mut listed = std::mem::take(&mut self.by_uid);
            for pod in listed.values_mut() {
                self.note_termination(pod);
                if pod.termination == Termination::Overdue {
                    owners.push(pod.facts.owner.clone());
                }
            }
            self.by_uid = listed;
        }

        while self.next_deadline().is_some_and(|deadline| deadline <= now)
            && let Some((_, uid)) = self.deadlines.pop_first()
        {
            if let Some(pod) = self.by_uid.get_mut(&uid) {
                pod.ready_age = age_at(pod.ready_age, now);
                if matches!(pod.termination, Termination::Due(deadline) if deadline <= now) {
                    pod.termination = Termination::Overdue;
                }
                owners.push(pod.facts.owner.clone());
            }
        }
        owners
    }

    /// Returns the time at which [`Self::advance`] is due.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Records the result of a probe and returns the pod, unless a container was restarted or the
    /// port has changed meanwhile.
    pub(super) fn record_probe(&mut self, uid: &Uid, probe: ProbeResult) -> Option<&PodFacts> {
        let pod = self.by_uid.get_mut(uid)?;
        if !pod.is_subject_of(probe) {
            return None;
        }

        pod.record_probe(probe);
        Some(&pod.facts)
    }

    pub(super) fn set_thaw_check(&mut self, uid: &Uid, check: ThawCheck) {
        if let Some(pod) = self.by_uid.get_mut(uid) {
            pod.thaw = check;
        }
    }

    /// Records the resizer's view of a pod, and returns whether it has changed.
    pub(crate) fn set_resize_state(&mut self, pod: &Uid, state: ResizeState) -> bool {
        match self.by_uid.get_mut(pod) {
            Some(pod) if pod.resize != state => {
                pod.resize = state;
                true
            }
            _ => false,
        }
    }

    pub(super) fn get(&self, uid: &Uid) -> Option<&PodFacts> {
        self.by_uid.get(uid).map(|pod| &pod.facts)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &PodFacts> {
        self.by_uid.values().map(|pod| &pod.facts)
    }

    /// Returns the pods of a workload that have not ended.
    pub(super) fn of_workload(&self, workload: &Workload) -> impl Iterator<Item = &TrackedPod> {
        let uids = self.by_owner.get(&workload.as_owner());
        uids.filter_map(|uid| self.by_uid.get(uid))
            .map(Box::as_ref)
            .filter(|pod| pod.facts.stage != Stage::Ended)
    }

    /// Returns all pods of an owner, including those that have ended.
    pub(crate) fn owned_by(&self, owner: &PodOwner) -> impl Iterator<Item = &PodFacts> {
        self.by_owner.get(owner).filter_map(|uid| self.get(uid))
    }

    /// Returns the pods of a namespace, including those that have ended.
    pub(super) fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &PodFacts> {
        self.by_owner
            .starting_at(PodOwner::new(namespace, "", ""))
            .take_while(move |(owner, _)| *owner.namespace == *namespace)
            .filter_map(|(_, uid)| self.get(uid))
    }

    /// Returns the only pod with this IP.
    pub(crate) fn at(&self, ip: IpAddr) -> Option<&PodFacts> {
        self.by_ip.with_pod(ip, |pod| self.get(&pod.uid))?
    }

    pub(super) fn all_at(&self, ip: IpAddr) -> impl Iterator<Item = &PodFacts> {
        let by_ip = self.by_ip.known.read();
        let pods: Vec<_> = by_ip
            .get(&ip)
            .filter_map(|pod| self.get(&pod.uid))
            .collect();
        pods.into_iter()
    }

    /// Returns the pods with a workload digest that have not ended, the untrusted ones first.
    pub(crate) fn with_digest(&self, workload: NameDigest) -> impl Iterator<Item = &PodFacts> {
        self.by_digest
            .get(&workload)
            .filter_map(|pod| self.get(&pod.uid))
    }

    /// Returns the pods that may run without a reported address, in the namespaces that `is_wanted`.
    pub(crate) fn awaiting_address(
        &self,
        is_wanted: impl Fn(&str) -> bool,
    ) -> impl Iterator<Item = &PodFacts> {
        self.without_ip
            .keys()
            .filter(move |namespace| is_wanted(namespace))
            .flat_map(|namespace| self.without_ip.get(namespace))
            .filter_map(|uid| self.get(uid))
    }

    /// Returns whether a pod of the namespace may run without its address being known yet.
    pub(crate) fn awaits_addresses(&self, namespace: &Arc<str>) -> bool {
        self.without_ip.get(namespace).next().is_some()
    }

    /// Returns the controller of a pod, or `None` if the pod does not exist or has no controller.
    pub(crate) fn controller_of(&self, namespace: &str, name: &str) -> Option<&PodOwner> {
        let pod = self.named(namespace, name)?;
        Some(&pod.owner).filter(|owner| &*owner.kind != BARE_POD)
    }

    /// Returns the labels of a pod, by a scan of all pods.
    pub(crate) fn labels_of(&self, namespace: &str, name: &str) -> CompactLabels {
        match self.named(namespace, name) {
            Some(pod) => pod.labels.clone(),
            None => CompactLabels::default(),
        }
    }

    /// Finds a pod by a scan of all pods.
    fn named(&self, namespace: &str, name: &str) -> Option<&PodFacts> {
        self.iter()
            .find(|pod| &*pod.namespace == namespace && &*pod.name == name)
    }
}

/// The pods by address. Each accepted connection is looked up here, so the map has a lock of its
/// own, which is held for one pod at a time.
#[derive(Default)]
pub(crate) struct PodAddresses {
    known: RwLock<MultiMap<IpAddr, PodLocation>>,
    pub(crate) unknown: UnknownAddresses,
}

impl PodAddresses {
    /// Calls `read` with the only pod that has this IP.
    pub(crate) fn with_pod<T>(
        &self,
        ip: IpAddr,
        read: impl FnOnce(&PodLocation) -> T,
    ) -> Option<T> {
        let by_ip = self.known.read();
        let mut pods = by_ip.get(&ip);
        match (pods.next(), pods.next()) {
            (Some(pod), None) => Some(read(pod)),
            _ => None,
        }
    }

    /// Replaces a pod in one step, so that an update never makes it unknown.
    fn replace(&self, former: Option<&PodFacts>, current: Option<&PodFacts>) {
        let holds_address = |pod: &PodFacts| pod.stage != Stage::Ended && !pod.host_network;
        if former.is_some_and(holds_address) && !current.is_some_and(holds_address) {
            // A short-lived pod reports its address only with its end.
            let reports = former.into_iter().chain(current);
            for ip in reports.flat_map(|pod| pod.addresses()) {
                self.unknown.forget(ip);
            }
        }

        let mut by_ip = self.known.write();
        if let Some(pod) = former {
            for ip in pod.caller_addresses() {
                by_ip.remove(&ip, &PodLocation::of(pod));
            }
        }
        if let Some(pod) = current {
            for ip in pod.caller_addresses() {
                by_ip.insert(ip, PodLocation::of(pod));
            }
        }
    }
}

/// The facts of a pod that the admission of its connections needs.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PodLocation {
    uid: Uid,
    pub(crate) namespace: Arc<str>,
    pub(crate) node: Option<Arc<str>>,
}

impl PodLocation {
    fn of(pod: &PodFacts) -> Self {
        Self {
            uid: Uid::clone(&pod.uid),
            namespace: Arc::clone(&pod.namespace),
            node: pod.node.clone(),
        }
    }
}

/// A reference to a pod, by which untrusted pods sort first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PodByTrust {
    is_trusted: bool,
    uid: Uid,
}

impl PodByTrust {
    fn of(pod: &PodFacts) -> Self {
        Self {
            is_trusted: pod.trust == Trust::Trusted,
            uid: Uid::clone(&pod.uid),
        }
    }
}

pub(super) fn digest(owner: &PodOwner) -> NameDigest {
    workload_digest(&owner.namespace, &owner.kind, &owner.name)
}

fn age_at(age: ReadyAge, now: Instant) -> ReadyAge {
    let (ReadyAge::New { since } | ReadyAge::Routed { since }) = age else {
        return age;
    };

    if now >= since + PORT_WAIT_MAX {
        ReadyAge::Settled
    } else if now >= since + ROUTING_DELAY {
        ReadyAge::Routed { since }
    } else {
        age
    }
}
