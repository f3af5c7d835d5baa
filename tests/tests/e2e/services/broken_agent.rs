//! The agent of one node is broken. Calls of applications that have not opted in are delayed but
//! answered, functions on other nodes sleep, and private pods get what
//! `docs/operations/security.md` states.

use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::{http1, report};

use super::super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::super::fixture::Fixture;
use super::super::functions::{FUNCTION, Workload};
use super::super::pods::PodInfo;
use super::{IDLE, WAKE, metric};

/// Environment variable with the minimum duration of the outage in seconds, such as 300.
const OUTAGE_SECONDS: &str = "SLIMFAAS_AGENT_OUTAGE_SECONDS";
/// The chart's default, which other tests disable.
const HOLD: &str = "holdSeconds=10";
/// Keeps the pods of the DaemonSet from starting, and shortens the wait of the uninstall hook.
const BROKEN: &str = r#"extraEnv=[
    {"name": "SLIMFAAS_AGENT_LISTEN", "value": "192.0.2.1:3263"},
    {"name": "SLIMFAAS_UNINSTALL_SECONDS", "value": "3"}]"#;
const ON_DELETE: &str = r#"updateStrategy.type="OnDelete""#;

const PRIVATE: &[(&str, &str)] = &[
    FUNCTION,
    ("SlimFaas/DefaultVisibility", "Private"),
    ("SlimFaas/ReplicasMin", "1"),
];

struct Outage {
    /// A namespace without a gateway or annotations.
    bystander: Fixture,
    fixture: Fixture,
    healthy_node: String,
    broken_node: String,
}

#[test]
fn a_broken_agent_affects_only_new_private_pods_of_its_node() -> Result<()> {
    let seconds = std::env::var(OUTAGE_SECONDS).map_or(Ok(0), |text| text.parse())?;
    // The hold would delay the new pods of other tests.
    let access = ClusterAccess::Exclusive;
    let Some(fixture) = Fixture::with_agents_and(access, "broken_agent", &[HOLD])? else {
        return Ok(());
    };
    let Some(bystander) = Fixture::empty("bystander", ClusterAccess::Held)? else {
        return Ok(());
    };

    let [healthy_node, broken_node] = fixture.cluster.two_nodes()?;
    let outage = Outage {
        bystander,
        fixture: fixture.with_chart(1, "services.enabled=true")?,
        healthy_node,
        broken_node,
    };
    outage
        .run(Duration::from_secs(seconds))
        .with_context(|| outage.fixture.logs())
}

impl Outage {
    fn run(&self, duration: Duration) -> Result<()> {
        let blog = Workload {
            name: "blog",
            replicas: 1,
            annotations: &[],
            pre_stop: true,
            ..Workload::default()
        };
        let blog = deploy_on(&self.bystander, &blog, &self.broken_node)?;
        let known = self.start_private("known")?;
        wait_guarded(known)?;
        wait("the blog answers", TIMEOUT, || {
            http1::get(blog, "/").map(Some)
        })?;

        let new = with_patient_caller(blog, || {
            self.break_agent()?;
            let end = Instant::now() + duration;
            self.roll_out_blog()?;
            let new = self.start_private("new")?;
            self.a_function_elsewhere_sleeps_and_wakes()?;
            self.a_new_private_pod_is_open_and_reported(new)?;

            while Instant::now() < end {
                self.roll_out_blog()?;
            }
            ensure!(!is_open(known), "the guard of a known pod has ended");
            Ok(new)
        })?;

        self.fixture.agents().upgrade(&[HOLD])?;
        wait_guarded(new)?;
        self.an_uninstall_fails_until_all_nodes_confirm(new)
    }

    /// Starts a private function on the broken node, and returns the address of its pod.
    fn start_private(&self, name: &str) -> Result<SocketAddr> {
        let function = Workload {
            name,
            replicas: 1,
            annotations: PRIVATE,
            ..Workload::default()
        };
        deploy_on(&self.fixture, &function, &self.broken_node)?;

        wait("the private pod is ready", TIMEOUT, || {
            let pods = self.fixture.list("pods", &format!("app={name}"))?;
            let ready = pods.iter().filter_map(PodInfo::of).find(|pod| pod.ready);
            Ok(ready.map(|pod| pod.at(8080)))
        })
    }

    fn break_agent(&self) -> Result<()> {
        let agents = self.fixture.agents();
        agents.upgrade(&[HOLD, BROKEN, ON_DELETE])?;

        let on_node = format!("--field-selector=spec.nodeName={}", self.broken_node);
        agents.kubectl(&["delete", "pods", &on_node]).map(drop)
    }

    fn roll_out_blog(&self) -> Result<()> {
        self.bystander
            .kubectl(&["rollout", "restart", "deployment/blog"])?;
        self.bystander
            .kubectl(&["rollout", "status", "deployment/blog", "--timeout=180s"])?;

        // Until then, the old pod may answer in place of the new one.
        wait("the old pod is gone", TIMEOUT, || {
            Ok((self.bystander.list("pods", "app=blog")?.len() == 1).then_some(()))
        })
    }

    fn a_function_elsewhere_sleeps_and_wakes(&self) -> Result<()> {
        let function = Workload {
            name: "elsewhere",
            replicas: 1,
            annotations: &[FUNCTION, WAKE, (IDLE, "3")],
            // No agent redirects this process, so kube-proxy must remove the pod before it closes.
            pre_stop: true,
            ..Workload::default()
        };
        let address = deploy_on(&self.fixture, &function, &self.healthy_node)?;
        self.fixture
            .wait_replicas("deployment", "elsewhere", 0, TIMEOUT * 2)?;
        wait("the pod is gone", TIMEOUT, || {
            let pods = self.fixture.list("pods", "app=elsewhere")?;
            Ok(pods.is_empty().then_some(()))
        })?;

        ensure!(http1::get(address, "/")?.status == 200);
        Ok(())
    }

    fn a_new_private_pod_is_open_and_reported(&self, pod: SocketAddr) -> Result<()> {
        wait("the hold has ended", TIMEOUT, || {
            Ok(is_open(pod).then_some(()))
        })?;
        let status = self.fixture.call("/function/new/")?.status;
        ensure!(status == 404, "the gateway answers an outsider {status}");

        wait("the alert's metric is set", TIMEOUT, || {
            let name = "slimfaas_function_unprotected";
            let value = metric(self.fixture.address, name, r#"function="new""#)?;
            Ok((value > 0.0).then_some(()))
        })
    }

    fn an_uninstall_fails_until_all_nodes_confirm(&self, private: SocketAddr) -> Result<()> {
        let agents = self.fixture.agents();
        agents.upgrade(&[HOLD, BROKEN, ON_DELETE])?;
        ensure!(
            agents.uninstall().is_err(),
            "Helm reports success without a confirmation"
        );
        let log = agents.kubectl(&["logs", "job/slimfaas-agent-uninstall"])?;
        ensure!(log.contains("not all nodes have confirmed"), "{log}");

        let set = "daemonset/slimfaas-agent";
        agents.kubectl(&["set", "env", set, "SLIMFAAS_AGENT_LISTEN-"])?;
        agents.wait_ready()?;
        agents.uninstall()?;

        let pins = agents.pins()?;
        ensure!(pins.is_empty(), "programs or maps are left: {pins:?}");
        wait("the guard has ended", TIMEOUT, || {
            Ok(is_open(private).then_some(()))
        })
    }
}

/// Deploys a workload on `node` with a Service of its name, and returns the address of that.
fn deploy_on(fixture: &Fixture, workload: &Workload<'_>, node: &str) -> Result<SocketAddr> {
    let placement = format!("      nodeName: {node}\n      containers:");
    let deployment = workload.yaml().replace("      containers:", &placement);
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": workload.name},
        "spec": {"selector": {"app": workload.name}, "ports": [{"port": 80, "targetPort": 8080}]},
    });

    fixture.apply(&format!("{deployment}{service}"))?;
    fixture.service_address(workload.name, 80)
}

/// Returns whether this process, which is outside of the cluster, can connect to a pod.
fn is_open(pod: SocketAddr) -> bool {
    TcpStream::connect_timeout(&pod, Duration::from_secs(1)).is_ok()
}

fn wait_guarded(pod: SocketAddr) -> Result<()> {
    wait("the private pod is guarded", TIMEOUT, || {
        Ok((!is_open(pod)).then_some(()))
    })
}

/// Calls `service` on new connections while `disruption` runs, and fails if a call does.
///
/// The client repeats its SYN for longer than the hold. So this shows that the hold ends and rejects
/// no connection, but not how long it lasts: a client with a shorter connect timeout loses calls.
fn with_patient_caller<T>(
    service: SocketAddr,
    disruption: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let is_over = AtomicBool::new(false);
    let call = || -> Result<()> {
        let mut calls = 0;
        let mut slowest = Duration::ZERO;
        while !is_over.load(Ordering::Relaxed) {
            let began = Instant::now();
            let answer = http1::get(service, "/").context("a bystander has lost a call")?;
            ensure!(answer.status == 200, "a bystander got {}", answer.status);
            calls += 1;
            slowest = slowest.max(began.elapsed());
            sleep(Duration::from_millis(50));
        }

        report::line(format_args!(
            "e2e/broken agent: {calls} calls of a bystander, the slowest took {slowest:.1?}"
        ));
        Ok(())
    };

    scope(|scope| {
        let caller = scope.spawn(call);
        let outcome = disruption();
        is_over.store(true, Ordering::Relaxed);
        caller.join().expect("errors are returned")?;
        outcome
    })
}
