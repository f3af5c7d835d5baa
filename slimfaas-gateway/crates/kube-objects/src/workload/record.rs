//! The ConfigMap in which gateways keep what must outlast them: the replicas of each object from
//! before its sleep, and the outcomes of its rollouts. Pure.
//!
//! No release of an application rewrites or prunes it, unlike an annotation. There is one for a
//! whole namespace, so that RBAC can restrict the gateways to its name.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use slimfaas_model::function::FunctionId;
use slimfaas_model::resources::Resources;
use slimfaas_model::scaling::group::ForcedStop;
use slimfaas_model::scaling::operator::FieldValue;

use super::rollout::TemplateHash;
use crate::bounds;
use crate::kinds::SleepKind;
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
}

/// The record of one workload or CronJob.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ObjectRecord {
    /// Namespace of the gateways that are responsible for restoring the object.
    pub gateway: String,
    /// UID of the object. The sleep also applies to a successor with the same name.
    pub uid: String,
    /// The outcomes of rollouts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub template: Option<TemplateRecord>,
    /// The sleep that a gateway has begun, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sleep: Option<SleepRecord>,
    /// The value that this sleep has replaced in an operator's resource, if the field had one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub former: Option<FieldValue>,
    /// The replicas in the manifest of the last client-side `kubectl apply` that has taken effect.
    /// Another value in the object's manifest is newly declared.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub applied: Option<u32>,
    /// The time at which a gateway found that the last sleep had ended, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub woken: Option<i64>,
}

/// The pod templates of a workload whose outcome its status does not keep.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TemplateRecord {
    /// The last template of which all pods have been ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready: Option<TemplateHash>,
    /// The template with which the workload was found without replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unstarted: Option<TemplateHash>,
    /// The template whose rollout has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed: Option<TemplateHash>,
    /// The gateway does not start `ready` in place of `failed`, or not again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_fallback: bool,
}

impl TemplateRecord {
    /// Returns the record after a successful rollout, which replaces all earlier outcomes.
    pub fn of_ready(template: TemplateHash) -> Self {
        Self {
            ready: Some(template),
            ..Self::default()
        }
    }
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
    /// The cause of the stop, if it was forced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forced: Option<ForcedStop>,
    /// The requests of one replica from before the sleep, for the report.
    #[serde(default, skip_serializing_if = "Resources::is_zero")]
    pub requests: Resources,
    /// The only generation of the object to which the scale-down can apply.
    pub generation: Option<i64>,
}

impl NamespaceRecords {
    /// Reads a ConfigMap, or returns `None` if it is not [`RECORDS`], or exceeds the bounds.
    pub fn of(object: ConfigMap) -> Option<Self> {
        if bounds::is_outline(&object.metadata) || object.metadata.name? != RECORDS {
            return None;
        }

        let entries = object.data.unwrap_or_default().into_iter();
        Some(Self {
            uid: object.metadata.uid?.into(),
            namespace: object.metadata.namespace?.into(),
            by_key: entries
                .filter_map(|(key, text)| {
                    ObjectRecord::parse(&key, &text).map(|record| (key, record))
                })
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
    /// Reads an entry of the ConfigMap. Tenants can write it, so an entry that no gateway would
    /// write counts as absent.
    pub fn parse(key: &str, text: &str) -> Option<Self> {
        if text.len() > RECORD_BYTES_MAX {
            return None;
        }
        let record: Self = serde_json::from_str(text).ok()?;
        let Some(sleep) = record.sleep else {
            return Some(record);
        };

        // A restore must be able to reach `from`, and must end the sleep by that.
        let replicas_max = match SleepKind::CronJob.name_in(key) {
            Some(_) => 1,
            None => i32::MAX.unsigned_abs(),
        };
        let is_stop = sleep.to < sleep.from && sleep.from <= replicas_max;
        if !is_stop || sleep.generation.is_some_and(|generation| generation < 1) {
            return None;
        }
        Some(record)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_sleep_that_no_gateway_would_record_is_dropped() {
        for (key, from, to, generation, is_valid) in [
            ("deployment.web", 3_u32, 1, 1, true),
            ("deployment.web", 1 << 31, 0, 1, false),
            ("deployment.web", 0, 0, 1, false),
            ("deployment.web", 2, 3, 1, false),
            ("deployment.web", 2, 0, 0, false),
            ("cronjob.report", 1, 0, 1, true),
            ("cronjob.report", 2, 1, 1, false),
        ] {
            let sleep = json!({"from": from, "to": to, "since": 0, "generation": generation});
            let record = json!({"gateway": "slimfaas", "uid": "u", "sleep": sleep});

            let parsed = ObjectRecord::parse(key, &record.to_string());
            assert_eq!(parsed.is_some(), is_valid, "{key} {sleep}");
        }
    }
}
