//! Twelve tenants under Karpenter, which removes real nodes while they sleep, and adds nodes for
//! their wakes. The first node is not Karpenter's, like the one that runs it in any cluster.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use slimfaas_tests::http1::Connection;
use slimfaas_tests::report;

use super::{ClusterWide, PodClient, new_namespace};
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::fixture::Fixture;

/// Environment variable with the number of cycles.
const CYCLES: &str = "SLIMFAAS_NODE_CYCLES";
/// Environment variable with the time from the launch of a machine until it boots.
const ARRIVAL_SECONDS: &str = "SLIMFAAS_NODE_ARRIVAL_SECONDS";

const GUIDE: &str = include_str!("../../../../docs/guides/save-nodes.md");
const FIRST_NODE: &str = "node-1";
const GROUPS: usize = 12;
const NODES: usize = 4;
/// The share of a node's memory that one group requests, so that three fit beside SlimFaas.
const MEMORY_PERCENT: u64 = 27;
/// Karpenter's own delay: the pool's `consolidateAfter`, its polling period, and its validation.
const CONSOLIDATION_DELAY: Duration = Duration::from_secs(60 + 10 + 15);
/// Maximum time that the removal of the nodes may take beyond that delay.
const DRAIN_ALLOWANCE: Duration = Duration::from_secs(120);
/// Pause between the calls that keep a group awake.
const CALL_INTERVAL: Duration = Duration::from_secs(3);

#[test]
#[ignore = "needs Karpenter, and takes an hour: cargo xtask test --soak karpenter"]
fn sleep_frees_nodes_and_requests_bring_them_back() -> Result<()> {
    let cycles = number_from(CYCLES, 5)?;
    let arrival = Duration::from_secs(number_from(ARRIVAL_SECONDS, 150)?);

    ClusterWide::test("karpenter", &recommended_values(), |installation| {
        let callers = installation.unserved_tenant("callers")?;
        let mut cluster = AutoscaledCluster {
            installation,
            gateway: &installation.gateway,
            client: callers.client("client")?,
            groups: Vec::new(),
            arrival,
        };
        cluster.run(cycles).with_context(|| cluster.diagnose())
    })
}

/// Returns the arguments of `--set` in the guide's command.
fn recommended_values() -> Vec<&'static str> {
    let options = GUIDE
        .lines()
        .filter_map(|line| line.trim().strip_prefix("--set "));
    options.map(|value| value.trim_end_matches(" \\")).collect()
}

/// The scenario moves one of two gateways to another node, and its pool has this startup taint.
#[test]
fn the_scenario_fits_the_values_of_the_guide() {
    let expected = [
        "persistence.enabled=false",
        "replicas=2",
        "agent.startupTaint=slimfaas.io/agent-not-ready",
    ];
    assert_eq!(recommended_values(), expected);
}

fn number_from(variable: &'static str, default: u64) -> Result<u64> {
    std::env::var(variable)
        .map_or(Ok(default), |text| text.parse())
        .context(variable)
}

/// The groups, their caller, and Karpenter's NodePool, which is deleted on drop.
struct AutoscaledCluster<'a> {
    installation: &'a ClusterWide,
    gateway: &'a Fixture,
    client: PodClient,
    groups: Vec<Fixture>,
    arrival: Duration,
}

impl AutoscaledCluster<'_> {
    fn run(&mut self, cycles: u64) -> Result<()> {
        self.deploy()?;
        self.move_a_gateway_into_the_pool()?;
        self.form_groups()?;
        self.wait_for_one_node()?;

        for cycle in 1..=cycles {
            report::line(format_args!("e2e/karpenter: cycle {cycle}"));
            self.wake_from_one_node()?;
            self.wait_for_a_consolidation()?;
            self.wake_all("during a consolidation")?;
            self.wait_for_one_node()?;
        }
        Ok(())
    }

    /// Creates the pool and the applications, and waits until all of them run.
    fn deploy(&mut self) -> Result<()> {
        let nodes = self.nodes()?;
        ensure!(
            nodes.len() == 1,
            "expected a cluster of one node: run `cargo xtask cluster down` first"
        );
        let kibibytes: u64 = nodes[0]["status"]["capacity"]["memory"]
            .as_str()
            .and_then(|memory| memory.strip_suffix("Ki"))
            .context("a kubelet reports memory in Ki")?
            .parse()?;

        let seconds = self.arrival.as_secs().to_string();
        let pool = include_str!("karpenter/pool.yaml").replace("${ARRIVAL_SECONDS}", &seconds);
        self.gateway.apply(&pool)?;

        let memory = format!("{}Ki", kibibytes * MEMORY_PERCENT / 100);
        let web = include_str!("karpenter/web.yaml").replace("${MEMORY}", &memory);
        for index in 0..GROUPS {
            let group = new_namespace(&format!("karpenter-{index}"))?;
            group.apply(&web)?;
            self.groups.push(group);
        }

        for group in &self.groups {
            wait("the application is ready", self.arrival + TIMEOUT, || {
                let web = group.get("deployment", "web")?;
                Ok((web["status"]["readyReplicas"] == 1).then_some(()))
            })?;
        }
        self.wait_for_nodes(NODES, TIMEOUT)
    }

    /// Makes the first consolidation evict a gateway.
    fn move_a_gateway_into_the_pool(&self) -> Result<()> {
        self.gateway.wait_ready("slimfaas", 2)?;
        self.gateway.kubectl(&["cordon", FIRST_NODE])?;
        self.gateway.delete_pods(&["slimfaas-0"], &[])?;
        wait("the gateway is ready on another node", TIMEOUT, || {
            let pod = self.gateway.get("pod", "slimfaas-0")?;
            let is_ready = pod["status"]["containerStatuses"][0]["ready"] == true;
            Ok((is_ready && pod["spec"]["nodeName"] != FIRST_NODE).then_some(()))
        })?;
        self.gateway.kubectl(&["uncordon", FIRST_NODE]).map(drop)
    }

    fn form_groups(&self) -> Result<()> {
        for group in &self.groups {
            group.kubectl(&[
                "annotate",
                "namespace",
                &group.namespace,
                "SlimFaas/Group=staging",
                "SlimFaas/TimeoutSecondBeforeSetReplicasMin=20",
            ])?;
        }
        Ok(())
    }

    /// Waits until all groups sleep, and then until Karpenter has removed all its nodes.
    fn wait_for_one_node(&self) -> Result<()> {
        for group in &self.groups {
            group
                .wait_replicas("deployment", "web", 0, TIMEOUT)
                .with_context(|| format!("{} does not sleep", group.namespace))?;
        }

        let asleep = Instant::now();
        self.wait_for_nodes(1, CONSOLIDATION_DELAY + DRAIN_ALLOWANCE)?;
        report::line(format_args!(
            "e2e/karpenter: one node is left {:.0?} after the last stop",
            asleep.elapsed()
        ));
        Ok(())
    }

    fn wait_for_nodes(&self, count: usize, timeout: Duration) -> Result<()> {
        wait(&format!("the cluster has {count} nodes"), timeout, || {
            Ok((self.nodes()?.len() == count).then_some(()))
        })
    }

    fn wait_for_a_consolidation(&self) -> Result<()> {
        wait("Karpenter drains a node", TIMEOUT, || {
            Ok(self.nodes()?.iter().any(is_disrupted).then_some(()))
        })
    }

    fn wake_from_one_node(&self) -> Result<()> {
        std::thread::scope(|scope| {
            let explained = scope.spawn(|| self.wait_until_why_names_the_machine());
            self.wake_all("from one node")?;
            explained.join().expect("polling does not panic")
        })
    }

    fn wait_until_why_names_the_machine(&self) -> Result<()> {
        // Any three groups fit on the first node, so each is asked in turn.
        let mut groups = self.groups.iter().cycle();
        wait("`why` names the wait for a machine", TIMEOUT, || {
            let group = groups.next().context("there is no group")?;
            let function = format!("web.{}", group.namespace);
            let why = self
                .installation
                .slimfaas(&["why", "--verbose", &function])?;
            let unwrapped = why.split_whitespace().collect::<Vec<_>>().join(" ");
            ensure!(unwrapped.contains("a machine is being started"), "{why}");
            Ok(Some(()))
        })
    }

    /// Calls all groups at once, without a retry.
    fn wake_all(&self, occasion: &str) -> Result<()> {
        let waiting = &AtomicUsize::new(GROUPS);
        let slowest = std::thread::scope(|scope| {
            let mut callers = Vec::new();
            for group in &self.groups {
                callers.push(scope.spawn(move || self.wake_and_use(group, waiting)));
            }

            let mut slowest = Duration::ZERO;
            for caller in callers {
                slowest = slowest.max(caller.join().expect("a caller does not panic")?);
            }
            anyhow::Ok(slowest)
        })
        .with_context(|| format!("a wake {occasion} failed"))?;

        let nodes = self.nodes()?.len();
        ensure!(nodes >= NODES, "all groups answered on {nodes} nodes");
        report::line(format_args!(
            "e2e/karpenter: the slowest wake {occasion} took {slowest:.0?}, with {nodes} nodes"
        ));
        Ok(())
    }

    /// Wakes a group, and returns how long that took. Keeps it awake while other callers are
    /// `waiting`, since its sleep would make room for their pods.
    fn wake_and_use(&self, group: &Fixture, waiting: &AtomicUsize) -> Result<Duration> {
        let start = Instant::now();
        let outcome = self.call(group);
        let duration = start.elapsed();
        waiting.fetch_sub(1, Ordering::Relaxed);
        outcome.with_context(|| format!("first call to {}, {duration:.0?}", group.namespace))?;

        while waiting.load(Ordering::Relaxed) > 0 {
            std::thread::sleep(CALL_INTERVAL);
            self.call(group)
                .with_context(|| format!("later call to {}", group.namespace))?;
        }
        Ok(duration)
    }

    /// Sends a POST, which no gateway repeats.
    fn call(&self, group: &Fixture) -> Result<()> {
        let stream = self.client.connect(group.service_address("web", 80)?)?;
        let mut connection = Connection::over(stream, self.arrival + TIMEOUT)?;
        connection.send("POST /echo HTTP/1.1\r\nhost: web\r\ncontent-length: 5\r\n\r\nhello")?;

        let answer = connection.answer()?;
        let text = answer.text();
        ensure!(
            answer.status == 200 && text == "hello",
            "{} {text}",
            answer.status
        );
        Ok(())
    }

    fn nodes(&self) -> Result<Vec<Value>> {
        let mut list = self.gateway.cluster.nodes()?;
        Ok(serde_json::from_value(list["items"].take())?)
    }

    /// Lists the nodes and pods, and the Events in which Karpenter says why it keeps a node.
    fn diagnose(&self) -> String {
        let mut text = String::new();
        for (kinds, option) in [
            ("nodes,nodeclaims,pods", "--output=wide"),
            ("events", "--field-selector=source=karpenter"),
        ] {
            let arguments = ["get", kinds, option, "--all-namespaces"];
            let output = self.gateway.kubectl(&arguments);
            text += &output.unwrap_or_else(|error| format!("{error:#}"));
        }
        text
    }
}

impl Drop for AutoscaledCluster<'_> {
    fn drop(&mut self) {
        // A deletion in the foreground waits until the pool's nodes are gone.
        let deletion = [
            "delete",
            "nodepool/staging",
            "--cascade=foreground",
            "--timeout=6m",
        ];
        for arguments in [["uncordon", FIRST_NODE].as_slice(), deletion.as_slice()] {
            if let Err(error) = self.gateway.kubectl(arguments) {
                report::line(format_args!("failed to clean up: {error:#}"));
            }
        }
    }
}

fn is_disrupted(node: &Value) -> bool {
    let mut taints = node["spec"]["taints"].as_array().into_iter().flatten();
    taints.any(|taint| taint["key"] == "karpenter.sh/disrupted")
}
