//! An idle group sleeps: its members have no replicas, and its CronJob is suspended. Only a member
//! with a failed rollout, or without the consent that it needs, may stay up.

use super::{Checked, violated};
use crate::application::Component;
use crate::cluster::SimulatedCluster;
use crate::oracle::SleepOracle;
use crate::owner::ApplicationOwner;

pub(crate) fn check(
    owner: &ApplicationOwner,
    cluster: &SimulatedCluster,
    oracle: &SleepOracle,
) -> Checked {
    for (&component, state) in &owner.declared {
        let replicas = cluster.replicas(component);
        let needs_consent = match component {
            Component::Database => replicas > 1,
            Component::Cache => oracle.has_owner_restarted_cache,
            _ => false,
        };
        let lacks_consent = needs_consent && !state.has_consent;

        if replicas > 0 && !lacks_consent && !state.is_broken() {
            return violated(
                "idle",
                format!("{component:?} stays up under {:?}", owner.tool),
            );
        }
    }
    Ok(())
}
