//! The agent freezes pods that are not in use. Whatever happens, nothing stays frozen that is
//! needed.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::inotify;
use serde_json::{Value, json};
use slimfaas_model::agent::NodeReport;
use slimfaas_model::scaling::freeze::FreezeState;
use slimfaas_platform::net::connections;
use slimfaas_tests::api_server::pod;
use slimfaas_tests::backend::{Backend, keep};
use slimfaas_tests::process::Server;
use slimfaas_tests::report;
use slimfaas_tests::tools::{agent_binary, gateway_binary};
use slimfaas_tests::wait::Wait;

use super::actor::Actor;
use super::agent::{AgentSetup, container};
use super::fixture::{Fixture, with_fixture};
use super::gateway::FakeGateway;
use super::network::Network;

const ORDERS: &str = "11111111-aaaa-4444-8888-000000000001";
const WEB: &str = "11111111-aaaa-4444-8888-000000000002";
const THIEF: &str = "11111111-aaaa-4444-8888-000000000003";
const PROMETHEUS: &str = "11111111-aaaa-4444-8888-000000000004";
const PORT: u16 = 8080;
const ADDRESS: &str = "127.0.0.1:8080";
/// A port of the function that only serves metrics.
const METRICS_PORT: u16 = 9090;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Idle time after which the agent freezes a pod.
const QUIET: Duration = Duration::from_millis(300);
/// Environment variable with the number of freeze cycles; a soak run uses 2000.
const CYCLES: &str = "SLIMFAAS_FREEZE_CYCLES";

/// A node with a function that may be frozen, and a caller.
struct FreezingSetup {
    setup: AgentSetup,
    gateway: FakeGateway,
    network: Network,
    web: Actor,
    /// The function's process; declared last, so that it is killed when nothing can freeze it any
    /// more.
    function: Process,
}

/// A child process that is killed on drop.
pub(super) struct Process(Child);

impl Process {
    pub(super) fn start(command: &mut Command) -> Result<Self> {
        Ok(Self(
            command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?,
        ))
    }

    /// Sends SIGKILL, as a container runtime does, and waits for the exit.
    fn kill(&mut self) -> Result<()> {
        self.0.kill()?;
        self.0.wait().map(drop).context("it has ended")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ended = self.kill();
    }
}

impl FreezingSetup {
    fn new(fixture: &Fixture) -> Result<Self> {
        let setup = AgentSetup::new(fixture.cgroup("node")?)?;
        let network = fixture.network("n")?;
        let cgroup = container(&setup.node, ORDERS)?;
        // Joins the cgroup before it becomes the function.
        let enter = "echo $$ > \"$0/cgroup.procs\"; exec \"$1\" example-function --port \"$2\"";
        let mut function = Command::new("nsenter");
        function
            .arg(format!("--net=/run/netns/{}", network.name))
            .args(["sh", "-euc", enter]);
        function
            .arg(&cgroup)
            .arg(gateway_binary()?)
            .arg(format!("{PORT},{METRICS_PORT}"));
        let function = Process::start(&mut function)?;
        setup.api.add_object("pods", orders("True"));
        setup.api.add(WEB, "shop", "ReplicaSet", "web-77c9d");
        let gateway = FakeGateway::start()?;
        gateway.allow(true);
        setup.add_gateway(gateway.address);
        let web = Actor::start(&network.name, &container(&setup.node, WEB)?)?;
        let mut freezing = Self {
            setup,
            gateway,
            network,
            web,
            function,
        };
        freezing.wait("the function answers", |freezing| {
            Ok(freezing.web.send(&get())? == "200")
        })?;
        Ok(freezing)
    }

    /// Creates a pod without annotations, which is not frozen before [`Self::join_group`].
    fn member(fixture: &Fixture) -> Result<Self> {
        let freezing = Self::new(fixture)?;
        let mut member = orders("True");
        member["metadata"]["annotations"] = json!({});
        freezing.setup.api.add_object("pods", member);
        Ok(freezing)
    }

    fn join_group(&self) {
        let group = json!({"SlimFaas/Group": "staging", "SlimFaas/FreezeSeconds": "3600"});
        self.setup.annotate_namespace("shop", &group);
    }

    fn start_agent(&self) -> Result<Server> {
        let dir = self.watchdog_dir();
        let dir = dir.to_str().context("the path is not UTF-8")?;
        let quiet = QUIET.as_secs_f64().to_string();
        let options = [
            "--watchdog",
            dir,
            "--freeze-quiet-seconds",
            &quiet,
            "--page-out-seconds",
            "1",
        ];
        self.setup.start_agent_with(&options)
    }

    fn start_watchdog(&self) -> Result<Process> {
        let mut command = Command::new(agent_binary()?);
        command
            .arg("watchdog")
            .arg(self.watchdog_dir())
            .arg("--cgroup")
            .arg(&self.setup.node);
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.setup.dir.path().join("watchdog.log"))?;
        Process::start(command.stderr(log))
    }

    fn watchdog_dir(&self) -> PathBuf {
        self.setup.dir.path().join("watchdog")
    }

    /// Returns whether the kernel reports the function's container as frozen.
    fn is_frozen(&self) -> bool {
        let events = container(&self.setup.node, ORDERS).map(|cgroup| cgroup.join("cgroup.events"));
        events
            .is_ok_and(|file| fs::read_to_string(file).is_ok_and(|text| text.contains("frozen 1")))
    }

    fn wait(
        &mut self,
        what: &str,
        mut condition: impl FnMut(&mut Self) -> Result<bool>,
    ) -> Result<()> {
        // A pod may be frozen or thawed only briefly.
        let pause = Duration::from_millis(2);
        Wait::new(what, TIMEOUT)
            .pausing(pause..=pause)
            .until(|| condition(self))
            .with_context(|| format!("last reported: {:?}", self.reported()))
    }

    fn wait_frozen(&mut self) -> Result<()> {
        self.wait("the pod is frozen", |freezing| Ok(freezing.is_frozen()))
    }

    fn start_collector(&self) -> Result<Actor> {
        self.setup
            .api
            .add(PROMETHEUS, "monitoring", "StatefulSet", "prometheus");
        Actor::start(
            &self.network.name,
            &container(&self.setup.node, PROMETHEUS)?,
        )
    }

    /// Scrapes on the collector's open connection, several times per quiet period, until the pod
    /// counts as frozen.
    fn scrape_until_frozen(&mut self, collector: &mut Actor) -> Result<()> {
        self.wait("the pod is frozen between scrapes", |freezing| {
            let status = collector.send("scrape")?;
            ensure!(status == "200", "a scrape has failed: {status}");
            std::thread::sleep(QUIET / 2);
            Ok(freezing.reported().is_some_and(|state| state.is_frozen()))
        })
    }

    /// Sends `request` at the moment at which the agent begins to freeze the pod, at the end of
    /// several quiet periods. Each must be answered with 200.
    fn request_during_freezes(
        &mut self,
        mut request: impl FnMut(&mut Self) -> Result<String>,
    ) -> Result<()> {
        let freeze_file = container(&self.setup.node, ORDERS)?.join("cgroup.freeze");

        for cycle in 0..10 {
            self.gateway.allow(false);
            self.wait("the pod is awake", |freezing| {
                Ok(freezing.reported() == Some(FreezeState::Awake))
            })?;

            // Polling would miss the moment, which lasts less than a millisecond.
            let writes = inotify::init(inotify::CreateFlags::CLOEXEC)?;
            inotify::add_watch(&writes, &freeze_file, inotify::WatchFlags::MODIFY)?;
            self.gateway.allow(true);
            let mut watched = [PollFd::new(&writes, PollFlags::IN)];
            let written = poll(&mut watched, Some(&TIMEOUT.try_into()?))?;
            ensure!(written == 1, "the agent does not freeze the pod");

            let status = request(self).with_context(|| format!("in cycle {cycle}"))?;
            ensure!(status == "200", "the function answers with {status}");
            self.wait("the pod is reported as frozen", |freezing| {
                Ok(freezing.reported().is_some_and(|state| state.is_frozen()))
            })?;
        }
        Ok(())
    }

    fn call(&mut self) -> Result<Duration> {
        let began = Instant::now();
        let status = self.web.send(&get())?;
        ensure!(status == "200", "the function answers with {status}");
        Ok(began.elapsed())
    }

    fn reported(&self) -> Option<FreezeState> {
        Some(self.gateway.reports().pop()?.freezable.pop()?.state)
    }
}

/// Returns the function's pod, with this status of its `Ready` condition.
fn orders(ready: &str) -> Value {
    let mut orders = pod(ORDERS, "shop", "ReplicaSet", "orders-5d4f8");
    orders["metadata"]["annotations"] = json!({
        "SlimFaas/Function": "true", "SlimFaas/FreezeSeconds": "3600", "SlimFaas/DefaultVisibility": "Private",
        "prometheus.io/port": PORT.to_string(),
    });
    orders["spec"]["containers"][0]["ports"] = json!([{"name": "http", "containerPort": PORT}, {"name": "metrics", "containerPort": METRICS_PORT}]);
    orders["status"] = json!({
        "phase": "Running", "podIP": "127.0.0.1", "conditions": [{"type": "Ready", "status": ready}],
        "containerStatuses": [{
            "name": "c", "ready": ready == "True", "restartCount": 0, "image": "", "imageID": "",
            "containerID": "containerd://container", "state": {"running": {}},
        }],
    });
    orders
}

fn get() -> String {
    format!("get {ADDRESS} / -")
}

#[test]
fn calls_thaw_a_frozen_pod_and_none_is_lost() {
    with_fixture("calls_thaw_a_frozen_pod", |fixture| {
        let cycles = std::env::var(CYCLES).map_or(Ok(60), |text| text.parse::<usize>())?;
        let mut freezing = FreezingSetup::new(fixture)?;
        let (_watchdog, _agent) = (freezing.start_watchdog()?, freezing.start_agent()?);
        let mut times = Vec::new();
        for cycle in 0..cycles {
            if cycle % 3 == 0 {
                freezing.wait_frozen()?;
                times.push(freezing.call()?);
            } else {
                // Around the moment at which it is frozen.
                std::thread::sleep(QUIET * u32::try_from(cycle % 40)? / 20);
                freezing.call()?;
            }
        }
        times.sort_unstable();
        let (median, p99) = (times[times.len() / 2], times[times.len() * 99 / 100]);
        report::line(format_args!(
            "{cycles} cycles; a call of a frozen pod takes {median:?}, p99 {p99:?}"
        ));
        Ok(())
    });
}

#[test]
fn only_authorized_callers_thaw_a_pod() {
    with_fixture("only_authorized_callers_thaw_a_pod", |fixture| {
        let mut freezing = FreezingSetup::new(fixture)?;
        let (_watchdog, _agent) = (freezing.start_watchdog()?, freezing.start_agent()?);
        freezing
            .setup
            .api
            .add(THIEF, "bank", "ReplicaSet", "thief-1a2b3");
        let mut thief = Actor::start(
            &freezing.network.name,
            &container(&freezing.setup.node, THIEF)?,
        )?;
        freezing.wait("the function is guarded", |_| {
            Ok(thief.send(&format!("connect {ADDRESS}"))? == "ignored")
        })?;
        freezing.wait("the guard and the denial are reported", |freezing| {
            thief.send(&format!("connect {ADDRESS}"))?;
            Ok(freezing.gateway.reports().iter().any(|report| {
                report
                    .guards
                    .iter()
                    .any(|guard| guard.function == "orders" && guard.problem.is_none())
                    && report
                        .denials
                        .iter()
                        .any(|denial| denial.function == "orders" && denial.caller == "bank/thief")
            }))
        })?;
        // Connections from before that.
        thief.send("close")?;
        freezing.wait_frozen()?;
        for _ in 0..3 {
            ensure!(thief.send(&format!("connect {ADDRESS}"))? == "ignored");
            ensure!(freezing.is_frozen(), "a refused caller has thawed it");
        }
        for _ in 0..3 {
            thief.send(&format!("stray 127.0.0.1:50000 {ADDRESS}"))?;
            std::thread::sleep(QUIET / 3);
            ensure!(
                freezing.is_frozen(),
                "a packet without a connection has thawed it"
            );
        }
        // A probe of the kubelet thaws it for a moment, and is no call.
        let mut node = Actor::start(&freezing.network.name, &freezing.setup.node)?;
        for _ in 0..5 {
            ensure!(node.send(&get())? == "200");
            freezing.wait_frozen()?;
        }
        freezing.wait("it is reported", |freezing| {
            Ok(freezing.reported().is_some_and(|state| state.is_frozen()))
        })?;
        // A signal thaws the pod too; the process could not handle it otherwise.
        let process = rustix::process::Pid::from_child(&freezing.function.0);
        rustix::process::kill_process(process, rustix::process::Signal::TERM)?;
        freezing.wait("the function ends", |freezing| {
            Ok(freezing.function.0.try_wait()?.is_some())
        })
    });
}

#[test]
fn a_member_is_frozen_with_an_open_pool_and_still_answers() {
    with_fixture("a_member_is_frozen_with_an_open_pool", |fixture| {
        let mut freezing = FreezingSetup::member(fixture)?;
        let _watchdog = freezing.start_watchdog()?;
        let _agent = freezing.start_agent()?;
        ensure!(freezing.web.send(&format!("connect {ADDRESS}"))? == "connected");

        freezing.join_group();
        for _ in 0..3 {
            freezing.wait_frozen()?;
            ensure!(freezing.web.send("scrape")? == "200");
        }

        freezing.wait_frozen()?;
        freezing.gateway.allow(false);
        freezing.wait("the pod is thawed", |freezing| Ok(!freezing.is_frozen()))
    });
}

#[test]
fn a_request_of_a_pool_that_arrives_during_the_freeze_is_answered() {
    with_fixture("a_request_of_a_pool_during_the_freeze", |fixture| {
        let mut freezing = FreezingSetup::member(fixture)?;
        let _watchdog = freezing.start_watchdog()?;
        let _agent = freezing.start_agent()?;
        ensure!(freezing.web.send(&format!("connect {ADDRESS}"))? == "connected");
        freezing.join_group();

        freezing.request_during_freezes(|freezing| freezing.web.send("scrape"))
    });
}

#[test]
fn a_scrape_that_arrives_during_the_freeze_is_answered() {
    with_fixture("a_scrape_during_the_freeze", |fixture| {
        let mut freezing = FreezingSetup::new(fixture)?;
        let mut collector = freezing.start_collector()?;
        let _watchdog = freezing.start_watchdog()?;
        let _agent = freezing.start_agent()?;
        freezing.wait_frozen()?;
        ensure!(collector.send(&format!("connect 127.0.0.1:{METRICS_PORT}"))? == "connected");

        freezing.request_during_freezes(|_| collector.send("scrape"))
    });
}

#[test]
fn a_client_that_keeps_a_connection_keeps_the_pod_awake() {
    with_fixture("a_client_that_keeps_a_connection", |fixture| {
        let mut freezing = FreezingSetup::new(fixture)?;
        let (_watchdog, _agent) = (freezing.start_watchdog()?, freezing.start_agent()?);
        freezing.wait_frozen()?;
        ensure!(freezing.web.send(&format!("connect {ADDRESS}"))? == "connected");
        freezing.wait("the pod is thawed", |freezing| Ok(!freezing.is_frozen()))?;
        let quiet = Instant::now() + QUIET * 10;
        while Instant::now() < quiet {
            ensure!(
                !freezing.is_frozen(),
                "its client's next request would fail"
            );
            std::thread::sleep(Duration::from_millis(5));
        }
        freezing.web.send("close")?;
        freezing.wait_frozen()?;
        // The function is needed for another reason than a call.
        freezing.gateway.allow(false);
        freezing.wait("the pod is thawed", |freezing| Ok(!freezing.is_frozen()))
    });
}

#[test]
fn commands_in_a_frozen_container_end() {
    with_fixture("commands_in_a_frozen_container_end", |fixture| {
        let mut freezing = FreezingSetup::new(fixture)?;
        let (_watchdog, _agent) = (freezing.start_watchdog()?, freezing.start_agent()?);
        let cgroup = container(&freezing.setup.node, ORDERS)?;
        for cycle in 0..20 {
            freezing.wait_frozen()?;
            // Varies the timing, so that some commands start while the pod is being frozen again.
            std::thread::sleep(QUIET * cycle / 10);
            // As the runtime executes a probe, or `kubectl exec`.
            let mut command = Command::new("sh");
            command
                .args(["-euc", "echo $$ > \"$0/cgroup.procs\"; sleep 0.01"])
                .arg(&cgroup);
            let mut command = Process::start(&mut command)?;
            freezing.wait("the command ends", |_| {
                Ok(command.0.try_wait()?.is_some_and(|status| status.success()))
            })?;
        }
        freezing.wait_frozen()
    });
}

#[test]
fn nothing_stays_frozen_without_an_agent() {
    with_fixture("nothing_stays_frozen_without_an_agent", |fixture| {
        let mut freezing = FreezingSetup::new(fixture)?;
        let mut watchdog = freezing.start_watchdog()?;
        let mut agent = freezing.start_agent()?;
        freezing.wait_frozen()?;
        agent.kill()?;
        let began = Instant::now();
        freezing.wait(
            "the watchdog thaws it",
            |freezing| Ok(!freezing.is_frozen()),
        )?;
        report::line(format_args!(
            "thawed {:?} after the agent was killed",
            began.elapsed()
        ));
        agent = freezing.start_agent()?;
        freezing.wait_frozen()?;
        watchdog.kill()?;
        freezing.wait("the agent thaws it", |freezing| Ok(!freezing.is_frozen()))?;
        std::thread::sleep(QUIET * 3);
        ensure!(!freezing.is_frozen(), "frozen without a watchdog");
        watchdog = freezing.start_watchdog()?;
        freezing.wait_frozen()?;
        // Both die at once, and the first to restart thaws the pod. SIGSTOP keeps the agent from
        // reacting in between.
        agent.signal(rustix::process::Signal::STOP)?;
        watchdog.kill()?;
        agent.kill()?;
        ensure!(freezing.is_frozen(), "nothing is left that could thaw it");
        watchdog = freezing.start_watchdog()?;
        freezing.wait("the new watchdog thaws it", |freezing| {
            Ok(!freezing.is_frozen())
        })?;
        agent = freezing.start_agent()?;
        freezing.wait_frozen()?;
        agent.signal(rustix::process::Signal::STOP)?;
        watchdog.kill()?;
        agent.kill()?;
        agent = freezing.start_agent()?;
        freezing.wait("the new agent thaws it", |freezing| {
            Ok(!freezing.is_frozen())
        })?;
        let _watchdog = freezing.start_watchdog()?;
        freezing.wait_frozen()?;
        agent.terminate(TIMEOUT)?;
        ensure!(
            !freezing.is_frozen(),
            "a graceful shutdown of the agent must thaw the pod"
        );
        Ok(())
    });
}

#[test]
fn a_collector_that_keeps_its_connection_does_not_prevent_freezing() {
    with_fixture("a_collector_that_keeps", |fixture| {
        let mut freezing = FreezingSetup::new(fixture)?;
        let mut collector = freezing.start_collector()?;
        let (_watchdog, _agent) = (freezing.start_watchdog()?, freezing.start_agent()?);
        freezing.wait_frozen()?;
        freezing.wait("it connects", |_| {
            Ok(collector.send(&format!("connect {ADDRESS}"))? == "connected")
        })?;
        // The response shows that the pod was thawed.
        ensure!(collector.send(&get())? == "200");
        freezing.wait_frozen()?;
        let open = connections::to_servers_of(Path::new("/proc"), freezing.function.0.id())?;
        ensure!(
            !open.is_empty(),
            "the pod was frozen only after it closed the collector's connection"
        );
        Ok(())
    });
}

#[test]
fn a_collector_that_connected_before_the_first_agent_does_not_prevent_freezing() {
    with_fixture("a_collector_before_the_agent", |fixture| {
        let mut freezing = FreezingSetup::new(fixture)?;
        let mut collector = freezing.start_collector()?;
        ensure!(collector.send(&format!("connect 127.0.0.1:{METRICS_PORT}"))? == "connected");
        let (_watchdog, _agent) = (freezing.start_watchdog()?, freezing.start_agent()?);
        freezing.scrape_until_frozen(&mut collector)
    });
}

#[test]
fn a_collector_that_connected_before_the_pod_was_ready_does_not_prevent_freezing() {
    with_fixture("a_collector_before_readiness", |fixture| {
        let mut freezing = FreezingSetup::new(fixture)?;
        freezing.setup.api.add_object("pods", orders("False"));
        let mut collector = freezing.start_collector()?;
        let (_watchdog, _agent) = (freezing.start_watchdog()?, freezing.start_agent()?);
        freezing.wait("its connections are counted", |freezing| {
            Ok(freezing
                .gateway
                .reports()
                .iter()
                .any(|report| !report.connections.is_empty()))
        })?;
        freezing.wait("it connects", |_| {
            Ok(collector.send(&format!("connect {ADDRESS}"))? == "connected")
        })?;
        freezing.setup.api.add_object("pods", orders("True"));
        freezing.scrape_until_frozen(&mut collector)
    });
}

#[test]
fn gateways_of_another_tenant_neither_see_nor_control_a_pod() {
    with_fixture("gateways_of_another_tenant", |fixture| {
        let mut freezing = FreezingSetup::new(fixture)?;
        let hostile = FakeGateway::start()?;
        let silent = Backend::start(|_| keep(""))?;
        let flooding = Backend::start(|_| keep(&"HTTP/1.1 100 Continue\r\n\r\n".repeat(10_000)))?;
        freezing.setup.api.install("bank", &["bank"]);
        for port in [
            hostile.address.port(),
            silent.address.port(),
            flooding.address.port(),
        ] {
            let mut gateway = pod(
                &format!("gateway-{port}"),
                "bank",
                "StatefulSet",
                "slimfaas",
            );
            let container =
                json!({"name": "c", "ports": [{"name": "http", "containerPort": port}]});
            gateway["spec"] = json!({"nodeName": "n2", "serviceAccountName": "slimfaas", "containers": [container]});
            gateway["status"]["podIP"] = json!("127.0.0.1");
            freezing.setup.api.add_object("pods", gateway);
        }
        let (_watchdog, _agent) = (freezing.start_watchdog()?, freezing.start_agent()?);
        silent.wait_for_requests(1)?;
        flooding.wait_for_requests(1)?;
        freezing.wait_frozen()?;
        let before = hostile.reports().len();
        freezing.wait("the other tenant objects", |_| {
            Ok(hostile.reports().len() > before)
        })?;
        freezing.call()?;
        freezing.wait_frozen()?;
        let empty = NodeReport {
            node: "n1".to_owned(),
            ..NodeReport::default()
        };
        ensure!(
            hostile.reports().iter().all(|report| *report == empty),
            "{:?}",
            hostile.reports()
        );
        Ok(())
    });
}
