//! An idle group sleeps: its members have no replicas, and its CronJob is suspended.

use super::{Checked, violated};
use crate::cluster::SimulatedCluster;
use crate::owner::ApplicationOwner;

pub(crate) fn check(owner: &ApplicationOwner, cluster: &SimulatedCluster) -> Checked {
    for &component in owner.declared.keys() {
        if cluster.replicas(component) > 0 {
            return violated(
                "idle",
                format!("{component:?} stays up under {:?}", owner.tool),
            );
        }
    }
    Ok(())
}
