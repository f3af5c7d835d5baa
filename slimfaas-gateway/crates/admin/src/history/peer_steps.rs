//! Hands the replica changes of all functions to a gateway that has just started.

use serde::{Deserialize, Serialize};
use slimfaas_model::function::FunctionId;

use super::{History, ReplicaStep};
use crate::peers::{PageStart, PeerReplies, ReplyPage, StatusPeers, StatusQuery};

/// The replica changes of one function, oldest first.
#[derive(Serialize, Deserialize)]
pub(crate) struct FunctionSteps {
    namespace: String,
    name: String,
    pub(super) steps: Vec<ReplicaStep>,
}

/// Asks all peers for their replica changes.
pub(super) async fn ask(peers: &StatusPeers) -> PeerReplies<Vec<FunctionSteps>> {
    peers.ask_pages(|from| StatusQuery::Steps { from }).await
}

impl History {
    /// Returns a page of the replica changes; without `from`, the first.
    pub(crate) fn steps_page(&self, from: Option<PageStart>) -> ReplyPage<Vec<FunctionSteps>> {
        let records = self.records.lock();
        let remaining = match from {
            Some(start) => records.functions.range(start.function()..),
            None => records.functions.range::<FunctionId, _>(..),
        };

        let functions = remaining.map(|(id, record)| {
            let steps = FunctionSteps {
                namespace: id.namespace.to_string(),
                name: id.name.to_string(),
                steps: record.steps(),
            };
            (id, steps)
        });
        ReplyPage::fill(functions)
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
        const FUNCTIONS: usize = 384;
        const REPLY_BYTES_MAX: usize = 2 << 20;

        let largest_step = |number| (u32::MAX, u16::MAX, u16::MAX - number, false).into();
        let all = (0..FUNCTIONS).map(|number| FunctionSteps {
            namespace: "n".repeat(63),
            name: format!("{number:0253}"),
            steps: (0..300).map(largest_step).collect(),
        });
        let history = History::new(&Registry::new("shop"), None, usize::MAX);
        history.adopt_steps(&all.collect::<Vec<_>>());

        let received = ReplyPage::<Vec<FunctionSteps>>::join(|from| {
            let reply = serde_json::to_vec(&history.steps_page(from)).unwrap();
            assert!(reply.len() < REPLY_BYTES_MAX, "{} bytes", reply.len());
            std::future::ready(serde_json::from_slice(&reply))
        });

        let received = received.await.unwrap();
        assert_eq!(received.len(), FUNCTIONS);
        assert!(serde_json::to_vec(&received).unwrap().len() > REPLY_BYTES_MAX);
    }
}
