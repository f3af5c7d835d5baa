//! Identifies Kubernetes objects, their owners, and the gateway as their writer. Pure.

use std::ops::Range;
use std::sync::Arc;

use slimfaas_model::function::{FunctionId, WorkloadKind};

use crate::kinds::KindInfo;

/// The API server's UID of an object; never reused.
pub type Uid = Arc<str>;

/// The field manager of the gateways' writes.
pub const FIELD_MANAGER: &str = "slimfaas";
/// The field manager of a stop, where a GitOps tool has to ignore it.
pub const SLEEP_FIELD_MANAGER: &str = "slimfaas-sleep";

/// Maximum length of an object's name. The API server does not apply it to owner references and
/// annotations.
pub const NAME_MAX: usize = 253;

/// The owner's kind for a pod without a controller.
pub const BARE_POD: &str = "Pod";
/// The owner's kind for the pods of a run.
pub const JOB: &str = "Job";

/// Separates the names of a SlimFaas job and its run in the name of a Job.
const RUN_INFIX: &str = "-slimfaas-job-";

/// The times since 2019 that a CronJob appends to the names of its Jobs, in Unix minutes. Dates such
/// as 20260131 are smaller.
const SCHEDULED_MINUTES: Range<u64> = 26_000_000..100_000_000;

/// The owner of a pod: its controller, or the workload of the ReplicaSet or ReplicationController
/// that controls it. A pod without a controller is its own owner.
///
/// A user who can create pods in a namespace can imitate any workload of that namespace, but none
/// of another.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodOwner {
    /// Namespace of the owner and its pods.
    pub namespace: Arc<str>,
    /// Kubernetes kind, such as `Deployment` or `Job`.
    pub kind: Arc<str>,
    /// Name of the owning object.
    pub name: Arc<str>,
}

impl PodOwner {
    /// Identifies an owner by its namespace, kind and name.
    pub fn new(namespace: &str, kind: &str, name: &str) -> Self {
        Self {
            namespace: namespace.into(),
            kind: kind.into(),
            name: name.into(),
        }
    }

    /// Returns `namespace/name` for terminals. Any tenant can write control characters into an
    /// owner reference.
    pub fn printable_name(&self) -> String {
        let name = self.name.replace(char::is_control, "?");
        format!("{}/{name}", self.namespace)
    }

    /// Returns the name by which annotations refer to the owner's pods as callers. A Job has the
    /// name of the CronJob or SlimFaas job that created it. Gateways and agents both use this name.
    pub fn caller_name(&self) -> &str {
        if !matches!(&*self.kind, JOB | "BroadcastJob") {
            return &self.name;
        }
        if let Some((job, _run)) = self.name.rsplit_once(RUN_INFIX) {
            return job;
        }

        match self.name.rsplit_once('-') {
            Some((cron_job, suffix)) if is_scheduled_time(suffix) => cron_job,
            _ => &self.name,
        }
    }

    /// Returns the namespace with the [`Self::caller_name`].
    pub fn caller_id(&self) -> FunctionId {
        let name = self.caller_name();
        if name == &*self.name {
            return self.id();
        }
        FunctionId::new(&self.namespace, name)
    }

    /// Returns the ID that the owner has if it is a function.
    pub fn id(&self) -> FunctionId {
        FunctionId {
            namespace: Arc::clone(&self.namespace),
            name: Arc::clone(&self.name),
        }
    }

    /// Returns the owner's kind if that is a built-in workload.
    pub fn workload_kind(&self) -> Option<WorkloadKind> {
        KindInfo::named(&self.kind).map(|info| info.kind)
    }

    /// Returns whether the owner's pods come back under their names, with their volumes.
    pub fn has_stable_pods(&self) -> bool {
        KindInfo::named(&self.kind).is_some_and(|info| info.has_stable_pods)
    }
}

/// Returns `Kind name` for messages. Any tenant can write an owner reference, with any length and
/// characters.
pub fn describe_owner(kind: &str, name: &str) -> String {
    let text = format!("{kind} {name}").replace(char::is_control, "?");
    text.chars().take(NAME_MAX).collect()
}

/// Returns whether the suffix of a Job's name is the time for which it was scheduled. OpenKruise's
/// AdvancedCronJob counts seconds.
fn is_scheduled_time(suffix: &str) -> bool {
    suffix.parse::<u64>().is_ok_and(|time| {
        SCHEDULED_MINUTES.contains(&time) || SCHEDULED_MINUTES.contains(&(time / 60))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_calls_under_the_name_of_its_creator() {
        for (kind, name, expected) in [
            ("Job", "nightly-29460960", "nightly"),
            ("Job", "sync-2-29460960", "sync-2"),
            ("Job", "report-slimfaas-job-0a1b2c", "report"),
            ("BroadcastJob", "clean-1767657600", "clean"),
            ("Job", "migrate-2", "migrate-2"),
            ("Job", "migrate-20260131", "migrate-20260131"),
            ("Deployment", "web-29460960", "web-29460960"),
        ] {
            assert_eq!(PodOwner::new("shop", kind, name).caller_name(), expected);
        }
    }
}
