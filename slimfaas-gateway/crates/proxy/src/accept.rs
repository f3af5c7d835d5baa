//! Stage 1: accepts connections.
//!
//! - [`runtime`] runs one core;
//! - [`listener`] accepts the connections of one port, and serves each until it ends;
//! - [`service_ports`] opens a port for each function whose Services lead to the gateway.

mod listener;
pub(crate) mod runtime;
pub(crate) mod service_ports;
