//! Separates gateways that share one node when the cluster grows, since Kubernetes moves no pod.
//!
//! The first gateway evicts itself, and the scheduler places its replacement. To that one no node
//! is new, so a move that fails, or that an autoscaler undoes, is not repeated until another joins.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use slimfaas_kube_objects::api::Api;
use slimfaas_platform::clock::Tick;
use slimfaas_platform::{clock, drain};
use slimfaas_registry::agents::NodeAgents;

use crate::state::KubeOrchestrator;

/// The only gateway that moves, so that two never leave at once. The chart's Role names it.
const MOVING_POD: &str = "slimfaas-0";

const CHECK_PERIOD: Duration = Duration::from_secs(5);

/// The time since which all gateways share a node.
#[derive(Default)]
struct Colocation(Option<Tick>);

impl Colocation {
    /// Records the node of each gateway, and returns whether one of them should move.
    fn observe(&mut self, nodes: &[&str], agents: &NodeAgents, now: Tick) -> bool {
        if nodes.len() < 2 || nodes.iter().any(|node| *node != nodes[0]) {
            self.0 = None;
            return false;
        }
        agents.has_newer_node(nodes[0], *self.0.get_or_insert(now), now)
    }
}

impl KubeOrchestrator {
    /// Evicts this gateway once it should move to a new node, and has no call that could fail.
    pub async fn spread_gateways(&self, mut end: drain::Watch) {
        if self.options.pod_name != MOVING_POD {
            return;
        }
        let client = self.clients.background.clone();
        let pods: Api<Pod> = Api::namespaced(client, &self.options.namespace);
        let mut colocation = Colocation::default();

        loop {
            tokio::select! {
                biased;
                () = end.signaled() => return,
                () = tokio::time::sleep(CHECK_PERIOD) => {}
            }
            if self.should_move(&mut colocation) && !self.has_local_requests() {
                match self.request(pods.evict(MOVING_POD)).await {
                    Ok(()) => tracing::info!("leaving the node that all gateways share"),
                    Err(error) => tracing::debug!(%error, "failed to evict this gateway"),
                }
            }
        }
    }

    fn should_move(&self, colocation: &mut Colocation) -> bool {
        let Some(workload) = self.gateway_workload.get() else {
            return false;
        };
        let index = self.index();
        let pods: Vec<_> = index.pods.owned_by(workload).collect();
        let nodes: Vec<_> = pods.iter().filter_map(|pod| pod.node.as_deref()).collect();

        colocation.observe(&nodes, &self.registry.agents, Tick::of(clock::now()))
            && pods.iter().all(|pod| pod.is_routable())
    }

    fn has_local_requests(&self) -> bool {
        let view = self.registry.view();
        view.iter()
            .any(|function| function.live.calls.local_requests() > 0)
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_model::agent::NodeReport;

    use super::*;

    /// Returns the second at which a gateway moves. The closures give, for each second, the nodes
    /// of the gateways and those whose agents report, separated by spaces.
    fn moves_at(
        gateways: impl Fn(u64) -> &'static str,
        reporting: impl Fn(u64) -> &'static str,
    ) -> Option<u64> {
        let agents = NodeAgents::default();
        let mut colocation = Colocation::default();

        (0..1000).find(|&second| {
            let now = Tick(1_000_000) + Duration::from_secs(second);
            for node in reporting(second).split_whitespace() {
                let report = NodeReport {
                    node: node.to_owned(),
                    ..NodeReport::default()
                };
                agents.record_report(&report, now);
            }
            let nodes: Vec<_> = gateways(second).split(' ').collect();
            colocation.observe(&nodes, &agents, now)
        })
    }

    fn growing(second: u64) -> &'static str {
        if second < 100 { "a" } else { "a b" }
    }

    #[test]
    fn only_gateways_that_share_a_node_move_to_a_new_one() {
        assert_eq!(moves_at(|_| "a a", growing), Some(130));
        assert_eq!(moves_at(|_| "a c", growing), None);
        assert_eq!(moves_at(|_| "a", growing), None);
    }

    #[test]
    fn a_consolidation_is_not_undone() {
        let gateways = |second| match second {
            110..300 => "a b",
            _ => "a a",
        };
        assert_eq!(moves_at(gateways, growing), None);
    }

    #[test]
    fn old_and_short_lived_nodes_move_nothing() {
        for (case, period, during, otherwise) in [
            ("late first report", 0..10, "a", "a b"),
            ("agents installed later", 0..100, "", "a b"),
            ("agent restarted", 100..300, "a", "a b"),
            ("node gone at once", 100..120, "a b", "a"),
        ] {
            let reporting = |second: u64| {
                if period.contains(&second) {
                    during
                } else {
                    otherwise
                }
            };
            assert_eq!(moves_at(|_| "a a", reporting), None, "{case}");
        }
    }
}
