//! Queued requests: `intake` stores them, `worker` delivers them, and `removed` expires those of removed functions.
//! Their state machine is [`slimfaas_store::state::queue`].

pub(crate) mod intake;
pub(crate) mod removed;
pub mod worker;
