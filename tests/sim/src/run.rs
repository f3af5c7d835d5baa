//! One seed: a cluster is bootstrapped, runs with faults for a while, and must complete everything
//! once they end.

use std::collections::BTreeMap;
use std::io::Write;

use slimfaas_store::state::queue::command::{Command, QueueQuota};

use crate::faults::{Faults, Scenario};
use crate::invariants::Violation;
use crate::planted::Planted;
pub use crate::trace::Fingerprint;
use crate::trace::Trace;
use crate::workload::{FUNCTIONS, id};
use crate::world::{Action, World, name_of};

/// Timeout for the first leader, in milliseconds. A node that waits for absent peers takes half a
/// minute.
const BOOTSTRAP_MS: u64 = 60_000;

/// Timeout for all deliveries after the last fault, in milliseconds. Lost attempts take the
/// longest.
const DRAINED_MS: u64 = 90_000;

/// Time until applied entries are readable, in milliseconds.
const READABLE_MS: u64 = 100;

#[derive(Default)]
pub struct Options {
    /// Duration of the faults in milliseconds; 0 derives it from the seed.
    pub steps: u64,
    /// Number of clients that send durable calls.
    pub keyed: usize,
    pub planted: Option<Planted>,
    pub scenario: Option<Scenario>,
    /// Destination for printed events.
    pub output: Option<Box<dyn Write>>,
}

/// The result of a seed.
#[derive(Debug)]
pub struct Outcome {
    pub violation: Option<(&'static str, String)>,
    pub fingerprint: Fingerprint,
    pub totals: Totals,
}

/// Totals for the printed summary.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    /// Acknowledged requests, and calls of functions.
    pub acknowledged: u64,
    pub calls: u64,
    /// Acknowledged idempotency keys.
    pub keyed: u64,
    pub simulated_ms: u64,
    pub replies: BTreeMap<&'static str, u64>,
}

pub fn run(seed: u64, options: Options) -> Outcome {
    let trace = options
        .output
        .map_or_else(Trace::default, Trace::printing_to);
    let mut world = World::new(seed, options.planted, trace);
    let mut faults = match options.scenario {
        Some(scenario) => Faults::of(&mut world, &scenario),
        None => Faults::new(&mut world),
    };
    let steps = if options.steps > 0 {
        options.steps
    } else {
        world.rng.within(3000..=15_000)
    };

    let violation = simulate(&mut world, &mut faults, steps, options.keyed).err();
    Outcome {
        violation: violation.map(|violation| (violation.invariant, violation.problem)),
        fingerprint: world.trace.fingerprint(),
        totals: totals(&world),
    }
}

fn totals(world: &World) -> Totals {
    let histories = world.oracle.histories.values();
    let acknowledged = histories.clone().filter(|history| history.is_acknowledged);
    Totals {
        acknowledged: acknowledged.count() as u64,
        calls: histories.map(|history| u64::from(history.calls)).sum(),
        keyed: world.keyed.ledger.count(),
        simulated_ms: world.now_ms,
        replies: world.oracle.replies.clone(),
    }
}

fn simulate(
    world: &mut World,
    faults: &mut Faults,
    steps: u64,
    keyed: usize,
) -> Result<(), Violation> {
    for ordinal in 0..world.size {
        let after = world.rng.within(1..=1000);
        world.at(after, Action::Start(name_of(ordinal)));
    }
    until(world, BOOTSTRAP_MS, "a cluster", World::is_healthy)?;

    world.workload.rate = world.rng.weighted(&[(1, 5.0), (3, 20.0), (1, 80.0)]);
    world.keyed.start(keyed);
    world.watch.is_state_large = keyed > 0;
    for _ in 0..steps {
        faults.act(world);
        world.step()?;
    }

    recover(world)?;
    drain_queues(world)?;
    world.end()
}

fn recover(world: &mut World) -> Result<(), Violation> {
    world.end_faults();
    until(
        world,
        BOOTSTRAP_MS,
        "a healthy cluster again",
        World::is_healthy,
    )?;

    // Keyed clients go on until a queue has room for them, so only the other proposals are awaited.
    until(
        world,
        BOOTSTRAP_MS,
        "an answer to every proposal",
        has_only_keyed_proposals,
    )
}

fn has_only_keyed_proposals(world: &World) -> bool {
    let mut pending = world.oracle.pending.values();
    pending.all(|proposal| matches!(proposal.operation.command, Command::Submit { .. }))
}

/// Lifts everything that holds requests back, and waits until all are delivered.
fn drain_queues(world: &mut World) -> Result<(), Violation> {
    for function in FUNCTIONS {
        world.scale(function, 1, 10);
        world.propose_until_done(Command::Pause {
            function: id(function),
            paused: false,
        });
        // After a jump of the clocks, the next probe may be a quarter of that jump away.
        if world.keyed.has_skew {
            world.propose_until_done(Command::Released(id(function)));
        }
    }
    world.propose_until_done(Command::Limits(QueueQuota::default()));

    until(world, DRAINED_MS, "empty queues", World::is_quiet)?;
    for _ in 0..READABLE_MS {
        world.step()?;
    }
    Ok(())
}

fn until(
    world: &mut World,
    within_ms: u64,
    what: &str,
    reached: impl Fn(&World) -> bool,
) -> Result<(), Violation> {
    let began = world.now_ms;
    while !reached(world) {
        if world.now_ms > began + within_ms {
            let problem = format!(
                "{what}: not within {within_ms} ms without faults: {}",
                world.situation()
            );
            return Err(Violation {
                invariant: "progress",
                problem,
            });
        }
        world.step()?;
    }
    Ok(())
}
