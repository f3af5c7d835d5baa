//! Finds the PersistentVolumeClaims that two pods must not write at once. Pure.
//!
//! Kubernetes does not prevent that: `ReadWriteOnce` admits several pods of one node.

use k8s_openapi::api::core::v1::{Container, PersistentVolumeClaim, PodSpec};
use slimfaas_model::function::FunctionId;

use crate::object::Uid;

/// An access mode that makes a start during a stop harmless.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimAccess {
    /// The claim is declared for several pods.
    ReadWriteMany,
    /// Kubernetes schedules no second pod while one uses the claim.
    ReadWriteOncePod,
}

/// A claim with a [`ClaimAccess`].
#[derive(Clone, Debug)]
pub struct ClaimFacts {
    /// UID of the claim.
    pub uid: Uid,
    /// Namespace and name of the claim.
    pub id: FunctionId,
    /// Access mode of the claim.
    pub access: ClaimAccess,
}

impl ClaimFacts {
    /// Converts a claim, or returns `None` if it has another access mode.
    pub fn of(object: &PersistentVolumeClaim) -> Option<Self> {
        let modes = object.spec.as_ref()?.access_modes.as_ref()?;
        let access = modes.iter().find_map(|mode| match mode.as_str() {
            "ReadWriteMany" => Some(ClaimAccess::ReadWriteMany),
            "ReadWriteOncePod" => Some(ClaimAccess::ReadWriteOncePod),
            _ => None,
        })?;

        let metadata = &object.metadata;
        Some(Self {
            uid: metadata.uid.as_deref()?.into(),
            id: FunctionId::new(metadata.namespace.as_deref()?, metadata.name.as_deref()?),
            access,
        })
    }
}

/// Returns the names of the claims to which a container can write.
pub(super) fn writable(spec: &PodSpec) -> Vec<String> {
    let mut names = Vec::new();
    for volume in spec.volumes.iter().flatten() {
        let mut containers = spec
            .init_containers
            .iter()
            .flatten()
            .chain(&spec.containers);
        if let Some(claim) = &volume.persistent_volume_claim
            && claim.read_only != Some(true)
            && containers.any(|container| can_write(container, &volume.name))
        {
            names.push(claim.claim_name.clone());
        }
    }
    names
}

fn can_write(container: &Container, volume: &str) -> bool {
    let mut mounts = container.volume_mounts.iter().flatten();
    let mut devices = container.volume_devices.iter().flatten();
    mounts.any(|mount| mount.name == volume && mount.read_only != Some(true))
        || devices.any(|device| device.name == volume)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::decoded;

    #[test]
    fn finds_the_claims_that_any_container_can_write() {
        let volumes = ["seeded", "block", "assets", "locked"].map(|name| {
            let claim = json!({"claimName": name, "readOnly": name == "locked"});
            json!({"name": name, "persistentVolumeClaim": claim})
        });
        let spec = json!({
            "volumes": volumes,
            "initContainers": [{"volumeMounts": [{"name": "seeded"}]}],
            "containers": [{
                "volumeMounts": [{"name": "assets", "readOnly": true}, {"name": "locked"}],
                "volumeDevices": [{"name": "block"}],
            }],
        });

        assert_eq!(writable(&decoded(&spec)), ["seeded", "block"]);
    }
}
