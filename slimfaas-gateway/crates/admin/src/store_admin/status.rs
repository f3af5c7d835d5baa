//! The status of all members of the store, as a model of the API.

use slimfaas_api::store::{MemberInventory, MemberRole, StoreMember, StoreStatus};
use slimfaas_store::ClusterStatus;
use slimfaas_store::status::MemberStatus;

/// Converts the status of the store into the API's model, with the members sorted by name.
pub fn store_status(status: &ClusterStatus) -> StoreStatus {
    let mut members: Vec<_> = status.members().map(store_member).collect();
    members.sort_by(|left, right| left.name.cmp(&right.name));

    StoreStatus {
        healthy: status.is_healthy(),
        members,
        unreachable: status.silent.clone(),
        inventory: member_inventory(status),
    }
}

fn member_inventory(status: &ClusterStatus) -> Option<MemberInventory> {
    let inventory = status.inventory.as_ref()?;
    let counts = inventory
        .iter()
        .map(|(kind, count)| (kind.as_str().to_owned(), count))
        .collect();

    Some(MemberInventory {
        name: status.me.name.clone(),
        counts,
        summary: inventory.to_string(),
    })
}

fn store_member(member: &MemberStatus) -> StoreMember {
    let problems = member
        .problems
        .iter()
        .map(|problem| (problem.kind.as_str().into(), problem.message.clone()))
        .collect();

    StoreMember {
        name: member.name.clone(),
        role: member_role(member),
        node: format_id(member.node),
        cluster: format_id(member.cluster),
        term: member.last_term,
        log: member.last_log,
        applied: member.applied,
        requests: member.requests,
        request_bytes: member.request_bytes,
        free_bytes: member.free_bytes,
        release: member.release.clone(),
        version: member.version,
        max_version: member.version_max,
        problems,
    }
}

fn member_role(member: &MemberStatus) -> MemberRole {
    if member.node == 0 {
        MemberRole::Closed
    } else if !member.has_log {
        MemberRole::Empty
    } else if member.leader.as_ref() == Some(&member.name) {
        MemberRole::Leader
    } else if !member.votes {
        MemberRole::Learner
    } else if member.leader.is_some() {
        MemberRole::Follower
    } else {
        MemberRole::Leaderless
    }
}

/// Formats the id of a node or cluster; 0 means that there is none.
fn format_id(id: u64) -> Option<String> {
    match id {
        0 => None,
        _ => Some(format!("{id:016x}")),
    }
}
