//! Three gateway processes that form one store, on loopback or in network namespaces.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::gateway::{loopback, reserve_ports};
use slimfaas_tests::process::{Server, Signal};
use slimfaas_tests::wait::eventually;
use slimfaas_tests::{metrics, tools};

use super::client::Connection;

pub(super) const NODES: usize = 3;
/// Concurrent calls of the function, from all nodes together.
pub(super) const SLOTS: usize = 20;
/// Environment variable with the nodes' log filter.
const LOG: &str = "SLIMFAAS_CRASH_LOG";
/// Timeout for the first election, and for a node that restarts.
const READY: Duration = Duration::from_secs(60);
/// Timeout for a node to return its metrics.
const METRICS_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
    /// Directory of the logs and, by default, the stores.
    pub(super) dir: PathBuf,
    environment: Vec<(String, String)>,
}

pub(super) struct Node {
    pub(super) name: String,
    pub(super) addresses: NodeAddresses,
    /// Directory of the node's store.
    pub(super) dir: PathBuf,
    /// Command that wraps the gateway binary, such as `ip netns exec`.
    pub(super) prefix: Vec<String>,
    /// Binary of the next start, instead of the one under test.
    pub(super) binary: Option<PathBuf>,
    pub(super) environment: Vec<(String, String)>,
    server: Option<Server>,
    starts: usize,
}

/// One scrape of a node's metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NodeMetrics {
    pub(super) leads: bool,
    pub(super) term: u64,
    pub(super) voters: u64,
    pub(super) votes: bool,
    pub(super) applied: u64,
    pub(super) version: u64,
    /// Queued requests that are ready, in flight or waiting for a retry.
    pub(super) pending: u64,
    pub(super) dead: u64,
    pub(super) enqueued: u64,
    pub(super) succeeded: u64,
    pub(super) failed_attempts: u64,
    /// Kinds of the store's current problems.
    pub(super) problems: Vec<String>,
}

/// The listen addresses of a node.
#[derive(Clone)]
pub(super) struct NodeAddresses {
    /// Address of the HTTP port.
    pub(super) address: SocketAddr,
    /// Address of the peer port.
    pub(super) peer: SocketAddr,
    pub(super) known_as: String,
}

pub(super) fn on_loopback() -> Result<Vec<NodeAddresses>> {
    let addresses = |_| -> Result<NodeAddresses> {
        let port = reserve_ports(2)?;
        let (address, peer) = (loopback(port), loopback(port + 1));
        Ok(NodeAddresses {
            address,
            peer,
            known_as: peer.to_string(),
        })
    };
    (0..NODES).map(addresses).collect()
}

impl Cluster {
    /// Configures the nodes without starting them. `slots` is the function's concurrency limit; all
    /// files go to `dir`.
    pub(super) fn new(
        node_addresses: &[NodeAddresses],
        function: SocketAddr,
        dir: &Path,
        slots: usize,
        limits_synchronous: bool,
    ) -> Result<Self> {
        let key = dir.join("key");
        std::fs::write(&key, "a peer key for tests, which is not a secret\n")?;
        let named = |(number, addresses): (usize, &NodeAddresses)| {
            format!("node-{number}={}", addresses.known_as)
        };
        let peers: Vec<String> = node_addresses.iter().enumerate().map(named).collect();
        // Enough attempts for requests whose nodes are killed repeatedly.
        let calls = json!({"HttpTimeout": 20, "TimeoutRetries": [1, 1, 1, 1, 1, 1, 1, 1], "HttpStatusRetries": [500]});
        let annotations = json!({
            "SlimFaas/NumberParallelRequest": slots.to_string(),
            "SlimFaas/LimitSynchronousCalls": limits_synchronous.to_string(),
            "SlimFaas/Configuration": json!({"DefaultAsync": calls}).to_string(),
        });
        let functions = json!({"Functions": [{"Name": "f", "Url": format!("http://{function}"), "Annotations": annotations}]});
        let environment = [
            ("NO_COLOR", "1".to_owned()),
            ("MOCK_KUBERNETES_FUNCTIONS", functions.to_string()),
            ("SlimFaas__Peer__KeyFile", key.display().to_string()),
            ("SlimFaas__Peer__Nodes", peers.join(",")),
            ("SlimFaas__TrafficThreads", "1".to_owned()),
        ];
        let node = |(number, addresses): (usize, &NodeAddresses)| Node {
            name: format!("node-{number}"),
            addresses: addresses.clone(),
            dir: dir.join(format!("node-{number}")),
            prefix: Vec::new(),
            binary: None,
            environment: Vec::new(),
            server: None,
            starts: 0,
        };
        Ok(Self {
            nodes: node_addresses.iter().enumerate().map(node).collect(),
            dir: dir.to_owned(),
            environment: environment
                .map(|(name, value)| (name.to_owned(), value))
                .to_vec(),
        })
    }

    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes
            .iter()
            .map(|node| node.addresses.address)
            .collect()
    }

    pub(super) fn start_all(&mut self) -> Result<()> {
        for number in 0..self.nodes.len() {
            self.start(number)?;
        }
        self.wait_until_healthy()
    }

    /// Starts a stopped node with its existing store.
    pub(super) fn start(&mut self, number: usize) -> Result<()> {
        let node = &mut self.nodes[number];
        std::fs::create_dir_all(&node.dir)?;
        node.starts += 1;
        let binary = node.binary.clone().map_or_else(tools::gateway_binary, Ok)?;
        let mut words = node
            .prefix
            .iter()
            .map(Into::into)
            .chain([binary.into_os_string()]);
        let mut command = Command::new(words.next().expect("the list ends with the binary"));
        command.args(words).arg("gateway").env_clear();
        command.envs(
            self.environment
                .iter()
                .chain(&node.environment)
                .map(|(name, value)| (name, value)),
        );
        if let Some(filter) = std::env::var_os(LOG) {
            command.env("SlimFaas__Log__Filter", filter);
        }
        command.env("SlimFaas__Hostname", &node.name);
        command.env("SlimFaas__Store__Directory", &node.dir);
        command.env(
            "SlimFaas__Listen__Address",
            node.addresses.address.ip().to_string(),
        );
        command.env("SLIMFAAS_PORTS", node.addresses.address.port().to_string());
        command.env(
            "SlimFaas__Peer__Port",
            node.addresses.peer.port().to_string(),
        );
        let name = format!("{}.{}", node.name, node.starts);
        node.server = Some(Server::start(
            &name,
            &mut command,
            node.addresses.address,
            &self.dir,
        )?);
        Ok(())
    }

    /// Kills a node with SIGKILL.
    pub(super) fn kill(&mut self, number: usize) -> Result<()> {
        self.nodes[number]
            .server
            .take()
            .map_or(Ok(()), Server::kill)
    }

    /// Detaches a node's running process, so that its replacement can start beside it.
    pub(super) fn take(&mut self, number: usize) -> Result<Server> {
        self.nodes[number]
            .server
            .take()
            .context("the node does not run")
    }

    pub(super) fn signal(&self, number: usize, signal: Signal) -> Result<()> {
        self.nodes[number]
            .server
            .as_ref()
            .context("the node does not run")?
            .signal(signal)
    }

    /// Waits for a leader and returns its index.
    pub(super) fn leader(&self) -> Result<usize> {
        eventually("a leader", READY, || {
            let metrics = self
                .nodes
                .iter()
                .enumerate()
                .filter_map(|(number, node)| Some((number, node.metrics().ok()?)));
            let leaders = metrics.filter(|(_, metrics)| metrics.leads);
            // A leader of a former term may not know yet that it was replaced.
            Ok(leaders
                .max_by_key(|(_, metrics)| metrics.term)
                .map(|(number, _)| number))
        })
    }

    /// Waits until all nodes are voters without a problem, and exactly one leads.
    pub(super) fn wait_until_healthy(&self) -> Result<()> {
        eventually("all nodes in the cluster", READY, || {
            let metrics = self.metrics()?;
            let all_vote = metrics
                .iter()
                .all(|node| node.votes && node.voters == NODES as u64);
            let is_sound = metrics.iter().all(|node| node.problems.is_empty());
            Ok(
                (all_vote && is_sound && metrics.iter().filter(|node| node.leads).count() == 1)
                    .then_some(()),
            )
        })
    }

    /// Scrapes all nodes; fails if one does not respond.
    pub(super) fn metrics(&self) -> Result<Vec<NodeMetrics>> {
        self.nodes
            .iter()
            .map(|node| {
                node.metrics()
                    .with_context(|| format!("cannot scrape {}", node.name))
            })
            .collect()
    }
}

impl Node {
    pub(super) fn is_running(&self) -> bool {
        self.server.is_some()
    }

    /// Returns the log of the current process.
    pub(super) fn output(&self) -> String {
        self.server.as_ref().map(Server::output).unwrap_or_default()
    }

    /// Waits for the process to exit; returns whether it failed, and its log.
    pub(super) fn wait_for_exit(&mut self, timeout: Duration) -> Result<(bool, String)> {
        let mut server = self.server.take().context("the node does not run")?;
        let status = server.wait(timeout)?;
        Ok((!status.success(), server.output()))
    }

    pub(super) fn metrics(&self) -> Result<NodeMetrics> {
        ensure!(self.is_running(), "{} does not run", self.name);
        let mut connection = Connection::open_within(self.addresses.address, METRICS_TIMEOUT)?;
        connection.send("GET /metrics HTTP/1.1\r\nHost: f\r\nConnection: close\r\n\r\n")?;
        let text = connection.answer()?.text();
        let metric = |name: &str| metrics::sum(&text, name, &[]);
        ensure!(
            text.contains("slimfaas_store_leads"),
            "the store's metrics are missing: {text:.200}"
        );
        let problems = text
            .lines()
            .filter_map(|line| line.strip_prefix("slimfaas_store_problem{kind=\""));
        Ok(NodeMetrics {
            leads: metric("slimfaas_store_leads")? == 1,
            term: metric("slimfaas_store_term")?,
            voters: metric("slimfaas_store_voters")?,
            votes: metric("slimfaas_store_votes")? == 1,
            applied: metric("slimfaas_store_applied_index")?,
            version: metric("slimfaas_store_version")?,
            pending: metric("slimfaas_function_queue_ready_items")?
                + metric("slimfaas_function_queue_in_flight_items")?
                + metric("slimfaas_function_queue_retry_pending_items")?,
            dead: metric("slimfaas_function_dead_letters")?,
            enqueued: metric("slimfaas_async_enqueued_total")?,
            succeeded: metric("slimfaas_async_succeeded_total")?,
            failed_attempts: metric("slimfaas_async_failed_attempts_total")?,
            problems: problems
                .filter_map(|rest| rest.strip_suffix("\"} 1"))
                .map(str::to_owned)
                .collect(),
        })
    }
}
