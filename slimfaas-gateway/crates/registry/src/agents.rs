//! Tracks which node agents report to this gateway.
//!
//! [`direct`], [`freezing`] and [`protection`] hold what they report on each function.

pub mod direct;
pub mod freezing;
pub mod protection;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::agent::NodeReport;
use slimfaas_platform::clock::Tick;
use slimfaas_platform::net;
use tokio::sync::Notify;

/// Time without a report after which an agent counts as missing. Agents report at least every 10
/// seconds.
pub(crate) const AGENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a silent node is still expected to tag connections: its eBPF programs outlive its
/// agent.
pub(crate) const NODE_TTL: Duration = Duration::from_secs(600);

/// Time without a report after which a node may have been removed, if the other agents count fewer
/// nodes.
const REMOVAL_SILENCE: Duration = Duration::from_secs(3);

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
    nodes: Mutex<BTreeMap<String, LastReport>>,
    have_reported: AtomicBool,
    /// The [`Tick`] of the last unauthenticated report.
    rejected_at: AtomicU64,
    handover_reported: Notify,
}

/// The parts of a node's last report that concern no single function.
struct LastReport {
    at: Tick,
    closings: Vec<u64>,
    handovers: Vec<u64>,
    agents: u32,
}

impl LastReport {
    fn is_recent(&self, now: Tick) -> bool {
        self.at.until(now) < AGENT_TIMEOUT
    }

    fn confirms(&self, closing: u64, slices: usize) -> bool {
        self.closings.iter().filter(|id| **id == closing).count() >= slices
    }
}

impl NodeAgents {
    /// Records an authenticated report.
    pub fn record_report(&self, report: &NodeReport, at: Tick) {
        self.have_reported.store(true, Ordering::Relaxed);
        let mut nodes = self.nodes.lock();
        if report.is_leaving {
            nodes.remove(&report.node);
            return;
        }

        let last = LastReport {
            at,
            closings: report.closings.clone(),
            handovers: report.handovers.clone(),
            agents: report.agents,
        };
        let previous = nodes.insert(report.node.clone(), last);
        if !report.handovers.is_empty() {
            self.handover_reported.notify_one();
        }

        // Only a new node makes the map grow, so expired ones are removed then.
        if previous.is_none() {
            nodes.retain(|_, last| last.at.until(at) < NODE_TTL);
        }
    }

    /// Returns whether any agent reports.
    pub fn is_any_reporting(&self, now: Tick) -> bool {
        self.nodes.lock().values().any(|last| last.is_recent(now))
    }

    /// Returns whether the agent of `node` reports.
    pub fn is_reporting(&self, node: &str, now: Tick) -> bool {
        let nodes = self.nodes.lock();
        nodes.get(node).is_some_and(|last| last.is_recent(now))
    }

    /// Returns the time of the latest report of `node`, if it confirms a closing for this many
    /// slices.
    pub fn confirmation(&self, node: &str, closing: u64, slices: usize) -> Option<Tick> {
        let nodes = self.nodes.lock();
        let last = nodes.get(node)?;
        last.confirms(closing, slices).then_some(last.at)
    }

    /// Returns whether each node that should have an agent confirms a closing for this many slices.
    pub fn is_confirmed_everywhere(&self, closing: u64, slices: usize, now: Tick) -> bool {
        let nodes = self.nodes.lock();
        all_expected_confirm(&nodes, now, |last| last.confirms(closing, slices))
    }

    /// Returns whether all reporting agents confirm the handover of a slice.
    pub fn confirm_handover(&self, slice: u64, now: Tick) -> bool {
        let nodes = self.nodes.lock();
        let confirms = |last: &LastReport| last.handovers.contains(&slice);
        let mut recent = nodes.values().filter(|last| last.is_recent(now));
        recent.all(confirms) || all_expected_confirm(&nodes, now, confirms)
    }

    /// Waits for a report that confirms a handover. Only one task may wait.
    pub async fn handover_reported(&self) {
        self.handover_reported.notified().await;
    }

    /// Records an unauthenticated report. Any client can send one, so it only raises the severity
    /// of a missing guard.
    pub fn record_rejection(&self, now: Tick) {
        self.rejected_at.store(now.0, Ordering::Relaxed);
    }

    /// Returns whether any agent has reported. Until then, the gateway ignores the kernel's
    /// identities.
    pub fn have_reported(&self) -> bool {
        self.have_reported.load(Ordering::Relaxed)
    }

    /// Returns whether this node's kernel identifies callers, or `None` if no agent has ever
    /// reported.
    pub fn kernel_identifies_callers(&self) -> Option<bool> {
        self.have_reported().then(net::kernel_identifies_callers)
    }

    /// Returns whether connections from the pods of `node` are expected to have a tag.
    pub fn is_tagging(&self, node: &str, now: Tick) -> bool {
        self.nodes
            .lock()
            .get(node)
            .is_some_and(|last| last.at.until(now) < NODE_TTL)
    }

    /// Returns whether agents serve this gateway.
    pub fn presence(&self, now: Tick) -> AgentPresence {
        if self.is_any_reporting(now) {
            return AgentPresence::Present;
        }

        let rejected_at = Tick(self.rejected_at.load(Ordering::Relaxed));
        if rejected_at.until(now) < AGENT_TIMEOUT {
            AgentPresence::Unauthenticated
        } else if self.kernel_identifies_callers() == Some(true) {
            AgentPresence::Present
        } else {
            AgentPresence::Absent
        }
    }
}

/// Returns whether as many agents confirm as they expect to exist, and no further one reports. The
/// last report of a removed node still counts that node, so its number is ignored.
fn all_expected_confirm(
    nodes: &BTreeMap<String, LastReport>,
    now: Tick,
    confirms: impl Fn(&LastReport) -> bool,
) -> bool {
    let mut confirmations = 0;
    let mut expected = 1;
    for last in nodes.values().filter(|last| last.is_recent(now)) {
        if confirms(last) {
            confirmations += 1;
            expected = expected.max(last.agents);
        } else if last.at.until(now) < REMOVAL_SILENCE {
            return false;
        }
    }
    confirmations >= expected
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(node: &str, closings: &[u64]) -> NodeReport {
        NodeReport {
            node: node.to_owned(),
            closings: closings.to_vec(),
            agents: 2,
            ..NodeReport::default()
        }
    }

    #[test]
    fn a_closing_needs_every_slice_confirmed_by_every_agent() {
        let agents = NodeAgents::default();
        let now = Tick(1_000_000);

        agents.record_report(&report("a", &[7, 7, 8]), now);
        assert_eq!(agents.confirmation("a", 7, 2), Some(now));
        assert_eq!(agents.confirmation("b", 7, 1), None);
        assert!(!agents.is_confirmed_everywhere(7, 1, now));

        agents.record_report(&report("b", &[7]), Tick(1_000_500));
        assert!(agents.is_confirmed_everywhere(7, 1, now));
        assert!(!agents.is_confirmed_everywhere(7, 2, now));
        assert!(!agents.is_confirmed_everywhere(8, 1, now));
        assert_eq!(agents.confirmation("b", 7, 2), None);

        let later = now + AGENT_TIMEOUT;
        assert!(!agents.is_reporting("a", later));
        assert!(agents.is_any_reporting(later));
        assert!(!agents.is_confirmed_everywhere(7, 1, later));
    }

    #[test]
    fn only_authenticated_reports_make_a_node_tagging() {
        let agents = NodeAgents::default();
        let now = Tick(1_000_000);
        assert_eq!(agents.presence(now), AgentPresence::Absent);

        agents.record_rejection(now);
        assert_eq!(agents.presence(now), AgentPresence::Unauthenticated);
        assert!(!agents.have_reported());
        assert_eq!(agents.presence(now + AGENT_TIMEOUT), AgentPresence::Absent);

        agents.record_report(&report("a", &[]), now);
        assert_eq!(agents.presence(now), AgentPresence::Present);
        assert!(agents.is_tagging("a", now + AGENT_TIMEOUT));
        assert!(!agents.is_tagging("b", now));

        let leaving = NodeReport {
            is_leaving: true,
            ..report("a", &[])
        };
        agents.record_report(&leaving, now);
        assert!(!agents.is_tagging("a", now));
    }

    #[test]
    fn a_silent_node_is_awaited_only_while_the_other_agents_count_it() {
        let start = Tick(1_000_000);

        for (counted, silence, expected) in [
            (1, REMOVAL_SILENCE, true),
            (2, REMOVAL_SILENCE, false),
            (1, Duration::ZERO, false),
        ] {
            let agents = NodeAgents::default();
            let now = start + silence;
            let remaining = NodeReport {
                agents: counted,
                handovers: vec![9],
                ..report("remaining", &[7])
            };
            agents.record_report(&report("removed", &[]), start);
            agents.record_report(&remaining, now);

            assert_eq!(agents.is_confirmed_everywhere(7, 1, now), expected);
            assert_eq!(agents.confirm_handover(9, now), expected);
        }
    }
}
