//! Without the owner's consent, no gateway stops a StatefulSet of several pods. Nor does it stop a
//! Deployment with an exclusive claim again after a GitOps tool has undone its stop.

use super::{Checked, violated};
use crate::application::Component;
use crate::cluster::{ClusterClient, ComponentWrite, SimulatedCluster};
use crate::oracle::SleepOracle;
use crate::owner::ApplicationOwner;

const NAME: &str = "consent";

pub(crate) fn check(write: &ComponentWrite, owner: &ApplicationOwner) -> Checked {
    let (ClusterClient::Gateway { .. }, Component::Database) = (write.client, write.component)
    else {
        return Ok(());
    };

    let pods = write.replicas_before();
    if pods > 1 && write.replicas_after() < pods && !owner.declared[&write.component].has_consent {
        return violated(NAME, format!("a StatefulSet of {pods} pods was stopped"));
    }
    Ok(())
}

/// Checks that the cache runs, after exactly one stop.
pub(crate) fn check_stopped_once(cluster: &SimulatedCluster, oracle: &SleepOracle) -> Checked {
    match (cluster.replicas(Component::Cache), oracle.cache_stops) {
        (1, 1) => Ok(()),
        (replicas, stops) => violated(NAME, format!("Cache is at {replicas} after {stops} stops")),
    }
}
