//! Bugs that tests plant between the gateways and the cluster, to show that the invariants detect
//! them.

use slimfaas_api_server_model::{ModelRequest, RequestVerb};

/// A planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum SleepBug {
    /// A terminating pod seems to be gone.
    HiddenTerminations,
    /// Each write of the owner deletes the ConfigMaps of its namespace.
    PrunedRecords,
    /// The node agent reports no connection.
    UncountedConnections,
    /// Changes of CronJobs are acknowledged, but not stored.
    IgnoredSuspensions,
    /// Deletions of ConfigMaps are acknowledged, but not carried out.
    IgnoredDeletions,
}

impl SleepBug {
    /// Changes a gateway's request on its way to the API server.
    pub(crate) fn distort(self, request: &mut ModelRequest) {
        let (parameter, value) = match (self, request.key.resource.as_str()) {
            (Self::HiddenTerminations, "pods") => ("fieldSelector", "!metadata.deletionTimestamp"),
            (Self::IgnoredSuspensions, "cronjobs") => ("dryRun", "All"),
            (Self::IgnoredDeletions, "configmaps") if request.verb == RequestVerb::Delete => {
                request.verb = RequestVerb::Get;
                return;
            }
            _ => return,
        };
        request.query.insert(parameter.to_owned(), value.to_owned());
    }
}
