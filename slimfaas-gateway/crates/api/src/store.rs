//! The status of the replicated store.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum::Display;

/// The response of `GET /store/status`, which `slimfaas store status` prints.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct StoreStatus {
    /// Whether all members are healthy voters.
    pub healthy: bool,
    /// The members that responded, sorted by name.
    pub members: Vec<StoreMember>,
    /// Names of the members that did not respond.
    pub unreachable: BTreeSet<String>,
    /// The content of the member that was asked; null if it cannot be read at present.
    pub inventory: Option<MemberInventory>,
}

/// Everything that the store of one gateway holds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct MemberInventory {
    /// Name of the gateway.
    pub name: String,
    /// The number of items of each kind that has any, such as `DeadLetters`.
    pub counts: BTreeMap<String, u64>,
    /// The same for people, such as `2 dead letters, 1 result`.
    pub summary: String,
}

/// The store of one gateway. Ids are hexadecimal, since JSON numbers have only 53 bits.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct StoreMember {
    /// Name of the gateway.
    pub name: String,
    /// Its role in the Raft cluster.
    pub role: MemberRole,
    /// Raft node id; null while the files are closed.
    pub node: Option<String>,
    /// Id of the Raft cluster, if the member has one.
    pub cluster: Option<String>,
    /// Term of the last log entry.
    pub term: u64,
    /// Index of the last log entry.
    pub log: u64,
    /// Index of the last applied log entry.
    pub applied: u64,
    /// Number of stored requests.
    pub requests: u64,
    /// Size of the stored requests.
    pub request_bytes: u64,
    /// Free space on the volume.
    pub free_bytes: Option<u64>,
    /// Release of the gateway.
    pub release: String,
    /// The active cluster version.
    pub version: u32,
    /// The highest cluster version that the release supports.
    pub max_version: u32,
    /// The message of each problem, by its kind.
    pub problems: BTreeMap<String, String>,
}

/// The role of a gateway in the Raft cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum MemberRole {
    /// Its files are not open.
    Closed,
    /// Has no log yet.
    Empty,
    /// The leader.
    Leader,
    /// Receives the log, and does not vote.
    Learner,
    /// A voter that knows the leader.
    Follower,
    /// A voter that knows no leader.
    Leaderless,
}
