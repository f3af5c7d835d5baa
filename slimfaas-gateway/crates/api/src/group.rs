//! The state of a group and of its members.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use slimfaas_model::resources::Resources;
use slimfaas_model::scaling::group::{GroupPhase, RunMode};
use slimfaas_model::spec::Pause;
use slimfaas_model::status::FunctionState;

use crate::status::PhaseTiming;

/// The response of `GET /status-group/{name}`, and an item of the status stream.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct GroupOverview {
    /// Value of `SlimFaas/Group`.
    pub name: String,
    /// Namespace of all members.
    pub namespace: String,
    /// In a dry run, the phase is the one that the group would have.
    #[serde(default)]
    pub run_mode: RunMode,
    /// The state of the group as a whole.
    pub phase: GroupPhase,
    /// The phase as the state of a function, or `Attention` if a member is failing.
    pub state: FunctionState,
    /// The reason for the phase, in sentences.
    pub reason: String,
    /// All reasons for which the group or one of its members is up, the strongest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<String>,
    /// For a group that rarely sleeps, the change that would end the main cause, with its cost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_step: Option<String>,
    /// The members that a start or a stop waits for.
    pub awaited: Vec<String>,
    /// Connections that the gateways relay, and that their restart would close.
    pub relayed_connections: u32,
    /// CPU and memory requests that stopped and frozen pods leave to others now, or would in a dry
    /// run.
    #[serde(default, skip_serializing_if = "Resources::is_zero")]
    pub saved_requests: Resources,
    /// The setting that each GitOps tool needs, and the members whose work may not wake the group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub advice: Vec<String>,
    /// The members, sorted by name.
    pub members: Vec<MemberOverview>,
    /// The members that the last wake has started, the slowest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub last_wake: Vec<MemberWake>,
    /// The latest request that has woken the group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub woken_by: Option<MemberRequest>,
    /// The gateways that have not answered. Their relayed connections are missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_gateways: Vec<String>,
}

/// The fields of a [`GroupOverview`] that the status of a namespace has.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct GroupSummary {
    /// Value of `SlimFaas/Group`.
    pub name: String,
    /// The state of the group as a whole.
    pub phase: GroupPhase,
    /// The phase as the state of a function, or `Attention` if a member is failing.
    pub state: FunctionState,
    /// The reason for the phase, without ages or callers.
    pub reason: String,
    /// The members that a start or a stop waits for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub awaited: Vec<String>,
    /// The members, sorted by name.
    pub members: Vec<MemberOverview>,
    /// See [`GroupOverview::advice`]. It also names the use that keeps each member awake.
    pub advice: Vec<String>,
}

/// A request to a member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct MemberRequest {
    /// Time of its arrival, in Unix milliseconds.
    pub at: u64,
    /// Name of the member.
    pub member: String,
    /// Its method, path, user agent and caller.
    pub request: String,
}

impl GroupOverview {
    /// Returns the state for people to read, in which a group with running pods is not asleep, one
    /// that waits for its first ready pod is not awake, and one that waits for a Job is not stopping.
    pub fn state_label(&self) -> &'static str {
        let ready = self.members.iter().map(|member| member.number_ready).max();
        let is_stop_delayed = self.phase == GroupPhase::Stopping && self.awaited.is_empty();
        match (self.phase, self.run_mode) {
            (GroupPhase::Asleep, RunMode::Dry) => "Would sleep",
            (GroupPhase::Stopping, RunMode::Dry) if !is_stop_delayed => "Would stop",
            (_, RunMode::Dry) => "Would stay up",
            _ if self.state == FunctionState::Attention => "Attention",
            _ if is_stop_delayed => "Waiting to stop",
            (GroupPhase::Awake, _) if ready == Some(0) => "Starting",
            (GroupPhase::Asleep, _) if self.state == FunctionState::Awake => "Partly asleep",
            (phase, RunMode::Real) => phase.into(),
        }
    }
}

/// The start of one member during a wake of its group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct MemberWake {
    /// Name of the member.
    pub member: String,
    /// Time from the start of the first member until this one was ready.
    pub milliseconds: f64,
    /// The steps of that time, in order.
    pub parts: Vec<PhaseTiming>,
    /// The changes that would shorten it, in sentences.
    pub advice: Vec<String>,
}

/// A member of a group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct MemberOverview {
    /// Name of the workload.
    pub name: String,
    /// The current state.
    pub state: FunctionState,
    /// The reason for the state, in sentences.
    pub reason: String,
    /// Number of ready replicas.
    pub number_ready: u32,
    /// Number of requested replicas.
    pub number_requested: u32,
    /// Whether the member cannot get the replicas that it needs.
    pub failing: bool,
    /// Whether the member keeps its pods even while its group sleeps.
    #[serde(default)]
    pub stays_up: bool,
    /// Value of `SlimFaas/Paused`.
    pub paused: Option<Pause>,
}

/// The group of an item in the status stream's list of functions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct GroupMembership {
    /// Name of the group.
    pub name: String,
    /// Whether the member is a function too, and can be called on the gateway's routes.
    pub has_routes: bool,
}

/// The response of `POST /sleep-function/{name}` and `POST /sleep-group/{name}`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct SleepAccepted {
    /// The gateways that have not confirmed the request. If the scaling leader is among them, the
    /// inactivity timeout applies as usual.
    pub unconfirmed_gateways: Vec<String>,
}
