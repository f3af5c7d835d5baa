//! The scaling decisions that this gateway may act on: one of several gateways is the leader.

use tokio::sync::watch;

use crate::changes::ScalerRole;
use crate::decide::Decision;

/// The current role of this gateway among its peers.
#[derive(Clone)]
pub struct Leadership {
    leads: watch::Receiver<bool>,
    knows_all: watch::Receiver<bool>,
}

impl Leadership {
    /// Follows two signals: `leads` is true on one gateway at a time, and `knows_all` while every
    /// peer has reported its calls to this gateway.
    pub fn new(leads: watch::Receiver<bool>, knows_all: watch::Receiver<bool>) -> Self {
        Self { leads, knows_all }
    }

    /// Returns the leadership of a gateway without peers, which always leads.
    pub fn sole() -> Self {
        Self {
            leads: watch::Sender::new(true).subscribe(),
            knows_all: watch::Sender::new(true).subscribe(),
        }
    }

    pub(crate) fn is_leader(&self) -> bool {
        *self.leads.borrow()
    }

    pub(crate) fn role(&self) -> ScalerRole {
        if self.is_leader() {
            ScalerRole::Leader
        } else {
            ScalerRole::Follower
        }
    }

    /// Returns whether this gateway acts on a decision. The leader does, but scales nothing down
    /// while a peer is silent, since that peer may be calling the function. Any gateway wakes
    /// functions that requests wait for.
    pub(crate) fn allows(&self, from: u32, decision: &Decision) -> bool {
        if self.is_leader() {
            return decision.replicas > from || *self.knows_all.borrow();
        }

        from == 0 && decision.reason.is_awaited()
    }

    /// Resolves when `allows` may answer otherwise.
    pub(crate) async fn changed(&mut self) {
        let Self { leads, knows_all } = self;
        tokio::select! {
            biased;
            () = change_of(leads) => {}
            () = change_of(knows_all) => {}
        }
    }
}

async fn change_of(receiver: &mut watch::Receiver<bool>) {
    if receiver.changed().await.is_err() {
        // The sender is gone, so the value is final.
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_model::keep_up::KeepUpSetting;

    use slimfaas_model::function::FunctionId;

    use super::*;
    use crate::decide::Reason;

    const EVERY_GATEWAY: &[&str] = &["sole", "leader", "blind leader", "follower"];
    const EVERY_LEADER: &[&str] = &["sole", "leader", "blind leader"];

    fn constant(value: bool) -> watch::Receiver<bool> {
        watch::Sender::new(value).subscribe()
    }

    /// Returns the kinds of gateways that act on a decision.
    fn actors(from: u32, replicas: u32, reason: Reason) -> Vec<&'static str> {
        let decision = Decision {
            replicas,
            reason,
            ..Decision::default()
        };
        let gateways = [
            ("sole", Leadership::sole()),
            ("leader", Leadership::new(constant(true), constant(true))),
            (
                "blind leader",
                Leadership::new(constant(true), constant(false)),
            ),
            ("follower", Leadership::new(constant(false), constant(true))),
        ];

        gateways
            .into_iter()
            .filter(|(_, leadership)| leadership.allows(from, &decision))
            .map(|(name, _)| name)
            .collect()
    }

    #[test]
    fn leader_scales_and_every_gateway_wakes() {
        let dependent = Reason::DependentWaiting(FunctionId::new("demo", "a"));

        assert_eq!(actors(0, 1, Reason::WaitingRequests), EVERY_GATEWAY);
        assert_eq!(actors(0, 1, dependent), EVERY_GATEWAY);
        assert_eq!(
            actors(0, 1, Reason::KeptUp(KeepUpSetting::WakeUp)),
            EVERY_LEADER
        );
        assert_eq!(actors(1, 2, Reason::WaitingRequests), EVERY_LEADER);
        assert_eq!(actors(2, 0, Reason::Idle), ["sole", "leader"]);
    }
}
