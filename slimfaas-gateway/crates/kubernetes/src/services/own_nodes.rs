//! Reads the reports of the nodes that run a function's ready pods. Only their agents see its
//! connections, so the last pod never stops without them.

use std::collections::BTreeSet;
use std::sync::Arc;

use slimfaas_model::service::StopBlocker;
use slimfaas_platform::clock::Tick;
use slimfaas_registry::agents::NodeAgents;
use slimfaas_registry::agents::direct::DirectTraffic;
use slimfaas_registry::pod::Pod;

pub(super) struct OwnNodes<'a> {
    pub(super) names: BTreeSet<Arc<str>>,
    pub(super) pods: &'a [Pod],
    pub(super) traffic: &'a DirectTraffic,
    pub(super) agents: &'a NodeAgents,
}

impl OwnNodes<'_> {
    /// Returns the time up to which agents have counted the connections of all ready pods.
    pub(super) fn counted_until(&self, now: Tick) -> Result<Tick, StopBlocker> {
        for node in &self.names {
            if !self.agents.is_reporting(node, now) {
                return Err(StopBlocker::AgentSilent(node.to_string()));
            }
        }

        let counted = self.traffic.counted_until(self.pods, now);
        counted.map_err(|pod| StopBlocker::PodNotCounted(Arc::clone(&pod.name)))
    }

    /// Returns the time up to which the agents have also confirmed a closing of this many slices.
    pub(super) fn confirmed_until(
        &self,
        closing: u64,
        slices: usize,
        now: Tick,
    ) -> Result<Tick, StopBlocker> {
        let mut oldest = self.counted_until(now)?;

        for node in &self.names {
            let Some(at) = self.agents.confirmation(node, closing, slices) else {
                return Err(StopBlocker::RedirectUnconfirmed(node.to_string()));
            };
            oldest = oldest.min(at);
        }
        Ok(oldest)
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_model::agent::NodeReport;

    use super::*;

    const CLOSING: u64 = 7;
    const NOW: Tick = Tick(100_000);

    #[test]
    fn a_stop_needs_only_the_agents_of_its_own_nodes() {
        let agents = NodeAgents::default();
        for (node, closings, at) in [
            ("working", vec![CLOSING], Tick(99_000)),
            ("lagging", Vec::new(), NOW),
            ("crashed", vec![CLOSING], Tick(1000)),
        ] {
            let report = NodeReport {
                node: node.to_owned(),
                closings,
                agents: 4,
                ..NodeReport::default()
            };
            agents.record_report(&report, at);
        }

        for (node, expected) in [
            ("working", Ok(Tick(99_000))),
            (
                "lagging",
                Err(StopBlocker::RedirectUnconfirmed("lagging".into())),
            ),
            ("crashed", Err(StopBlocker::AgentSilent("crashed".into()))),
            ("new", Err(StopBlocker::AgentSilent("new".into()))),
        ] {
            let own_nodes = OwnNodes {
                names: ["working".into(), node.into()].into(),
                pods: &[],
                traffic: &DirectTraffic::default(),
                agents: &agents,
            };
            assert_eq!(own_nodes.confirmed_until(CLOSING, 1, NOW), expected);
        }
    }
}
