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

        let mut channel = Self {
            peers: peers.clone(),
            node,
            activity: None,
            concurrency_limit: None,
        };
        if !peers.share_registry {
            channel.share_activity(registry, wake);
            channel.share_limits(registry, &config.pod_name);
        }
        Ok(channel)
    }

    fn share_activity(&mut self, registry: &Arc<Registry>, wake: WakeHandle) {
        self.activity = Some(Activity::new(
            &self.node,
            Arc::clone(registry),
            self.membership(),
            move |function| wake.notify(function),
        ));
    }

    fn share_limits(&mut self, registry: &Arc<Registry>, name: &str) {
        let transport = PeerPermitTransport {
            client: self.node.client(),
            membership: self.membership(),
        };
        let limiter = ConcurrencyLimiter::new(Arc::clone(registry), &name.into(), transport);

        self.node.register(CallKind::Permits, limiter.service());
        self.concurrency_limit = Some(limiter);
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
        if !self.peers.lists_only_running {
            return None;
        }
        self.activity.as_ref().map(Activity::unreached)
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

    /// Serves the peer port, and exchanges activity and permits with the peers until `end`.
    pub(super) async fn run(self, end: drain::Watch) -> io::Result<()> {
        let activity_end = end.clone();
        let share_activity = async move {
            if let Some(activity) = self.activity {
                activity.run(activity_end).await;
            }
            Ok(())
        };

        let membership = self.peers.membership.clone();
        let listed = self.peers.listed;
        let limiter_end = end.clone();
        let transfer_permits = async move {
            if let Some(concurrency_limit) = self.concurrency_limit {
                concurrency_limit.run(membership, listed, limiter_end).await;
            }
            Ok(())
        };

        let serve = self.node.run(self.peers.membership, end);
        tokio::try_join!(serve, share_activity, transfer_permits)?;
        Ok(())
    }
}
