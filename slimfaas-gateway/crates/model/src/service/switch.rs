//! Switches a function's Services between its pods and the gateways without losing a connection.
//!
//! kube-proxy does not confirm a change of endpoints. So before the last pod stops, all node agents
//! redirect new connections to a gateway and confirm that, and then the pods must stay unused for
//! [`SETTLE_TIME`].
//!
//! Only the function's own nodes are indispensable, since they count its connections. Other nodes
//! are awaited for a limited time; then the EndpointSlice alone directs their connections.
//!
//! Times are durations since any fixed instant. `docs/reference/services.md` describes the states.

use std::time::Duration;

/// Time from the last confirmation until the pods may stop. It covers two retransmissions of a SYN
/// that was under way, after 1 s and 3 s, and the age of an agent's sample.
pub const SETTLE_TIME: Duration = Duration::from_secs(4);
/// Maximum wait for nodes without a pod of the function: 10 s for their confirmations, and the
/// settle time.
const OTHER_NODES_TIMEOUT: Duration = Duration::from_secs(14);
/// Maximum duration of a closing. It leaves time for a report of the function's own nodes after
/// [`OTHER_NODES_TIMEOUT`].
const CLOSING_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for which requests wait if a function is woken before its pods are seen to terminate, which
/// they still may.
const LEAVING_TIME: Duration = Duration::from_secs(3);
/// Time for which a pod must be ready before the gateways step back, so that all proxies know it.
const WAKING_TIME: Duration = Duration::from_secs(10);
/// Maximum time for which a gateway holds requests for one closing, in case the leader or the API
/// server fails.
pub const HOLD_MAX: Duration = Duration::from_secs(30);

/// The role of the gateways in a Service, as its EndpointSlice records it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
    /// Callers wait at the gateways for other workloads, although a pod may be ready.
    pub holds_callers: bool,
    /// The id of the scaler's request to stop the last pod, until the API server has answered the
    /// scale request.
    pub stop: Option<u64>,
    /// Time of the latest call or direct connection; `now` while the function is needed.
    pub used_at: Duration,
    /// If the agents of the function's own nodes confirm the current closing: the time of the
    /// oldest among their latest reports.
    pub reported_at: Option<Duration>,
    /// The agents of all nodes confirm the current closing.
    pub is_confirmed_everywhere: bool,
}

impl SwitchInput {
    /// Returns whether the pods serve, and are meant to.
    fn is_up(&self) -> bool {
        self.has_replicas && self.has_ready_pod
    }

    fn is_reported_until(&self, time: Duration) -> bool {
        self.reported_at.is_some_and(|at| at >= time)
    }

    fn has_settled_since(&self, confirmed_at: Option<Duration>) -> bool {
        confirmed_at.is_some_and(|at| self.is_reported_until(at + SETTLE_TIME))
    }
}

/// The end of a closing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ClosingOutcome {
    /// The pods may be stopped.
    Done,
    /// The function was used meanwhile.
    Called,
    /// The agent of one of the function's own nodes has not confirmed the redirect in time.
    AgentMissing,
    /// The pods may be stopped, although another node has not confirmed the redirect.
    Unconfirmed,
}

impl ClosingOutcome {
    /// All outcomes, in the order of their numbers.
    pub const ALL: [Self; 4] = [
        Self::Done,
        Self::Called,
        Self::AgentMissing,
        Self::Unconfirmed,
    ];

    /// Returns whether the pods may be stopped.
    pub fn permits_stop(self) -> bool {
        matches!(self, Self::Done | Self::Unconfirmed)
    }

    /// Returns the value of the metric label `outcome`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The leader's state for one function. A new leader derives it from the EndpointSlice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Switch {
    phase: SwitchPhase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SwitchPhase {
    /// Connections go to the pods.
    Direct,
    /// The agents are redirecting connections, and the pods must stay unused.
    Closing(Closing),
    /// The pods may be stopped, and have not been seen to terminate.
    Leaving { id: u64, since: Duration },
    /// Connections go to the gateways, until a pod has been ready for [`WAKING_TIME`].
    Active { ready_since: Option<Duration> },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Closing {
    id: u64,
    since: Duration,
    /// Time since which the function's own nodes confirm the redirect.
    confirmed_at: Option<Duration>,
    /// Time since which all nodes do.
    confirmed_everywhere_at: Option<Duration>,
    /// The closing began in [`SwitchPhase::Direct`], to which a failed one can return at once.
    was_direct: bool,
}

impl Switch {
    /// Continues from a recorded mode. A former leader may have stopped the pods of a closing.
    pub fn resume(mode: SliceMode, now: Duration) -> Self {
        let phase = match mode {
            SliceMode::Standby => SwitchPhase::Direct,
            SliceMode::Active => SwitchPhase::Active { ready_since: None },
            SliceMode::Closing(id) => SwitchPhase::Leaving { id, since: now },
        };
        Self { phase }
    }

    /// Returns the mode that the EndpointSlices should have.
    pub fn mode(self) -> SliceMode {
        match self.phase {
            SwitchPhase::Direct => SliceMode::Standby,
            SwitchPhase::Closing(Closing { id, .. }) | SwitchPhase::Leaving { id, .. } => {
                SliceMode::Closing(id)
            }
            SwitchPhase::Active { .. } => SliceMode::Active,
        }
    }

    /// Returns whether only a change of the pods, or a request to stop them, can change the mode.
    pub fn is_at_rest(self) -> bool {
        matches!(
            self.phase,
            SwitchPhase::Direct | SwitchPhase::Active { ready_since: None }
        )
    }

    /// Advances the state, and returns the answer to [`SwitchInput::stop`] once there is one. After
    /// an answer that does not permit the stop, the next input must not have that request.
    pub fn step(&mut self, input: &SwitchInput) -> Option<ClosingOutcome> {
        match self.phase {
            SwitchPhase::Closing(closing) => self.step_closing(closing, input),
            phase => {
                self.phase = phase.next(input);
                None
            }
        }
    }

    /// Advances a closing, during which node agents redirect new connections away from the pods.
    /// Returns its outcome once there is one.
    fn step_closing(
        &mut self,
        mut closing: Closing,
        input: &SwitchInput,
    ) -> Option<ClosingOutcome> {
        // The scaler has withdrawn its request to stop the pods, so it expects no outcome.
        if input.stop != Some(closing.id) {
            self.phase = closing.abort(input);
            return None;
        }

        closing.record_confirmation(input);
        let outcome = closing.outcome(input);
        self.phase = match outcome {
            None => SwitchPhase::Closing(closing),
            Some(ClosingOutcome::Done | ClosingOutcome::Unconfirmed) => SwitchPhase::Leaving {
                id: closing.id,
                since: input.now,
            },
            Some(ClosingOutcome::Called | ClosingOutcome::AgentMissing) => closing.abort(input),
        };
        outcome
    }
}

impl SwitchPhase {
    fn active(input: &SwitchInput) -> Self {
        Self::Active {
            ready_since: input.is_up().then_some(input.now),
        }
    }

    /// Returns the phase that follows this one. The caller handles the `Closing` phase itself.
    fn next(self, input: &SwitchInput) -> Self {
        let now = input.now;

        if let Some(leaving) = self.continue_leaving(input) {
            return leaving;
        }

        // A request to stop the last pod starts a closing.
        if let Some(id) = input.stop {
            return Self::Closing(Closing {
                id,
                since: now,
                confirmed_at: None,
                confirmed_everywhere_at: None,
                was_direct: self == Self::Direct,
            });
        }

        // Without serving pods, only the gateways can accept connections.
        if !input.is_up() {
            return Self::active(input);
        }

        // The gateways stay in the path until every kube-proxy has had time to learn of the pods.
        match self {
            Self::Direct => Self::Direct,
            Self::Active {
                ready_since: Some(since),
            } if now >= since + WAKING_TIME && !input.holds_callers => Self::Direct,
            Self::Active {
                ready_since: Some(_),
            } => self,
            // The pods have only now been seen serving, so that time starts here.
            _ => Self::active(input),
        }
    }

    /// Returns the next `Leaving` phase while the pods may still terminate, and otherwise `None`.
    fn continue_leaving(self, input: &SwitchInput) -> Option<Self> {
        let Self::Leaving { id, since } = self else {
            return None;
        };
        let now = input.now;

        let is_scale_pending = input.stop == Some(id);
        let awaits_termination = input.has_ready_pod && !input.has_replicas;
        if is_scale_pending || awaits_termination {
            return Some(Self::Leaving { id, since: now });
        }

        // The function was woken, but the pod that looks ready may still terminate.
        if input.has_ready_pod && now < since + LEAVING_TIME {
            return Some(self);
        }
        None
    }
}

impl Closing {
    /// Tracks since when the agents confirm the redirect.
    fn record_confirmation(&mut self, input: &SwitchInput) {
        // The settle time starts again whenever an agent stops confirming.
        if input.reported_at.is_some() {
            self.confirmed_at.get_or_insert(input.now);
        } else {
            self.confirmed_at = None;
        }

        if input.reported_at.is_some() && input.is_confirmed_everywhere {
            self.confirmed_everywhere_at.get_or_insert(input.now);
        } else {
            self.confirmed_everywhere_at = None;
        }
    }

    /// Returns how the closing has ended, or `None` while it goes on.
    fn outcome(self, input: &SwitchInput) -> Option<ClosingOutcome> {
        // Unconfirmed nodes may still connect, so the reports must cover the whole wait for them.
        let has_waited_for_others = input.is_reported_until(self.since + OTHER_NODES_TIMEOUT);

        if input.used_at >= self.since {
            Some(ClosingOutcome::Called)
        } else if input.has_settled_since(self.confirmed_everywhere_at) {
            Some(ClosingOutcome::Done)
        } else if has_waited_for_others && input.has_settled_since(self.confirmed_at) {
            Some(ClosingOutcome::Unconfirmed)
        } else if input.now >= self.since + CLOSING_TIMEOUT {
            Some(ClosingOutcome::AgentMissing)
        } else {
            None
        }
    }

    /// Returns the phase that follows if the pods are not stopped.
    fn abort(self, input: &SwitchInput) -> SwitchPhase {
        if self.was_direct && input.is_up() {
            SwitchPhase::Direct
        } else {
            SwitchPhase::active(input)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::ClosingOutcome::{AgentMissing, Done, Unconfirmed};
    use super::*;

    const ALWAYS: Range<u64> = 0..100;
    const NEVER: Range<u64> = 0..0;

    /// Begins a closing at second 1, and returns its outcome with the second. The function's own
    /// agents confirm and report in the seconds `own`; all others confirm in the seconds `others`.
    fn close(own: Range<u64>, others: Range<u64>) -> Option<(ClosingOutcome, u64)> {
        let mut switch = Switch::resume(SliceMode::Standby, Duration::ZERO);
        let mut reported_at = None;

        for second in 1..100 {
            let now = Duration::from_secs(second);
            if own.contains(&second) {
                reported_at = Some(now);
            }

            let outcome = switch.step(&SwitchInput {
                now,
                has_replicas: true,
                has_ready_pod: true,
                stop: Some(7),
                reported_at,
                is_confirmed_everywhere: others.contains(&second),
                ..SwitchInput::default()
            });
            if let Some(outcome) = outcome {
                let is_leaving = switch.mode() == SliceMode::Closing(7);
                assert_eq!(is_leaving, outcome.permits_stop());
                return Some((outcome, second));
            }
        }
        None
    }

    #[test]
    fn only_the_functions_own_nodes_can_prevent_a_stop() {
        for (own, others, expected) in [
            (ALWAYS, ALWAYS, (Done, 6)),
            (ALWAYS, 9..100, (Done, 13)),
            (ALWAYS, NEVER, (Unconfirmed, 15)),
            (ALWAYS, 0..4, (Unconfirmed, 15)),
            (13..100, NEVER, (Unconfirmed, 17)),
            (NEVER, ALWAYS, (AgentMissing, 21)),
            // Connections of the other nodes were not counted to the end.
            (0..10, NEVER, (AgentMissing, 21)),
        ] {
            let outcome = close(own.clone(), others.clone());
            assert_eq!(outcome, Some(expected), "{own:?}, {others:?}");
        }
    }
}
