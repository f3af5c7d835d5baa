//! The replicated log and the state that follows from it, on this node's disk and among its peers.
//! The only module that knows openraft and redb.
//!
//! Reading order:
//!
//! 1. Lifecycle: `options`, `store` and `handle`, `worker`, `node`, `monitor`.
//! 2. The path of a command: `proposer`, `batcher`, `log`, `network`, `serve`, `writer`,
//!    `machine`, `deliveries`.
//! 3. The disk: `files`, `database`, `log_database`, `state_database`, `retention`, `snapshot`.
//! 4. The cluster: `bootstrap`, `members`, `conflict`.
//! 5. Restore and recovery: `rebuild`, `inheritance`.

mod batcher;
mod bootstrap;
mod clock_sync;
mod conflict;
mod database;
mod deliveries;
pub(crate) mod files;
mod handle;
pub(crate) mod inheritance;
mod links;
mod log;
mod log_database;
mod machine;
mod maintenance;
mod members;
mod monitor;
mod network;
mod node;
mod options;
mod proposer;
pub(crate) mod rebuild;
mod retention;
mod serve;
mod shared;
mod snapshot;
mod spool;
mod state_database;
mod store;
mod succession;
mod time;
mod types;
mod wire;
mod worker;
mod writer;

pub use self::database::{StorageBackend, StoreBackend};
pub use self::options::{Storage, StoreOptions};
#[cfg(feature = "test-util")]
pub use self::serve::forge_append_answer;
pub use self::shared::{DiskLatency, DiskWriter, StoreCounters};
pub(crate) use self::snapshot::SnapshotSource;
pub(crate) use self::spool::Spool;
pub(crate) use self::state_database::StateImage;
pub use self::store::{ResultWatch, Store};
pub use self::types::Entropy;
pub use self::worker::StoreWorker;

#[cfg(test)]
pub(crate) mod tests;
