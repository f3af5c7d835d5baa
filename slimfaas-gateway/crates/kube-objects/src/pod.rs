//! Extracts what the gateway needs from a Pod object. Pure.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStatus, Pod as PodObject, PodCondition, PodSpec, PodStatus,
};
use kube::ResourceExt;
use slimfaas_config::annotations::{is_ingress, pod_trust};
use slimfaas_model::access::visibility::Trust;
use slimfaas_model::failure::StartFailure;
use slimfaas_model::plan::{Mesh, PodPorts};
use slimfaas_model::resources::Resources;

use crate::bounds;
use crate::failure::{PendingStep, evicted_at, pod_failure};
use crate::kinds::REPLICA_SET_OWNERS;
use crate::mesh;
use crate::network_policy::CompactLabels;
use crate::object::{BARE_POD, NAME_MAX, PodOwner, Uid};
use crate::pod_spec::resource_requests::{self, PodRequests};
use crate::pod_spec::serving::Serving;
use crate::pod_spec::{serving, traits};

/// The annotation by which a ReplicaSet ranks its pods at a scale-down; the lowest cost goes first.
pub const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Precedes the former [`DELETION_COST`] in the name of the field manager that has lowered it.
pub const FORMER_COST_MANAGER: &str = "slimfaas-former-cost=";

/// One pod, reduced to what the gateway needs.
#[derive(Clone, Debug, PartialEq)]
pub struct PodFacts {
    /// UID of the pod.
    pub uid: Uid,
    /// Namespace of the pod.
    pub namespace: Arc<str>,
    /// Name of the pod.
    pub name: Arc<str>,
    /// The workload or Job that the pod belongs to.
    pub owner: PodOwner,
    /// Hash of the UID of the pod's direct controller, which tells the ReplicaSets of an owner apart.
    pub controller_hash: u64,
    /// The value of the annotation [`DELETION_COST`].
    pub deletion_cost: i32,
    /// The cost that a gateway has replaced, unless another client has set the annotation since.
    pub former_cost: Option<i32>,
    /// The labels, by which NetworkPolicies select the pod.
    pub labels: CompactLabels,
    /// Trust level by the pod's own labels and annotations.
    pub trust: Trust,
    /// The pod has the labels of a well-known ingress controller.
    pub is_ingress: bool,
    /// Name of the pod's node; `None` until it is scheduled.
    pub node: Option<Arc<str>>,
    /// The primary address, once the kubelet has reported it.
    pub ip: Option<IpAddr>,
    /// The address in the other IP family of a dual-stack cluster.
    pub secondary_ip: Option<IpAddr>,
    /// The pod shares its node's address, which therefore does not identify it.
    pub host_network: bool,
    /// The service mesh that the pod is in.
    pub mesh: Option<Mesh>,
    /// Several containers run in the pod.
    pub has_sidecars: bool,
    /// The probes of the container that runs the application. Replicas may share them.
    pub serving: Arc<Serving>,
    /// The ports that the pod declares. Replicas may share them.
    pub ports: Arc<PodPorts>,
    /// The sum of the requests in the pod's spec, which admission may have added to its template's.
    pub total_requests: Resources,
    /// The requests, if the pod may release them or has.
    pub requests: Option<Box<PodRequests>>,
    /// Sum of the restart counts of all containers; probe results of earlier instances are stale.
    pub total_restarts: i32,
    /// The exits of the serving container, if it has had any.
    pub exits: Option<Box<ContainerExits>>,
    /// Whether the pod runs, terminates or has ended.
    pub stage: Stage,
    /// The termination grace period that applies, or that a scale-down would apply.
    pub grace_seconds: i64,
    /// The end of a terminating pod's grace period, in Unix seconds.
    pub terminating_until: Option<i64>,
    /// The status shows a container that runs, or has run.
    pub has_started: bool,
    /// The status shows a container that runs now, other than a native sidecar of a failing pod.
    pub has_running_container: bool,
    /// The step that a starting pod waits for.
    pub step: PendingStep,
    /// The reason why the pod is pending or failing, as far as its status shows. Boxed, since few
    /// pods have one.
    pub failure: Option<Box<StartFailure>>,
    /// Creation time of the pod, in Unix seconds.
    pub created_at: i64,
    /// Time at which the kubelet evicted or rejected the pod, in Unix seconds.
    pub evicted_at: Option<i64>,
    /// Kubernetes reports the pod as ready.
    pub ready: bool,
    /// Nothing but the probes of the serving container can keep the pod from being ready.
    pub others_ready: bool,
    /// The node controller has marked the pod as not ready, because its node is not.
    pub is_node_lost: bool,
}

/// The runs of a container that have ended.
#[derive(Clone, Debug, PartialEq)]
pub struct ContainerExits {
    /// Their number. Unlike the restart count, it grows before the back-off of a crash loop.
    pub count: i32,
    /// The reason and exit code of the last one, unless the kubelet has forgotten them.
    pub last: Option<Arc<str>>,
    /// A time by which the last one had ended, in Unix milliseconds of its node's clock.
    pub ended_by_ms: Option<u64>,
}

impl ContainerExits {
    fn of(container: &ContainerStatus) -> Option<Self> {
        let mut states = container.state.iter().chain(&container.last_state);
        let last_exit = states.find_map(|state| state.terminated.as_ref());
        let is_running = container
            .state
            .as_ref()
            .is_some_and(|state| state.running.is_some());

        let awaits_restart = last_exit.is_some() && !is_running;
        let count = container
            .restart_count
            .saturating_add(awaits_restart.into());
        if count == 0 {
            return None;
        }

        let last = last_exit.map(|exit| {
            let reason = exit.reason.as_deref().unwrap_or("Error");
            format!("{reason:.NAME_MAX$} (exit code {})", exit.exit_code).into()
        });
        // The API server drops the fraction of a second.
        let finished_at = last_exit.and_then(|exit| exit.finished_at.as_ref());
        let ended_by_ms =
            finished_at.and_then(|time| u64::try_from((time.0.as_second() + 1) * 1000).ok());
        Some(Self {
            count,
            last,
            ended_by_ms,
        })
    }
}

/// The stage of a pod's life.
#[derive(Clone, Debug, PartialEq)]
pub enum Stage {
    /// The pod is not scheduled; contains the reason if no node fits.
    Pending(Option<String>),
    /// The pod is on a node, but the serving container is not running yet.
    Scheduled,
    /// The serving container cannot start or keeps ending, for this reason.
    Failing(String),
    /// The pod is pending or running.
    Running,
    /// The pod is being deleted.
    Terminating,
    /// The pod has succeeded or failed.
    Ended,
}

impl PodFacts {
    /// Extracts the facts, or returns `None` if the object lacks a required field.
    pub fn of(object: &PodObject) -> Option<Self> {
        if bounds::is_outline(&object.metadata) {
            return Self::of_outline(object);
        }

        let spec = object.spec.as_ref()?;
        Self::read(
            object,
            spec,
            serving::container(spec, object.annotations())?,
        )
    }

    /// Assumes the worst of a pod whose details are unknown: it runs, serves nothing, and must not
    /// be trusted.
    fn of_outline(object: &PodObject) -> Option<Self> {
        let spec = object.spec.clone().unwrap_or_default();
        Some(Self {
            labels: CompactLabels::UNKNOWN,
            trust: Trust::Untrusted,
            is_ingress: false,
            requests: None,
            has_started: true,
            has_running_container: true,
            others_ready: false,
            ..Self::read(object, &spec, &Container::default())?
        })
    }

    fn read(object: &PodObject, spec: &PodSpec, container: &Container) -> Option<Self> {
        let uid = object.uid()?;
        let owner = owner(object)?;
        let status = object.status.clone().unwrap_or_default();

        let mesh = mesh::of_pod(object.metadata.annotations.as_ref(), spec);
        let mut probes = Serving::of(spec, container);
        if mesh.is_some() {
            // The mesh's proxy accepts the gateway's connections before the application listens.
            probes.leave_tcp_probes_to_kubelet();
        }

        let deletion = object.metadata.deletion_timestamp.as_ref();
        let grace_seconds = object
            .metadata
            .deletion_grace_period_seconds
            .or(spec.termination_grace_period_seconds)
            .unwrap_or(0);
        let total_restarts = container_statuses(&status)
            .map(|container| container.restart_count)
            .fold(0, i32::wrapping_add);
        let stage = stage(object, &status, container);
        let has_running_container = has_running_container(&status, &stage, container);

        Some(Self {
            // Identity.
            uid: uid.into(),
            namespace: Arc::clone(&owner.namespace),
            name: object.name_any().into(),
            owner,
            controller_hash: controller_hash(object),
            deletion_cost: deletion_cost(object),
            former_cost: former_cost(object),
            labels: CompactLabels::of(object.labels()),
            trust: pod_trust(object.labels(), object.annotations()),
            is_ingress: is_ingress(object.labels()),

            // Placement, networking and resources.
            node: spec.node_name.as_deref().map(Arc::from),
            ip: status.pod_ip.as_deref().and_then(|ip| ip.parse().ok()),
            secondary_ip: secondary_ip(&status),
            host_network: spec.host_network == Some(true),
            mesh,
            has_sidecars: serving::running_containers(spec).count() > 1,
            serving: Arc::new(probes),
            ports: Arc::new(traits::read_ports(spec, object.annotations())),
            total_requests: resource_requests::of_template(spec),
            requests: PodRequests::of(object).map(Box::new),

            // Lifecycle.
            total_restarts,
            exits: container_status(&status, &container.name)
                .and_then(ContainerExits::of)
                .map(Box::new),
            stage,
            grace_seconds,
            terminating_until: deletion.map(|time| time.0.as_second()),
            has_started: container_statuses(&status).any(has_started),
            has_running_container,
            step: PendingStep::of(spec, &status),
            failure: pod_failure(object).map(Box::new),
            created_at: object
                .metadata
                .creation_timestamp
                .as_ref()
                .map_or(0, |time| time.0.as_second()),
            evicted_at: evicted_at(object),
            ready: is_true(&status, "Ready"),
            others_ready: others_ready(spec, container, &status),
            is_node_lost: is_node_lost(&status),
        })
    }

    /// Returns whether one of the pod's containers runs, or is about to.
    pub fn may_be_running(&self) -> bool {
        match self.stage {
            Stage::Pending(_) | Stage::Ended => false,
            // That is the state of one container, and another may still run.
            Stage::Failing(_) => self.has_running_container,
            // A container connects before the kubelet has reported that it runs.
            Stage::Scheduled | Stage::Running | Stage::Terminating => true,
        }
    }

    /// Drops the facts that only describe the pod as a replica. The rest has a few KiB at most.
    pub fn reduce_to_caller(&mut self) {
        Arc::make_mut(&mut self.serving).checks = None;
        self.ports = Arc::default();
        self.requests = None;
        self.failure = None;
    }

    /// The pod has an address of its own and may accept connections.
    pub fn can_serve(&self) -> bool {
        let is_alive = matches!(
            self.stage,
            Stage::Scheduled | Stage::Failing(_) | Stage::Running
        );
        is_alive && self.ip.is_some()
    }

    /// Returns the pod's address in each IP family.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.ip.into_iter().chain(self.secondary_ip)
    }

    /// Returns whether the pod may already connect from an address that its status lacks.
    pub fn awaits_address(&self) -> bool {
        let may_run = matches!(self.stage, Stage::Scheduled | Stage::Terminating);
        may_run && self.ip.is_none() && !self.host_network
    }

    /// Returns whether proxies send the pod new connections to its Services.
    pub fn is_routable(&self) -> bool {
        self.ready && self.can_serve()
    }

    /// Returns the addresses by which the pod is known as a caller, starting with the primary one.
    pub fn caller_addresses(&self) -> Vec<IpAddr> {
        if self.host_network || self.stage == Stage::Ended {
            return Vec::new();
        }
        self.addresses().collect()
    }
}

fn owner(pod: &PodObject) -> Option<PodOwner> {
    let namespace = pod.namespace()?;
    let mut owners = pod.owner_references().iter();
    // The API server accepts a reference of any length, but a longer one names no real object.
    let controller = owners
        .find(|owner| owner.controller == Some(true))
        .filter(|owner| owner.kind.len().max(owner.name.len()) <= NAME_MAX);
    let Some(controller) = controller else {
        return Some(PodOwner::new(&namespace, BARE_POD, &pod.name_any()));
    };

    if controller.kind == "ReplicaSet"
        && let Some((kind, name)) = replica_set_owner(pod, &controller.name)
    {
        return Some(PodOwner::new(&namespace, kind, name));
    }
    if controller.kind == "ReplicationController"
        && let Some(name) = deployment_config(pod, &controller.name)
    {
        return Some(PodOwner::new(&namespace, "DeploymentConfig", name));
    }
    Some(PodOwner::new(
        &namespace,
        &controller.kind,
        &controller.name,
    ))
}

fn controller_hash(pod: &PodObject) -> u64 {
    let mut owners = pod.owner_references().iter();
    let controller = owners.find(|owner| owner.controller == Some(true));

    let mut hasher = DefaultHasher::new();
    controller.map(|owner| &owner.uid).hash(&mut hasher);
    hasher.finish()
}

fn deletion_cost(pod: &PodObject) -> i32 {
    let cost = pod.annotations().get(DELETION_COST);
    cost.and_then(|cost| cost.parse().ok()).unwrap_or(0)
}

fn former_cost(pod: &PodObject) -> Option<i32> {
    pod.managed_fields().iter().find_map(|entry| {
        let cost = entry
            .manager
            .as_deref()?
            .strip_prefix(FORMER_COST_MANAGER)?;

        // A manager that has created the map of annotations stays listed for that map.
        let fields = &entry.fields_v1.as_ref()?.0;
        fields["f:metadata"]["f:annotations"].get(format!("f:{DELETION_COST}"))?;
        cost.parse().ok()
    })
}

/// Returns the kind and the name of the workload that has created a pod's ReplicaSet.
fn replica_set_owner<'a>(pod: &PodObject, replica_set: &'a str) -> Option<(&'static str, &'a str)> {
    REPLICA_SET_OWNERS.into_iter().find_map(|(kind, label)| {
        let hash = pod.labels().get(label)?;
        let name = replica_set.strip_suffix(hash.as_str())?.strip_suffix('-')?;
        Some((kind, name))
    })
}

/// Returns the name of the OpenShift DeploymentConfig that has created a pod's
/// ReplicationController, which is named after it and a revision.
fn deployment_config<'a>(pod: &PodObject, controller: &'a str) -> Option<&'a str> {
    let (name, _revision) = controller.rsplit_once('-')?;
    let annotated = pod.annotations().get("openshift.io/deployment-config.name");
    let declared = annotated.or_else(|| pod.labels().get("deploymentconfig"))?;

    if declared == name { Some(name) } else { None }
}

fn secondary_ip(status: &PodStatus) -> Option<IpAddr> {
    status.pod_ips.as_ref()?.get(1)?.ip.parse().ok()
}

fn stage(object: &PodObject, status: &PodStatus, serving: &Container) -> Stage {
    if matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
        return Stage::Ended;
    }
    if object.metadata.deletion_timestamp.is_some() {
        return Stage::Terminating;
    }

    let has_node = object
        .spec
        .as_ref()
        .is_some_and(|spec| spec.node_name.is_some());
    if !has_node {
        let denied =
            condition(status, "PodScheduled").filter(|condition| condition.status == "False");
        return Stage::Pending(denied.and_then(|condition| condition.reason.clone()));
    }

    let state = container_status(status, &serving.name).and_then(|status| status.state.as_ref());
    state.map_or(Stage::Scheduled, container_stage)
}

fn has_started(container: &ContainerStatus) -> bool {
    let mut states = container.state.iter().chain(&container.last_state);
    states.any(|state| state.running.is_some() || state.terminated.is_some())
}

fn has_running_container(status: &PodStatus, stage: &Stage, serving: &Container) -> bool {
    let exit = container_status(status, &serving.name)
        .and_then(|container| container.state.as_ref()?.terminated.as_ref());
    let has_succeeded = exit.is_some_and(|exit| exit.exit_code == 0);

    // Once the serving container has failed, only native sidecars (KEP-753) are left among the init
    // containers, and they merely support it. After a success, they may still have data to send.
    if matches!(stage, Stage::Failing(_)) && !has_succeeded {
        return status.container_statuses.iter().flatten().any(is_running);
    }
    container_statuses(status).any(is_running)
}

fn is_running(container: &ContainerStatus) -> bool {
    container.state.iter().any(|state| state.running.is_some())
}

fn container_stage(state: &ContainerState) -> Stage {
    if state.running.is_some() {
        return Stage::Running;
    }

    let waiting = state
        .waiting
        .as_ref()
        .and_then(|waiting| waiting.reason.as_deref());
    match (waiting, &state.terminated) {
        // Starting, as far as the status shows.
        (None | Some("ContainerCreating" | "PodInitializing"), None) => Stage::Scheduled,
        (Some(reason), _) => Stage::Failing(reason.to_owned()),
        (None, Some(exit)) => Stage::Failing(exit.reason.as_deref().unwrap_or("Terminated").into()),
    }
}

fn container_statuses(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    status
        .container_statuses
        .iter()
        .chain(&status.init_container_statuses)
        .flatten()
}

fn container_status<'a>(status: &'a PodStatus, name: &str) -> Option<&'a ContainerStatus> {
    container_statuses(status).find(|container| container.name == name)
}

/// Returns whether the pod meets all conditions of readiness, except possibly the probes of the
/// serving container.
fn others_ready(spec: &PodSpec, serving: &Container, status: &PodStatus) -> bool {
    // The pods of an unreachable node are not ready, although their containers are.
    if is_container_ready(status, serving) && !is_true(status, "Ready") {
        return false;
    }

    let mut others = serving::running_containers(spec).filter(|other| other.name != serving.name);
    let mut gates = spec.readiness_gates.iter().flatten();
    others.all(|other| is_container_ready(status, other))
        && gates.all(|gate| is_true(status, &gate.condition_type))
}

/// The node controller changes only the condition `Ready`. The kubelet would also change
/// `ContainersReady`, or name a readiness gate as the reason.
pub fn is_node_lost(status: &PodStatus) -> bool {
    let Some(ready) = condition(status, "Ready") else {
        return false;
    };

    let awaits_gate = ready.reason.as_deref() == Some("ReadinessGatesNotReady");
    ready.status != "True" && !awaits_gate && is_true(status, "ContainersReady")
}

fn is_container_ready(status: &PodStatus, container: &Container) -> bool {
    container_status(status, &container.name).is_some_and(|status| status.ready)
}

fn condition<'a>(status: &'a PodStatus, kind: &str) -> Option<&'a PodCondition> {
    status
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == kind)
}

fn is_true(status: &PodStatus, kind: &str) -> bool {
    condition(status, kind).is_some_and(|condition| condition.status == "True")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::decoded;

    fn controller(kind: &str, name: &str) -> Value {
        json!({"apiVersion": "apps/v1", "kind": kind, "name": name, "uid": "c", "controller": true})
    }

    /// Returns a ready pod of the Deployment `fib`, after a JSON merge patch.
    fn facts(changes: Value) -> PodFacts {
        let mut pod = json!({
            "metadata": {
                "uid": "u", "namespace": "demo", "name": "fib-5-x",
                "labels": {"pod-template-hash": "5"},
                "ownerReferences": [
                    {"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "n"},
                    controller("ReplicaSet", "fib-5"),
                ],
            },
            "spec": {
                "nodeName": "node-1",
                "containers": [{"name": "main", "ports": [{"containerPort": 8080}]}],
            },
            "status": {
                "phase": "Running", "podIP": "10.0.0.7",
                "conditions": [{"type": "Ready", "status": "True"}],
                "containerStatuses": [{
                    "name": "main", "ready": true, "restartCount": 2, "image": "", "imageID": "",
                    "state": {"running": {}},
                }],
            },
        });

        json_patch::merge(&mut pod, &changes);
        PodFacts::of(&decoded(&pod)).expect("complete")
    }

    #[test]
    fn a_pod_whose_containers_all_crash_is_not_running() {
        let crashing = json!({"waiting": {"reason": "CrashLoopBackOff"}});

        for (second, expected) in [(&json!({"running": {}}), true), (&crashing, false)] {
            let pod = facts(json!({
                "spec": {"containers": [{"name": "main"}, {"name": "second"}]},
                "status": {"containerStatuses": [
                    {"name": "main", "state": crashing},
                    {"name": "second", "state": second},
                ]},
            }));
            assert_eq!(pod.may_be_running(), expected, "{second}");
        }
    }

    #[test]
    fn a_native_sidecar_does_not_keep_a_crashing_pod_running() {
        let completed = json!({"terminated": {"reason": "Completed", "exitCode": 0}});
        let failed = json!({"terminated": {"reason": "Error", "exitCode": 1}});

        for (main, expected) in [
            (json!({"waiting": {"reason": "PodInitializing"}}), true),
            (json!({"running": {}}), true),
            (completed, true),
            (json!({"terminated": {"exitCode": 0}}), true),
            (
                json!({"terminated": {"reason": "OOMKilled", "exitCode": 0}}),
                true,
            ),
            (failed, false),
            (
                json!({"terminated": {"reason": "Completed", "exitCode": 1}}),
                false,
            ),
            (json!({"waiting": {"reason": "CrashLoopBackOff"}}), false),
        ] {
            let pod = facts(json!({
                "spec": {"initContainers": [{"name": "proxy", "restartPolicy": "Always"}]},
                "status": {
                    "containerStatuses": [{"name": "main", "state": main}],
                    "initContainerStatuses": [{"name": "proxy", "state": {"running": {}}}],
                },
            }));
            assert_eq!(pod.may_be_running(), expected, "{main}");
            assert_eq!(pod.has_running_container, expected, "{main}");
        }
    }

    #[test]
    fn only_the_kubelet_runs_the_tcp_probe_of_a_meshed_pod() {
        for (redirection, probe, is_run_by_gateway) in [
            ("disabled", "tcpSocket", true),
            ("enabled", "tcpSocket", false),
            ("enabled", "httpGet", true),
        ] {
            let object = json!({
                "metadata": {
                    "uid": "u", "namespace": "shop", "name": "web",
                    "annotations": {"ambient.istio.io/redirection": redirection},
                },
                "spec": {"containers": [{"name": "main", "readinessProbe": {probe: {"port": 80}}}]},
            });

            let checks = PodFacts::of(&decoded(&object))
                .unwrap()
                .serving
                .checks
                .clone();
            assert_eq!(checks.is_some(), is_run_by_gateway, "{object}");
        }
    }

    #[test]
    fn a_former_deletion_cost_lasts_while_the_gateway_owns_the_annotation() {
        let manager = format!("{FORMER_COST_MANAGER}-7");
        let cost = format!("f:{DELETION_COST}");

        for (manager, field, expected) in [
            (manager.as_str(), cost.as_str(), Some(-7)),
            (manager.as_str(), ".", None),
            ("kubectl", cost.as_str(), None),
        ] {
            let fields = json!({"f:metadata": {"f:annotations": {field: {}}}});
            let entry = json!({"manager": manager, "fieldsV1": fields});

            let pod = facts(json!({"metadata": {"managedFields": [entry]}}));
            assert_eq!(pod.former_cost, expected, "{entry}");
        }
    }

    #[test]
    fn reads_an_ordinary_pod() {
        let pod = facts(json!({}));

        assert_eq!(pod.owner, PodOwner::new("demo", "Deployment", "fib"));
        assert_eq!(pod.ip, Some("10.0.0.7".parse().unwrap()));
        assert_eq!(pod.total_restarts, 2);
        assert!(pod.ready);
        assert!(pod.others_ready);
        assert!(pod.can_serve());
        assert_eq!(pod.stage, Stage::Running);
    }

    fn owner_of(controllers: &[Value], hash: Option<&str>) -> PodOwner {
        let labels = json!({"pod-template-hash": hash});
        facts(json!({"metadata": {"ownerReferences": controllers, "labels": labels}})).owner
    }

    #[test]
    fn finds_the_owner() {
        let replica_set = controller("ReplicaSet", "orders-api-5d4f8");
        let deployment = PodOwner::new("demo", "Deployment", "orders-api");
        assert_eq!(owner_of(&[replica_set], Some("5d4f8")), deployment);

        let of_rollout = facts(json!({"metadata": {
            "labels": {"pod-template-hash": null, "rollouts-pod-template-hash": "5"},
        }}));
        assert_eq!(of_rollout.owner, PodOwner::new("demo", "Rollout", "fib"));

        let of_config = facts(json!({"metadata": {
            "labels": {"deploymentconfig": "web"},
            "ownerReferences": [controller("ReplicationController", "web-3")],
        }}));
        assert_eq!(
            of_config.owner,
            PodOwner::new("demo", "DeploymentConfig", "web")
        );

        // These have no Deployment, whatever their names look like.
        for (kind, name, hash) in [
            ("ReplicaSet", "orders-api", None),
            ("ReplicaSet", "orders-api", Some("5d4f8")),
            ("StatefulSet", "data-base", Some("base")),
            ("ReplicationController", "web-3", None),
            ("Job", "nightly-28391", None),
        ] {
            let owner = owner_of(&[controller(kind, name)], hash);
            assert_eq!(owner, PodOwner::new("demo", kind, name));
        }

        assert_eq!(owner_of(&[], None), PodOwner::new("demo", "Pod", "fib-5-x"));
    }

    fn container(state: Value) -> Value {
        json!({"status": {"containerStatuses": [{"name": "main", "ready": false, "state": state}]}})
    }

    #[test]
    fn stage_follows_the_status() {
        let check = |changes: Value, expected: Stage| {
            assert_eq!(facts(changes.clone()).stage, expected, "{changes}")
        };

        let unscheduled =
            json!([{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]);
        check(
            json!({"spec": {"nodeName": null}, "status": {"conditions": unscheduled}}),
            Stage::Pending(Some("Unschedulable".to_owned())),
        );
        check(
            json!({"spec": {"nodeName": null}, "status": {"conditions": []}}),
            Stage::Pending(None),
        );

        check(
            json!({"status": {"containerStatuses": []}}),
            Stage::Scheduled,
        );
        check(
            container(json!({"waiting": {"reason": "ContainerCreating"}})),
            Stage::Scheduled,
        );
        check(container(json!({})), Stage::Scheduled);
        check(
            container(json!({"waiting": {"reason": "ImagePullBackOff"}})),
            Stage::Failing("ImagePullBackOff".to_owned()),
        );
        check(
            container(json!({"terminated": {"exitCode": 1, "reason": "Error"}})),
            Stage::Failing("Error".to_owned()),
        );

        let deleted = json!({"deletionTimestamp": "2026-01-01T00:00:00Z"});
        check(json!({"metadata": deleted}), Stage::Terminating);
        check(json!({"status": {"phase": "Failed"}}), Stage::Ended);
        check(
            json!({"status": {"phase": "Succeeded"}, "metadata": deleted}),
            Stage::Ended,
        );
    }

    #[test]
    fn others_ready_includes_gates_and_other_containers() {
        let check = |changes: Value, expected: bool| {
            assert_eq!(facts(changes.clone()).others_ready, expected, "{changes}");
        };

        let gate = json!([{"conditionType": "example.com/gate"}]);
        check(json!({"spec": {"readinessGates": gate}}), false);
        let open = json!([
            {"type": "example.com/gate", "status": "True"},
            {"type": "Ready", "status": "True"},
        ]);
        check(
            json!({"spec": {"readinessGates": gate}, "status": {"conditions": open}}),
            true,
        );

        check(
            json!({"status": {"conditions": [{"type": "Ready", "status": "False"}]}}),
            false,
        );
        check(
            json!({"spec": {"initContainers": [{"name": "proxy", "restartPolicy": "Always"}]}}),
            false,
        );

        let two =
            json!([{"name": "main", "ports": [{"containerPort": 8080}]}, {"name": "sidecar"}]);
        check(json!({"spec": {"containers": two}}), false);
        let mut statuses = json!([
            {"name": "main", "ready": false, "restartCount": 0, "image": "", "imageID": ""},
            {"name": "sidecar", "ready": true, "restartCount": 0, "image": "", "imageID": ""},
        ]);
        check(
            json!({"spec": {"containers": two}, "status": {"containerStatuses": statuses}}),
            true,
        );

        statuses[1]["ready"] = json!(false);
        check(
            json!({"spec": {"containers": two}, "status": {"containerStatuses": statuses}}),
            false,
        );
    }

    #[test]
    fn tells_a_lost_node_from_other_reasons_for_being_unready() {
        for (containers, ready, reason, expected) in [
            ("True", "True", None, false),
            ("True", "False", None, true),
            ("True", "False", Some("ReadinessGatesNotReady"), false),
            ("False", "False", Some("ContainersNotReady"), false),
        ] {
            let conditions = json!([
                {"type": "ContainersReady", "status": containers},
                {"type": "Ready", "status": ready, "reason": reason},
            ]);

            let pod = facts(json!({"status": {"conditions": conditions}}));
            assert_eq!(pod.is_node_lost, expected, "{conditions}");
        }
    }
}
