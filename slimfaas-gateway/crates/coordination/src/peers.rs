//! The connections to other gateways.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use slimfaas_config::Config;
use slimfaas_model::net::peer::{DesiredNodes, Peer};
use slimfaas_peer::key::KeySource;
use slimfaas_peer::{BindError, CallKind, PeerNetwork, PeerNetworkOptions};
use slimfaas_platform::metrics::Instruments;
use slimfaas_platform::readiness::Readiness;
use slimfaas_platform::{drain, workers};
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;
use slimfaas_scaler::{CordonPeers, Leadership, WakeHandle};
use tokio::sync::watch;

use crate::activity::{Activity, OwnHealth, PeerSilence};
use crate::concurrency_limit::{ConcurrencyLimiter, PeerPermitTransport};
use crate::cordons::PeerCordons;
use crate::waits::WaitSender;

/// The other gateways, and this one's role.
#[derive(Clone)]
pub struct PeerDiscovery {
    /// The keys with which gateways authenticate each other.
    pub keys: KeySource,
    /// True if this gateway is the one that scales.
    pub is_scaling_leader: watch::Receiver<bool>,
    /// The current peers.
    pub membership: watch::Receiver<Arc<[Peer]>>,
    /// Gateways that should exist, running or not.
    pub desired_nodes: watch::Receiver<DesiredNodes>,
    /// True if `membership` is known yet.
    pub is_membership_known: watch::Receiver<bool>,
    /// True while this gateway has no contact with its orchestrator.
    pub is_view_stale: watch::Receiver<bool>,
    /// True if this gateway sees all calls itself.
    pub sees_all_calls: watch::Receiver<bool>,
    /// True if only running gateways have an address in `membership`.
    pub lists_only_running: bool,
    /// All gateways are in this process and share the registry.
    pub shares_registry: bool,
}

/// The peer port, and the protocols besides Raft that gateways speak through it.
pub struct PeerServices {
    peers: PeerDiscovery,
    network: PeerNetwork,
    /// `None` if all gateways are in this process and share their registry.
    exchanges: Option<PeerExchanges>,
}

/// The workers that share this gateway's calls, waits and permits with its peers.
struct PeerExchanges {
    activity: Activity,
    waits: WaitSender,
    limiter: ConcurrencyLimiter,
}

impl PeerServices {
    /// Binds the peer port. `wake` is notified when a peer reports a call of a function.
    ///
    /// # Errors
    ///
    /// Fails if the port or the keys are unusable.
    pub fn bind(
        config: &Config,
        peers: &PeerDiscovery,
        registry: &Arc<Registry>,
        instruments: &Instruments,
        readiness: &Readiness,
        wake: WakeHandle,
    ) -> Result<Self, BindError> {
        let network = PeerNetwork::bind(PeerNetworkOptions {
            listen: SocketAddr::new(config.listen.address, config.peer.port),
            name: config.pod_name.as_str().into(),
            keys: peers.keys.clone(),
        })?;
        network.stats().register(instruments);

        // Gateways that share a registry already see each other's calls and permits.
        let exchanges = if peers.shares_registry {
            None
        } else {
            let membership = &peers.membership;
            let transport = PeerPermitTransport {
                client: network.client(),
                membership: membership.clone(),
            };
            let name: Arc<str> = config.pod_name.as_str().into();
            let limiter = ConcurrencyLimiter::new(Arc::clone(registry), &name, transport);
            network.register(CallKind::Permits, limiter.service());

            let wake = move |function: &Function| wake.notify(function);
            let health = OwnHealth {
                readiness: readiness.clone(),
                is_view_stale: peers.is_view_stale.clone(),
            };
            let activity = Activity::new(
                &network,
                Arc::clone(registry),
                membership.clone(),
                health,
                wake,
            );

            Some(PeerExchanges {
                activity,
                waits: WaitSender::new(&network, registry, membership.clone()),
                limiter,
            })
        };

        Ok(Self {
            peers: peers.clone(),
            network,
            exchanges,
        })
    }

    /// Returns this gateway's part in scaling functions.
    pub fn leadership(&self) -> Leadership {
        let sees_all_calls = match &self.exchanges {
            Some(exchanges) => exchanges.activity.is_complete(),
            None => self.peers.sees_all_calls.clone(),
        };
        Leadership::new(self.peers.is_scaling_leader.clone(), sees_all_calls)
    }

    /// Starts to accept the cordons of peers, and returns the sender of this gateway's; `None` if
    /// all gateways share their registry.
    pub fn share_cordons(&self, registry: &Arc<Registry>) -> Option<Arc<dyn CordonPeers>> {
        if self.peers.shares_registry {
            return None;
        }
        let cordons = PeerCordons::new(&self.network, Arc::clone(registry), self.membership());
        Some(Arc::new(cordons))
    }

    /// Returns the network, on which other crates register their services.
    pub fn network(&self) -> &PeerNetwork {
        &self.network
    }

    /// Running gateways that cannot be reached, if the orchestrator knows which ones run.
    pub fn unreached(&self) -> Option<watch::Receiver<Arc<[Arc<str>]>>> {
        if !self.peers.lists_only_running {
            return None;
        }
        Some(self.exchanges.as_ref()?.activity.unreached())
    }

    /// Watches whether this gateway leaves all calls to its peers, because only they reach the
    /// orchestrator. Returns `None` if all gateways are in this process.
    pub fn stands_aside(&self) -> Option<watch::Receiver<bool>> {
        Some(self.exchanges.as_ref()?.activity.stands_aside())
    }

    /// Returns the time since each peer was last heard from; `None` if all gateways are in this
    /// process.
    pub fn silence(&self) -> Option<PeerSilence> {
        Some(self.exchanges.as_ref()?.activity.silence())
    }

    /// Returns whether all gateways are in this process, and count calls in the same registry.
    pub fn shares_registry(&self) -> bool {
        self.peers.shares_registry
    }

    /// Returns the current peers.
    pub fn membership(&self) -> watch::Receiver<Arc<[Peer]>> {
        self.peers.membership.clone()
    }

    /// Returns the gateways that should exist, running or not.
    pub fn desired(&self) -> watch::Receiver<DesiredNodes> {
        self.peers.desired_nodes.clone()
    }

    /// Returns whether `membership` is known.
    pub fn is_membership_known(&self) -> watch::Receiver<bool> {
        self.peers.is_membership_known.clone()
    }

    /// Serves the peer port, and exchanges activity and permits with the peers until `shutdown`.
    /// Gateways that share a registry need neither exchange.
    ///
    /// # Errors
    ///
    /// Fails if the port cannot be served.
    pub fn run(self, shutdown: drain::Watch) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(self.run_until(shutdown))
    }

    async fn run_until(self, shutdown: drain::Watch) -> io::Result<()> {
        let membership = self.peers.membership;
        let serve = self.network.run(membership.clone(), shutdown.clone());
        let is_known = self.peers.is_membership_known;
        let exchange = async move {
            if let Some(exchanges) = self.exchanges {
                tokio::join!(
                    exchanges.activity.run(shutdown.clone()),
                    exchanges.waits.run(shutdown.clone()),
                    exchanges.limiter.run(membership, is_known, shutdown),
                );
            }
            Ok(())
        };

        tokio::try_join!(serve, exchange)?;
        Ok(())
    }
}

/// Logs each gateway that becomes unreachable while it runs.
pub async fn log_unreached(unreachable_peers: Option<watch::Receiver<Arc<[Arc<str>]>>>) {
    let Some(mut unreachable_peers) = unreachable_peers else {
        return;
    };

    let mut before: Arc<[Arc<str>]> = Arc::from([]);
    loop {
        let now = unreachable_peers.borrow_and_update().clone();
        for peer in now.iter().filter(|peer| !before.contains(peer)) {
            tracing::error!(
                %peer,
                "cannot reach a running peer; requests are stored only if it belongs to the same \
                 store: check that all gateways have the same key, and that network policies let \
                 them reach the peer port"
            );
        }

        before = now;
        workers::changed_or_pending(&mut unreachable_peers).await;
    }
}
