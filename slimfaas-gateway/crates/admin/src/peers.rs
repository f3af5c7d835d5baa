//! Asks the other gateways what they have observed, so that any gateway answers for all.
//!
//! Each gateway counts only the calls that pass through it. Nothing is exchanged until a user looks,
//! and a gateway that does not answer is named as missing. `api::peer_service` has the other end.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use slimfaas_coordination::PeerServices;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::peer::Peer;
use slimfaas_peer::{CallError, CallKind, PeerClient};
use slimfaas_platform::clock;
use tokio::sync::{Semaphore, watch};

use crate::merge::CallCounters;

/// Maximum wait for a reply, which normally takes milliseconds.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Concurrent queries for callers without a token. Each reply takes room on the connection that also
/// carries Raft's entries and body files.
const TENANT_QUERIES_MAX: usize = 2;

/// Maximum wait for one of those permits.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Size of the JSON at which a page ends. The last function exceeds it, and a peer's reply may have
/// twice as much.
const PAGE_BYTES: usize = 1 << 20;

/// A query to a peer. Queries and replies are JSON, like the API that they serve.
#[derive(Serialize, Deserialize)]
pub(crate) enum StatusQuery {
    /// A page of the recent traffic of all functions; without `from`, the first.
    Traffic { from: Option<PageStart> },
    /// A page of the replica changes of all functions; without `from`, the first.
    Steps { from: Option<PageStart> },
    /// The history of one function.
    History { namespace: String, name: String },
    /// The state of the group of one member.
    Group { namespace: String, member: String },
    /// A debug route's query. A gateway without samples answers `None`.
    Samples {
        scope: SampleScope,
        query: SampleQuery,
    },
}

/// The first function of a page. Pages are sorted by function.
#[derive(Serialize, Deserialize)]
pub(crate) struct PageStart {
    namespace: String,
    name: String,
}

impl PageStart {
    fn at(function: &FunctionId) -> Self {
        Self {
            namespace: function.namespace.to_string(),
            name: function.name.to_string(),
        }
    }

    pub(crate) fn function(&self) -> FunctionId {
        FunctionId::new(&self.namespace, &self.name)
    }
}

/// A part of one gateway's answer about all functions, which fits into a reply to a peer.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReplyPage<T> {
    content: T,
    /// `None` on the last page.
    next: Option<PageStart>,
}

/// The content of a [`ReplyPage`].
pub(crate) trait ReplyContent {
    fn add_page(&mut self, next: Self);
}

impl<T> ReplyContent for Vec<T> {
    fn add_page(&mut self, next: Self) {
        self.extend(next);
    }
}

impl<T: Serialize> ReplyPage<Vec<T>> {
    /// Fills a page with the first `items`, which are sorted by their functions.
    pub(crate) fn fill<'a>(items: impl Iterator<Item = (&'a FunctionId, T)>) -> Self {
        let mut content = Vec::new();
        let mut bytes = 0;
        for (function, item) in items {
            if bytes >= PAGE_BYTES {
                let next = Some(PageStart::at(function));
                return Self { content, next };
            }

            bytes += serde_json::to_vec(&item)
                .expect("all keys are simple")
                .len();
            content.push(item);
        }
        Self {
            content,
            next: None,
        }
    }
}

impl<T> ReplyPage<T> {
    pub(crate) fn map<U>(self, convert: impl FnOnce(T) -> U) -> ReplyPage<U> {
        ReplyPage {
            content: convert(self.content),
            next: self.next,
        }
    }
}

impl<T: ReplyContent> ReplyPage<T> {
    /// Joins the pages of one gateway, each of which `fetch` returns.
    pub(crate) async fn join<E, F>(fetch: impl Fn(Option<PageStart>) -> F) -> Result<T, E>
    where
        F: Future<Output = Result<Self, E>>,
    {
        let Self {
            mut content,
            mut next,
        } = fetch(None).await?;
        while next.is_some() {
            let page = fetch(next).await?;
            content.add_page(page.content);
            next = page.next;
        }
        Ok(content)
    }
}

/// The functions whose samples an authorized caller may read.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum SampleScope {
    All,
    /// Those whose private paths this trusted workload or job may call.
    OpenTo {
        namespace: String,
        name: String,
    },
}

/// A query over the samples of triggers.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum SampleQuery {
    Count,
    /// `home` is the namespace of a plain name in the query.
    Evaluate {
        query: DebugQuery,
        home: String,
    },
}

/// The body of a request to `/debug/promql/eval`, with its keys in lower case.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct DebugQuery {
    pub(crate) query: String,
    #[serde(rename = "deployment")]
    pub(crate) function: Option<String>,
    pub(crate) source: Option<String>,
    #[serde(rename = "nowunixseconds")]
    pub(crate) unix_secs: Option<u64>,
}

/// The replies to one query.
pub(crate) struct PeerReplies<T> {
    /// Each reply with the name of its gateway, sorted by that name.
    pub(crate) received: Vec<(Arc<str>, T)>,
    /// The names of the gateways that have not answered.
    pub(crate) missing: Vec<String>,
}

impl<T> Default for PeerReplies<T> {
    fn default() -> Self {
        Self {
            received: Vec::new(),
            missing: Vec::new(),
        }
    }
}

/// The other gateways, as sources of the status. Cheap to clone.
#[derive(Clone)]
pub struct StatusPeers {
    pub(crate) own_name: Arc<str>,
    pub(crate) counters: CallCounters,
    client: PeerClient,
    membership: watch::Receiver<Arc<[Peer]>>,
    tenant_permits: Arc<Semaphore>,
}

impl StatusPeers {
    /// Creates the peers of the gateway `own_name`.
    pub fn new(own_name: &str, services: &PeerServices) -> Self {
        let counters = if services.shares_registry() {
            CallCounters::Shared
        } else {
            CallCounters::PerGateway
        };

        Self {
            own_name: own_name.into(),
            counters,
            client: services.network().client(),
            membership: services.membership(),
            tenant_permits: Arc::new(Semaphore::new(TENANT_QUERIES_MAX)),
        }
    }

    /// Asks all peers, for a worker or an operator.
    pub(crate) async fn ask<T: DeserializeOwned>(&self, query: &StatusQuery) -> PeerReplies<T> {
        self.ask_each(|address| self.call(address, query)).await
    }

    /// Asks all peers for all pages of a `query`. A peer counts as missing unless each one arrives.
    pub(crate) async fn ask_pages<T: ReplyContent + DeserializeOwned>(
        &self,
        query: fn(Option<PageStart>) -> StatusQuery,
    ) -> PeerReplies<T> {
        let ask = |address| {
            ReplyPage::<T>::join(move |from| async move { self.call(address, &query(from)).await })
        };
        self.ask_each(ask).await
    }

    /// Runs `ask` for the address of each peer, which counts as missing if that fails.
    async fn ask_each<T, F>(&self, ask: impl Fn(SocketAddr) -> F) -> PeerReplies<T>
    where
        F: Future<Output = Result<T, StatusReplyError>>,
    {
        let peers = self.others();
        let calls = peers.iter().map(|peer| ask(peer.address));

        let mut replies = PeerReplies::default();
        for (peer, answer) in peers.iter().zip(join_all(calls).await) {
            match answer {
                Ok(answer) => replies.received.push((Arc::clone(&peer.name), answer)),
                Err(error) => {
                    tracing::debug!(peer = %peer.name, %error, "failed to get the status of a peer");
                    replies.missing.push(peer.name.to_string());
                }
            }
        }
        replies
    }

    /// Asks all peers for a caller without a token. All count as missing if no permit becomes free.
    pub(crate) async fn ask_for_tenant<T: DeserializeOwned>(
        &self,
        query: &StatusQuery,
    ) -> PeerReplies<T> {
        match tokio::time::timeout(PERMIT_TIMEOUT, self.tenant_permits.acquire()).await {
            Ok(_permit) => self.ask(query).await,
            Err(_elapsed) => PeerReplies {
                received: Vec::new(),
                missing: self
                    .others()
                    .iter()
                    .map(|peer| peer.name.to_string())
                    .collect(),
            },
        }
    }

    /// Returns the other gateways, sorted by name.
    fn others(&self) -> Vec<Peer> {
        let mut peers = self.membership.borrow().to_vec();
        peers.retain(|peer| peer.name != self.own_name);
        peers.sort_by(|one, other| one.name.cmp(&other.name));
        peers
    }

    /// Sends one query to one peer.
    async fn call<T: DeserializeOwned>(
        &self,
        address: SocketAddr,
        query: &StatusQuery,
    ) -> Result<T, StatusReplyError> {
        let request = Bytes::from(serde_json::to_vec(query).expect("a query is valid JSON"));
        let deadline = clock::now() + REPLY_TIMEOUT;
        let calling = self
            .client
            .call(address, CallKind::Status, request, deadline);
        Ok(serde_json::from_slice(&calling.await?)?)
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum StatusReplyError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("invalid answer: {0}")]
    Invalid(#[from] serde_json::Error),
}
