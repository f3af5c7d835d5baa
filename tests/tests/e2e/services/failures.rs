//! Bounds the calls that failures lose: those against which a switch cannot protect. Each Service
//! must recover. `docs/reference/benchmarks.md` has the results.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use slimfaas_tests::report;

use super::super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::super::fixture::Fixture;
use super::super::functions::{FUNCTION, Workload};
use super::super::pods::{PodInfo, pod_processes};
use super::{WAKE, deploy, deploy_callers, enter, install, metric, wait_state};

/// Number of calls that wait for a function, and of functions that sleep, when a gateway is killed.
const CALLS: usize = 20;
/// Time between the first calls of two sleeping functions.
const CALL_INTERVAL: Duration = Duration::from_millis(500);
/// Duration of a continuous load after its failure.
const LOAD_DURATION: Duration = Duration::from_secs(20);
/// Time after a failure from which every new call must succeed. A restart and kube-proxy's update
/// take less than a second; calls continue for at least twice this limit.
const OUTAGE_MAX: Duration = Duration::from_secs(5);

struct FailureRun<'a> {
    fixture: &'a Fixture,
    callers: Vec<PodInfo>,
}

/// The start of a call, and whether the function answered it.
type Call = (Instant, bool);

#[test]
#[ignore = "takes three minutes; run by --soak"]
fn services_recover_from_failures() -> Result<()> {
    let Some(fixture) = install("service_failures", ClusterAccess::Exclusive, 2)? else {
        return Ok(());
    };
    let run = FailureRun {
        fixture: &fixture,
        callers: deploy_callers(&fixture)?,
    };
    let scenario = || {
        run.kill_a_gateway_that_holds_calls()?;
        run.kill_the_leader_while_functions_sleep()?;
        let address = run.deploy("awake", 0)?;
        let under_load = |name, requests, fail: &dyn Fn() -> Result<()>| {
            run.under_load(name, address, requests, fail)
        };
        let scale_down = || {
            fixture
                .kubectl(&["scale", "deployment/awake", "--replicas=0"])
                .map(drop)
        };
        under_load(
            "another client scales to zero; new connections",
            1,
            &scale_down,
        )?;
        under_load(
            "another client scales to zero; kept connections",
            5,
            &scale_down,
        )?;
        under_load("the only pod crashes", 1, &|| {
            run.kill(&fixture.list("pods", "app=awake")?)
        })?;
        let mut lost = under_load("all agents are killed", 1, &|| {
            run.kill(&fixture.agents().pods()?)
        })?;
        lost += under_load("all gateways are killed; awake function", 1, &|| {
            run.kill(&run.gateways()?)
        })?;
        ensure!(
            lost == 0,
            "an awake function depends on a gateway or an agent"
        );
        Ok(())
    };
    scenario().with_context(|| fixture.logs())
}

impl FailureRun<'_> {
    /// Deploys a sleeping function, which listens `start_delay` milliseconds after its start.
    fn deploy(&self, name: &str, start_delay: u32) -> Result<SocketAddr> {
        let workload = Workload {
            name,
            annotations: &[FUNCTION, WAKE],
            start_delay,
            ..Workload::default()
        };
        let address = deploy(self.fixture, &workload, json!({}))?;
        wait_state(self.fixture, &self.callers[0], name, "Held")?;
        for caller in &self.callers {
            // A connection that closes at once does not wake the function.
            let connects = || {
                Ok(
                    (enter(self.fixture, caller)?.send(&format!("connect {address}"))?
                        == "connected")
                        .then_some(()),
                )
            };
            wait("the node knows the Service", TIMEOUT, connects)?;
        }
        Ok(address)
    }

    fn gateways(&self) -> Result<Vec<Value>> {
        self.fixture.list("pods", "app.kubernetes.io/name=slimfaas")
    }

    /// Returns the gateway that holds the Lease, and the other one.
    fn leader_and_follower(&self) -> Result<(Vec<Value>, Vec<Value>)> {
        self.fixture.wait_ready("slimfaas", 2)?;
        let lease = self.fixture.get("lease", "slimfaas")?;
        let holder = lease["spec"]["holderIdentity"]
            .as_str()
            .context("the Lease has no holder")?;
        let leads = |pod: &Value| {
            pod["metadata"]["name"]
                .as_str()
                .is_some_and(|name| holder.starts_with(name))
        };
        Ok(self.gateways()?.into_iter().partition(leads))
    }

    /// Sends SIGKILL to the pods' own processes.
    fn kill(&self, pods: &[Value]) -> Result<()> {
        let mut killed = 0;
        for pod in pods.iter().filter_map(PodInfo::of) {
            for (_, id) in pod_processes(&pod.cgroup(&self.fixture.agents().cgroup)?) {
                let command =
                    std::fs::read_to_string(format!("/proc/{id}/cmdline")).unwrap_or_default();
                if ["\0gateway", "\0example-function", "\0run"]
                    .iter()
                    .any(|word| command.contains(word))
                {
                    kill_process(Pid::from_raw(id).context("a process id")?, Signal::KILL)?;
                    killed += 1;
                }
            }
        }
        ensure!(killed > 0, "no process was killed");
        Ok(())
    }

    /// Calls each address once, `interval` apart and from both nodes in turn, while `meanwhile`
    /// runs.
    fn call_each(
        &self,
        addresses: &[SocketAddr],
        interval: Duration,
        meanwhile: impl FnOnce() -> Result<Instant>,
    ) -> Result<(Instant, Vec<Call>)> {
        let actors =
            (0..addresses.len()).map(|number| enter(self.fixture, &self.callers[number % 2]));
        let actors = actors.collect::<Result<Vec<_>>>()?;
        scope(|scope| {
            let calls =
                actors
                    .into_iter()
                    .zip(addresses)
                    .zip(1..)
                    .map(|((mut actor, address), number)| {
                        scope.spawn(move || {
                            sleep(interval * number);
                            (
                                Instant::now(),
                                actor.send(&format!("post {address} 1")).is_ok(),
                            )
                        })
                    });
            let calls: Vec<_> = calls.collect();
            Ok((
                meanwhile()?,
                calls
                    .into_iter()
                    .map(|call| call.join().expect("no call panics"))
                    .collect(),
            ))
        })
    }

    fn recovers(&self, address: SocketAddr) -> Result<()> {
        self.callers.iter().try_for_each(|caller| {
            let mut actor = enter(self.fixture, caller)?;
            wait("the Service works", TIMEOUT, || {
                actor.send(&format!("post {address} 1")).map(|_| Some(()))
            })
        })
    }

    fn kill_a_gateway_that_holds_calls(&self) -> Result<()> {
        let (address, (_, follower)) = (self.deploy("slow", 15_000)?, self.leader_and_follower()?);
        let mut held_by_follower = 0.0;
        let (failed, calls) = self.call_each(&[address; CALLS], Duration::ZERO, || {
            wait("the gateways hold all calls", TIMEOUT, || {
                let held = held_calls(&self.gateways()?)?;
                ensure!(held >= CALLS as f64, "they hold {held}");
                Ok(Some(()))
            })?;
            held_by_follower = held_calls(&follower)?;
            self.kill(&follower).map(|()| Instant::now())
        })?;

        let lost = check_outage("one of two gateways is killed; held calls", failed, &calls)?;
        ensure!(
            lost as f64 <= held_by_follower,
            "{lost} calls were lost, but the killed gateway held only {held_by_follower}"
        );
        self.recovers(address)
    }

    fn kill_the_leader_while_functions_sleep(&self) -> Result<()> {
        let addresses = (0..CALLS)
            .map(|number| self.deploy(&format!("f{number}"), 0))
            .collect::<Result<Vec<_>>>()?;
        let (leader, _) = self.leader_and_follower()?;
        let (failed, calls) = self.call_each(&addresses, CALL_INTERVAL, || {
            self.kill(&leader).map(|()| Instant::now())
        })?;
        check_outage(
            "the leader of two gateways is killed; first calls of sleeping functions",
            failed,
            &calls,
        )?;
        addresses
            .into_iter()
            .try_for_each(|address| self.recovers(address))?;
        self.fixture.wait_ready("slimfaas", 2)
    }

    /// Causes a failure while both callers open connections with this many `requests`. Returns the
    /// lost connections.
    fn under_load(
        &self,
        name: &str,
        to: SocketAddr,
        requests: u32,
        fail: &dyn Fn() -> Result<()>,
    ) -> Result<usize> {
        self.recovers(to)?;
        wait_state(self.fixture, &self.callers[0], "awake", "Direct")?;
        let is_over = AtomicBool::new(false);
        let load = |caller| {
            let (mut actor, mut calls) = (enter(self.fixture, caller)?, Vec::new());
            while !is_over.load(Ordering::Relaxed) {
                calls.push((
                    Instant::now(),
                    actor.send(&format!("post {to} {requests}")).is_ok(),
                ));
                sleep(Duration::from_millis(100));
            }
            Ok(calls)
        };
        let (failed, calls) = scope(|scope| {
            let loads: Vec<_> = self
                .callers
                .iter()
                .cycle()
                .take(4)
                .map(|it| scope.spawn(move || load(it)))
                .collect();
            sleep(Duration::from_secs(3));
            let failed = fail().map(|()| Instant::now());
            sleep(LOAD_DURATION);
            is_over.store(true, Ordering::Relaxed);
            (
                failed,
                loads
                    .into_iter()
                    .map(|it| it.join().expect("errors are returned"))
                    .collect::<Result<Vec<_>>>(),
            )
        });
        let lost = check_outage(name, failed?, &calls?.concat())?;
        self.recovers(to).map(|()| lost)
    }
}

/// Returns the number of calls to the function `slow` that `gateways` hold.
fn held_calls(gateways: &[Value]) -> Result<f64> {
    gateways
        .iter()
        .filter_map(PodInfo::of)
        .map(|gateway| metric(gateway.at(5000), "slimfaas_service_calls_total", "slow"))
        .sum()
}

/// Reports the lost calls, and returns their number. Fails if one began after [`OUTAGE_MAX`].
fn check_outage(name: &str, failed: Instant, calls: &[Call]) -> Result<usize> {
    let lost: Vec<_> = calls
        .iter()
        .filter(|(_, is_answered)| !is_answered)
        .map(|(began, _)| began)
        .collect();
    let last = lost
        .iter()
        .max()
        .map(|began| began.saturating_duration_since(failed))
        .unwrap_or_default();
    let (count, all) = (lost.len(), calls.len());
    report::line(format_args!(
        "e2e/service failures: {name}: {count} of {all} lost, for {last:.1?}"
    ));

    ensure!(last <= OUTAGE_MAX, "{name}: calls failed for {last:.1?}");
    Ok(count)
}
