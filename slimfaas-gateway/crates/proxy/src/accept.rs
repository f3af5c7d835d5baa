//! Stage 1: accepts connections.

pub(crate) mod listener;
pub(crate) mod service_ports;
