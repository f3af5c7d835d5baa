//! The fields of each kind that SlimFaas uses. All others are skipped without an allocation, and
//! keep their default values. **To read another field, add it to the table.**
//!
//! An object that is written back must not lose a field, so its kind is not in the table. Pod
//! templates are read whole too: any change of one is a release, and runs are created from them.

use std::fmt;

use k8s_openapi::api::apps::v1 as apps;
use k8s_openapi::api::authorization::v1 as authorization;
use k8s_openapi::api::autoscaling::v2 as autoscaling;
use k8s_openapi::api::batch::v1 as batch;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1 as discovery;
use k8s_openapi::api::networking::v1 as networking;
use k8s_openapi::api::policy::v1 as policy;
use k8s_openapi::api::rbac::v1 as rbac;
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use serde::de::{self, DeserializeSeed, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::object::FIELD_MANAGER;

/// Implements [`UsedFields`]. The types of the fields in `partly` have rows of their own.
macro_rules! used_fields {
    ($($object:ty { whole: [$($whole:ident),*] $(, partly: [$($partly:ident),*])? })*) => {$(
        impl UsedFields for $object {
            const NAMES: &[&str] = &[$(stringify!($whole),)* $($(stringify!($partly),)*)?];

            fn read<'de, A: MapAccess<'de>>(
                &mut self,
                name: Option<&str>,
                map: &mut A,
            ) -> Result<(), A::Error> {
                match name {
                    $(Some(stringify!($whole)) => self.$whole = next_or_default(map)?,)*
                    $($(Some(stringify!($partly)) => self.$partly = next_used(map)?,)*)?
                    _ => _ = map.next_value::<IgnoredAny>()?,
                }
                Ok(())
            }
        }
    )*};
}

used_fields! {
    // Pods.
    core::Pod { whole: [], partly: [metadata, spec, status] }
    meta::ObjectMeta {
        whole: [
            annotations, creation_timestamp, deletion_grace_period_seconds, deletion_timestamp,
            finalizers, generate_name, generation, labels, name, namespace, owner_references,
            resource_version, self_link, uid
        ],
        partly: [managed_fields]
    }
    core::PodSpec {
        whole: [
            host_network, hostname, image_pull_secrets, node_name, node_selector,
            priority_class_name, readiness_gates, resources, restart_policy, runtime_class_name,
            scheduler_name, service_account_name, termination_grace_period_seconds
        ],
        partly: [containers, init_containers, volumes]
    }
    core::Container {
        whole: [
            args, command, env, env_from, image, image_pull_policy, lifecycle, liveness_probe, name,
            ports, readiness_probe, resize_policy, resources, restart_policy, startup_probe,
            volume_devices, volume_mounts, working_dir
        ]
    }
    core::Volume {
        whole: [
            azure_file, config_map, empty_dir, host_path, image, name, nfs, persistent_volume_claim,
            secret
        ],
        partly: [downward_api, ephemeral, iscsi, projected]
    }
    core::DownwardAPIVolumeSource { whole: [] }
    core::EphemeralVolumeSource { whole: [] }
    core::ISCSIVolumeSource { whole: [] }
    core::ProjectedVolumeSource { whole: [] }
    core::PodStatus {
        whole: [
            conditions, message, observed_generation, phase, pod_ip, pod_ips, qos_class, reason,
            start_time
        ],
        partly: [container_statuses, init_container_statuses]
    }
    core::ContainerStatus {
        whole: [
            allocated_resources, container_id, image, last_state, name, ready, resources,
            restart_count, state
        ]
    }

    // Workloads.
    apps::DaemonSet { whole: [metadata, status], partly: [spec] }
    apps::Deployment { whole: [metadata, status], partly: [spec] }
    apps::DeploymentSpec {
        whole: [paused, progress_deadline_seconds, replicas, strategy, template]
    }
    apps::StatefulSet { whole: [metadata, status], partly: [spec] }
    apps::StatefulSetSpec {
        whole: [
            ordinals, persistent_volume_claim_retention_policy, replicas, template, update_strategy
        ],
        partly: [volume_claim_templates]
    }
    autoscaling::HorizontalPodAutoscaler { whole: [metadata], partly: [spec] }
    autoscaling::HorizontalPodAutoscalerSpec { whole: [min_replicas, scale_target_ref] }
    batch::CronJob { whole: [metadata, spec], partly: [status] }
    batch::CronJobStatus { whole: [last_schedule_time] }
    batch::Job { whole: [metadata, spec], partly: [status] }
    batch::JobStatus { whole: [active, conditions, ready, start_time] }
    core::PersistentVolumeClaim { whole: [metadata], partly: [spec] }
    core::PersistentVolumeClaimSpec { whole: [access_modes] }
    policy::PodDisruptionBudget { whole: [metadata, spec] }

    // Networking.
    core::Service { whole: [metadata], partly: [spec] }
    core::ServiceSpec {
        whole: [
            cluster_ip, cluster_ips, external_traffic_policy, internal_traffic_policy, ip_families,
            load_balancer_class, ports, publish_not_ready_addresses, selector, type_
        ]
    }
    discovery::EndpointSlice { whole: [address_type, metadata, ports], partly: [endpoints] }
    discovery::Endpoint { whole: [addresses, conditions, hostname, node_name, target_ref] }
    networking::Ingress { whole: [metadata], partly: [spec] }
    networking::IngressSpec { whole: [default_backend, ingress_class_name, rules] }

    // Others.
    authorization::SubjectAccessReview { whole: [status] }
    core::Event { whole: [count, involved_object, last_timestamp, message, metadata, reason, type_] }
    core::Namespace { whole: [metadata] }
    core::ServiceAccount { whole: [metadata] }
    rbac::ClusterRole { whole: [metadata, rules] }
    rbac::ClusterRoleBinding { whole: [metadata, subjects] }
}

/// This template is read like a pod, so that the agent needs no deserializer of whole templates.
impl UsedFields for apps::DaemonSetSpec {
    const NAMES: &[&str] = &["template"];

    fn read<'de, A: MapAccess<'de>>(
        &mut self,
        name: Option<&str>,
        map: &mut A,
    ) -> Result<(), A::Error> {
        if name.is_none() {
            return map.next_value::<IgnoredAny>().map(drop);
        }

        let pod: core::Pod = next_used(map)?;
        self.template.metadata = Some(pod.metadata);
        self.template.spec = pod.spec;
        Ok(())
    }
}

/// A pod's managed fields matter only for the resizes of the gateways. The others are a tree with
/// a map for each field of the pod, which is expensive to build.
impl UsedFields for meta::ManagedFieldsEntry {
    const NAMES: &[&str] = &["fields_v1", "manager", "subresource", "time"];

    fn read<'de, A: MapAccess<'de>>(
        &mut self,
        name: Option<&str>,
        map: &mut A,
    ) -> Result<(), A::Error> {
        // The API server writes the manager first.
        let manager = self.manager.as_deref();
        let may_be_own = manager.is_none_or(|manager| manager.starts_with(FIELD_MANAGER));

        match name {
            Some("fields_v1") if may_be_own => self.fields_v1 = map.next_value()?,
            Some("manager") => self.manager = map.next_value()?,
            Some("subresource") => self.subresource = map.next_value()?,
            Some("time") => self.time = map.next_value()?,
            _ => _ = map.next_value::<IgnoredAny>()?,
        }
        Ok(())
    }
}

/// A type with a row in the table.
pub(super) trait UsedFields: Default {
    /// The names of the used fields in Rust.
    const NAMES: &[&str];

    /// Reads the next value of `map` into the field with this name, or skips it.
    fn read<'de, A: MapAccess<'de>>(
        &mut self,
        name: Option<&str>,
        map: &mut A,
    ) -> Result<(), A::Error>;
}

/// Reads a value. The API server writes null for some empty ones.
fn next_or_default<'de, T: Deserialize<'de> + Default, A: MapAccess<'de>>(
    map: &mut A,
) -> Result<T, A::Error> {
    map.next_value::<Option<T>>().map(Option::unwrap_or_default)
}

fn next_used<'de, T: PartlyRead, A: MapAccess<'de>>(map: &mut A) -> Result<T, A::Error> {
    next_or_default::<Used<T>, A>(map).map(|Used(value)| value)
}

/// A type with a row in the table, or a list or an option of one.
pub(super) trait PartlyRead: Default {
    fn read_partly<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error>;
}

impl<T: UsedFields> PartlyRead for T {
    fn read_partly<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Used(T::default()))
    }
}

impl<T: PartlyRead> PartlyRead for Vec<T> {
    fn read_partly<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let items = Vec::<Used<T>>::deserialize(deserializer)?;
        Ok(items.into_iter().map(|Used(item)| item).collect())
    }
}

impl<T: PartlyRead> PartlyRead for Option<T> {
    fn read_partly<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::read_partly(deserializer).map(Some)
    }
}

/// Deserializes only the used fields of a `T`.
#[derive(Default)]
pub(super) struct Used<T>(pub(super) T);

impl<'de, T: PartlyRead> Deserialize<'de> for Used<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::read_partly(deserializer).map(Self)
    }
}

impl<'de, T: UsedFields> Visitor<'de> for Used<T> {
    type Value = T;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<T, A::Error> {
        while let Some(name) = map.next_key_seed(FieldNames(T::NAMES))? {
            self.0.read(name, &mut map)?;
        }
        Ok(self.0)
    }
}

/// Finds the name of a field by its key in JSON, such as `pod_ips` by `podIPs`.
struct FieldNames(&'static [&'static str]);

impl<'de> DeserializeSeed<'de> for FieldNames {
    type Value = Option<&'static str>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_identifier(self)
    }
}

impl Visitor<'_> for FieldNames {
    type Value = Option<&'static str>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("the name of a field")
    }

    fn visit_str<E: de::Error>(self, key: &str) -> Result<Self::Value, E> {
        Ok(self.0.iter().copied().find(|name| {
            let letters = name.bytes().filter(|letter| *letter != b'_');
            letters.eq(key.bytes().map(|letter| letter.to_ascii_lowercase()))
        }))
    }
}
