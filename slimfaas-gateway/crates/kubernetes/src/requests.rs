//! Reads the CPU and memory requests of pods, and decides which of them a frozen pod releases.
//! Pure.
//!
//! The original requests are stored in the name of the field manager that lowers them. The API
//! server records that name atomically with the resize, so it survives leaders and rollouts. An
//! annotation would need `patch` on pods, which also allows replacing their images.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use kube::ResourceExt;
use serde_json::{Value, json};
use slimfaas_config::annotations::RELEASE_REQUESTS;
use slimfaas_model::freeze::FreezeState;
use slimfaas_model::quantity;
use slimfaas_model::resources::Resources;

use crate::serving;
use crate::workload::FIELD_MANAGER;

/// Start of the field manager of lowered requests. `millicores/bytes` of each container follow,
/// separated by commas.
const ORIGINALS: &str = "slimfaas originals=";
/// The API server's limit on the name of a field manager, in bytes.
const MANAGER_MAX: usize = 128;

type ResourceList = std::collections::BTreeMap<String, Quantity>;

/// The requests of a pod that may release them, or has.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PodRequests {
    containers: Vec<ContainerRequests>,
    /// A gateway has resized the pod.
    was_resized: bool,
    /// The reason why the pod cannot release its requests, with the remedy.
    pub(crate) obstacle: Option<&'static str>,
    /// The kubelet has deferred or refused a resize.
    is_pending: bool,
}

#[derive(Clone, Debug, PartialEq)]
struct ContainerRequests {
    name: Arc<str>,
    /// The requests without a gateway's changes.
    original: Resources,
    /// The requests in the pod's spec.
    desired: Resources,
    /// The requests that the kubelet has admitted.
    allocated: Resources,
}

/// The resources of which a pod releases a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Release {
    Nothing,
    Cpu,
    CpuAndMemory,
}

/// A strategic merge patch for `pods/resize`.
#[derive(Debug, PartialEq)]
pub(crate) struct ResizePatch {
    pub(crate) manager: String,
    pub(crate) body: Value,
}

impl PodRequests {
    /// Reads a pod. Returns `None` if releasing does not concern it.
    pub(crate) fn of(pod: &Pod) -> Option<Self> {
        let is_resize = |entry: &&ManagedFieldsEntry| {
            let is_ours = |name: &String| name == FIELD_MANAGER || name.starts_with(ORIGINALS);
            entry.subresource.as_deref() == Some("resize")
                && entry.manager.as_ref().is_some_and(is_ours)
        };
        let resizes: Vec<_> = pod.managed_fields().iter().filter(is_resize).collect();
        if resizes.is_empty()
            && !pod
                .annotations()
                .keys()
                .any(|key| key.eq_ignore_ascii_case(RELEASE_REQUESTS))
        {
            return None;
        }
        let (spec, status) = (pod.spec.as_ref()?, pod.status.as_ref()?);
        let read = |(index, container): (usize, &Container)| {
            let desired = requests_of(container);
            let recorded = |resource| {
                resizes
                    .iter()
                    .find_map(|entry| original(entry, index, container, resource))
            };
            let original = Resources {
                cpu_millis: recorded("cpu").unwrap_or(desired).cpu_millis,
                memory_bytes: recorded("memory").unwrap_or(desired).memory_bytes,
            };
            let own = status
                .container_statuses
                .iter()
                .flatten()
                .find(|own| own.name == container.name);
            let allocated = own
                .and_then(|own| own.allocated_resources.as_ref())
                .map_or(desired, |it| amounts(&[it]));
            ContainerRequests {
                name: container.name.as_str().into(),
                original,
                desired,
                allocated,
            }
        };
        let pending = status
            .conditions
            .iter()
            .flatten()
            .find(|condition| condition.type_ == "PodResizePending");
        let mut requests = Self {
            containers: spec.containers.iter().enumerate().map(read).collect(),
            was_resized: !resizes.is_empty(),
            obstacle: None,
            is_pending: pending.is_some(),
        };
        let can_record =
            !pod.managed_fields().is_empty() && requests.manager().len() <= MANAGER_MAX;
        requests.obstacle = obstacle(spec, status, can_record);
        Some(requests)
    }

    /// Returns the requests that the scheduler can give to other pods. It counts the larger of
    /// desired and allocated.
    pub(crate) fn released(&self) -> Resources {
        let released = |it: &ContainerRequests| {
            it.original
                .zip(it.desired.zip(it.allocated, u64::max), u64::saturating_sub)
        };
        self.containers.iter().map(released).sum()
    }

    /// Returns whether the pod has less than its original requests because of a gateway.
    pub(crate) fn is_reduced(&self) -> bool {
        let lacks = |it: &ContainerRequests| {
            !it.original
                .zip(it.desired.zip(it.allocated, u64::min), u64::saturating_sub)
                .is_zero()
        };
        self.was_resized && self.containers.iter().any(lacks)
    }

    /// Decides what the pod releases in a freezer state. A pod never requests less memory than its
    /// `working_set`, since the kubelet evicts such pods first.
    pub(crate) fn decide(
        &self,
        state: &FreezeState,
        working_set: Option<u64>,
        percent: u8,
    ) -> Release {
        if !state.is_frozen() || self.obstacle.is_some() || percent == 0 {
            return Release::Nothing;
        }
        let kept: u64 = self
            .containers
            .iter()
            .map(|it| kept(it.original.memory_bytes, percent))
            .fold(0, u64::saturating_add);
        let is_released = self
            .containers
            .iter()
            .any(|it| it.desired.memory_bytes < it.original.memory_bytes);
        // The margin keeps a working set near the limit from causing a resize with each probe.
        let limit = if is_released { kept } else { kept - kept / 4 };
        if working_set.is_some_and(|bytes| bytes <= limit) {
            Release::CpuAndMemory
        } else {
            Release::Cpu
        }
    }

    /// Returns the patch that leads to `release`, or `None` if the spec has these requests.
    pub(crate) fn patch(&self, release: Release, percent: u8) -> Option<ResizePatch> {
        let share = |amount, is_released| {
            if is_released {
                kept(amount, percent)
            } else {
                amount
            }
        };
        let manager = if release == Release::Nothing {
            FIELD_MANAGER.to_owned()
        } else {
            self.manager()
        };
        self.patch_to(manager, |container| Resources {
            cpu_millis: share(container.original.cpu_millis, release != Release::Nothing),
            memory_bytes: share(
                container.original.memory_bytes,
                release == Release::CpuAndMemory,
            ),
        })
    }

    /// Returns the patch that withdraws a restore which the kubelet has not granted. The scheduler
    /// counts a pending resize in full, so it would keep every other pod off the node, even a
    /// restarting gateway.
    pub(crate) fn withdrawal(&self) -> Option<ResizePatch> {
        let patch = self.patch_to(self.manager(), |container| {
            container.desired.zip(container.allocated, u64::min)
        });
        patch.filter(|_| self.was_resized && self.is_pending)
    }

    fn patch_to(
        &self,
        manager: String,
        target: impl Fn(&ContainerRequests) -> Resources,
    ) -> Option<ResizePatch> {
        let change = |container: &ContainerRequests| {
            let (
                Resources {
                    cpu_millis,
                    memory_bytes,
                },
                desired,
            ) = (target(container), container.desired);
            let cpu = (cpu_millis != desired.cpu_millis).then(|| ("cpu", format!("{cpu_millis}m")));
            let memory = (memory_bytes != desired.memory_bytes)
                .then(|| ("memory", show_bytes(memory_bytes)));
            let requests: Value = cpu.into_iter().chain(memory).collect();
            (requests != json!({}))
                .then(|| json!({"name": *container.name, "resources": {"requests": requests}}))
        };
        let containers: Vec<Value> = self.containers.iter().filter_map(change).collect();
        (!containers.is_empty()).then(|| ResizePatch {
            manager,
            body: json!({"spec": {"containers": containers}}),
        })
    }

    fn manager(&self) -> String {
        let show = |it: &ContainerRequests| {
            format!(
                "{}/{}",
                it.original.cpu_millis,
                show_bytes(it.original.memory_bytes)
            )
        };
        format!(
            "{ORIGINALS}{}",
            self.containers
                .iter()
                .map(show)
                .collect::<Vec<_>>()
                .join(",")
        )
    }
}

/// Returns the requests of a pod template's running containers.
pub(crate) fn of_template(spec: &PodSpec) -> Resources {
    serving::running_containers(spec).map(requests_of).sum()
}

/// Returns a container's requests, which default to its limits.
fn requests_of(container: &Container) -> Resources {
    let lists = container
        .resources
        .iter()
        .flat_map(|it| it.requests.iter().chain(&it.limits));
    amounts(&lists.collect::<Vec<_>>())
}

/// Returns each amount from the first list that has it.
fn amounts(lists: &[&ResourceList]) -> Resources {
    let read = |resource: &str, billionths: u128| {
        let amount = lists
            .iter()
            .find_map(|list| list.get(resource))
            .and_then(|it| quantity::parse(&it.0));
        amount
            .and_then(|amount| amount.div_ceil(billionths).try_into().ok())
            .unwrap_or(0)
    };
    Resources {
        cpu_millis: read("cpu", 1_000_000),
        memory_bytes: read("memory", 1_000_000_000),
    }
}

/// Returns the recorded requests of a container, if `entry` still owns its `resource`. A later
/// resize by another client takes the ownership, and so defines the new original.
fn original(
    entry: &ManagedFieldsEntry,
    index: usize,
    container: &Container,
    resource: &str,
) -> Option<Resources> {
    let name = &container.name;
    let field = format!(
        r#"/f:spec/f:containers/k:{{"name":"{name}"}}/f:resources/f:requests/f:{resource}"#
    );
    entry.fields_v1.as_ref()?.0.pointer(&field)?;
    let (cpu, memory) = entry
        .manager
        .as_ref()?
        .strip_prefix(ORIGINALS)?
        .split(',')
        .nth(index)?
        .split_once('/')?;
    Some(Resources {
        cpu_millis: cpu.parse().ok()?,
        memory_bytes: quantity::bytes(memory)?,
    })
}

/// Returns the part of a request that a pod keeps. It is rounded up, since removing a request can
/// change the QoS class.
fn kept(amount: u64, percent: u8) -> u64 {
    let released = u128::from(amount) * u128::from(percent.min(99)) / 100;
    amount - u64::try_from(released).expect("less than the amount")
}

fn show_bytes(bytes: u64) -> String {
    const MIB: u64 = 1 << 20;
    if bytes.is_multiple_of(MIB) {
        format!("{}Mi", bytes / MIB)
    } else {
        bytes.to_string()
    }
}

const GUARANTEED: &str = "its pods have the QoS class Guaranteed, which a resize must not change; set a request below its limit";

/// Applies the rules of in-place resize (KEP-1287) that a pod template decides.
pub(crate) fn template_obstacle(spec: &PodSpec) -> Option<&'static str> {
    let mut policies = spec
        .containers
        .iter()
        .flat_map(|container| container.resize_policy.iter().flatten());
    let is_guaranteed = |container: &Container| {
        let limits = amounts(
            &container
                .resources
                .iter()
                .flat_map(|it| &it.limits)
                .collect::<Vec<_>>(),
        );
        limits.cpu_millis > 0 && limits.memory_bytes > 0 && limits == requests_of(container)
    };
    if spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten())
        .all(is_guaranteed)
    {
        Some(GUARANTEED)
    } else if policies.any(|policy| policy.restart_policy == "RestartContainer") {
        Some("a resize would restart a container; remove its resizePolicy")
    } else {
        None
    }
}

/// Applies all rules to a pod, whose resources admission control may have changed.
fn obstacle(spec: &PodSpec, status: &PodStatus, can_record: bool) -> Option<&'static str> {
    let statuses = || status.container_statuses.iter().flatten();
    let has_requests = spec
        .containers
        .iter()
        .any(|container| !requests_of(container).is_zero());
    let is_running = status.phase.as_deref() == Some("Running") && statuses().all(|own| own.ready);
    if !has_requests || spec.resources.is_some() {
        Some(
            "its pods have no requests of their own for each container; set resources.requests in the containers",
        )
    } else if status.qos_class.as_deref() == Some("Guaranteed") {
        Some(GUARANTEED)
    } else if is_running && statuses().all(|own| own.allocated_resources.is_none()) {
        Some("its node cannot resize pods in place, which needs Kubernetes 1.33")
    } else if !can_record {
        Some(
            "the original requests cannot be recorded: its pods have too many containers, or no managedFields",
        )
    } else {
        template_obstacle(spec)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns a pod that a gateway with this field `manager` has resized, and whose fields it
    /// still `owns`.
    fn pod(desired: [&str; 2], allocated: [&str; 2], manager: &str, owns: &[&str]) -> Value {
        let list = |[cpu, memory]: [&str; 2]| json!({"cpu": cpu, "memory": memory});
        let owned: Value = owns
            .iter()
            .map(|resource| (format!("f:{resource}"), json!({})))
            .collect();
        let fields = json!({"f:spec": {"f:containers": {r#"k:{"name":"main"}"#: {"f:resources": {"f:requests": owned}}}}});
        json!({
            "metadata": {
                "annotations": {RELEASE_REQUESTS: "true"},
                "managedFields": [{"manager": manager, "subresource": "resize", "fieldsV1": fields}],
            },
            "spec": {"containers": [{"name": "bare"}, {"name": "main", "resources": {"requests": list(desired)}}]},
            "status": {"phase": "Running", "qosClass": "Burstable", "containerStatuses": [{
                "name": "main", "ready": true, "restartCount": 0, "image": "", "imageID": "",
                "allocatedResources": list(allocated),
            }]},
        })
    }

    fn read(pod: Value) -> PodRequests {
        PodRequests::of(&serde_json::from_value(pod).expect("a pod")).expect("annotated")
    }

    fn requests(patch: &ResizePatch) -> &Value {
        assert_eq!(
            patch.body["spec"]["containers"].as_array().map(Vec::len),
            Some(1)
        );
        &patch.body["spec"]["containers"][0]["resources"]["requests"]
    }

    const FULL: [&str; 2] = ["251m", "500Mi"];
    const LOW: [&str; 2] = ["51m", "100Mi"];
    const RECORD: &str = "slimfaas originals=0/0Mi,251/500Mi";

    #[test]
    fn restores_exactly_what_it_has_released() {
        let fresh = read(pod(FULL, FULL, "kubelet", &[]));
        assert_eq!(fresh.patch(Release::Nothing, 80), None);
        assert_eq!(
            requests(&fresh.patch(Release::Cpu, 80).expect("a change")),
            &json!({"cpu": "51m"})
        );
        let release = fresh.patch(Release::CpuAndMemory, 80).expect("a change");
        assert_eq!(
            (&*release.manager, requests(&release)),
            (RECORD, &json!({"cpu": "51m", "memory": "100Mi"}))
        );

        let unconfirmed = read(pod(LOW, FULL, RECORD, &["cpu", "memory"]));
        assert!(unconfirmed.released().is_zero() && unconfirmed.is_reduced());
        let released = read(pod(LOW, LOW, RECORD, &["cpu", "memory"]));
        assert_eq!(
            released.released(),
            Resources {
                cpu_millis: 200,
                memory_bytes: 400 * MIB
            }
        );
        assert_eq!(released.patch(Release::CpuAndMemory, 80), None);
        let restore = released.patch(Release::Nothing, 0).expect("a change");
        assert_eq!(
            (&*restore.manager, requests(&restore)),
            ("slimfaas", &json!({"cpu": "251m", "memory": "500Mi"}))
        );

        let mut deferred = pod(FULL, LOW, "slimfaas", &["cpu", "memory"]);
        assert_eq!(
            read(deferred.clone()).withdrawal(),
            None,
            "the kubelet has not decided yet"
        );
        deferred["status"]["conditions"] = json!([{"type": "PodResizePending", "status": "True"}]);
        let deferred = read(deferred);
        assert_eq!(deferred.withdrawal(), Some(release));
        assert!(deferred.is_reduced() && deferred.released().is_zero());
        assert!(!read(pod(FULL, FULL, "slimfaas", &["cpu", "memory"])).is_reduced());
    }

    #[test]
    fn keeps_the_resizes_of_other_clients() {
        assert!(!read(pod(FULL, LOW, "vpa", &["cpu"])).is_reduced());
        let taken_over = read(pod(["70m", "100Mi"], LOW, RECORD, &["memory"]));
        assert_eq!(
            requests(&taken_over.patch(Release::Nothing, 80).expect("a change")),
            &json!({"memory": "500Mi"})
        );
    }

    #[test]
    fn releases_memory_only_above_the_working_set() {
        let (full, low) = (
            read(pod(FULL, FULL, "kubelet", &[])),
            read(pod(LOW, LOW, RECORD, &["cpu", "memory"])),
        );
        let paged_out =
            |pod: &PodRequests, mib| pod.decide(&FreezeState::PagedOut, Some(mib * MIB), 80);
        assert_eq!(full.decide(&FreezeState::Awake, None, 80), Release::Nothing);
        assert_eq!(full.decide(&FreezeState::Frozen, None, 0), Release::Nothing);
        assert_eq!(full.decide(&FreezeState::Frozen, None, 80), Release::Cpu);
        assert_eq!(
            [paged_out(&full, 75), paged_out(&full, 76)],
            [Release::CpuAndMemory, Release::Cpu]
        );
        assert_eq!(
            [paged_out(&low, 100), paged_out(&low, 101)],
            [Release::CpuAndMemory, Release::Cpu]
        );
    }

    #[test]
    fn pods_that_cannot_be_resized_say_why() {
        let check = |pointer: &str, value: Value, expected: &str| {
            let mut pod = pod(FULL, FULL, "kubelet", &[]);
            let (parent, field) = pointer.rsplit_once('/').expect("a pointer");
            pod.pointer_mut(parent).expect("present")[field] = value;
            let pod = read(pod);
            assert!(
                pod.obstacle
                    .is_some_and(|obstacle| obstacle.contains(expected)),
                "{pointer}: {:?}",
                pod.obstacle
            );
            assert_eq!(pod.decide(&FreezeState::Frozen, None, 80), Release::Nothing);
        };
        let restart = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
        let many = vec![
            json!({"name": "a", "resources": {"requests": {"cpu": "100m", "memory": "100Mi"}}});
            12
        ];
        check("/status/qosClass", json!("Guaranteed"), "Guaranteed");
        check(
            "/spec/containers",
            json!([{"name": "main", "resources": {"limits": {"cpu": "1", "memory": "1Gi"}}}]),
            "Guaranteed",
        );
        check("/spec/containers/1/resizePolicy", restart, "restart");
        check("/spec/containers/1/resources", json!({}), "no requests");
        check(
            "/status/containerStatuses/0/allocatedResources",
            Value::Null,
            "1.33",
        );
        check("/metadata/managedFields", json!([]), "managedFields");
        check("/spec/containers", many.into(), "too many");
    }

    #[test]
    fn a_request_is_never_removed() {
        assert_eq!(
            [kept(0, 95), kept(1, 95), kept(100, 95), kept(u64::MAX, 0)],
            [0, 1, 5, u64::MAX]
        );
    }
}
