//! Searches for violations of the queue's promise: an accepted call can always finish, and a success
//! is final.
//!
//! The production state machine runs without Raft, and the clock jumps from one event to the next.
//! A large body is only its length. Days with a full store therefore take milliseconds.
//!
//! Reading order: [`run`], `population` (what a seed chooses), `world` (what clients, functions and
//! owners do), `oracle` (the invariants), [`QueueBug`].

mod oracle;
mod planted;
mod population;
mod world;

pub use self::oracle::PromiseTotals;
pub use self::planted::QueueBug;
use self::population::{DAY_MS, FAULTS_MS};
use self::world::QueueWorld;
use crate::invariants::Violation;

/// Simulates one seed. Each command is logged at the level `DEBUG`.
///
/// # Errors
///
/// Returns the first violation of an invariant.
pub fn run(seed: u64, bug: Option<QueueBug>) -> Result<PromiseTotals, Violation> {
    let mut world = QueueWorld::new(seed, bug)?;
    world.run_for(FAULTS_MS)?;

    // Some clients do not read their results yet, which must not hold up the others.
    world.repair_functions()?;
    world.settle()?;
    world.oracle.check_waits(&world.store)?;

    // Dead calls stay, and so do limits that were lowered.
    world.read_all_results()?;
    world.settle()?;
    world.oracle.check_drained(&world.store)?;

    world.fix_and_replay_all()?;
    world.settle()?;
    world.oracle.check_all_succeeded(&world.store)?;

    world.run_for(2 * DAY_MS)?;
    oracle::check_empty(&world.store)?;
    Ok(world.oracle.totals)
}
