//! No two pods share an exclusive claim, from the creation of one to the removal of the other.

use std::collections::BTreeMap;

use super::{Checked, violated};
use crate::application::{Component, name_of};
use crate::cluster::SimulatedCluster;
use crate::oracle::SleepOracle;
use crate::timeline::Timeline;

pub(crate) fn check(
    component: Component,
    cluster: &SimulatedCluster,
    oracle: &SleepOracle,
    time: &mut Timeline,
) -> Checked {
    let pods = cluster.pods(component);
    let mut users = BTreeMap::new();
    for pod in &pods {
        let name = name_of(pod);
        let claim = &pod["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"];
        let Some(other) = claim.as_str().and_then(|claim| users.insert(claim, name)) else {
            continue;
        };

        if !oracle.excuses_overlap(component) {
            return violated(
                "overlap",
                format!("{other} and {name} share the claim {claim}"),
            );
        }
        time.counts
            .insert("excused: seeds with an overlap by the owner", 1);
    }
    Ok(())
}
