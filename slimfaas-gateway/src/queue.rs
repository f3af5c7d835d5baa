//! Queued requests: `intake` stores them, `worker` delivers them, and `removed` expires those of
//! removed functions. `options` converts the options of durable calls, `response` keeps their
//! responses, and `cron` stores scheduled ones. `dead_letter_log` logs new dead letters and
//! `evictions` lost ones, `rejection` maps errors of the store, and `stats` has the metrics. The
//! state machine is [`slimfaas_store::state::queue`].

pub(crate) mod cron;
pub(crate) mod dead_letter_log;
pub(crate) mod evictions;
pub(crate) mod intake;
pub(crate) mod options;
pub(crate) mod rejection;
pub(crate) mod removed;
mod response;
pub mod stats;
pub(crate) mod suspensions;
pub mod worker;
