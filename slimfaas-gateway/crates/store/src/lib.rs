//! The replicated store: commands are proposed to a Raft log and applied in the same order on every
//! gateway.
//!
//! [`Store::new`] returns the handle, which proposes and reads; [`StoreWorker`], which does the
//! work while it is polled; and the effects of applied commands on this process.
//!
//! Reading order (`docs/internals/store.md` has the details):
//!
//! 1. `types`: effects, records and errors. `reads`: queries of the state.
//! 2. [`state`]: the deterministic state machines of the queue, jobs and API documents.
//! 3. `raft`: replication, the log and the state in redb. It reaches peers through [`transport`].
//! 4. [`bodies`]: request bodies that are too large for the log.
//! 5. [`status`], [`budget`] and [`volume`]: the problems that a member can have, and the space
//!    that it may use.
//! 6. [`StoreAdmin`] and [`backup`]: backup, restore and recovery. The CLI reaches them through
//!    [`admin_socket`].
//! 7. [`readiness`] and [`record`]: what the store reports to `/ready` and to the orchestrator.
#![deny(missing_docs, clippy::missing_errors_doc)]

mod admin;
pub mod admin_socket;
pub mod backup;
pub mod bodies;
pub mod budget;
pub mod filesystem;
pub mod metrics;
mod raft;
pub mod readiness;
mod reads;
pub mod record;
pub mod state;
pub mod status;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
pub mod transport;
mod types;
pub mod volume;

pub use self::admin::{AdminError, Backup, ClusterStatus, StoreAdmin, UnsafeOperation};
pub use self::raft::{
    DiskLatency, DiskWriter, Entropy, ResultWatch, Storage, StorageBackend, Store, StoreBackend,
    StoreCounters, StoreOptions, StoreWorker,
};
pub use self::state::jobs::plan::JobsView;
pub use self::state::queue::plan::REQUEST_OVERHEAD_BYTES;
pub use self::types::{
    AssignedRequest, CallRecord, Effect, Effects, RequestRecord, Role, StoreError,
};

#[cfg(test)]
mod tests;
