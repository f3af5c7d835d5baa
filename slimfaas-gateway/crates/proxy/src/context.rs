//! State and telemetry that all stages use.

pub(crate) mod connection;
pub(crate) mod proxy_warnings;
pub(crate) mod stats;
pub(crate) mod trace;
