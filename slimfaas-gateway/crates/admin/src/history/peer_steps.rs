//! Hands the replica changes of all functions to a gateway that has just started.

use serde::{Deserialize, Serialize};
use slimfaas_model::function::FunctionId;

use super::{History, ReplicaStep};
use crate::peers::{PageStart, PeerReplies, StatusPeers, StatusQuery};

/// Functions in one page. Each takes up to 9 KiB, and a peer's reply may have 2 MiB.
const PAGE_FUNCTIONS: usize = 128;

/// The replica changes of one function, oldest first.
#[derive(Serialize, Deserialize)]
pub(crate) struct FunctionSteps {
    namespace: String,
    name: String,
    pub(super) steps: Vec<ReplicaStep>,
}

/// A part of one gateway's replica changes that fits into a reply to a peer.
#[derive(Serialize, Deserialize)]
pub(crate) struct StepsPage {
    functions: Vec<FunctionSteps>,
    /// `None` on the last page.
    next: Option<PageStart>,
}

/// Asks all peers for their replica changes. A peer counts as missing unless all its pages arrive.
pub(super) async fn ask(peers: &StatusPeers) -> PeerReplies<Vec<FunctionSteps>> {
    let ask = |address| {
        StepsPage::join(move |from| async move {
            peers.call(address, &StatusQuery::Steps { from }).await
        })
    };
    peers.ask_each(ask).await
}

impl StepsPage {
    /// Joins the pages of one gateway, each of which `fetch` returns.
    async fn join<E, F>(fetch: impl Fn(Option<PageStart>) -> F) -> Result<Vec<FunctionSteps>, E>
    where
        F: Future<Output = Result<Self, E>>,
    {
        let Self {
            mut functions,
            mut next,
        } = fetch(None).await?;
        while next.is_some() {
            let page = fetch(next).await?;
            functions.extend(page.functions);
            next = page.next;
        }
        Ok(functions)
    }
}

impl History {
    /// Returns a page of the replica changes; without `from`, the first.
    pub(crate) fn steps_page(&self, from: Option<PageStart>) -> StepsPage {
        let records = self.records.lock();
        let mut remaining = match from {
            Some(start) => records.functions.range(start.function()..),
            None => records.functions.range::<FunctionId, _>(..),
        };

        let mut functions = Vec::new();
        for (id, record) in remaining.by_ref().take(PAGE_FUNCTIONS) {
            functions.push(FunctionSteps {
                namespace: id.namespace.to_string(),
                name: id.name.to_string(),
                steps: record.steps(),
            });
        }
        let next = remaining.next().map(|(id, _)| PageStart::at(id));
        StepsPage { functions, next }
    }

    pub(super) fn adopt_steps(&self, of_peer: &[FunctionSteps]) {
        let mut records = self.records.lock();
        for function in of_peer {
            let id = FunctionId::new(&function.namespace, &function.name);
            records.change(&id, |record| record.adopt_steps(&function.steps));
        }
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_registry::Registry;

    use super::*;

    #[tokio::test]
    async fn the_steps_of_many_functions_arrive_in_replies_that_a_peer_accepts() {
        const FUNCTIONS: usize = 3 * PAGE_FUNCTIONS;
        const REPLY_BYTES_MAX: usize = 2 << 20;

        let largest_step = |number| (u32::MAX, u16::MAX, u16::MAX - number, false).into();
        let all = (0..FUNCTIONS).map(|number| FunctionSteps {
            namespace: "n".repeat(63),
            name: format!("{number:0253}"),
            steps: (0..300).map(largest_step).collect(),
        });
        let history = History::new(&Registry::new("shop"), None, usize::MAX);
        history.adopt_steps(&all.collect::<Vec<_>>());

        let received = StepsPage::join(|from| {
            let reply = serde_json::to_vec(&history.steps_page(from)).unwrap();
            assert!(reply.len() < REPLY_BYTES_MAX, "{} bytes", reply.len());
            std::future::ready(serde_json::from_slice(&reply))
        });

        let received = received.await.unwrap();
        assert_eq!(received.len(), FUNCTIONS);
        assert!(serde_json::to_vec(&received).unwrap().len() > REPLY_BYTES_MAX);
    }
}
