//! The identity policy: which workloads the kernel knows, and which of their ports it guards. Gateways derive it from
//! the cluster and send it to the agents. Pure.

mod codec;
pub mod keys;
pub mod table;

pub use codec::{PolicyDecodeError, decode, digest, encode};
