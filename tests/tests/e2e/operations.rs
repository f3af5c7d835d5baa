//! No planned operation fails a call.
//!
//! Each seed has an installation of its own, with three gateways, and chooses ten operations. Its
//! `clients` call through Traefik and a NodePort without retries, both of which lag by up to 15
//! seconds. A `ledger` counts what the clients and the functions see. One more installation gets two
//! operations at once.
//!
//! The installations run side by side, since each operation mostly waits. They share the nodes and
//! the agents, so the chart's values differ from the defaults in `namespaceLabel` and `agent.enabled`.

mod clients;
mod cpu;
mod installation;
mod ledger;
mod proxies;

use std::sync::Mutex;
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use slimfaas_tests::random::Random;
use slimfaas_tests::report;

use self::clients::Clients;
use self::installation::{Installation, SharedCluster};
use self::ledger::Guarantees;
use self::proxies::{LaggingKubeProxies, start_lagging_traefik};
use super::cluster::ClusterAccess;
use super::fixture::Fixture;
use super::host::HostPrograms;

/// Environment variables with the first seed, the number of seeds, and their operations.
const FIRST_SEED: &str = "SLIMFAAS_OPERATIONS_SEED";
const SEEDS: &str = "SLIMFAAS_OPERATIONS_SEEDS";
const OPERATIONS: &str = "SLIMFAAS_OPERATIONS";

/// Maximum number of failed calls, and of violations, that are printed for a seed.
const LINES_MAX: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::VariantArray)]
enum Operation {
    Upgrade,
    Rollback,
    ScaleGateways,
    Drain,
    UpgradeAgents,
    Release,
    Sleep,
}

/// The operations of one installation.
struct Plan {
    seed: u64,
    /// The operations of each step run at the same time.
    steps: Vec<Vec<Operation>>,
    guarantees: Guarantees,
}

impl Plan {
    fn one_at_a_time(seed: u64, operations: usize) -> Self {
        let mut random = Random::new(seed);
        Self {
            seed,
            steps: (0..operations).map(|_| vec![choose(&mut random)]).collect(),
            guarantees: Guarantees::NoCallFails,
        }
    }

    /// Each pair has an operation that stops gateways, since the others alone are harmless.
    fn in_pairs(seed: u64, operations: usize) -> Self {
        const STOPPING: [Operation; 3] = [
            Operation::Upgrade,
            Operation::ScaleGateways,
            Operation::Drain,
        ];

        let mut random = Random::new(seed);
        let mut steps = Vec::new();
        while steps.len() < operations.div_ceil(2) {
            let first = STOPPING[random.below(STOPPING.len())];
            let second = choose(&mut random);
            if first != second {
                steps.push(vec![first, second]);
            }
        }

        Self {
            seed,
            steps,
            guarantees: Guarantees::NoAcceptedCallIsLost,
        }
    }
}

fn choose(random: &mut Random) -> Operation {
    let all = <Operation as strum::VariantArray>::VARIANTS;
    all[random.below(all.len())]
}

#[test]
fn no_planned_operation_fails_a_call() -> Result<()> {
    let access = ClusterAccess::Exclusive;
    let Some(with_agents) = Fixture::with_agents_and(access, "operations", &[])? else {
        return Ok(());
    };
    with_agents.agents().wait_ready()?;

    let (traefik, _directory) = start_lagging_traefik()?;
    let shared = SharedCluster {
        agents: Mutex::new(with_agents.agents()),
        drain: Mutex::new(()),
        host: HostPrograms::find_python_and(&[])?,
        ingress: traefik.address,
    };
    let plans = plans()?;
    let mut installations = Vec::new();
    for plan in &plans {
        installations.push(Installation::create(&shared, plan.seed)?);
    }

    let _weights = cpu::prefer_pods()?;
    let _lagging = LaggingKubeProxies::start(plans[0].seed)?;
    let mut failures = Vec::new();
    thread::scope(|scope| {
        let runs: Vec<_> = std::iter::zip(&installations, &plans)
            .map(|(installation, plan)| scope.spawn(|| run(installation, plan)))
            .collect();

        for (run, plan) in runs.into_iter().zip(&plans) {
            if let Err(error) = run.join().expect("a run returns its errors") {
                failures.push(format!("seed {}: {error:#}", plan.seed));
            }
        }
    });

    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(())
}

fn plans() -> Result<Vec<Plan>> {
    let first_seed = Random::from_environment(FIRST_SEED)?.seed;
    let end_seed = first_seed + number_from(SEEDS, 5)? as u64;
    let operations = number_from(OPERATIONS, 10)?;

    let mut plans: Vec<_> = (first_seed..end_seed)
        .map(|seed| Plan::one_at_a_time(seed, operations))
        .collect();
    plans.push(Plan::in_pairs(end_seed, operations));
    Ok(plans)
}

fn number_from(variable: &'static str, default: usize) -> Result<usize> {
    match std::env::var(variable) {
        Ok(text) => text.parse().context(variable),
        Err(_unset) => Ok(default),
    }
}

fn run(installation: &Installation<'_>, plan: &Plan) -> Result<()> {
    let seed = plan.seed;
    let ledger = &installation.ledger;

    let clients = Clients::start(installation.entries, ledger, seed);
    let mut operated = Ok(());
    for (number, step) in plan.steps.iter().enumerate() {
        ledger.begin_step(format!("step {number} {step:?}"));
        let began = Instant::now();
        operated = run_step(installation, &clients, step);

        let took = began.elapsed();
        report::line(format_args!("seed {seed}: {step:?} took {took:.0?}"));
        if operated.is_err() {
            break;
        }
    }
    clients.stop();

    // Also show the failures that are no violations, or that precede a failed operation.
    for failure in ledger.failed_calls().iter().take(LINES_MAX) {
        report::line(format_args!("seed {seed}: {failure}"));
    }
    operated?;

    ledger.wait_for_accepted_calls();
    report::line(format_args!("seed {seed}: {}", ledger.summary()));
    let violations = ledger.violations(plan.guarantees);
    if let Some(first) = violations.chunks(LINES_MAX).next() {
        let logs = installation.fixture.gateway_logs();
        let count = violations.len();
        bail!("{count} violations:\n{}\n{logs}", first.join("\n"));
    }
    Ok(())
}

fn run_step(installation: &Installation<'_>, clients: &Clients, step: &[Operation]) -> Result<()> {
    let operate = |operation| match operation {
        Operation::Upgrade => installation.upgrade(),
        Operation::Rollback => installation.roll_back(),
        Operation::ScaleGateways => installation.scale_up_and_down(),
        Operation::Drain => installation.drain_a_node(),
        Operation::UpgradeAgents => installation.upgrade_agents(),
        Operation::Release => installation.release_functions(),
        Operation::Sleep => clients.sparing_the_sleeper(|| installation.wait_for_sleep()),
    };

    thread::scope(|scope| {
        let running: Vec<_> = step
            .iter()
            .map(|&operation| (operation, scope.spawn(move || operate(operation))))
            .collect();

        for (operation, thread) in running {
            let result = thread.join().expect("an operation returns its errors");
            result.with_context(|| format!("{operation:?} failed"))?;
        }
        Ok(())
    })
}
