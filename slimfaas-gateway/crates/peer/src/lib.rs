//! Encrypted RPC between gateways.
//!
//! Calls are HTTP/2 requests (`wire`) over TLS. A gateway opens two connections to
//! each peer that it calls: one for small calls, and one for bulk transfers. Peers authenticate
//! with a shared key (`handshake`). Requests go to the service that is registered for
//! their [`CallKind`]. `limits` bounds the memory of every connection.
//!
//! Start with [`PeerNetwork`] and `service`. Then follow an outgoing call through `client`, `link`
//! and `dial`, and an incoming one through `server` and `serving`.
#![deny(missing_docs, clippy::missing_errors_doc)]

mod client;
mod dial;
mod handshake;
pub mod key;
mod limits;
mod link;
mod server;
mod service;
mod serving;
pub mod stats;
mod wire;

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

pub use client::PeerClient;
use futures::future::{BoxFuture, join};
pub use service::{
    CallError, CallKind, Lost, NotDone, PayloadLimits, PeerService, ServiceError, ServiceFuture,
};
use slimfaas_model::net::peer::Peer;
use slimfaas_platform::net::{self, TcpListener};
use slimfaas_platform::{drain, workers};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::dial::Dialer;
use crate::handshake::{NAME_BYTES_MAX, VERSIONS, Versions};
use crate::key::{KeyError, KeySource, Keys};
use crate::link::PeerLink;
use crate::server::PeerServer;
use crate::serving::Services;
use crate::stats::PeerStats;

/// Configuration of a [`PeerNetwork`].
#[derive(Clone, Debug)]
pub struct PeerNetworkOptions {
    /// Address of the peer port; port 0 picks a free one.
    pub listen: SocketAddr,
    /// This gateway's name in the membership of its peers; at most 253 bytes.
    pub name: Arc<str>,
    /// Source of the keys that authenticate peers.
    pub keys: KeySource,
}

/// A failure to set up the peer port.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The port cannot be bound.
    #[error("cannot listen on {address} for peers: {source} (is another process using the port?)")]
    Listen {
        /// The requested address.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
    /// The key file is unreadable or invalid.
    #[error("cannot load the peer key: {0}")]
    Key(#[from] KeyError),
    /// The name is longer than 253 bytes.
    #[error("the name on the peer port is longer than 253 bytes")]
    Name,
}

/// This gateway on the peer port: bound, not yet running.
pub struct PeerNetwork {
    listener: std::net::TcpListener,
    address: SocketAddr,
    services: Arc<Services>,
    name: Arc<str>,
    versions: Versions,
    key_source: KeySource,
    keys: watch::Sender<Arc<Keys>>,
    stats: Arc<PeerStats>,
    client: PeerClient,
    new_links: mpsc::UnboundedReceiver<Arc<PeerLink>>,
}

impl PeerNetwork {
    /// Reads the keys and binds the port; needs no runtime. Without a key file no peer can connect
    /// or be reached.
    ///
    /// # Errors
    /// Fails if the name is too long, the key file is unreadable or invalid, or the port cannot be
    /// bound.
    pub fn bind(options: PeerNetworkOptions) -> Result<Self, BindError> {
        if options.name.len() > NAME_BYTES_MAX {
            return Err(BindError::Name);
        }

        let keys = options.keys.read()?;
        let (listener, address) =
            listen_exclusively(options.listen).map_err(|source| BindError::Listen {
                address: options.listen,
                source,
            })?;

        let stats = Arc::default();
        let (client, new_links) = PeerClient::new(&stats);
        Ok(Self {
            listener,
            address,
            services: Arc::default(),
            name: options.name,
            versions: VERSIONS,
            key_source: options.keys,
            keys: watch::Sender::new(Arc::new(keys)),
            stats,
            client,
            new_links,
        })
    }

    /// Returns the name that this gateway presents to its peers.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The bound address, with the actual port.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a client. Its calls wait, within their deadlines, until the network runs.
    pub fn client(&self) -> PeerClient {
        self.client.clone()
    }

    /// Returns the counters of the peer port.
    pub fn stats(&self) -> Arc<PeerStats> {
        Arc::clone(&self.stats)
    }

    /// Handles calls of `kind` with `service`, which replaces an earlier registration.
    pub fn register(&self, kind: CallKind, service: Arc<dyn PeerService>) {
        self.services.lock().insert(kind, service);
    }

    /// Serves and calls peers until the drain starts; resolves when the running calls have ended,
    /// or at the drain's deadline. Connections to peers that leave `membership` are closed.
    ///
    /// # Errors
    /// Fails if the listener cannot be registered with the runtime.
    pub fn run(
        self,
        membership: watch::Receiver<Arc<[Peer]>>,
        drain: drain::Watch,
    ) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(self.run_until_drained(membership, drain))
    }

    async fn run_until_drained(
        self,
        membership: watch::Receiver<Arc<[Peer]>>,
        drain: drain::Watch,
    ) -> io::Result<()> {
        let listener = TcpListener::from_std(self.listener)?;
        let dialer = Dialer {
            name: self.name,
            versions: self.versions,
            keys: self.keys.subscribe(),
            stats: Arc::clone(&self.stats),
        };
        let server = PeerServer {
            versions: self.versions,
            keys: self.keys.subscribe(),
            membership: membership.clone(),
            services: self.services,
            stats: self.stats,
            last_warning: Arc::default(),
        };

        let incoming = server.run(listener, drain.clone());
        let outgoing = run_links(dialer, &self.client, self.new_links, membership, drain);
        let reload_keys = self.key_source.follow(self.keys);
        tokio::select! {
            biased; // keys are reloaded until the last connection has ended
            ((), ()) = join(incoming, outgoing) => {}
            () = reload_keys => {}
        }
        Ok(())
    }
}

/// Listens on a port that no other process uses. Returns the listener and its actual address.
fn listen_exclusively(address: SocketAddr) -> io::Result<(std::net::TcpListener, SocketAddr)> {
    net::check_unused(address)?;
    let listener = net::listen(address)?;
    let bound = listener.local_addr()?;
    Ok((listener, bound))
}

/// Runs every link that the client creates; after the drain's start, resolves when the last one has
/// ended.
async fn run_links(
    dialer: Dialer,
    client: &PeerClient,
    mut new_links: mpsc::UnboundedReceiver<Arc<PeerLink>>,
    mut membership: watch::Receiver<Arc<[Peer]>>,
    mut drain: drain::Watch,
) {
    let mut link_tasks = JoinSet::new();
    let mut known_members = BTreeSet::new();
    // Makes the loop read the initial members.
    membership.mark_changed();

    loop {
        tokio::select! {
            biased; // links end before new ones start
            () = drain.signaled() => break,
            Some(task_result) = link_tasks.join_next() => {
                workers::unless_panicked(task_result);
            }
            Ok(()) = membership.changed() => {
                let current_members = addresses(&membership.borrow_and_update());
                for former_member in known_members.difference(&current_members) {
                    client.retire_links_to(*former_member);
                }
                known_members = current_members;
            }
            Some(link) = new_links.recv() => {
                link_tasks.spawn(dialer.clone().run(link));
            }
        }
    }

    // Retires every link; each ends once its running calls have been answered.
    client.close();
    join_until_deadline(&mut link_tasks, &mut drain).await;
}

/// Waits until all `tasks` have ended, or the drain's deadline has passed.
async fn join_until_deadline(tasks: &mut JoinSet<()>, drain: &mut drain::Watch) {
    let all_joined = async { while tasks.join_next().await.is_some() {} };
    tokio::select! {
        biased; // prefer an orderly end
        () = all_joined => {}
        () = drain.forced() => {}
    }
}

fn addresses(peers: &[Peer]) -> BTreeSet<SocketAddr> {
    peers.iter().map(|peer| peer.address).collect()
}

#[cfg(test)]
mod tests;
