//! Static lists of functions (`MOCK_KUBERNETES_FUNCTIONS`) and of peers. Nothing is started, probed
//! or scaled.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_config::PeerNode;
use slimfaas_config::fixed_functions::FixedFunction;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::address::Address;
use slimfaas_model::net::peer::{NOWHERE, Peer};
use slimfaas_model::spec::Dependency;
use slimfaas_orchestrator::{Orchestrator, OrchestratorFuture, ScaleError, Scaling};
use slimfaas_platform::net;
use slimfaas_registry::pod::{Pod, PodState};
use slimfaas_registry::{FunctionReport, Registry};
use tokio::sync::watch;

/// An orchestrator for which each function is one external address that always counts as ready.
pub(crate) struct FixedOrchestrator {
    functions: BTreeSet<FunctionId>,
}

impl FixedOrchestrator {
    /// Writes `functions` to `registry`, as functions of `namespace`. Earlier ones count as older.
    pub(crate) fn new(functions: Vec<FixedFunction>, namespace: &str, registry: &Registry) -> Self {
        let mut ids = BTreeSet::new();
        for (function, position) in functions.into_iter().zip(0..) {
            let id = FunctionId::new(namespace, &function.name);
            registry.put(report(id.clone(), function, position));
            ids.insert(id);
        }
        Self { functions: ids }
    }
}

fn report(id: FunctionId, function: FixedFunction, created: i64) -> FunctionReport {
    let pod = Pod {
        name: Arc::clone(&id.name),
        url: Some(function.target),
        direct_url: function.direct_url,
        instance: Default::default(),
        state: PodState::Ready,
        message: None,
    };
    FunctionReport {
        created,
        spec: Arc::new(function.spec),
        problems: function.problems.into(),
        replicas_requested: 1,
        pods: vec![pod],
        ..FunctionReport::deployment(id)
    }
}

impl Orchestrator for FixedOrchestrator {
    fn scale<'a>(&'a self, scaling: &'a Scaling) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        let result = if !self.functions.contains(&scaling.function) {
            Err(ScaleError::Unknown(scaling.function.clone()))
        } else if scaling.to == 1 {
            Ok(())
        } else {
            Err(ScaleError::Unsupported)
        };
        Box::pin(std::future::ready(result))
    }

    /// Listed functions are always ready; other dependencies are unknown.
    fn dependency_ready(&self, function: &FunctionId, name: &Dependency) -> Option<bool> {
        match name {
            Dependency::Workload(name) => self
                .functions
                .contains(&FunctionId::new(&function.namespace, name))
                .then_some(true),
            Dependency::Process(_) => None,
        }
    }
}

/// Interval between DNS lookups of peers: a restarted container may have a new address.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(2);

/// Peer discovery from a static list of names and addresses.
pub(crate) struct FixedPeers {
    listed: Vec<PeerNode>,
    peers: watch::Sender<Arc<[Peer]>>,
}

impl FixedPeers {
    /// Creates the peer list without `me`, the name of this gateway.
    pub(crate) fn new(listed: &[PeerNode], me: &str) -> Self {
        let listed: Vec<PeerNode> = listed
            .iter()
            .filter(|node| node.name != me)
            .cloned()
            .collect();
        let peers = watch::Sender::new(listed.iter().map(unresolved_peer).collect());
        Self { listed, peers }
    }

    /// Subscribes to the peers. A host name has the address [`NOWHERE`] until it is resolved.
    pub(crate) fn peers(&self) -> watch::Receiver<Arc<[Peer]>> {
        self.peers.subscribe()
    }

    /// Resolves names periodically; never returns.
    pub(crate) async fn run(self) {
        loop {
            let mut peers = self.peers.borrow().to_vec();
            for (node, peer) in self.listed.iter().zip(&mut peers) {
                match net::resolve(&node.address.to_string()).await {
                    Ok(found) => peer.address = found.first().copied().unwrap_or(peer.address),
                    // The last address may still be right.
                    Err(error) => {
                        tracing::debug!(node = node.name, %error, "failed to resolve a peer's name")
                    }
                }
            }

            let has_changed = **self.peers.borrow() != *peers;
            if has_changed {
                self.peers.send_replace(peers.into());
            }
            tokio::time::sleep(RESOLVE_INTERVAL).await;
        }
    }
}

fn unresolved_peer(node: &PeerNode) -> Peer {
    let address = match node.address {
        Address::Socket(address) => address,
        Address::Host(..) => NOWHERE,
    };

    Peer {
        name: node.name.as_str().into(),
        address,
        // Readiness is unknown here. Peers count as ready, so decisions that need the data of all
        // peers wait for them.
        ready: true,
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use slimfaas_config::fixed_functions;
    use slimfaas_config::url_template::UrlTemplates;

    use super::*;

    fn orchestrator() -> (FixedOrchestrator, Arc<Registry>) {
        let base =
            UrlTemplates::parse("http://{function_name}:5000/base", None).expect("a template");
        let text = r#"{"Functions":[{"Name":"fibonacci","NumberParallelRequest":2},{"Name":"other","Wat":1}]}"#;
        let list = fixed_functions::parse(text, &base, "demo").expect("valid");
        let registry = Registry::new("demo");
        (
            FixedOrchestrator::new(list.functions, "demo", &registry),
            registry,
        )
    }

    #[test]
    fn functions_have_one_ready_endpoint() {
        let (_orchestrator, registry) = orchestrator();
        let view = registry.view();
        let seen: Vec<_> = view
            .functions()
            .iter()
            .map(|f| {
                let [endpoint] = &f.endpoints[..] else {
                    panic!("one endpoint")
                };
                let base = endpoint.url.path.as_deref().unwrap_or_default();
                (
                    f.id.to_string(),
                    endpoint.url.address.to_string(),
                    base.to_owned(),
                    f.replicas_requested,
                    f.problems.len(),
                )
            })
            .collect();
        let expected = [
            ("demo/fibonacci", "fibonacci:5000", 0),
            ("demo/other", "other:5000", 1),
        ]
        .map(|(id, address, problems)| {
            (
                id.to_owned(),
                address.to_owned(),
                "/base".to_owned(),
                1,
                problems,
            )
        });
        assert_eq!(seen, expected);
        let function = view.route("fibonacci").expect("routed by name");
        assert_eq!(function.spec.concurrency.per_function, Some(2));
        assert!(function.pods[0].is_ready());
    }

    #[tokio::test]
    async fn scaling_is_unsupported() {
        let (orchestrator, _registry) = orchestrator();
        let to = |name, to| Scaling {
            function: FunctionId::new("demo", name),
            from: 1,
            to,
            reason: "a test".to_owned(),
            victims: Default::default(),
        };
        assert!(matches!(
            orchestrator.scale(&to("fibonacci", 0)).await,
            Err(ScaleError::Unsupported)
        ));
        assert!(matches!(
            orchestrator.scale(&to("fibonacci", 2)).await,
            Err(ScaleError::Unsupported)
        ));
        assert!(orchestrator.scale(&to("fibonacci", 1)).await.is_ok());
        let unknown = FunctionId::new("demo", "nothing");
        assert!(
            matches!(orchestrator.scale(&to("nothing", 1)).await, Err(ScaleError::Unknown(id)) if id == unknown)
        );
    }

    #[test]
    fn only_listed_functions_are_dependencies() {
        let (orchestrator, _registry) = orchestrator();
        let id = FunctionId::new("demo", "fibonacci");
        for (dependency, expected) in [
            (Dependency::Workload("other".into()), Some(true)),
            (Dependency::Workload("mysql".into()), None),
            (Dependency::Process("other".into()), None),
        ] {
            assert_eq!(
                orchestrator.dependency_ready(&id, &dependency),
                expected,
                "{dependency:?}"
            );
        }
    }

    #[tokio::test]
    async fn lists_all_gateways_but_this_one() {
        let node = |name: &str, address| PeerNode {
            name: name.to_owned(),
            address,
        };
        let here = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let listed = [
            node("a", Address::Socket(here(1))),
            node("b", Address::Socket(here(2))),
            node("c", Address::Host("127.0.0.1".into(), 3)),
            node("d", Address::Host("no such name".into(), 4)),
        ];
        let nodes = FixedPeers::new(&listed, "a");
        let named = |c| {
            [("b", here(2)), ("c", c), ("d", NOWHERE)]
                .map(|(name, address)| (name.to_owned(), address))
        };
        let mut peers = nodes.peers();
        let known = |peers: &watch::Receiver<Arc<[Peer]>>| -> Vec<_> {
            peers
                .borrow()
                .iter()
                .map(|peer| (peer.name.to_string(), peer.address))
                .collect()
        };
        assert_eq!(known(&peers), named(NOWHERE));
        tokio::select! {
            () = nodes.run() => {}
            changed = peers.changed() => changed.expect("it runs"),
        }
        assert_eq!(known(&peers), named(here(3)));
    }
}
