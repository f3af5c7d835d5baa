//! Reads the size and the lifetime of the store's volume from the gateway's own pod. The kubelet
//! enforces the limits of ephemeral storage by eviction, so the file system does not show them.

use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, VolumeMount};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::Client;
use kube::api::{Api, ListParams};
use slimfaas_model::quantity;
use tokio::time::{sleep, timeout};

/// Maximum delay of the start: time for a sidecar proxy to come up, but not for a liveness probe to
/// fail three times.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The part of the pod's spec that concerns the store.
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
    // The Role allows `list`, but not `get`.
    let by_name = ListParams::default().fields(&format!("metadata.name={name}"));
    let mut error = "no response from the API server".to_owned();
    let list = async {
        loop {
            match api.list(&by_name).await {
                Ok(pods) => return pods.items,
                Err(failure) => error = failure.to_string(),
            }
            sleep(RETRY_AFTER).await;
        }
    };
    let listed = timeout(READ_TIMEOUT, list).await;
    let Ok(pods) = listed else {
        tracing::warn!(
            error,
            "failed to read this pod's spec; if the store is in an emptyDir, set SlimFaas__Store__Ephemeral and \
             SlimFaas__Store__VolumeBytes"
        );
        return None;
    };
    let pod = pods
        .iter()
        .find(|pod| pod.metadata.name.as_deref() == Some(name))?;
    OwnPod::of(pod.spec.as_ref()?, &std::path::absolute(dir).ok()?)
}

impl OwnPod {
    /// Interprets the spec of a pod whose gateway stores in the absolute path `dir`.
    pub(crate) fn of(spec: &PodSpec, dir: &Path) -> Option<Self> {
        // A process cannot tell which of the containers it runs in.
        let rank = |container: &&Container| {
            (
                mount_of(container, dir).is_none(),
                !container.name.contains("slimfaas"),
            )
        };
        let container = spec.containers.iter().min_by_key(rank)?;
        let mount = mount_of(container, dir);
        let volume = mount.and_then(|mount| {
            spec.volumes
                .iter()
                .flatten()
                .find(|volume| volume.name == mount.name)
        });
        let empty_dir = volume.and_then(|volume| volume.empty_dir.as_ref());

        // The limit of any container also limits the pod. Half of it is left for logs.
        let mut containers = [container].into_iter().chain(&spec.containers);
        let on_disk = containers
            .find_map(|container| limit(container, "ephemeral-storage"))
            .map(|bytes| bytes / 2);
        // Files in a tmpfs count as memory of the container, and must fit beside the budgets of the
        // process.
        let in_memory = limit(container, "memory").map(|bytes| bytes / 8);
        let volume_bytes = match (volume, empty_dir) {
            (_, Some(empty_dir)) => {
                let share = if empty_dir.medium.as_deref() == Some("Memory") {
                    in_memory
                } else {
                    on_disk
                };
                empty_dir
                    .size_limit
                    .as_ref()
                    .and_then(size)
                    .into_iter()
                    .chain(share)
                    .min()
            }
            (Some(_), None) => None,
            // The container's writable layer.
            (None, None) => on_disk,
        };
        let grace_secs = spec
            .termination_grace_period_seconds
            .and_then(|seconds| u64::try_from(seconds).ok());
        Some(Self {
            volume_bytes,
            is_ephemeral: empty_dir.is_some()
                || volume.is_none_or(|volume| volume.ephemeral.is_some()),
            grace_period: grace_secs.map(Duration::from_secs),
        })
    }
}

/// Returns the innermost mount that contains `dir`.
fn mount_of<'a>(container: &'a Container, dir: &Path) -> Option<&'a VolumeMount> {
    let mounts = container.volume_mounts.iter().flatten();
    mounts
        .filter(|mount| dir.starts_with(&mount.mount_path))
        .max_by_key(|mount| mount.mount_path.len())
}

fn limit(container: &Container, resource: &str) -> Option<u64> {
    size(
        container
            .resources
            .as_ref()?
            .limits
            .as_ref()?
            .get(resource)?,
    )
}

/// Returns a limit in bytes. Zero means unlimited.
fn size(limit: &Quantity) -> Option<u64> {
    quantity::bytes(&limit.0).filter(|bytes| *bytes > 0)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Checks a pod with `volume` at `/data/store`, inside a persistent volume at `/data`.
    #[track_caller]
    fn check(
        dir: &str,
        mut volume: Value,
        limits: &Value,
        mebibytes: Option<u64>,
        is_ephemeral: bool,
    ) {
        volume["name"] = json!("inner");
        let mounts = json!([{"name": "inner", "mountPath": "/data/store/"}, {"name": "outer", "mountPath": "/data"}]);
        let spec = json!({
            "terminationGracePeriodSeconds": 75,
            "containers": [
                {"name": "sidecar", "volumeMounts": mounts, "resources": {"limits": {"memory": "8Mi"}}},
                {"name": "slimfaas", "volumeMounts": mounts, "resources": {"limits": limits}},
            ],
            "volumes": [{"name": "outer", "persistentVolumeClaim": {"claimName": "outer"}}, volume],
        });
        let (volume_bytes, grace_period) = (
            mebibytes.map(|size| size << 20),
            Some(Duration::from_secs(75)),
        );
        let found = OwnPod::of(&serde_json::from_value(spec).unwrap(), Path::new(dir));
        assert_eq!(
            found,
            Some(OwnPod {
                volume_bytes,
                is_ephemeral,
                grace_period
            })
        );
    }

    #[test]
    fn finds_the_size_and_lifetime_of_the_stores_volume() {
        let (dir, none, limits) = (
            "/data/store",
            json!({}),
            json!({"memory": "256Mi", "ephemeral-storage": "1Gi"}),
        );
        check(dir, json!({"emptyDir": {}}), &none, None, true);
        check(
            dir,
            json!({"emptyDir": {"sizeLimit": "0"}}),
            &none,
            None,
            true,
        );
        check(
            dir,
            json!({"emptyDir": {"sizeLimit": "10Mi"}}),
            &limits,
            Some(10),
            true,
        );
        check(
            dir,
            json!({"emptyDir": {"sizeLimit": "2Gi"}}),
            &limits,
            Some(512),
            true,
        );
        check(
            dir,
            json!({"emptyDir": {"medium": "Memory"}}),
            &limits,
            Some(32),
            true,
        );
        check(
            dir,
            json!({"emptyDir": {"medium": "Memory", "sizeLimit": "10Mi"}}),
            &limits,
            Some(10),
            true,
        );
        check(dir, json!({"ephemeral": {}}), &limits, None, true);
        check(
            dir,
            json!({"persistentVolumeClaim": {"claimName": "data"}}),
            &limits,
            None,
            false,
        );
        check(
            dir,
            json!({"hostPath": {"path": "/srv"}}),
            &limits,
            None,
            false,
        );
        check(
            "/data/store/below",
            json!({"emptyDir": {}}),
            &none,
            None,
            true,
        );
        check(
            "/data/store-2",
            json!({"emptyDir": {}}),
            &limits,
            None,
            false,
        );
        check(
            "/database",
            json!({"hostPath": {"path": "/srv"}}),
            &limits,
            Some(512),
            true,
        );
    }
}
