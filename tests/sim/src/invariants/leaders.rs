//! A node that was restarted, or has reopened its store, does not continue the term that it led,
//! because its log may lack entries that it had sent.
//!
//! A term may have several leaders: openraft orders leaderships by term and node, and within a term
//! a node with a greater id replaces one with a smaller id. `logs` checks that they do not
//! contradict each other.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::{NodeObservation, Verdict, violated};

/// The leading process by term and node, identified by its address, which changes with each
/// restart. `None` once the process has closed its store.
#[derive(Default)]
pub(super) struct Leaders(BTreeMap<(u64, u64), Option<SocketAddr>>);

impl Leaders {
    pub(super) fn check(&mut self, observation: &NodeObservation<'_>) -> Verdict {
        let at = Some(observation.node.at);
        // A closed store has no term.
        if observation.role.term == 0 {
            for process in self.0.values_mut().filter(|process| **process == at) {
                *process = None;
            }
        }
        if !observation.role.leads {
            return Ok(());
        }

        let term = observation.role.term;
        let node = observation.node.store.me().node;
        let first_process = *self.0.entry((term, node)).or_insert(at);
        if first_process == at {
            return Ok(());
        }

        let name = &observation.node.name;
        let problem = format!("{name} goes on leading in term {term} after its store was closed");
        violated("leaders", problem)
    }
}
