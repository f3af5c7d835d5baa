//! A leadership belongs to one process: a restarted node does not continue the term that it led, because its log may
//! lack entries that it had sent (see `raft/log.rs` in the store).
//!
//! A term may have several leaders: openraft orders leaderships by term and node, and within a term a node with a
//! greater id replaces one with a smaller id. `logs` checks that they do not contradict each other.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::{Seen, Verdict, violated};

/// The leading process by term and node, identified by its address, which changes with each restart.
#[derive(Default)]
pub(super) struct Leaders(BTreeMap<(u64, u64), SocketAddr>);

impl Leaders {
    pub(super) fn check(&mut self, seen: &Seen<'_>) -> Verdict {
        if !seen.role.leads {
            return Ok(());
        }
        let (term, node) = (seen.role.term, seen.node.store.me().node);
        let process = *self.0.entry((term, node)).or_insert(seen.node.at);
        if process == seen.node.at {
            return Ok(());
        }
        violated("leaders", format!("{} goes on leading in term {term} after its process ended", seen.node.name))
    }
}
