//! Routes permit RPCs around failed links, and decides which gateways share the limits.
//!
//! Each peer is probed directly and then through every other peer, like the indirect probes of SWIM
//! (Das et al., 2002). RPCs take the route that answered. So a failed link does not change the set
//! of gateways, and to the transfer protocol it is only a delay.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use slimfaas_model::codec::Codec;
use slimfaas_model::net::peer::{NOWHERE, Peer};
use slimfaas_peer::{CallError, NotDone};
use slimfaas_permits::Gateways;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::workers::{changed_or_pending, send_if_changed, wait_or_pending};
use tokio::sync::{Notify, watch};

use super::wire::{PermitsReply, PermitsRequest};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum age of a reported connection refusal: the peer client repeats its last error while it
/// backs off.
const REFUSAL_AGE_MAX: Duration = Duration::from_secs(1);

/// Time without contact on any route after which a peer's permits are taken over.
pub const LOST_AFTER: Duration = Duration::from_secs(30);

/// The transport for permit RPCs, which simulations replace.
pub trait PermitTransport: Send + Sync + 'static {
    /// Sends a request to the named gateway and returns its reply.
    fn call<'a>(&'a self, gateway: &'a str, request: Bytes, timeout: Duration) -> PermitRpc<'a>;
}

/// The pending reply to a permit RPC.
pub type PermitRpc<'a> = BoxFuture<'a, Result<Bytes, CallError>>;

/// The result of probing a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum PeerRoute {
    /// The peer answers, or has not been probed yet.
    #[default]
    Direct,
    /// The peer answers through the named gateway.
    Via(Arc<str>),
    /// The peer does not answer, and may be using its permits.
    Silent,
    /// The peer does not answer, and its lease has expired.
    Lost,
    /// No process listens at the peer's address.
    Stopped,
}

type PeerRoutes = BTreeMap<Arc<str>, PeerRoute>;

/// The routes from this gateway to its peers.
pub(super) struct Mesh {
    local_name: Arc<str>,
    transport: Box<dyn PermitTransport>,
    started: Instant,
    /// Time of the latest request or probe reply from each running peer.
    last_contacts: Mutex<BTreeMap<Arc<str>, Instant>>,
    routes: watch::Sender<PeerRoutes>,
    gateways: watch::Sender<Option<Gateways>>,
    probe_due: Notify,
}

impl Mesh {
    pub(super) fn new(local_name: &Arc<str>, transport: impl PermitTransport) -> Self {
        Self {
            local_name: Arc::clone(local_name),
            transport: Box::new(transport),
            started: clock::now(),
            last_contacts: Mutex::default(),
            routes: watch::Sender::default(),
            gateways: watch::Sender::default(),
            probe_due: Notify::new(),
        }
    }

    /// Subscribes to the result of [`decide_gateways`].
    pub(super) fn gateways(&self) -> watch::Receiver<Option<Gateways>> {
        self.gateways.subscribe()
    }

    /// Records that a peer is running.
    pub(super) fn note_heard(&self, peer: &Arc<str>) {
        self.last_contacts
            .lock()
            .insert(Arc::clone(peer), clock::now());
    }

    /// Starts the next probes early.
    pub(super) fn probe_now(&self) {
        self.probe_due.notify_waiters();
    }

    /// Probes the peers in `membership`; never returns.
    pub(super) async fn run(&self, mut membership: watch::Receiver<Arc<[Peer]>>) {
        loop {
            let mut peers = membership.borrow_and_update().to_vec();
            peers.retain(|peer| peer.address != NOWHERE && peer.name != self.local_name);

            let listed: Vec<&Arc<str>> = peers.iter().map(|peer| &peer.name).collect();
            self.last_contacts
                .lock()
                .retain(|name, _| listed.contains(&name));
            self.routes
                .send_modify(|routes| routes.retain(|name, _| listed.contains(&name)));
            self.publish(&peers);

            let monitors = peers.iter().map(|peer| self.monitor(&peer.name, &peers));
            tokio::select! {
                biased; // the probes depend on the membership
                () = changed_or_pending(&mut membership) => {}
                _ = join_all(monitors), if !peers.is_empty() => {}
            }
        }
    }

    fn publish(&self, peers: &[Peer]) {
        let gateways = decide_gateways(&self.local_name, peers, &self.routes.borrow());
        send_if_changed(&self.gateways, gateways);
    }

    /// Probes one peer periodically; never returns.
    async fn monitor(&self, peer: &Arc<str>, peers: &[Peer]) {
        loop {
            let route = self.probe(peer, peers).await;
            if route != self.route(peer) {
                tracing::info!(
                    %peer, ?route,
                    "changed the route for permits of concurrency limits"
                );
                self.routes.send_modify(|routes| {
                    routes.insert(Arc::clone(peer), route);
                });
                self.publish(peers);
            }

            // The interval ends early on request.
            let _ = tokio::time::timeout(PROBE_INTERVAL, self.probe_due.notified()).await;
        }
    }

    /// Finds a route to a peer: the direct one, or else one through another peer.
    async fn probe(&self, peer: &Arc<str>, peers: &[Peer]) -> PeerRoute {
        let probe_start = clock::now();
        let direct_reply = self.send(peer, &PermitsRequest::Ping, PROBE_TIMEOUT).await;
        let direct_probe_failed = matches!(
            direct_reply,
            PermitsReply::NoReply | PermitsReply::NotRunning
        );
        if !direct_probe_failed {
            self.note_heard(peer);
            return PeerRoute::Direct;
        }

        // Relays are tried even after `NotRunning`, since a firewall may refuse connections too.
        let relays: Vec<&Peer> = peers.iter().filter(|relay| relay.name != *peer).collect();
        let relayed_ping = PermitsRequest::Ping.relayed_to(peer);
        let pings = relays
            .iter()
            .map(|relay| self.send(&relay.name, &relayed_ping, PROBE_TIMEOUT));
        let relayed_replies = join_all(pings).await;

        for (relay, reply) in relays.iter().zip(&relayed_replies) {
            if *reply == PermitsReply::Pong {
                self.note_heard(peer);
                return PeerRoute::Via(Arc::clone(&relay.name));
            }
        }

        self.classify_unreachable(peer, &direct_reply, &relayed_replies, probe_start)
    }

    /// Decides whether a peer may still use permits, after its direct and relayed probes have all
    /// failed. `probe_start` is the time of the first of them.
    fn classify_unreachable(
        &self,
        peer: &str,
        direct_reply: &PermitsReply,
        relayed_replies: &[PermitsReply],
        probe_start: Instant,
    ) -> PeerRoute {
        let was_stopped_or_lost = matches!(self.route(peer), PeerRoute::Stopped | PeerRoute::Lost);
        let mut last_contacts = self.last_contacts.lock();
        let last_contact = last_contacts.get(peer).copied();

        // A refused connection shows that the process has ended. But the client repeats its last
        // error while it backs off, so recent contact with the peer overrides a refusal.
        let is_refused = *direct_reply == PermitsReply::NotRunning
            || relayed_replies.contains(&PermitsReply::TargetStopped);
        let refusal_may_be_stale =
            last_contact.is_some_and(|at| probe_start < at + REFUSAL_AGE_MAX);
        if is_refused && !refusal_may_be_stale {
            last_contacts.remove(peer);
            return PeerRoute::Stopped;
        }

        // A silent peer is lost once its lease must have expired. Without a last contact to count
        // from, an earlier verdict of this gateway or of a relay applies too.
        let has_earlier_verdict =
            was_stopped_or_lost || relayed_replies.contains(&PermitsReply::TargetLost);
        let is_lost = match last_contact {
            Some(at) => at + LOST_AFTER <= probe_start,
            None => has_earlier_verdict || self.started + LOST_AFTER <= probe_start,
        };
        if is_lost {
            PeerRoute::Lost
        } else {
            PeerRoute::Silent
        }
    }

    fn route(&self, peer: &str) -> PeerRoute {
        route_in(&self.routes.borrow(), peer)
    }

    /// Sends an RPC on the peer's current route. It fails at once if there is none, or when the
    /// route changes.
    pub(super) async fn call(
        &self,
        peer: &str,
        request: &PermitsRequest,
        timeout: Duration,
    ) -> PermitsReply {
        let mut routes = self.routes.subscribe();
        let route = self.route(peer);
        let (next_hop, request) = match &route {
            PeerRoute::Direct => (peer, request.clone()),
            PeerRoute::Via(relay) => (&**relay, request.relayed_to(peer)),
            PeerRoute::Silent | PeerRoute::Lost | PeerRoute::Stopped => {
                return PermitsReply::NoReply;
            }
        };

        let route_changed = wait_or_pending(&mut routes, |routes| route_in(routes, peer) != route);
        tokio::select! {
            biased; // a reply counts on any route
            reply = self.send(next_hop, &request, timeout) => reply,
            () = route_changed => PermitsReply::NoReply,
        }
    }

    /// Forwards an encoded request of the peer `from` to the peer `to`.
    pub(super) async fn relay(
        &self,
        from: &str,
        to: &str,
        request: Bytes,
        timeout: Duration,
    ) -> PermitsReply {
        match self.route(to) {
            PeerRoute::Direct => {
                let from = from.to_owned();
                let relayed = PermitsRequest::Relayed { from, request };
                self.send(to, &relayed, timeout).await
            }
            PeerRoute::Via(_) | PeerRoute::Silent => PermitsReply::NoReply,
            PeerRoute::Lost => PermitsReply::TargetLost,
            PeerRoute::Stopped => PermitsReply::TargetStopped,
        }
    }

    async fn send(&self, peer: &str, request: &PermitsRequest, timeout: Duration) -> PermitsReply {
        let encoded = request.to_message();
        match self.transport.call(peer, encoded, timeout).await {
            Ok(reply) => PermitsReply::from_row(reply).unwrap_or(PermitsReply::Refused),
            Err(CallError::Failed(_) | CallError::NotDone(NotDone::Busy)) => PermitsReply::Refused,
            Err(CallError::NotDone(NotDone::NotRunning)) => PermitsReply::NotRunning,
            Err(error) => {
                tracing::debug!(%peer, %error, "failed to send a permit RPC; will retry");
                PermitsReply::NoReply
            }
        }
    }
}

fn route_in(routes: &PeerRoutes, peer: &str) -> PeerRoute {
    routes.get(peer).cloned().unwrap_or_default()
}

/// Returns the gateways that share the limits, or `None` if this gateway reaches no majority of
/// those that may be serving. If a partition splits them evenly, the half with the smallest name
/// counts as the majority, so that exactly one half continues.
fn decide_gateways(local_name: &Arc<str>, peers: &[Peer], routes: &PeerRoutes) -> Option<Gateways> {
    let mut reached = vec![local_name];
    let mut unreached = Vec::new();
    let mut sharing = Vec::new();
    for peer in peers {
        match route_in(routes, &peer.name) {
            PeerRoute::Direct | PeerRoute::Via(_) => {
                reached.push(&peer.name);
                sharing.push(Arc::clone(&peer.name));
            }
            // The peer's lease may still be valid, so it keeps its share.
            PeerRoute::Silent => {
                unreached.push(&peer.name);
                sharing.push(Arc::clone(&peer.name));
            }
            // The peer has no share, but may be serving on the other side of a partition.
            PeerRoute::Lost if peer.ready => unreached.push(&peer.name),
            // The peer serves no requests, so it does not count towards the majority.
            PeerRoute::Lost | PeerRoute::Stopped => {}
        }
    }

    let wins_tie =
        reached.len() == unreached.len() && reached.iter().min() < unreached.iter().min();
    let has_majority = reached.len() > unreached.len() || wins_tie;
    if !has_majority {
        return None;
    }
    Some(Gateways::new(local_name, sharing))
}

#[cfg(test)]
mod tests {
    use super::PeerRoute::{Direct, Lost, Silent, Stopped, Via};
    use super::*;

    /// Checks the decision of gateway `b`, given its routes to `a` and `c`.
    fn check(routes: [PeerRoute; 2], ready: bool, expected: Option<&str>) {
        let peers = ["a", "c"].map(|name| Peer {
            name: name.into(),
            address: NOWHERE,
            ready,
        });
        let routes: PeerRoutes = peers
            .iter()
            .map(|peer| Arc::clone(&peer.name))
            .zip(routes)
            .collect();
        let names =
            decide_gateways(&"b".into(), &peers, &routes).map(|gateways| gateways.names().join(""));
        assert_eq!(names.as_deref(), expected, "{routes:?}");
    }

    #[test]
    fn only_a_majority_shares_limits() {
        check([Via("c".into()), Direct], true, Some("abc"));
        check([Silent, Direct], false, Some("abc"));
        check([Lost, Direct], true, Some("bc"));
        check([Silent, Silent], false, None);
        check([Lost, Lost], true, None);
        check([Lost, Lost], false, Some("b"));
        check([Stopped, Stopped], true, Some("b"));
        check([Stopped, Lost], true, Some("b"));
        check([Lost, Stopped], true, None);
    }
}
