//! The protocols besides Raft by which several gateways act as one.
//!
//! Start with `peers`: [`PeerServices`] binds the peer port and runs the protocols.
//!
//! - `activity` shares the calls of each gateway, so that the scaler sees all of them.
//! - `cordons` keeps new calls away from the pods that a scale-down removes.
//! - `sleep_requests` passes on an operator's request to put a function to sleep.
//! - `waits` shares which workloads wait for which.
//! - [`concurrency_limit`] transfers permits to the gateways that need them.
#![deny(missing_docs, clippy::missing_errors_doc)]

mod activity;
pub mod concurrency_limit;
mod cordons;
mod peers;
mod sleep_requests;
mod waits;

pub use self::activity::PeerSilence;
pub use self::peers::{PeerDiscovery, PeerServices, log_unreached};
pub use self::sleep_requests::{SleepAction, SleepRequests};
