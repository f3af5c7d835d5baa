//! Without the owner's consent, no gateway stops a StatefulSet of several pods, or a Deployment
//! with an exclusive claim.

use super::{Checked, violated};
use crate::application::Component;
use crate::cluster::{ClusterClient, ComponentWrite};
use crate::owner::ApplicationOwner;

pub(crate) fn check(write: &ComponentWrite, owner: &ApplicationOwner) -> Checked {
    let ClusterClient::Gateway { .. } = write.client else {
        return Ok(());
    };

    let component = write.component;
    let pods = write.replicas_before();
    if write.replicas_after() < pods && is_missing(owner, component, pods) {
        let problem = format!("{component:?} was stopped with {pods} pods");
        return violated("consent", problem);
    }
    Ok(())
}

/// Returns whether a component with this many pods lacks a consent that its stop needs.
pub(crate) fn is_missing(owner: &ApplicationOwner, component: Component, pods: u64) -> bool {
    let is_needed = match component {
        Component::Database => pods > 1,
        Component::Cache => true,
        _ => false,
    };
    is_needed && !owner.declared[&component].has_consent
}
