//! Queued requests: `intake` stores them, `worker` delivers them, and `removed` expires those of removed functions.
//! `evictions` logs lost dead letters, `rejection` maps errors of the store, and `stats` has the metrics.
//! The state machine is [`slimfaas_store::state::queue`].

pub(crate) mod evictions;
pub(crate) mod intake;
pub(crate) mod rejection;
pub(crate) mod removed;
pub mod stats;
pub mod worker;
