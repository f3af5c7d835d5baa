//! Joins workloads and pods: which pods belong to a workload, which of them serve, and what the
//! registry should hold. Pure.

mod failures;
pub(crate) mod resources;
pub(crate) mod routes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use slimfaas_config::annotations;
use slimfaas_config::url_template::{PodUrls, UrlError, UrlTemplates, UrlValues};
use slimfaas_ebpf::contract::NameDigest;
use slimfaas_ebpf::identity::workload_digest;
use slimfaas_model::caller::Caller;
use slimfaas_model::function::FunctionId;
use slimfaas_model::peer::DesiredNodes;
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::{FunctionSpec, UpstreamProtocol};
use slimfaas_model::visibility::Trust;
use slimfaas_registry::FunctionReport;
use slimfaas_registry::pod::{Pod, PodState};
use slimfaas_registry::start::StartPhase;

use self::resources::{Replacement, ResizeState};
use crate::Uid;
use crate::autoscalers::{AutoscalerFacts, Autoscalers};
use crate::failure::StartEvents;
use crate::pod::{BARE_POD, PodFacts, PodOwner, Stage};
use crate::port::PortChoice;
use crate::readiness::{ProbeResult, ProbeTarget};
use crate::services::ServiceFacts;
use crate::workload::Workload;

/// The workloads, pods, Services and autoscalers that watches have reported, with the results of
/// probes.
pub(crate) struct Index {
    templates: UrlTemplates,
    /// See [`KubeOptions::release_percent`](super::KubeOptions::release_percent).
    release_percent: u8,
    workloads: BTreeMap<Uid, Tracked>,
    by_id: BTreeMap<FunctionId, BTreeSet<Uid>>,
    pods: BTreeMap<Uid, TrackedPod>,
    by_owner: BTreeMap<PodOwner, BTreeSet<Uid>>,
    by_ip: BTreeMap<IpAddr, BTreeSet<Uid>>,
    /// The pods of each workload, and whether they are trusted, so that untrusted ones sort first.
    by_digest: BTreeMap<NameDigest, BTreeSet<(bool, Uid)>>,
    autoscalers: Autoscalers,
    services: BTreeMap<Uid, Arc<ServiceFacts>>,
    /// Services without a selector, by the function that they name.
    naming: BTreeMap<FunctionId, BTreeSet<Uid>>,
    /// Whether a Service selects several workloads; cleared when that may have changed.
    is_shared: BTreeMap<Uid, bool>,
    pub(crate) events: StartEvents,
    /// The latest eviction by workload.
    evictions: BTreeMap<Uid, failures::Eviction>,
}

struct Tracked {
    workload: Workload,
    /// The parsed annotations; `None` if the workload is not a function.
    parsed: Option<Parsed>,
}

struct Parsed {
    spec: Arc<FunctionSpec>,
    problems: Vec<Problem>,
    /// The Services that select the pod template, ordered by name.
    services: Vec<Arc<ServiceFacts>>,
}

struct TrackedPod {
    facts: PodFacts,
    port: PortChoice,
    probe: Option<ProbeResult>,
    /// The instance of the serving container that Kubernetes has reported as ready: from then on
    /// only its readiness counts.
    was_ready: Option<i32>,
    resize: ResizeState,
}

/// The parts of the registry that a change may affect.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Affected {
    pub(crate) function: Option<FunctionId>,
    /// The change concerns a workload that functions may depend on.
    pub(crate) dependency: bool,
}

impl Affected {
    fn function(id: Option<FunctionId>) -> Self {
        Self {
            function: id,
            dependency: false,
        }
    }
}

impl Index {
    pub(crate) fn new(templates: UrlTemplates, release_percent: u8) -> Self {
        Self {
            templates,
            release_percent,
            workloads: BTreeMap::new(),
            by_id: BTreeMap::new(),
            pods: BTreeMap::new(),
            by_owner: BTreeMap::new(),
            by_ip: BTreeMap::new(),
            by_digest: BTreeMap::new(),
            autoscalers: Autoscalers::default(),
            services: BTreeMap::new(),
            naming: BTreeMap::new(),
            is_shared: BTreeMap::new(),
            events: StartEvents::default(),
            evictions: BTreeMap::new(),
        }
    }

    pub(crate) fn put_workload(&mut self, mut workload: Workload) -> Affected {
        let former = self.workloads.remove(&workload.uid);
        if let Some(Tracked {
            workload: former, ..
        }) = &former
            && former.generation.is_some()
            && former.generation == workload.generation
        {
            // A status update from before an accepted scale request must not look like another
            // client's revert.
            workload.replicas_requested = former.replicas_requested;
            workload
                .replicas_manager
                .clone_from(&former.replicas_manager);
        }
        let unchanged = former
            .as_ref()
            .is_some_and(|former| former.workload == workload);
        let (id, uid) = (workload.id.clone(), Uid::clone(&workload.uid));
        let is_same_function = former.as_ref().is_some_and(
            |Tracked {
                 workload: former, ..
             }| {
                former.id == workload.id
                    && former.function == workload.function
                    && former.labels == workload.labels
            },
        );
        if !is_same_function {
            self.is_shared.clear();
        }
        let parsed = match former {
            Some(Tracked { parsed, .. }) if is_same_function => parsed,
            former => self.parse(&workload, former.and_then(|former| former.parsed)),
        };
        self.by_id
            .entry(id.clone())
            .or_default()
            .insert(Uid::clone(&uid));
        let owner = workload.as_owner();
        self.workloads.insert(uid, Tracked { workload, parsed });
        if !is_same_function {
            self.choose_ports(&owner);
        }
        if unchanged {
            Affected::default()
        } else {
            Affected {
                function: Some(id),
                dependency: true,
            }
        }
    }

    /// Stores or removes a Service, and returns the functions that it selects or selected. Scans
    /// all workloads, so that the frequent changes of pods and replicas need no scan.
    pub(crate) fn set_service(
        &mut self,
        uid: &Uid,
        service: Option<ServiceFacts>,
    ) -> Vec<FunctionId> {
        let service = service.map(Arc::new);
        let former = match &service {
            Some(service) => self.services.insert(Uid::clone(uid), Arc::clone(service)),
            None => self.services.remove(uid),
        };
        if former == service {
            return Vec::new();
        }
        self.is_shared.remove(uid);
        let named =
            [&former, &service].map(|one| one.as_ref().and_then(|one| one.function.clone()));
        named[0]
            .iter()
            .for_each(|id| remove_from(&mut self.naming, id, uid));
        named[1].iter().for_each(|id| {
            _ = self
                .naming
                .entry(id.clone())
                .or_default()
                .insert(Uid::clone(uid))
        });
        let workloads = self
            .workloads
            .values()
            .filter(|it| it.parsed.is_some())
            .map(|tracked| &tracked.workload);
        let is_selected = |workload: &&Workload| {
            former
                .iter()
                .chain(&service)
                .any(|one| workload.is_selected_by(one))
        };
        let selected: Vec<Workload> = workloads.filter(is_selected).cloned().collect();
        let mut functions: Vec<_> = named.into_iter().flatten().collect();
        for workload in selected {
            let last = self
                .workloads
                .remove(&workload.uid)
                .and_then(|tracked| tracked.parsed);
            let (owner, parsed) = (workload.as_owner(), self.parse(&workload, last));
            self.workloads
                .insert(Uid::clone(&workload.uid), Tracked { workload, parsed });
            self.choose_ports(&owner);
            functions.push(owner.into_id());
        }
        functions
    }

    /// Chooses the ports of a workload's pods again, after its Services may have changed.
    fn choose_ports(&mut self, owner: &PodOwner) {
        let pods: Vec<PodFacts> = self.owned_by(owner).cloned().collect();
        for pod in pods {
            self.put_pod(pod);
        }
    }

    fn parse(&self, workload: &Workload, last: Option<Parsed>) -> Option<Parsed> {
        let function = workload.function.as_ref()?;
        let last = last.map(|parsed| parsed.spec);
        let (mut spec, mut problems) =
            annotations::parse_with_last_good(&function.annotations, last.as_deref());
        let mut services: Vec<_> = self
            .services
            .values()
            .filter(|one| workload.is_selected_by(one))
            .cloned()
            .collect();
        services.sort_by(|one, other| one.name.cmp(&other.name));
        let fixed = self.templates.fixed_pod_port();
        let port = function.ports.choose(&workload.id.name, &services, fixed);
        problems.extend(port.doubt.clone());
        if port.is_h2c && !function.annotations.contains_key(annotations::APP_PROTOCOL) {
            spec.protocol = UpstreamProtocol::H2c;
        }
        let declared = function.ports.declared();
        if let Err(error) = self.target(
            &workload.id,
            "pod",
            Ipv4Addr::LOCALHOST.into(),
            port.number,
            &declared,
        ) {
            problems.push(Problem::new(
                "SlimFaas__BaseFunctionUrl",
                format!("its pods cannot be reached: {error}"),
            ));
        }
        Some(Parsed {
            spec: Arc::new(spec),
            problems,
            services,
        })
    }

    pub(crate) fn remove_workload(&mut self, uid: &Uid) -> Affected {
        let Some(Tracked { workload, .. }) = self.workloads.remove(uid) else {
            return Affected::default();
        };
        remove_from(&mut self.by_id, &workload.id, uid);
        self.evictions.remove(uid);
        self.is_shared.clear();
        Affected {
            function: Some(workload.id),
            dependency: true,
        }
    }

    pub(crate) fn put_pod(&mut self, facts: PodFacts) -> Affected {
        let uid = Uid::clone(&facts.uid);
        self.note_eviction(&facts);
        let former = self.take_pod(&uid);
        let unchanged = former.as_ref().is_some_and(|former| former.facts == facts);
        let parsed = self
            .owner(&facts)
            .and_then(|tracked| tracked.parsed.as_ref());
        let services = parsed.map_or(&[][..], |parsed| &parsed.services);
        let port = facts
            .ports
            .choose(&facts.owner.name, services, self.templates.fixed_pod_port());
        let probe = former
            .as_ref()
            .and_then(|former| former.probe)
            .filter(|probe| is_current(*probe, &facts, &port));
        let probe = probe.or_else(|| ProbeResult::of_kubelet(&facts, port.number));
        let resize = former
            .as_ref()
            .map(|former| former.resize.clone())
            .unwrap_or_default();
        let was_ready = if facts.ready {
            Some(facts.instance)
        } else {
            former.and_then(|former| former.was_ready)
        };
        self.by_owner
            .entry(facts.owner.clone())
            .or_default()
            .insert(Uid::clone(&uid));
        if let Some(ip) = own_address(&facts) {
            self.by_ip.entry(ip).or_default().insert(Uid::clone(&uid));
        }
        let function = self.workload_of(&facts).map(|workload| workload.id.clone());
        if facts.stage != Stage::Ended {
            let entry = (facts.trust == Trust::Trusted, Uid::clone(&uid));
            self.by_digest
                .entry(digest(&facts.owner))
                .or_default()
                .insert(entry);
        }
        self.pods.insert(
            uid,
            TrackedPod {
                facts,
                port,
                probe,
                was_ready,
                resize,
            },
        );
        if unchanged {
            Affected::default()
        } else {
            Affected::function(function)
        }
    }

    pub(crate) fn remove_pod(&mut self, uid: &Uid) -> Affected {
        let Some(pod) = self.take_pod(uid) else {
            return Affected::default();
        };
        let function = self
            .workload_of(&pod.facts)
            .map(|workload| workload.id.clone());
        Affected::function(function)
    }

    /// Stores an autoscaler and returns the affected functions.
    pub(crate) fn put_autoscaler(
        &mut self,
        facts: AutoscalerFacts,
    ) -> impl Iterator<Item = FunctionId> + use<> {
        self.autoscalers
            .put(facts)
            .into_iter()
            .map(PodOwner::into_id)
    }

    pub(crate) fn remove_autoscaler(
        &mut self,
        uid: &Uid,
    ) -> impl Iterator<Item = FunctionId> + use<> {
        self.autoscalers
            .remove(uid)
            .into_iter()
            .map(PodOwner::into_id)
    }

    fn take_pod(&mut self, uid: &Uid) -> Option<TrackedPod> {
        let pod = self.pods.remove(uid)?;
        remove_from(&mut self.by_owner, &pod.facts.owner, uid);
        let entry = (pod.facts.trust == Trust::Trusted, Uid::clone(uid));
        remove_from(&mut self.by_digest, &digest(&pod.facts.owner), &entry);
        if let Some(ip) = own_address(&pod.facts) {
            remove_from(&mut self.by_ip, &ip, uid);
        }
        Some(pod)
    }

    /// Records the result of a probe, unless a container was restarted or the port has changed
    /// meanwhile.
    pub(crate) fn put_probe_result(&mut self, uid: &Uid, probe: ProbeResult) -> Affected {
        let Some(pod) = self
            .pods
            .get_mut(uid)
            .filter(|pod| is_current(probe, &pod.facts, &pod.port))
        else {
            return Affected::default();
        };
        pod.probe = Some(probe);
        let facts = &self.pods[uid].facts;
        Affected::function(self.workload_of(facts).map(|workload| workload.id.clone()))
    }

    /// Records a replica count that the API server has accepted, unless the watch is already past
    /// `generation`.
    pub(crate) fn set_requested(&mut self, uid: &Uid, generation: Option<i64>, replicas: u32) {
        if let Some(tracked) = self
            .workloads
            .get_mut(uid)
            .filter(|tracked| tracked.workload.generation == generation)
        {
            tracked.workload.replicas_manager = None;
            tracked.workload.replicas_requested = replicas;
        }
    }

    /// The workload that is the function of this name.
    pub(crate) fn function_workload(&self, id: &FunctionId) -> Option<&Workload> {
        self.chosen(id).map(|tracked| &tracked.workload)
    }

    fn chosen(&self, id: &FunctionId) -> Option<&Tracked> {
        let all = self
            .by_id
            .get(id)?
            .iter()
            .filter_map(|uid| self.workloads.get(uid));
        all.filter(|tracked| tracked.parsed.is_some())
            .min_by(|one, other| one.workload.precedence().cmp(&other.workload.precedence()))
    }

    fn owner(&self, pod: &PodFacts) -> Option<&Tracked> {
        let PodOwner {
            namespace,
            kind,
            name,
        } = &pod.owner;
        let id = FunctionId {
            namespace: Arc::clone(namespace),
            name: Arc::clone(name),
        };
        let mut same_name = self
            .by_id
            .get(&id)?
            .iter()
            .filter_map(|uid| self.workloads.get(uid));
        same_name.find(|tracked| tracked.workload.kind.as_str() == &**kind)
    }

    fn workload_of(&self, pod: &PodFacts) -> Option<&Workload> {
        self.owner(pod).map(|tracked| &tracked.workload)
    }

    fn pods_of(&self, workload: &Workload) -> impl Iterator<Item = &TrackedPod> {
        let uids = self
            .by_owner
            .get(&workload.as_owner())
            .into_iter()
            .flatten();
        uids.filter_map(|uid| self.pods.get(uid))
            .filter(|pod| pod.facts.stage != Stage::Ended)
    }

    /// Returns the registry entry for a function, or `None` if there is no such function.
    pub(crate) fn report(&self, id: &FunctionId) -> Option<FunctionReport> {
        let tracked @ Tracked { workload, parsed } = self.chosen(id)?;
        let Parsed { spec, problems, .. } = parsed.as_ref()?;
        let mut pods: Vec<Pod> = self
            .pods_of(workload)
            .map(|pod| self.shown(id, pod))
            .collect();
        pods.sort_by(|one, other| one.name.cmp(&other.name));
        Some(FunctionReport {
            id: id.clone(),
            kind: workload.kind,
            created: workload.created,
            spec: Arc::clone(spec),
            problems: problems
                .iter()
                .cloned()
                .chain(self.release_problem(tracked))
                .collect(),
            image: workload
                .function
                .as_ref()
                .and_then(|function| function.image.clone()),
            replicas_requested: workload.replicas_requested,
            autoscaler: self.autoscalers.of(&workload.as_owner()).cloned(),
            pods,
        })
    }

    fn shown(&self, id: &FunctionId, pod: &TrackedPod) -> Pod {
        let facts = &pod.facts;
        let (port, declared) = (pod.port.number, facts.ports.declared());
        let target = facts
            .ip
            .and_then(|ip| self.target(id, &facts.name, ip, port, &declared).ok());
        let (url, direct_url) = target.map_or((None, None), |urls| (Some(urls.calls), urls.direct));
        let state = match pod.state() {
            PodState::Ready if pod.resize.replacement == Some(Replacement::Draining) => {
                PodState::Terminating
            }
            // A Service routes only to pods that the kubelet calls ready, and DNS would cache an
            // earlier lookup.
            PodState::Ready if !facts.ready && url.as_ref().is_some_and(|url| url.is_service) => {
                PodState::Starting
            }
            state => state,
        };
        let message = facts
            .failure
            .as_ref()
            .map(|failure| failure.message.as_str().into());
        let message = message.or_else(|| Some(pod.resize.replacement?.describe().into()));
        Pod {
            name: Arc::clone(&facts.name),
            url,
            direct_url,
            state,
            message,
        }
    }

    fn target(
        &self,
        id: &FunctionId,
        pod: &str,
        ip: IpAddr,
        port: u16,
        ports: &[u16],
    ) -> Result<PodUrls, UrlError> {
        self.templates.pod_urls(&UrlValues {
            function_name: &id.name,
            namespace: &id.namespace,
            // SlimFaas (.NET) documents a Service with the function's name.
            service_name: Some(&id.name),
            pod_name: Some(pod),
            pod_ip: Some(ip),
            pod_port: Some(port),
            pod_ports: ports,
        })
    }

    /// Returns the latest start phase that any pod of a function has reached.
    pub(crate) fn phase_reached(&self, id: &FunctionId) -> Option<StartPhase> {
        let workload = self.function_workload(id)?;
        self.pods_of(workload).filter_map(TrackedPod::phase).max()
    }

    /// Returns the function's running pods whose port is not open yet, or that the kubelet has not
    /// reported as ready.
    pub(crate) fn probe_targets(&self, id: &FunctionId) -> Vec<ProbeTarget> {
        let Some(Tracked { workload, .. }) = self.chosen(id) else {
            return Vec::new();
        };
        let wanted = |pod: &TrackedPod| {
            let is_settled = pod.probe.is_some() && pod.was_ready == Some(pod.facts.instance);
            // A container is reported as running only after the init containers and its postStart
            // hook.
            let runs = pod.facts.ready || pod.facts.stage == Stage::Running;
            let ip = pod
                .facts
                .ip
                .filter(|_| pod.facts.can_serve() && runs && !is_settled)?;
            Some(ProbeTarget {
                uid: Uid::clone(&pod.facts.uid),
                instance: pod.facts.instance,
                ip,
                port: pod.port.number,
                checks: pod.facts.serving.checks.clone(),
            })
        };
        self.pods_of(workload).filter_map(wanted).collect()
    }

    /// Returns whether a workload has a ready replica, or `None` if there is no workload of this
    /// name.
    pub(crate) fn dependency_ready(&self, id: &FunctionId) -> Option<bool> {
        let uids = self.by_id.get(id)?;
        Some(
            uids.iter()
                .filter_map(|uid| self.workloads.get(uid))
                .any(|tracked| tracked.workload.replicas_ready > 0),
        )
    }

    /// Returns the caller with this IP, or `None` if no pod has it or several pods share it.
    pub(crate) fn caller(&self, ip: IpAddr, gateway: Option<&PodOwner>) -> Option<Caller> {
        Some(self.pod_caller(self.pod_at(ip)?, gateway))
    }

    /// Returns the only pod with this IP.
    pub(crate) fn pod_at(&self, ip: IpAddr) -> Option<&PodFacts> {
        let uids = self.by_ip.get(&ip)?;
        let uid = uids.first().filter(|_| uids.len() == 1)?;
        Some(&self.pods.get(uid)?.facts)
    }

    /// Returns whether a pod or a Service of a restricted function has this address.
    pub(crate) fn leads_to_private_function(&self, ip: IpAddr) -> bool {
        let pods = self
            .by_ip
            .get(&ip)
            .into_iter()
            .flatten()
            .filter_map(|uid| self.pods.get(uid));
        let is_selected = |parsed: &&Parsed| {
            parsed
                .services
                .iter()
                .any(|service| service.addresses.contains(&ip))
        };
        let selected = self
            .workloads
            .values()
            .filter_map(|tracked| tracked.parsed.as_ref())
            .filter(is_selected);
        let named = self
            .services
            .values()
            .filter(|service| service.addresses.contains(&ip));
        let named =
            named.filter_map(|service| self.chosen(service.function.as_ref()?)?.parsed.as_ref());
        let mut functions = pods
            .filter_map(|pod| self.owner(&pod.facts)?.parsed.as_ref())
            .chain(selected)
            .chain(named);
        functions.any(|parsed| parsed.spec.is_restricted() || parsed.spec.is_tcp)
    }

    /// Returns the caller with this workload digest. It is untrusted if any of its pods is, since
    /// they share a tag.
    pub(crate) fn identified(
        &self,
        workload: NameDigest,
        gateway: Option<&PodOwner>,
    ) -> Option<Caller> {
        let (_, uid) = self.by_digest.get(&workload)?.first()?;
        Some(self.pod_caller(&self.pods.get(uid)?.facts, gateway))
    }

    /// Returns a pod as a caller. It is untrusted if the pod itself or the template of its function
    /// says so.
    fn pod_caller(&self, facts: &PodFacts, gateway: Option<&PodOwner>) -> Caller {
        if gateway == Some(&facts.owner) {
            return Caller::Gateway;
        }
        let PodOwner {
            namespace,
            kind,
            name,
        } = &facts.owner;
        let workload = FunctionId {
            namespace: Arc::clone(namespace),
            name: Arc::clone(name),
        };
        if facts.trust == Trust::Untrusted {
            return Caller::Pod {
                workload,
                trust: Trust::Untrusted,
            };
        }
        if &**kind == "Job" {
            return Caller::Job { job: workload };
        }
        let parsed = self
            .owner(facts)
            .and_then(|tracked| tracked.parsed.as_ref());
        Caller::Pod {
            workload,
            trust: parsed.map_or(Trust::Trusted, |parsed| parsed.spec.trust),
        }
    }

    /// Returns the configuration problems of each function workload with this name, to be published
    /// as Events.
    pub(crate) fn problems(&self, id: &FunctionId) -> Vec<(&Workload, Vec<Problem>)> {
        let uids = self.by_id.get(id).into_iter().flatten();
        let functions = uids
            .filter_map(|uid| self.workloads.get(uid))
            .filter(|tracked| tracked.parsed.is_some());
        let Some(report) = self.report(id) else {
            return Vec::new();
        };
        let chosen = self.function_workload(id).map(|workload| &workload.uid);
        let problems = |tracked: &Tracked| {
            if Some(&tracked.workload.uid) == chosen {
                return report.problems.to_vec();
            }
            let message = format!(
                "the {} of this name is older and is the function {}; this one is not used: rename it",
                report.kind.as_str(),
                id.name
            );
            vec![Problem::new("metadata.name", message)]
        };
        functions
            .map(|tracked| (&tracked.workload, problems(tracked)))
            .collect()
    }

    /// Returns the controller of a pod, or `None` if the pod does not exist or has no controller.
    pub(crate) fn owner_of_pod(&self, namespace: &str, name: &str) -> Option<&PodOwner> {
        let mut pods = self.pods.values().map(|pod| &pod.facts);
        let pod = pods.find(|pod| &*pod.namespace == namespace && &*pod.name == name)?;
        Some(&pod.owner).filter(|owner| &*owner.kind != BARE_POD)
    }

    pub(crate) fn owned_by(&self, owner: &PodOwner) -> impl Iterator<Item = &PodFacts> {
        let uids = self.by_owner.get(owner).into_iter().flatten();
        uids.filter_map(|uid| self.pods.get(uid))
            .map(|pod| &pod.facts)
    }

    /// Returns the names of the pods that `owner` requests. They are unknown while it is scaled to
    /// zero or being deleted, since all pods may come back.
    pub(crate) fn desired_pods(&self, owner: &PodOwner) -> DesiredNodes {
        if &*owner.kind == "StatefulSet" {
            let id = FunctionId {
                namespace: Arc::clone(&owner.namespace),
                name: Arc::clone(&owner.name),
            };
            let workloads = self
                .by_id
                .get(&id)
                .into_iter()
                .flatten()
                .filter_map(|uid| self.workloads.get(uid));
            let workload = workloads
                .map(|tracked| &tracked.workload)
                .find(|workload| workload.as_owner() == *owner);
            return DesiredNodes::named(workload.into_iter().flat_map(Workload::pod_names));
        }
        // Pods of other controllers never come back under their names.
        let stays = |pod: &&PodFacts| !matches!(pod.stage, Stage::Terminating | Stage::Ended);
        DesiredNodes::named(
            self.owned_by(owner)
                .filter(stays)
                .map(|pod| Arc::clone(&pod.name)),
        )
    }

    /// Returns the IDs of all workloads.
    pub(crate) fn ids(&self) -> Vec<FunctionId> {
        self.by_id.keys().cloned().collect()
    }
}

impl TrackedPod {
    /// Returns whether the pod can receive requests. The gateway's own probe counts only until
    /// Kubernetes first reports the container instance as ready. In any case the port must accept
    /// connections.
    fn is_ready(&self) -> bool {
        let Some(probe) = self.probe.filter(|_| self.facts.can_serve()) else {
            return false;
        };
        let is_first = self.was_ready != Some(self.facts.instance);
        let runs = self.facts.stage == Stage::Running;
        self.facts.ready || (probe.passed && is_first && runs && self.facts.others_ready)
    }

    fn state(&self) -> PodState {
        match &self.facts.stage {
            _ if self.is_ready() => PodState::Ready,
            Stage::Terminating | Stage::Ended => PodState::Terminating,
            Stage::Pending(reason) => PodState::Pending(reason.clone()),
            Stage::Failing(reason) => PodState::Failed(reason.clone()),
            Stage::Scheduled | Stage::Running => match &self.facts.failure {
                // An init container or a sidecar fails.
                Some(failure) if failure.is_broken() => PodState::Failed(failure.reason.clone()),
                _ => PodState::Starting,
            },
        }
    }

    fn phase(&self) -> Option<StartPhase> {
        match self.facts.stage {
            Stage::Terminating | Stage::Ended | Stage::Pending(_) => None,
            _ if self.is_ready() => Some(StartPhase::Listening),
            Stage::Running => Some(StartPhase::Started),
            Stage::Scheduled | Stage::Failing(_) => Some(StartPhase::Scheduled),
        }
    }
}

fn digest(owner: &PodOwner) -> NameDigest {
    workload_digest(&owner.namespace, &owner.kind, &owner.name)
}

/// The address by which a pod is known as a caller.
fn own_address(facts: &PodFacts) -> Option<IpAddr> {
    facts
        .ip
        .filter(|_| !facts.host_network && facts.stage != Stage::Ended)
}

/// Returns whether a probe result is about the pod's present containers and port.
fn is_current(probe: ProbeResult, facts: &PodFacts, port: &PortChoice) -> bool {
    probe.instance == facts.instance && probe.port == port.number
}

fn remove_from<K: Ord, V: Ord>(map: &mut BTreeMap<K, BTreeSet<V>>, key: &K, value: &V) {
    if let Some(set) = map.get_mut(key) {
        set.remove(value);
        if set.is_empty() {
            map.remove(key);
        }
    }
}

#[cfg(test)]
mod tests;
