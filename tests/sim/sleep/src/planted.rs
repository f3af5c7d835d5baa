//! Bugs that tests plant between the gateways and the cluster, to show that the invariants detect
//! them.

use serde_json::json;
use slimfaas_api_server_model::{ApiServerModel, ModelRequest, ObjectKey, RequestVerb};

use crate::application::{CONSENT_ANNOTATION, Component, NAMESPACE, name_of};

/// A planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum SleepBug {
    /// A terminating pod seems to be gone.
    HiddenTerminations,
    /// Each write of the owner deletes the ConfigMaps of its namespace.
    PrunedRecords,
    /// The node agent reports no connection.
    UncountedConnections,
    /// Changes of the frequent CronJob are acknowledged, but not stored.
    IgnoredSuspensions,
    /// Changes of the frequent CronJob's status are acknowledged, but not stored.
    IgnoredSkips,
    /// The gateways see no Job.
    HiddenJobs,
    /// Deletions of ConfigMaps are acknowledged, but not carried out.
    IgnoredDeletions,
    /// The node agent reports a busy pod as idle.
    UnreportedWork,
    /// The node agent reports work as a connection, which has no time limit.
    WorkAsUse,
    /// The gateways see a consent that the owner has not given.
    ForgedConsent,
    /// A restart of all gateways loses failed rollouts, holds and the times of stops.
    VolatileState,
    /// The report takes no samples.
    UnsampledTime,
    /// The views describe a group that is off like one that sleeps on demand.
    UnmentionedSchedule,
}

impl SleepBug {
    /// Changes a gateway's request on its way to the API server.
    pub(crate) fn distort(self, request: &mut ModelRequest) {
        let is_report = request.key == Component::Report.key();
        let (parameter, value) = match (self, request.key.resource.as_str()) {
            (Self::HiddenTerminations, "pods") => ("fieldSelector", "!metadata.deletionTimestamp"),
            (Self::IgnoredSuspensions, _) if is_report => ("dryRun", "All"),
            (Self::IgnoredSkips, _) if is_report && request.subresource == "status" => {
                ("dryRun", "All")
            }
            (Self::HiddenJobs, "jobs") => ("fieldSelector", "metadata.name=none"),
            (Self::IgnoredDeletions, "configmaps") if request.verb == RequestVerb::Delete => {
                request.verb = RequestVerb::Get;
                return;
            }
            _ => return,
        };
        request.query.insert(parameter.to_owned(), value.to_owned());
    }
}

/// Plants [`SleepBug::ForgedConsent`].
pub(crate) fn forge_consent(api: &mut ApiServerModel) {
    let patch = json!({"metadata": {"annotations": {CONSENT_ANNOTATION: "true"}}});
    for key in [Component::Cache.key(), Component::Database.key()] {
        if api.get(&key).is_some() {
            api.merge(&key, &patch);
        }
    }
}

/// Plants [`SleepBug::VolatileState`], by making those parts of the ConfigMaps unreadable.
pub(crate) fn lose_state(api: &mut ApiServerModel) {
    for object in api.all("configmaps") {
        let key = ObjectKey::new("configmaps", NAMESPACE, name_of(&object));
        for (name, value) in object["data"].as_object().into_iter().flatten() {
            let text = value
                .as_str()
                .unwrap_or_default()
                .replace(r#""failed":"#, r#""lost":"#)
                .replace(r#""since":"#, r#""since":0,"lost":"#)
                .replace("awake until", "lost");
            api.merge(&key, &json!({"data": {name: text}}));
        }
    }
}
