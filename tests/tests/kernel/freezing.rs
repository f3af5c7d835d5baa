//! The agent freezes pods that are not in use. Whatever happens, nothing stays frozen that is needed.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_model::freeze::FreezeState;
use slimfaas_tests::api_server::pod;
use slimfaas_tests::process::Server;
use slimfaas_tests::report;
use slimfaas_tests::tools::{agent_binary, gateway_binary};

use super::actor::Actor;
use super::agent::{Scene, container, policy};
use super::fixture::{Fixture, with_fixture};
use super::network::Network;

const ORDERS: &str = "11111111-aaaa-4444-8888-000000000001";
const WEB: &str = "11111111-aaaa-4444-8888-000000000002";
const THIEF: &str = "11111111-aaaa-4444-8888-000000000003";
const PORT: u16 = 8080;
const ADDRESS: &str = "127.0.0.1:8080";
const SOON: Duration = Duration::from_secs(20);
/// How long a pod must be quiet here.
const QUIET: Duration = Duration::from_millis(300);
/// Cycles of freezing and calling; a thorough run has 2000.
const CYCLES: &str = "SLIMFAAS_FREEZE_CYCLES";

/// A node with a function that may be frozen, and somebody who calls it.
struct Stage {
    scene: Scene,
    network: Network,
    web: Actor,
    /// Last, so that it ends when nothing can freeze it any more.
    function: Process,
}

/// Dropping it kills it.
struct Process(Child);

impl Process {
    fn start(command: &mut Command) -> Result<Self> {
        Ok(Self(command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?))
    }

    /// Kills it as a container's runtime would do.
    fn kill(&mut self) -> Result<()> {
        self.0.kill()?;
        self.0.wait().map(drop).context("it has ended")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended by itself, which is all that we want.
        let _ended = self.kill();
    }
}

impl Stage {
    fn set(fixture: &Fixture) -> Result<Self> {
        let scene = Scene::new(fixture.cgroup("node")?)?;
        let network = fixture.network("n")?;
        let cgroup = container(&scene.node, ORDERS)?;
        // Joins the cgroup before it becomes the function.
        let enter = "echo $$ > \"$0/cgroup.procs\"; exec \"$1\" example-function --port \"$2\"";
        let mut function = Command::new("nsenter");
        function.arg(format!("--net=/run/netns/{}", network.name)).args(["sh", "-euc", enter]);
        function.arg(&cgroup).arg(gateway_binary()?).arg(PORT.to_string());
        let function = Process::start(&mut function)?;
        let mut orders = pod(ORDERS, "shop", "ReplicaSet", "orders-5d4f8");
        orders["metadata"]["annotations"] = json!({"SlimFaas/Function": "true", "SlimFaas/FreezeSeconds": "3600"});
        orders["status"] = json!({
            "phase": "Running", "podIP": "127.0.0.1", "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{
                "name": "c", "ready": true, "restartCount": 0, "image": "", "imageID": "",
                "containerID": "containerd://container", "state": {"running": {}},
            }],
        });
        scene.api.add_object("pods", orders);
        scene.api.add(WEB, "shop", "ReplicaSet", "web-77c9d");
        *scene.policy.lock().expect("lock is not poisoned") = policy(PORT);
        scene.freezing.is_allowed.store(true, Ordering::SeqCst);
        let web = Actor::start(&network.name, &container(&scene.node, WEB)?)?;
        let mut stage = Self { scene, network, web, function };
        stage.wait("the function answers", |stage| Ok(stage.web.send(&get())? == "200"))?;
        Ok(stage)
    }

    fn start_agent(&self) -> Result<Server> {
        let dir = self.watchdog_dir();
        let dir = dir.to_str().context("a plain path")?;
        let quiet = QUIET.as_secs_f64().to_string();
        let options = ["--watchdog", dir, "--freeze-quiet-seconds", &quiet, "--page-out-seconds", "1"];
        self.scene.start_agent_with("SLIMFAAS_PROGRAMS", &options)
    }

    fn start_watchdog(&self) -> Result<Process> {
        let mut command = Command::new(agent_binary()?);
        command.arg("watchdog").arg(self.watchdog_dir()).arg("--cgroup").arg(&self.scene.node);
        let log = File::options().create(true).append(true).open(self.scene.dir.path().join("watchdog.log"))?;
        Process::start(command.stderr(log))
    }

    fn watchdog_dir(&self) -> PathBuf {
        self.scene.dir.path().join("watchdog")
    }

    /// As the kernel sees it.
    fn is_frozen(&self) -> bool {
        let events = container(&self.scene.node, ORDERS).map(|cgroup| cgroup.join("cgroup.events"));
        events.is_ok_and(|file| fs::read_to_string(file).is_ok_and(|text| text.contains("frozen 1")))
    }

    fn wait(&mut self, what: &str, mut is_so: impl FnMut(&mut Self) -> Result<bool>) -> Result<()> {
        let deadline = Instant::now() + SOON;
        while !is_so(self)? {
            let reports = self.scene.freezing.reports.lock().expect("lock is not poisoned").clone();
            ensure!(Instant::now() < deadline, "not so: {what}; last reported: {reports:?}");
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }

    fn wait_frozen(&mut self) -> Result<()> {
        self.wait("it is frozen", |stage| Ok(stage.is_frozen()))
    }

    fn call(&mut self) -> Result<Duration> {
        let began = Instant::now();
        let status = self.web.send(&get())?;
        ensure!(status == "200", "the function answers with {status}");
        Ok(began.elapsed())
    }

    fn reported(&self) -> Option<FreezeState> {
        let reports = self.scene.freezing.reports.lock().expect("lock is not poisoned");
        reports.first().map(|report| report.state.clone())
    }
}

fn get() -> String {
    format!("get {ADDRESS} / -")
}

#[test]
fn calls_thaw_a_frozen_pod_and_none_is_lost() {
    with_fixture("calls_thaw_a_frozen_pod", |fixture| {
        let cycles = std::env::var(CYCLES).map_or(Ok(60), |text| text.parse::<usize>())?;
        let mut stage = Stage::set(fixture)?;
        let (_watchdog, _agent) = (stage.start_watchdog()?, stage.start_agent()?);
        let mut times = Vec::new();
        for cycle in 0..cycles {
            if cycle % 3 == 0 {
                stage.wait_frozen()?;
                times.push(stage.call()?);
            } else {
                // Around the moment at which it is frozen.
                std::thread::sleep(QUIET * u32::try_from(cycle % 40)? / 20);
                stage.call()?;
            }
        }
        times.sort_unstable();
        let (median, p99) = (times[times.len() / 2], times[times.len() * 99 / 100]);
        report::line(format_args!("{cycles} cycles; a call of a frozen pod takes {median:?}, p99 {p99:?}"));
        Ok(())
    });
}

#[test]
fn only_those_who_may_call_it_wake_a_pod() {
    with_fixture("only_those_who_may_call_it_wake_a_pod", |fixture| {
        let mut stage = Stage::set(fixture)?;
        let (_watchdog, _agent) = (stage.start_watchdog()?, stage.start_agent()?);
        stage.scene.api.add(THIEF, "bank", "ReplicaSet", "thief-1a2b3");
        let mut thief = Actor::start(&stage.network.name, &container(&stage.scene.node, THIEF)?)?;
        stage.wait("the function is guarded", |_| Ok(thief.send(&format!("connect {ADDRESS}"))? == "ignored"))?;
        // Connections from before that.
        thief.send("close")?;
        stage.wait_frozen()?;
        for _ in 0..3 {
            ensure!(thief.send(&format!("connect {ADDRESS}"))? == "ignored");
            ensure!(stage.is_frozen(), "a refused caller has thawed it");
        }
        for _ in 0..3 {
            thief.send(&format!("stray 127.0.0.1:50000 {ADDRESS}"))?;
            std::thread::sleep(QUIET / 3);
            ensure!(stage.is_frozen(), "a packet without a connection has thawed it");
        }
        // A probe of the kubelet thaws it for a moment, and is no call.
        let mut node = Actor::start(&stage.network.name, &stage.scene.node)?;
        for _ in 0..5 {
            ensure!(node.send(&get())? == "200");
            stage.wait_frozen()?;
        }
        ensure!(matches!(stage.reported(), Some(FreezeState::Frozen | FreezeState::PagedOut)));
        // As does a signal, which the process could not handle otherwise.
        let process = rustix::process::Pid::from_child(&stage.function.0);
        rustix::process::kill_process(process, rustix::process::Signal::TERM)?;
        stage.wait("the function ends", |stage| Ok(stage.function.0.try_wait()?.is_some()))
    });
}

#[test]
fn a_client_that_keeps_a_connection_keeps_the_pod_awake() {
    with_fixture("a_client_that_keeps_a_connection", |fixture| {
        let mut stage = Stage::set(fixture)?;
        let (_watchdog, _agent) = (stage.start_watchdog()?, stage.start_agent()?);
        stage.wait_frozen()?;
        ensure!(stage.web.send(&format!("connect {ADDRESS}"))? == "connected");
        stage.wait("it is thawed", |stage| Ok(!stage.is_frozen()))?;
        let quiet = Instant::now() + QUIET * 10;
        while Instant::now() < quiet {
            ensure!(!stage.is_frozen(), "its client's next request would fail");
            std::thread::sleep(Duration::from_millis(5));
        }
        stage.web.send("close")?;
        stage.wait_frozen()?;
        // The function is needed for another reason than a call.
        stage.scene.freezing.is_allowed.store(false, Ordering::SeqCst);
        stage.wait("it is thawed", |stage| Ok(!stage.is_frozen()))
    });
}

#[test]
fn commands_in_a_frozen_container_end() {
    with_fixture("commands_in_a_frozen_container_end", |fixture| {
        let mut stage = Stage::set(fixture)?;
        let (_watchdog, _agent) = (stage.start_watchdog()?, stage.start_agent()?);
        let cgroup = container(&stage.scene.node, ORDERS)?;
        let mut longest = Duration::ZERO;
        for cycle in 0..20 {
            stage.wait_frozen()?;
            // Also while it is being frozen again.
            std::thread::sleep(QUIET * cycle / 10);
            // As the runtime executes a probe, or `kubectl exec`.
            let began = Instant::now();
            let mut command = Command::new("sh");
            command.args(["-euc", "echo $$ > \"$0/cgroup.procs\"; sleep 0.01"]).arg(&cgroup);
            let mut command = Process::start(&mut command)?;
            stage.wait("the command ends", |_| Ok(command.0.try_wait()?.is_some_and(|status| status.success())))?;
            longest = longest.max(began.elapsed());
        }
        report::line(format_args!("commands in a frozen container take {longest:?} at most"));
        ensure!(longest < Duration::from_secs(1), "the timeout of a probe is a second");
        stage.wait_frozen()
    });
}

#[test]
fn nothing_stays_frozen_without_an_agent() {
    with_fixture("nothing_stays_frozen_without_an_agent", |fixture| {
        let mut stage = Stage::set(fixture)?;
        let mut watchdog = stage.start_watchdog()?;
        let mut agent = stage.start_agent()?;
        stage.wait_frozen()?;
        agent.kill()?;
        let began = Instant::now();
        stage.wait("the watchdog thaws it", |stage| Ok(!stage.is_frozen()))?;
        report::line(format_args!("thawed {:?} after the agent was killed", began.elapsed()));
        agent = stage.start_agent()?;
        stage.wait_frozen()?;
        watchdog.kill()?;
        stage.wait("the agent thaws it", |stage| Ok(!stage.is_frozen()))?;
        std::thread::sleep(QUIET * 3);
        ensure!(!stage.is_frozen(), "frozen without a watchdog");
        watchdog = stage.start_watchdog()?;
        stage.wait_frozen()?;
        // Both at once: whichever comes back first thaws it.
        watchdog.kill()?;
        agent.kill()?;
        ensure!(stage.is_frozen(), "nothing is left that could thaw it");
        watchdog = stage.start_watchdog()?;
        stage.wait("the new watchdog thaws it", |stage| Ok(!stage.is_frozen()))?;
        agent = stage.start_agent()?;
        stage.wait_frozen()?;
        watchdog.kill()?;
        agent.kill()?;
        agent = stage.start_agent()?;
        ensure!(!stage.is_frozen(), "the new agent has not thawed it");
        let _watchdog = stage.start_watchdog()?;
        stage.wait_frozen()?;
        agent.terminate(SOON)?;
        ensure!(!stage.is_frozen(), "an agent that ends in order thaws first");
        Ok(())
    });
}
