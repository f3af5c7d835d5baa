//! The scaling decisions that this gateway may act on: one of several gateways is the leader.

use tokio::sync::watch;

use crate::decide::{Decision, Reason};

/// The current role of this gateway among its peers.
#[derive(Clone)]
pub struct Authority {
    leads: watch::Receiver<bool>,
    knows_all: watch::Receiver<bool>,
}

impl Authority {
    /// Follows two signals: `leads` is true on one gateway at a time, and `knows_all` while every
    /// peer has reported its calls to this gateway.
    pub fn new(leads: watch::Receiver<bool>, knows_all: watch::Receiver<bool>) -> Self {
        Self { leads, knows_all }
    }

    /// Returns the authority of a gateway without peers, which always leads.
    pub fn sole() -> Self {
        Self {
            leads: watch::Sender::new(true).subscribe(),
            knows_all: watch::Sender::new(true).subscribe(),
        }
    }

    pub(crate) fn leads(&self) -> bool {
        *self.leads.borrow()
    }

    /// Returns whether this gateway acts on a decision. The leader does, but scales nothing down
    /// while a peer is silent, since that peer may be calling the function. Any gateway wakes
    /// functions that requests wait for.
    pub(crate) fn allows(&self, from: u32, decision: &Decision) -> bool {
        if self.leads() {
            return decision.replicas > from || *self.knows_all.borrow();
        }
        let is_awaited = matches!(
            decision.reason,
            Reason::WaitingRequests | Reason::DependentWaiting(_)
        );
        from == 0 && is_awaited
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
    use slimfaas_model::function::FunctionId;

    use super::*;

    #[test]
    fn leader_scales_and_every_gateway_wakes() {
        let decision = |replicas, reason: &Reason| Decision {
            replicas,
            reason: reason.clone(),
            ..Decision::default()
        };
        let of = |leads, knows_all| {
            Authority::new(
                watch::Sender::new(leads).subscribe(),
                watch::Sender::new(knows_all).subscribe(),
            )
        };
        let dependent = Reason::DependentWaiting(FunctionId::new("demo", "a"));
        for (from, to, reason, leader, blind_leader, follower) in [
            (0, 1, &Reason::WaitingRequests, true, true, true),
            (0, 1, &dependent, true, true, true),
            (0, 1, &Reason::Schedule, true, true, false),
            (1, 2, &Reason::WaitingRequests, true, true, false),
            (2, 0, &Reason::Idle, true, false, false),
        ] {
            let decision = decision(to, reason);
            assert_eq!(
                of(true, true).allows(from, &decision),
                leader,
                "{decision:?}"
            );
            assert_eq!(
                of(true, false).allows(from, &decision),
                blind_leader,
                "{decision:?}"
            );
            assert_eq!(
                of(false, true).allows(from, &decision),
                follower,
                "{decision:?}"
            );
            assert_eq!(
                Authority::sole().allows(from, &decision),
                leader,
                "{decision:?}"
            );
        }
    }
}
