//! The ConfigMap in which gateways keep what must outlast them: the replicas of each object from
//! before its sleep, its last pod template that is known to start, and its hold. Pure.
//!
//! No release of an application rewrites or prunes it, unlike an annotation. There is one for a
//! whole namespace, so that RBAC can restrict the gateways to its name.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::operator::FieldValue;

use super::rollout::TemplateHash;
use crate::kinds::SleepKind;
use crate::mailbox;
use crate::object::Uid;

/// Name of the ConfigMap. Each value is an [`ObjectRecord`] as JSON, under the key that
/// [`SleepKind::record_key`] returns.
pub const RECORDS: &str = "slimfaas-sleep";

/// Maximum length of a record, which the users of its namespace can edit.
const RECORD_BYTES_MAX: usize = 1024;

/// The content of the ConfigMap of one namespace.
#[derive(Clone, Debug)]
pub struct NamespaceRecords {
    /// UID of the ConfigMap.
    pub uid: Uid,
    /// Namespace of the ConfigMap, and of the objects that it describes.
    pub namespace: Arc<str>,
    /// The valid records.
    pub by_key: BTreeMap<String, ObjectRecord>,
    /// A command waits in the ConfigMap's [`mailbox`].
    pub has_commands: bool,
}

/// The record of one workload or CronJob.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRecord {
    /// Namespace of the gateways that are responsible for restoring the object.
    pub gateway: String,
    /// UID of the object. The sleep also applies to a successor with the same name.
    pub uid: String,
    /// The last pod template that needs no rollout.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub template: Option<KnownTemplate>,
    /// The sleep that a gateway has begun, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sleep: Option<SleepRecord>,
    /// The value that this sleep has replaced in an operator's resource, if the field had one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub former: Option<FieldValue>,
    /// End of the latest hold by `slimfaas wake --for`, in Unix seconds.
    #[serde(rename = "heldUntil", skip_serializing_if = "Option::is_none")]
    pub held_until: Option<i64>,
}

/// A pod template for which no release is waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum KnownTemplate {
    /// All its pods have been ready.
    Ready(TemplateHash),
    /// The workload was found with it, and without replicas.
    Unstarted(TemplateHash),
}

/// A scale-down for sleep, which is recorded before it is sent. A CronJob counts as one replica
/// while it may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SleepRecord {
    /// The replicas from before the sleep.
    pub from: u32,
    /// The sleep lasts while the object has at most these replicas.
    pub to: u32,
    /// Time of the scale-down, in Unix seconds.
    pub since: i64,
    /// The only generation of the object to which the scale-down can apply.
    pub generation: Option<i64>,
    /// The replicas in the manifest of the last `kubectl apply` before the scale-down.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub applied: Option<u32>,
}

impl NamespaceRecords {
    /// Reads a ConfigMap, or returns `None` if it is not [`RECORDS`].
    pub fn of(object: ConfigMap) -> Option<Self> {
        if object.metadata.name? != RECORDS {
            return None;
        }

        let entries = object.data.unwrap_or_default().into_iter();
        let annotations = object.metadata.annotations.unwrap_or_default();
        Some(Self {
            has_commands: mailbox::next_command(&annotations).is_some(),
            uid: object.metadata.uid?.into(),
            namespace: object.metadata.namespace?.into(),
            by_key: entries
                .filter_map(|(key, text)| Some((key, ObjectRecord::parse(&text)?)))
                .collect(),
        })
    }

    /// Returns the records of these `kinds` that the gateways in the namespace `gateway` have
    /// written, each with its object.
    pub fn of_installation<'a>(
        &'a self,
        gateway: &'a str,
        kinds: &'a [SleepKind],
    ) -> impl Iterator<Item = (SleepKind, FunctionId, &'a ObjectRecord)> {
        let own = self
            .by_key
            .iter()
            .filter(move |(_, record)| record.gateway == gateway);
        own.filter_map(move |(key, record)| {
            let (kind, name) = kinds
                .iter()
                .find_map(|kind| Some((*kind, kind.name_in(key)?)))?;
            Some((kind, FunctionId::new(&self.namespace, name), record))
        })
    }
}

impl ObjectRecord {
    /// Reads a value of the ConfigMap. An invalid one counts as absent.
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() > RECORD_BYTES_MAX {
            return None;
        }

        // Kubernetes would reject more replicas for ever, which would fail an uninstallation.
        let record: Self = serde_json::from_str(text).ok()?;
        if record
            .sleep
            .is_some_and(|sleep| i32::try_from(sleep.from).is_err())
        {
            return None;
        }
        Some(record)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(replicas: u32) -> Option<ObjectRecord> {
        let sleep = json!({"from": replicas, "to": 0, "since": 0});
        let record = json!({"gateway": "slimfaas", "uid": "u", "sleep": sleep});
        ObjectRecord::parse(&record.to_string())
    }

    #[test]
    fn a_record_of_impossible_replicas_is_ignored() {
        assert!(read(3).is_some());
        assert!(read(1 << 31).is_none());
    }
}
