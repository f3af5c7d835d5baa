//! Tracks which node agents report to this gateway.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_runtime::clock::Tick;
use slimfaas_runtime::net;

/// Time without a report after which an agent counts as missing. Agents report at least every 10 seconds.
pub(crate) const AGENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a silent node is still expected to tag connections: its eBPF programs outlive its agent.
const NODE_TTL: Duration = Duration::from_secs(600);

/// The relation between this gateway and the node agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentPresence {
    /// No agents are installed for this gateway.
    Absent,
    /// Reports arrive, but this node's kernel authenticates none of them.
    Unauthenticated,
    /// Agents report, or have left their eBPF programs on this node.
    Present,
}

/// The node agents that report to this gateway.
#[derive(Default)]
pub struct NodeAgents {
    /// Time of each node's last report.
    nodes: Mutex<BTreeMap<String, Tick>>,
    have_reported: AtomicBool,
    /// The [`Tick`] of the last unauthenticated report.
    rejected_at: AtomicU64,
}

impl NodeAgents {
    /// Records an authenticated report of `node`. An agent that `is_leaving` is being uninstalled.
    pub fn record_report(&self, node: String, is_leaving: bool, now: Tick) {
        self.have_reported.store(true, Ordering::Relaxed);
        let mut nodes = self.nodes.lock();
        if is_leaving {
            nodes.remove(&node);
        } else if nodes.insert(node, now).is_none() {
            nodes.retain(|_, at| at.until(now) < NODE_TTL);
        }
    }

    /// Records an unauthenticated report. Any client can send one, so it only raises the severity of a missing guard.
    pub fn record_rejection(&self, now: Tick) {
        self.rejected_at.store(now.0, Ordering::Relaxed);
    }

    /// Returns whether any agent has reported. Until then, the gateway ignores the kernel's identities.
    pub fn have_reported(&self) -> bool {
        self.have_reported.load(Ordering::Relaxed)
    }

    /// Returns whether this node's kernel identifies callers, or `None` if no agent has ever reported.
    pub fn kernel_identifies_callers(&self) -> Option<bool> {
        self.have_reported().then(net::kernel_identifies_callers)
    }

    /// Returns whether connections from the pods of `node` are expected to have a tag.
    pub fn is_tagging(&self, node: &str, now: Tick) -> bool {
        self.nodes.lock().get(node).is_some_and(|at| at.until(now) < NODE_TTL)
    }

    /// Returns whether agents serve this gateway.
    pub fn presence(&self, now: Tick) -> AgentPresence {
        let is_recent = |at: &Tick| at.until(now) < AGENT_TIMEOUT;
        let has_report = self.nodes.lock().values().any(is_recent);
        if !has_report && is_recent(&Tick(self.rejected_at.load(Ordering::Relaxed))) {
            AgentPresence::Unauthenticated
        } else if has_report || self.kernel_identifies_callers() == Some(true) {
            AgentPresence::Present
        } else {
            AgentPresence::Absent
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_authenticated_reports_make_a_node_tagging() {
        let (agents, now) = (NodeAgents::default(), Tick(1_000_000));
        assert_eq!(agents.presence(now), AgentPresence::Absent);
        agents.record_rejection(now);
        assert_eq!((agents.presence(now), agents.have_reported()), (AgentPresence::Unauthenticated, false));
        assert_eq!(agents.presence(now + AGENT_TIMEOUT), AgentPresence::Absent);
        agents.record_report("a".to_owned(), false, now);
        assert_eq!(agents.presence(now), AgentPresence::Present);
        assert!(agents.is_tagging("a", now + AGENT_TIMEOUT) && !agents.is_tagging("b", now));
        agents.record_report("a".to_owned(), true, now);
        assert!(!agents.is_tagging("a", now));
    }
}
