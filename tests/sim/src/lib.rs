//! Runs the production store, queue and jobs in a seeded simulation with fault injection.
//!
//! Each node is the real `Store` (openraft, redb, its writer) with the real workers, on a runtime
//! with a paused clock. Their environment is simulated: a `Transport`, a `StorageBackend`, the wall
//! clock, the list of peers, and the functions. To kill a process, its runtime is dropped.
//!
//! The same seed gives the same trace. This needs `--cfg tokio_unstable`, which
//! `.cargo/config.toml` sets: without it tokio's `select!` cannot be seeded.

pub mod disk;
pub mod faults;
pub mod function;
pub mod invariants;
pub mod jobs;
pub mod journal;
pub mod keyed;
// A dependency on the suites would make each optimized simulation compile the gateway and the agent.
#[path = "../../src/ledger.rs"]
pub mod ledger;
pub mod limits;
pub mod network;
pub mod node;
pub mod oracle;
pub mod planted;
pub mod promise;
pub mod rng;
pub mod run;
pub mod scaling;
pub mod switches;
pub mod trace;
pub mod workload;
pub mod world;
