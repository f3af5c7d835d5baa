//! Switches a function's Services between its pods and the gateways without losing a connection.
//!
//! kube-proxy does not confirm a change of endpoints. So before the last pod stops, all node agents
//! redirect new connections to a gateway and confirm that, and then the pods must stay unused for
//! [`SETTLE_TIME`].
//!
//! Times are durations since any fixed instant. `docs/services.md` describes the states.

use std::time::Duration;

/// Time from the last confirmation until the pods may stop. It covers two retransmissions of a SYN
/// that was under way, after 1 s and 3 s, and the age of an agent's sample.
pub const SETTLE_TIME: Duration = Duration::from_secs(4);
/// Maximum duration of a closing: 10 s for the confirmations, and the settle time.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(14);
/// Time for which requests wait if a function is woken before its pods are seen to terminate, which
/// they still may.
const LEAVING_TIME: Duration = Duration::from_secs(3);
/// Time for which a pod must be ready before the gateways step back, so that all proxies know it.
const WAKING_TIME: Duration = Duration::from_secs(10);
/// Maximum time for which a gateway holds requests for one closing, in case the leader or the API
/// server fails.
pub const HOLD_MAX: Duration = Duration::from_secs(30);

/// The role of the gateways in a Service, as its EndpointSlice records it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SliceMode {
    /// The gateways get connections only if no pod is ready.
    Standby,
    /// The gateways are ready endpoints, and agents redirect connections to them.
    Active,
    /// As `Active`; agents confirm this id, and gateways hold requests.
    Closing(u64),
}

/// A function at one moment, as the leader sees it.
#[derive(Clone, Copy, Debug, Default)]
pub struct SwitchInput {
    /// The current time.
    pub now: Duration,
    /// The workload asks for replicas.
    pub has_replicas: bool,
    /// A pod is ready and not terminating.
    pub has_ready_pod: bool,
    /// The id of the scaler's request to stop the last pod, until the API server has answered the
    /// scale request.
    pub stop: Option<u64>,
    /// Time of the latest call or direct connection; `now` while the function is needed.
    pub used_at: Duration,
    /// If all agents confirm the current closing: the time of the oldest among their latest
    /// reports.
    pub reported_at: Option<Duration>,
}

/// The end of a closing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClosingOutcome {
    /// The pods may be stopped.
    Done,
    /// The function was used meanwhile.
    Called,
    /// An agent has not confirmed the redirect in time.
    AgentMissing,
}

impl ClosingOutcome {
    /// All outcomes, in the order of their numbers.
    pub const ALL: [Self; 3] = [Self::Done, Self::Called, Self::AgentMissing];

    /// Returns the value of the metric label `outcome`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Called => "called",
            Self::AgentMissing => "agent_missing",
        }
    }
}

/// The leader's state for one function. A new leader derives it from the EndpointSlice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Switch(SwitchPhase);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SwitchPhase {
    Direct,
    Closing {
        id: u64,
        since: Duration,
        confirmed_at: Option<Duration>,
        was_direct: bool,
    },
    Leaving {
        id: u64,
        since: Duration,
    },
    Active {
        ready_since: Option<Duration>,
    },
}

impl Switch {
    /// Continues from a recorded mode. A former leader may have stopped the pods of a closing.
    pub fn resume(mode: SliceMode, now: Duration) -> Self {
        Self(match mode {
            SliceMode::Standby => SwitchPhase::Direct,
            SliceMode::Active => SwitchPhase::Active { ready_since: None },
            SliceMode::Closing(id) => SwitchPhase::Leaving { id, since: now },
        })
    }

    /// Returns the mode that the EndpointSlices should have.
    pub fn mode(self) -> SliceMode {
        match self.0 {
            SwitchPhase::Direct => SliceMode::Standby,
            SwitchPhase::Closing { id, .. } | SwitchPhase::Leaving { id, .. } => {
                SliceMode::Closing(id)
            }
            SwitchPhase::Active { .. } => SliceMode::Active,
        }
    }

    /// Returns whether only a change of the pods, or a request to stop them, can change the mode.
    pub fn is_at_rest(self) -> bool {
        matches!(
            self.0,
            SwitchPhase::Direct | SwitchPhase::Active { ready_since: None }
        )
    }

    /// Advances the state, and returns the answer to [`SwitchInput::stop`] once there is one. After
    /// any answer but [`ClosingOutcome::Done`], the next input must not have that request.
    pub fn step(&mut self, input: &SwitchInput) -> Option<ClosingOutcome> {
        use SwitchPhase::{Active, Closing, Direct, Leaving};
        let SwitchInput {
            now,
            has_replicas,
            has_ready_pod,
            stop,
            used_at,
            reported_at,
        } = *input;
        let is_up = has_replicas && has_ready_pod;
        let (active, mut outcome) = (
            Active {
                ready_since: is_up.then_some(now),
            },
            None,
        );
        self.0 = match (self.0, stop) {
            (
                Closing {
                    id,
                    since,
                    confirmed_at,
                    was_direct,
                },
                _,
            ) => {
                let back = if was_direct && is_up { Direct } else { active };
                let confirmed_at = reported_at.map(|_| confirmed_at.unwrap_or(now));
                let (next, ended) = if stop != Some(id) {
                    (back, None)
                } else if used_at >= since {
                    (back, Some(ClosingOutcome::Called))
                } else if confirmed_at.is_some_and(|at| reported_at >= Some(at + SETTLE_TIME)) {
                    (Leaving { id, since: now }, Some(ClosingOutcome::Done))
                } else if now >= since + CLOSING_TIMEOUT {
                    (back, Some(ClosingOutcome::AgentMissing))
                } else {
                    (
                        Closing {
                            id,
                            since,
                            confirmed_at,
                            was_direct,
                        },
                        None,
                    )
                };
                outcome = ended;
                next
            }
            (Leaving { id, .. }, _) if stop == Some(id) || has_ready_pod && !has_replicas => {
                Leaving { id, since: now }
            }
            (leaving @ Leaving { since, .. }, _) if has_ready_pod && now < since + LEAVING_TIME => {
                leaving
            }
            (phase, Some(id)) => Closing {
                id,
                since: now,
                confirmed_at: None,
                was_direct: phase == Direct,
            },
            (Direct, None) if is_up => Direct,
            (
                Active {
                    ready_since: Some(since),
                },
                None,
            ) if is_up && now >= since + WAKING_TIME => Direct,
            (
                waking @ Active {
                    ready_since: Some(_),
                },
                None,
            ) if is_up => waking,
            (Direct | Leaving { .. } | Active { .. }, None) => active,
        };
        outcome
    }
}
