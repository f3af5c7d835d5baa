//! The gateway processes that deliver: selection for the next request, and release of the requests
//! of a lost one.

use slimfaas_model::codec::{fixed, record};

use super::{Queue, Txn, ids_in, index};
use crate::state::queue::command::{Reply, StateEffect};
use crate::state::queue::request::{AttemptEnd, PeerRun, RequestPhase};
use crate::state::tables::{Result, StateTable, Tables};

record! {
    /// The registered process of one node.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(super) struct DeliveryPeer {
        incarnation: u64 as fixed,
        /// True if the process is assigned no requests, for example because it is shutting down.
        is_draining: bool,
        /// Number of requests that the process is delivering, or whose report it awaits.
        running: u64,
    }
}

impl Queue {
    /// Returns whether the process is registered.
    pub(crate) fn is_up(&self, run: PeerRun) -> bool {
        self.peers
            .get(&run.node)
            .is_some_and(|peer| peer.incarnation == run.incarnation)
    }

    /// Returns whether the process is registered, but is assigned no requests.
    pub(crate) fn is_draining(&self, run: PeerRun) -> bool {
        self.peers
            .get(&run.node)
            .is_some_and(|peer| peer.incarnation == run.incarnation && peer.is_draining)
    }

    /// The registered processes.
    pub(crate) fn peers(&self) -> impl Iterator<Item = PeerRun> {
        self.peers.iter().map(|(node, peer)| PeerRun {
            node: *node,
            incarnation: peer.incarnation,
        })
    }

    /// The peer with the fewest requests; among equals, the next one in round-robin order.
    pub(super) fn peer_for_next(&self) -> Option<PeerRun> {
        let candidates = self.peers.iter().filter(|(_, peer)| !peer.is_draining);
        let (node, peer) = candidates.min_by_key(|&(&node, peer)| {
            let has_had_turn = node <= self.meta.last_assigned;
            (peer.running, has_had_turn, node)
        })?;
        Some(PeerRun {
            node: *node,
            incarnation: peer.incarnation,
        })
    }

    pub(super) fn adjust_running_count(&mut self, run: PeerRun, change: i64) {
        if let Some(peer) = self.peers.get_mut(&run.node)
            && peer.incarnation == run.incarnation
        {
            peer.running = peer.running.saturating_add_signed(change);
            self.changed_peers.insert(run.node);
        }
    }

    pub(super) fn peer_up(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        run: PeerRun,
    ) -> Result<Reply> {
        if !self.is_up(run) {
            self.release(txn, run.node)?;
        }

        let peer = self.peers.entry(run.node).or_insert(DeliveryPeer {
            incarnation: run.incarnation,
            is_draining: false,
            running: 0,
        });
        peer.is_draining = false;
        self.changed_peers.insert(run.node);

        self.dispatch_all(txn)?;
        Ok(Reply::Done)
    }

    pub(super) fn peer_draining(&mut self, run: PeerRun) -> Reply {
        match self.peers.get_mut(&run.node) {
            Some(peer) if peer.incarnation == run.incarnation => {
                peer.is_draining = true;
                self.changed_peers.insert(run.node);
                Reply::Done
            }
            _ => Reply::Stale,
        }
    }

    pub(super) fn peer_down(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        run: PeerRun,
    ) -> Result<Reply> {
        if !self.is_up(run) {
            return Ok(Reply::Stale);
        }
        txn.effects.push(StateEffect::PeerGone(run));
        self.release(txn, run.node)?;
        Ok(Reply::Done)
    }

    /// Removes a node's process, and assigns its requests to other peers.
    fn release(&mut self, txn: &mut Txn<'_, impl Tables>, node: u64) -> Result<()> {
        if self.peers.remove(&node).is_none() {
            return Ok(());
        }
        self.changed_peers.insert(node);

        for id in ids_in(txn.tables, StateTable::Held)? {
            let queued = index::queued_request(txn.tables, id, StateTable::Held, &id.0)?;
            if matches!(queued.phase, RequestPhase::Running { by, .. } if by.node == node) {
                self.end_attempt(txn, id, queued, AttemptEnd::PeerLost, None)?;
            }
        }
        Ok(())
    }

    fn dispatch_all(&mut self, txn: &mut Txn<'_, impl Tables>) -> Result<()> {
        let waiting = self.functions.iter().filter(|(_, queue)| queue.ready > 0);
        let waiting: Vec<u64> = waiting.map(|(number, _)| *number).collect();
        for function in waiting {
            self.dispatch(txn, function)?;
        }
        Ok(())
    }
}
