//! State and telemetry that all stages use.
//!
//! - [`gateway`]: the state of all cores, and of one;
//! - [`connection`]: an accepted connection, and the identity of its caller;
//! - [`shutdown`] and [`call_in_flight`]: the calls that a stopping gateway waits for;
//! - [`stats`], [`trace`] and [`proxy_warnings`]: metrics, spans and warnings.

pub(crate) mod call_in_flight;
pub(crate) mod connection;
pub(crate) mod gateway;
pub(crate) mod proxy_warnings;
pub(crate) mod shutdown;
pub(crate) mod stats;
pub(crate) mod trace;
pub(crate) mod warnings;
