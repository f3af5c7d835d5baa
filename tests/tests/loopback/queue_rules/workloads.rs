//! Outages during which the leader is killed. They run at once, each as one function, and print
//! their figures as the rows of a table.
//!
//! The retry budget's other cases run in virtual time, in the store's `plan/tests/retries.rs`.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::nodes::PeerGroup;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::queue::kill_leader;
use slimfaas_tests::report;
use slimfaas_tests::wait::Wait;

use super::super::gateway::Fixed;
use super::super::nodes::wait_voters;
use super::simulated::{Call, Fault, SimulatedFunction, batch};
use super::{LIMIT, annotations, is_full_scale, storing};

const TABLE_HEAD: &str = "| case | gateways | good calls dead | longest wait of a good call \
                          | attempts | last dead letter |";

/// A time within all outages.
const KILL_SECS: u64 = 100;

/// Converts a duration of a case. The short form takes a thirtieth.
fn seconds(full_scale: u64) -> Duration {
    Duration::from_secs(full_scale) / if is_full_scale() { 1 } else { 30 }
}

/// Converts a number of calls. The short form has a tenth.
fn count(full_scale: usize) -> usize {
    full_scale / if is_full_scale() { 1 } else { 10 }
}

/// Returns calls at even intervals in a period of seconds.
fn stream(calls: usize, period: Range<u64>) -> Vec<Call> {
    let interval = seconds(period.end - period.start).div_f64(calls as f64);
    (0..calls)
        .map(|number| Call {
            due: seconds(period.start) + interval.mul_f64(number as f64),
            is_good: true,
        })
        .collect()
}

fn outage(period: Range<u64>, working_percent: usize) -> Fault {
    Fault::Outage {
        period: seconds(period.start)..seconds(period.end),
        working_percent,
    }
}

struct Workload {
    title: &'static str,
    calls: Vec<Call>,
    outage: Fault,
    /// Number of good calls that may become dead letters.
    dead_max: usize,
}

impl Workload {
    fn new(title: &'static str, calls: Vec<Call>, outage: Fault) -> Self {
        Self {
            title,
            calls,
            outage,
            dead_max: 0,
        }
    }
}

/// Returns each function's `DefaultAsync`, which is empty at full scale.
fn settings() -> Value {
    if is_full_scale() {
        return json!({});
    }

    // As at full scale, far more calls arrive during the last delay than a budget has tokens.
    json!({"TimeoutRetries": [1, 1, 3]})
}

fn outages() -> Vec<Workload> {
    vec![
        Workload::new(
            "3,000 calls; an outage of 300 s begins after 2 s",
            batch(count(3000), 0),
            outage(2..302, 0),
        ),
        Workload::new(
            "the same, but a tenth of the attempts succeed",
            batch(count(3000), 0),
            outage(2..302, 10),
        ),
        Workload::new(
            "five calls a second; an outage of 180 s",
            stream(count(1500), 0..300),
            outage(30..210, 0),
        ),
        Workload {
            dead_max: 5,
            ..Workload::new(
                "nine calls during an outage of 180 s",
                stream(9, 0..180),
                outage(0..180, 0),
            )
        },
    ]
}

/// A workload whose function is running.
struct Trial {
    workload: Workload,
    function: SimulatedFunction,
}

impl Trial {
    /// Runs the workload until all calls have ended, prints its row, and checks the dead letters.
    fn run(&self, gateways: &[SocketAddr]) -> Result<()> {
        self.function.run(gateways)?;
        let pause = seconds(3);
        let dead = Wait::new("an empty queue", LIMIT + seconds(4500))
            .pausing(pause..=pause)
            .for_value(|| {
                let queue = self.function.queue(gateways)?;
                // A follower may not have applied the last call yet.
                let histories = self.function.histories();
                let are_all_tried = histories.iter().all(|history| history.attempts > 0);
                Ok((queue.unfinished == 0 && are_all_tried).then_some(queue.dead))
            })?;

        let mut waits = Vec::new();
        let mut deaths = Vec::new();
        let mut attempts = 0;
        for history in self.function.histories() {
            attempts += history.attempts;
            match history.first_success {
                Some(success) => waits.push(success - history.sent),
                None => deaths.push(history.last_response - history.sent),
            }
        }

        report::line(format!(
            "| {} | {} | {dead} | {} | {attempts} | {} |",
            self.workload.title,
            gateways.len(),
            longest(&waits),
            longest(&deaths),
        ));

        ensure!(deaths.len() <= dead, "a call has disappeared");
        ensure!(
            dead <= self.workload.dead_max,
            "{dead} good calls are dead letters"
        );
        Ok(())
    }
}

fn longest(times: &[Duration]) -> String {
    let longest = times.iter().max();
    longest.map_or_else(String::new, |time| format!("{:.0} s", time.as_secs_f64()))
}

fn start_functions(workloads: Vec<Workload>) -> Result<Vec<Trial>> {
    let mut trials = Vec::new();
    for (number, workload) in workloads.into_iter().enumerate() {
        let function = SimulatedFunction::start(
            format!("f{number}"),
            workload.calls.clone(),
            workload.outage.clone(),
        )?;
        trials.push(Trial { workload, function });
    }
    Ok(trials)
}

fn with_functions(mut gateway: Fixed<'static>, trials: &[Trial]) -> Fixed<'static> {
    for Trial { function, .. } in trials {
        let annotations = annotations(&settings());
        gateway = gateway.function(&function.name, function.url(), &annotations);
    }
    gateway
}

/// Runs `step` for all trials at once, and `meanwhile` on this thread.
fn concurrently(
    trials: &[Trial],
    step: impl Fn(&Trial) -> Result<()> + Sync,
    meanwhile: impl FnOnce() -> Result<()>,
) -> Result<()> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = trials
            .iter()
            .map(|trial| scope.spawn(|| step(trial).context(trial.workload.title)))
            .collect();
        meanwhile()?;

        for thread in threads {
            thread.join().expect("no trial panics")?;
        }
        Ok(())
    })
}

/// Runs all trials. `meanwhile` begins when their workloads do.
fn run_all(
    trials: &[Trial],
    gateways: &[SocketAddr],
    meanwhile: impl FnOnce() -> Result<()>,
) -> Result<()> {
    concurrently(trials, |trial| trial.function.prepare(gateways), || Ok(()))?;

    report::line(TABLE_HEAD);
    concurrently(trials, |trial| trial.run(gateways), meanwhile)
}

#[test]
fn good_calls_outlast_an_outage_in_which_the_leader_is_killed() -> Result<()> {
    let trials = start_functions(outages())?;
    let dir = Scratch::new("nodes")?;
    let peers = PeerGroup::new(&dir)?;
    let mut gateways = Vec::new();
    for node in 0..3 {
        let member = peers.member(node, storing(&dir)?);
        gateways.push(with_functions(member, &trials).start()?);
    }
    for gateway in &gateways {
        wait_voters(gateway, 3)?;
    }

    let addresses: Vec<_> = gateways.iter().map(|gateway| gateway.address).collect();
    run_all(&trials, &addresses, || {
        std::thread::sleep(seconds(KILL_SECS));
        kill_leader(&mut gateways)
    })
}
