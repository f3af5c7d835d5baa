//! Finds the identity of the current process by its cgroup.

use aya_ebpf::helpers::generated::bpf_get_current_ancestor_cgroup_id;
use slimfaas_ebpf::contract::{CGROUP_LEVELS, Identity};

use super::maps::{CGROUPS, POD_LEVELS};

/// The identity of the innermost registered cgroup of the current process. The agent registers the
/// root with the node's identity, the parent of all pods with none, and each pod. So a pod that the
/// agent does not know yet has no identity, and is not mistaken for the node.
///
/// Levels at which pods were found before are searched first, since pods are at few levels and
/// never nested. Only other processes need a search of all levels.
#[inline(always)]
pub(crate) fn identity_of_current_process() -> Identity {
    let Some(pod_levels) = POD_LEVELS.get_ptr_mut(0) else {
        return Identity::NONE;
    };

    // SAFETY: the value belongs to this CPU; nothing else writes it while this runs.
    let levels = unsafe { *pod_levels };
    if let Some((identity, _)) = innermost(levels)
        && is_pod(identity)
    {
        return identity;
    }

    let Some((identity, level)) = innermost(u32::MAX) else {
        return Identity::NONE;
    };
    if is_pod(identity) {
        // SAFETY: as above.
        unsafe { *pod_levels = levels | level };
    }
    identity
}

#[inline(always)]
fn is_pod(identity: Identity) -> bool {
    identity != Identity::NONE && identity != Identity::NODE
}

/// The identity of the innermost registered cgroup at these levels, and the bit of its level.
/// Searches from the inside out: the helper fails quickly for levels that do not exist, and a
/// lookup in the map costs more.
#[inline(always)]
fn innermost(levels: u32) -> Option<(Identity, u32)> {
    for below in 1..=CGROUP_LEVELS {
        let level = CGROUP_LEVELS - below;
        if levels & (1 << level) == 0 {
            continue;
        }

        // SAFETY: the helper takes any number.
        let cgroup = unsafe { bpf_get_current_ancestor_cgroup_id(level) };
        if cgroup == 0 {
            continue;
        }
        // SAFETY: a word of four bytes that is read once.
        if let Some(identity) = unsafe { CGROUPS.get(&cgroup) } {
            return Some((*identity, 1 << level));
        }
    }
    None
}
