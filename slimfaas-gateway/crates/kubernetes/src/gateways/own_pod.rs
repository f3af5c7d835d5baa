//! Reads the size and the lifetime of the store's volume from the gateway's own pod. The kubelet
//! enforces the limits of ephemeral storage by eviction, so the file system does not show them.

use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, Volume, VolumeMount};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::ListParams;
use kube::{Api, Client};
use slimfaas_kube_objects::collection::ApiExt as _;
use slimfaas_model::resources::quantity;
use tokio::time::{sleep, timeout};

/// Maximum delay of the start: time for a sidecar proxy to come up, but not for a liveness probe to
/// fail three times.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The part of the pod's spec that concerns the store and evictions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnPod {
    /// Bytes that the store's directory may use; `None` if only its file system limits it.
    pub volume_bytes: Option<u64>,
    /// The directory is deleted with the pod.
    pub is_ephemeral: bool,
    /// Time from SIGTERM to SIGKILL.
    pub grace_period: Option<Duration>,
}

pub(crate) async fn read(
    client: Client,
    namespace: &str,
    name: &str,
    dir: &Path,
) -> Option<OwnPod> {
    let api: Api<Pod> = Api::namespaced(client, namespace);
    let mut error = "no response from the API server".to_owned();
    let listed = timeout(READ_TIMEOUT, list_by_name(&api, name, &mut error)).await;
    let Ok(pods) = listed else {
        tracing::warn!(
            error,
            "failed to read this pod's spec; if the store is in an emptyDir, set \
             SlimFaas__Store__Ephemeral and SlimFaas__Store__VolumeBytes"
        );
        return None;
    };

    let pod = pods
        .iter()
        .find(|pod| pod.metadata.name.as_deref() == Some(name))?;
    OwnPod::of(pod.spec.as_ref()?, &std::path::absolute(dir).ok()?)
}

/// Retries until the list succeeds, and keeps the latest failure in `last_error`.
async fn list_by_name(api: &Api<Pod>, name: &str, last_error: &mut String) -> Vec<Pod> {
    // The Role allows `list`, but not `get`.
    let by_name = ListParams::default().fields(&format!("metadata.name={name}"));
    loop {
        match api.collection().list(&by_name).await {
            Ok(pods) => return pods,
            Err(error) => *last_error = error.to_string(),
        }
        sleep(RETRY_AFTER).await;
    }
}

impl OwnPod {
    /// Interprets the spec of a pod whose gateway stores in the absolute path `dir`.
    pub fn of(spec: &PodSpec, dir: &Path) -> Option<Self> {
        let container = gateway_container(spec, dir)?;
        let volume = mount_of(container, dir).and_then(|mount| volume_of(spec, mount));
        let grace_secs = spec
            .termination_grace_period_seconds
            .and_then(|seconds| u64::try_from(seconds).ok());

        Some(Self {
            volume_bytes: volume_bytes(spec, container, volume),
            is_ephemeral: volume.is_none_or(is_ephemeral),
            grace_period: grace_secs.map(Duration::from_secs),
        })
    }
}

/// Guesses the gateway's container, since a process cannot tell which one it runs in.
fn gateway_container<'a>(spec: &'a PodSpec, dir: &Path) -> Option<&'a Container> {
    spec.containers.iter().min_by_key(|container| {
        let lacks_mount = mount_of(container, dir).is_none();
        let has_other_name = !container.name.contains("slimfaas");
        (lacks_mount, has_other_name)
    })
}

fn volume_of<'a>(spec: &'a PodSpec, mount: &VolumeMount) -> Option<&'a Volume> {
    spec.volumes
        .iter()
        .flatten()
        .find(|volume| volume.name == mount.name)
}

fn is_ephemeral(volume: &Volume) -> bool {
    volume.empty_dir.is_some() || volume.ephemeral.is_some()
}

/// Returns the bytes that the store may use in a volume, or without one in the writable layer.
fn volume_bytes(spec: &PodSpec, container: &Container, volume: Option<&Volume>) -> Option<u64> {
    // The limit of any container also limits the pod. Half of it is left for logs.
    let mut containers = [container].into_iter().chain(&spec.containers);
    let on_disk = containers
        .find_map(|container| limit(container, "ephemeral-storage"))
        .map(|bytes| bytes / 2);
    let Some(volume) = volume else {
        return on_disk;
    };

    // Only their file systems limit the other kinds of volumes.
    let empty_dir = volume.empty_dir.as_ref()?;
    let share = if empty_dir.medium.as_deref() == Some("Memory") {
        // Files in a tmpfs count as memory of the container, and must fit beside the budgets of the
        // process.
        limit(container, "memory").map(|bytes| bytes / 8)
    } else {
        on_disk
    };

    let size_limit = empty_dir.size_limit.as_ref().and_then(size);
    size_limit.into_iter().chain(share).min()
}

/// Returns the innermost mount that contains `dir`.
fn mount_of<'a>(container: &'a Container, dir: &Path) -> Option<&'a VolumeMount> {
    let mounts = container.volume_mounts.iter().flatten();
    mounts
        .filter(|mount| dir.starts_with(&mount.mount_path))
        .max_by_key(|mount| mount.mount_path.len())
}

fn limit(container: &Container, resource: &str) -> Option<u64> {
    let limits = container.resources.as_ref()?.limits.as_ref()?;
    size(limits.get(resource)?)
}

/// Returns a limit in bytes. Zero means unlimited.
fn size(limit: &Quantity) -> Option<u64> {
    quantity::bytes(&limit.0).filter(|bytes| *bytes > 0)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use slimfaas_kube_objects::fixtures::decoded;

    use super::*;

    /// Reads a pod with `volume` at `/data/store`, inside a persistent volume at `/data`.
    fn read(dir: &str, mut volume: Value, limits: &Value) -> OwnPod {
        volume["name"] = json!("inner");
        let mounts = json!([
            {"name": "inner", "mountPath": "/data/store/"},
            {"name": "outer", "mountPath": "/data"},
        ]);
        let small = json!({"memory": "8Mi"});
        let spec = json!({
            "terminationGracePeriodSeconds": 75,
            "containers": [
                {"name": "sidecar", "volumeMounts": mounts, "resources": {"limits": small}},
                {"name": "slimfaas", "volumeMounts": mounts, "resources": {"limits": limits}},
            ],
            "volumes": [{"name": "outer", "persistentVolumeClaim": {"claimName": "outer"}}, volume],
        });

        OwnPod::of(&decoded(&spec), Path::new(dir)).unwrap()
    }

    const PERSISTENT: OwnPod = OwnPod {
        volume_bytes: None,
        is_ephemeral: false,
        grace_period: Some(Duration::from_secs(75)),
    };
    const EPHEMERAL: OwnPod = OwnPod {
        is_ephemeral: true,
        ..PERSISTENT
    };

    fn limited(mebibytes: u64) -> OwnPod {
        OwnPod {
            volume_bytes: Some(mebibytes << 20),
            ..EPHEMERAL
        }
    }

    fn limits() -> Value {
        json!({"memory": "256Mi", "ephemeral-storage": "1Gi"})
    }

    #[test]
    fn finds_the_size_and_lifetime_of_the_stores_volume() {
        for volume in [
            json!({"emptyDir": {}}),
            json!({"emptyDir": {"sizeLimit": "0"}}),
        ] {
            assert_eq!(read("/data/store", volume, &json!({})), EPHEMERAL);
        }

        let small_tmpfs = json!({"emptyDir": {"medium": "Memory", "sizeLimit": "10Mi"}});
        let claim = json!({"persistentVolumeClaim": {"claimName": "data"}});
        for (volume, expected) in [
            (json!({"emptyDir": {"sizeLimit": "10Mi"}}), limited(10)),
            (json!({"emptyDir": {"sizeLimit": "2Gi"}}), limited(512)),
            (json!({"emptyDir": {"medium": "Memory"}}), limited(32)),
            (small_tmpfs, limited(10)),
            (json!({"ephemeral": {}}), EPHEMERAL),
            (claim, PERSISTENT),
            (json!({"hostPath": {"path": "/srv"}}), PERSISTENT),
        ] {
            let found = read("/data/store", volume.clone(), &limits());
            assert_eq!(found, expected, "{volume}");
        }
    }

    #[test]
    fn the_innermost_mount_decides() {
        let below = read("/data/store/below", json!({"emptyDir": {}}), &json!({}));
        let beside = read("/data/store-2", json!({"emptyDir": {}}), &limits());
        let outside = read(
            "/database",
            json!({"hostPath": {"path": "/srv"}}),
            &limits(),
        );

        assert_eq!(below, EPHEMERAL);
        assert_eq!(beside, PERSISTENT);
        assert_eq!(outside, limited(512));
    }
}
