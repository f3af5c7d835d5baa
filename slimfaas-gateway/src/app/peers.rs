//! The connections to other gateways.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::activity::{Activity, PeerSilence};
use slimfaas_config::Config;
use slimfaas_model::peer::{DesiredNodes, Peer};
use slimfaas_peer::{BindError, CallKind, PeerNetwork, PeerNetworkOptions};
use slimfaas_platform::drain;
use slimfaas_platform::metrics::Instruments;
use slimfaas_registry::Registry;
use slimfaas_scaler::{Authority, WakeHandle};
use tokio::sync::watch;

use crate::app::source::Peers;
use crate::concurrency_limit::{ConcurrencyLimiter, PeerPermitTransport};

pub(super) struct Channel {
    peers: Peers,
    node: PeerNetwork,
    /// Exchanges call activity with peers; `None` if all gateways are in this process and share
    /// their registry.
    activity: Option<Activity>,
    concurrency_limit: Option<ConcurrencyLimiter>,
}

impl Channel {
    /// Binds the peer port. Calls on other nodes wake functions by `wake`.
    pub(super) fn bind(
        config: &Config,
        peers: &Peers,
        registry: &Arc<Registry>,
        instruments: &Instruments,
        wake: WakeHandle,
    ) -> Result<Self, BindError> {
        let node = PeerNetwork::bind(PeerNetworkOptions {
            listen: SocketAddr::new(config.listen.address, config.peer.port),
            name: config.pod_name.as_str().into(),
            keys: peers.keys.clone(),
        })?;
        node.stats().register(instruments);
        let activity = || {
            Activity::new(
                &node,
                Arc::clone(registry),
                peers.membership.clone(),
                move |function| wake.notify(function),
            )
        };
        let activity = (!peers.share_table).then(activity);
        let port = || PeerPermitTransport {
            client: node.client(),
            membership: peers.membership.clone(),
        };
        let concurrency_limit = || {
            ConcurrencyLimiter::new(
                Arc::clone(registry),
                &config.pod_name.as_str().into(),
                port(),
            )
        };
        let concurrency_limit = (!peers.share_table).then(concurrency_limit);
        if let Some(concurrency_limit) = &concurrency_limit {
            node.register(CallKind::Permits, concurrency_limit.service());
        }
        Ok(Self {
            peers: peers.clone(),
            node,
            activity,
            concurrency_limit,
        })
    }

    /// Returns this gateway's authority to scale functions.
    pub(super) fn authority(&self) -> Authority {
        let knows_all = self
            .activity
            .as_ref()
            .map_or_else(|| self.peers.knows_all.clone(), Activity::is_complete);
        Authority::new(self.peers.leads.clone(), knows_all)
    }

    pub(super) fn node(&self) -> &PeerNetwork {
        &self.node
    }

    /// Running gateways that cannot be reached, if the cluster knows which ones run.
    pub(super) fn unreached(&self) -> Option<watch::Receiver<Arc<[Arc<str>]>>> {
        self.activity
            .as_ref()
            .filter(|_| self.peers.lists_only_running)
            .map(Activity::unreached)
    }

    /// Returns the time since each peer was last heard from; `None` if all gateways are in this
    /// process.
    pub(super) fn silence(&self) -> Option<PeerSilence> {
        self.activity.as_ref().map(Activity::silence)
    }

    pub(super) fn membership(&self) -> watch::Receiver<Arc<[Peer]>> {
        self.peers.membership.clone()
    }

    pub(super) fn desired(&self) -> watch::Receiver<DesiredNodes> {
        self.peers.desired.clone()
    }

    /// Returns whether `membership` is known.
    pub(super) fn is_listed(&self) -> watch::Receiver<bool> {
        self.peers.listed.clone()
    }

    pub(super) async fn run(self, end: drain::Watch) -> io::Result<()> {
        let activity_end = end.clone();
        let share_activity = async move {
            if let Some(activity) = self.activity {
                activity.run(activity_end).await;
            }
            Ok(())
        };
        let (membership, listed, limiter_end) = (
            self.peers.membership.clone(),
            self.peers.listed,
            end.clone(),
        );
        let transfer_permits = async move {
            if let Some(concurrency_limit) = self.concurrency_limit {
                concurrency_limit.run(membership, listed, limiter_end).await;
            }
            Ok(())
        };
        tokio::try_join!(
            self.node.run(self.peers.membership, end),
            share_activity,
            transfer_permits
        )
        .map(drop)
    }
}
