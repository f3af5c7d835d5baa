//! An idle group sleeps: its members have no replicas, and its CronJob is suspended. Only a member
//! with a failed rollout, or without the consent that it needs, may stay up.

use super::{Checked, consent, violated};
use crate::cluster::SimulatedCluster;
use crate::owner::ApplicationOwner;

pub(crate) fn check(owner: &ApplicationOwner, cluster: &SimulatedCluster) -> Checked {
    for (&component, state) in &owner.declared {
        let replicas = cluster.replicas(component);
        let lacks_consent = consent::is_missing(owner, component, replicas);

        if replicas > 0 && !lacks_consent && !state.is_broken() {
            return violated(
                "idle",
                format!("{component:?} stays up under {:?}", owner.tool),
            );
        }
    }
    Ok(())
}
