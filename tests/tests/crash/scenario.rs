//! One scenario: a cluster under load, injected faults, and the check of its history.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use slimfaas_tests::random::Random;
use slimfaas_tests::report::line;
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::wait::eventually;

use super::checker;
use super::cluster::{Cluster, NodeAddresses, SLOTS, on_loopback};
use super::disk_faults::DiskFault;
use super::history::{self, Call, Event, History, Kind};
use super::load::Load;
use super::namespaces::{Namespaces, unavailable_reason};
use super::sink::Sink;
use super::verdict::{Summary, check_history};

pub(super) const SUITE: &str = "crash";
/// Environment variable with the duration of each scenario's load, in seconds.
const SECONDS: &str = "SLIMFAAS_CRASH_SECONDS";
/// Environment variable with the random seed.
pub(super) const SEED: &str = "SLIMFAAS_CRASH_SEED";
const SECONDS_DEFAULT: u64 = 15;
/// Duration of the function's calls after the last fault.
const QUICK: Duration = Duration::from_millis(20);
/// Timeout for a cluster with a quorum to accept or deliver requests.
pub(super) const PROGRESS_TIMEOUT: Duration = Duration::from_secs(180);
/// Default timeout of clients: longer than an election, but short enough to move on from a stopped
/// node.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(4);

/// The nodes, clients, function and history of one scenario.
pub(super) struct Scenario {
    pub(super) cluster: Cluster,
    pub(super) history: Arc<History>,
    pub(super) sink: Sink,
    pub(super) random: Random,
    /// Timeout of the clients that [`Self::load`] starts.
    pub(super) client_timeout: Duration,
    name: &'static str,
    dir: PathBuf,
    load: Option<Load>,
    began: Instant,
}

impl Scenario {
    /// Starts three nodes on loopback and waits for a leader.
    pub(super) fn start(name: &'static str) -> Result<Self> {
        let mut scenario = Self::on_loopback(name)?;
        scenario.cluster.start_all()?;
        Ok(scenario)
    }

    /// Starts the function and configures three nodes on loopback, without starting them.
    pub(super) fn on_loopback(name: &'static str) -> Result<Self> {
        Self::prepare(name, &on_loopback()?, SocketAddr::from(([127, 0, 0, 1], 0)))
    }

    /// Starts the function and configures the nodes, at these addresses.
    fn prepare(
        name: &'static str,
        node_addresses: &[NodeAddresses],
        function: SocketAddr,
    ) -> Result<Self> {
        let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR"))
            .join("crash")
            .join(name);
        match std::fs::remove_dir_all(&dir) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
            _ => std::fs::create_dir_all(&dir)?,
        }
        let history = Arc::new(History::new());
        let sink = Sink::start(function, &history)?;
        let cluster = Cluster::new(node_addresses, sink.address, &dir, SLOTS, false)?;
        let random = Random::from_environment(SEED)?;
        line(format_args!("crash/{name}: seed {}", random.seed));
        let client_timeout = CLIENT_TIMEOUT;
        Ok(Self {
            cluster,
            history,
            sink,
            random,
            client_timeout,
            name,
            dir,
            load: None,
            began: Instant::now(),
        })
    }

    /// Starts the clients.
    pub(super) fn load(&mut self, body_bytes: usize) {
        self.load = Some(Load::start(
            &self.cluster.addresses(),
            &self.history,
            body_bytes,
            self.client_timeout,
        ));
        self.began = Instant::now();
    }

    /// Waits until the cluster has accepted `count` more requests.
    pub(super) fn wait_for_accepted(&self, count: usize) -> Result<()> {
        let (what, total) = (
            format!("{count} more accepted requests"),
            self.history.accepted() + count,
        );
        eventually(&what, PROGRESS_TIMEOUT, || {
            Ok((self.history.accepted() >= total).then_some(()))
        })
    }

    /// Returns whether the scenario has time left.
    pub(super) fn has_time_left(&self) -> Result<bool> {
        Ok(self.began.elapsed() < seconds()?)
    }

    /// Records a fault after which the node's deliveries may be reassigned.
    pub(super) fn record_fault(&self, node: usize, what: &str) -> u64 {
        self.history.add(
            Event::new(
                "nemesis",
                Kind::Info,
                Call::Disturb,
                &format!("node-{node}"),
            )
            .note(what),
        )
    }

    /// Records an event that has no effect on requests.
    pub(super) fn record_note(&self, node: usize, what: &str) -> u64 {
        self.history
            .add(Event::new("nemesis", Kind::Ok, Call::Disturb, &format!("node-{node}")).note(what))
    }

    pub(super) fn kill(&mut self, node: usize) -> Result<u64> {
        let at = self.record_fault(node, "kill -9");
        self.cluster.kill(node)?;
        Ok(at)
    }

    pub(super) fn restart(&mut self, node: usize) -> Result<()> {
        self.record_note(node, "start");
        self.cluster.start(node)
    }

    /// Changes the address of a stopped node.
    pub(super) fn moved(&mut self, node: usize, to: NodeAddresses) {
        self.record_note(node, &format!("moves to {}", to.address));
        if let Some(load) = &self.load {
            load.moved(node, to.address);
        }
        self.cluster.nodes[node].addresses = to;
    }

    pub(super) fn stop_load(&mut self) {
        if let Some(load) = self.load.take() {
            load.stop();
        }
    }

    /// Stops the load, waits until all queues are empty, and checks the history. All nodes must be
    /// running.
    pub(super) fn finish(mut self) -> Result<Summary> {
        self.stop_load();
        let drained = self.drain();
        let events = self.history.events();
        let file = self.dir.join("history.jsonl");
        history::write(&events, &file)?;
        let (summary, mut violations) = check_history(&events, SLOTS);
        line(format_args!("crash/{}: {summary}", self.name));
        match drained {
            Ok(enqueued) => {
                let most = summary.accepted + summary.unknown;
                if !(summary.accepted..=most).contains(&enqueued) {
                    violations.push(format!(
                        "{enqueued} requests were stored: not {} to {most}",
                        summary.accepted
                    ));
                }
            }
            Err(error) => violations.insert(0, format!("{error:#}")),
        }
        violations.truncate(20);
        ensure!(
            violations.is_empty(),
            "{} (history and logs: {})",
            violations.join("\n"),
            self.dir.display()
        );
        checker::check(self.name, &file, &self.dir)?;
        for node in &mut self.cluster.nodes {
            // The stores are large and no longer needed.
            for file in ["store.redb", "log.redb"] {
                let _kept = std::fs::remove_file(node.dir.join(file));
            }
        }
        Ok(summary)
    }

    /// Waits until all queues are empty, and all nodes have the same counters and no problem.
    /// Returns how many requests were stored.
    fn drain(&self) -> Result<usize> {
        let begin = Instant::now();
        let mut last = Vec::new();
        let all = eventually(
            "empty queues and equal counters on all nodes",
            PROGRESS_TIMEOUT,
            || {
                let metrics = self.cluster.metrics()?;
                let first = &metrics[0];
                let same = |node: &super::cluster::NodeMetrics| {
                    let of = |n: &super::cluster::NodeMetrics| {
                        (
                            n.pending,
                            n.dead,
                            n.enqueued,
                            n.succeeded,
                            n.failed_attempts,
                        )
                    };
                    of(node) == of(first) && node.votes && node.problems.is_empty()
                };
                let is_done = first.pending == 0 && metrics.iter().all(same);
                last.clone_from(&metrics);
                Ok(is_done.then_some(metrics))
            },
        )
        .with_context(|| format!("{last:?}"))?;
        ensure!(
            all[0].dead == 0,
            "{} dead letters, though the function never fails a last attempt",
            all[0].dead
        );
        ensure!(
            all[0].succeeded == all[0].enqueued,
            "some queued requests never completed: {:?}",
            all[0]
        );
        self.history
            .add(Event::new("nemesis", Kind::Ok, Call::Drained, ""));
        line(format_args!(
            "crash/{}: drained {} ms after the last call",
            self.name,
            begin.elapsed().as_millis()
        ));
        Ok(usize::try_from(all[0].enqueued)?)
    }
}

/// Returns the duration of a scenario's load.
pub(super) fn seconds() -> Result<Duration> {
    let seconds = match std::env::var(SECONDS) {
        Ok(text) if !text.is_empty() => text
            .parse()
            .with_context(|| format!("{SECONDS} is a number"))?,
        _ => SECONDS_DEFAULT,
    };
    Ok(Duration::from_secs(seconds))
}

/// Runs three nodes under load, each in its own network namespace. They find each other by host
/// name.
pub(super) fn in_namespaces(
    test: &str,
    name: &'static str,
    inject_faults: impl FnOnce(&mut Scenario, &mut Namespaces) -> Result<()> + Send,
) -> Result<()> {
    if let Some(reason) = unavailable_reason() {
        skip_or_fail(SUITE, test, reason);
        return Ok(());
    }
    let run = move || -> Result<()> {
        let mut namespaces = Namespaces::new()?;
        namespaces.enter()?;
        let mut scenario =
            Scenario::prepare(name, &namespaces.node_addresses(), Namespaces::function())?;
        for (number, node) in scenario.cluster.nodes.iter_mut().enumerate() {
            node.prefix = namespaces.prefix(number);
        }
        DiskFault::prepare(&mut scenario.cluster)?;
        scenario.cluster.start_all()?;
        scenario.load(512);
        inject_faults(&mut scenario, &mut namespaces)?;
        scenario.stop_load();
        scenario.sink.set_delay(QUICK);
        let finished = scenario.finish();
        drop(namespaces);
        finished.map(drop)
    };
    // Entering a namespace affects the calling thread, so the harness's thread must not do it.
    std::thread::scope(|scope| scope.spawn(run).join().expect("errors are returned"))
}
