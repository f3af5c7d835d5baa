//! Process infrastructure for all binaries: clocks, sockets, signals, task supervision and graceful
//! shutdown.
//!
//! Read the modules in the order of a process's life: [`resources`] reads its limits, [`workers`]
//! supervises its tasks, [`readiness`] admits traffic, and [`signal`] and [`drain`] shut it down.
//! [`clock`] and [`net`] provide time and sockets throughout, and every crate declares its metrics
//! with [`metrics`]. [`directory`] creates private directories, and [`shared_permits`] divides a
//! concurrency limit among namespaces.
#![deny(missing_docs, clippy::missing_errors_doc)]

pub mod clock;
#[cfg(target_os = "linux")]
pub mod directory;
pub mod drain;
pub mod metrics;
pub mod net;
pub mod readiness;
#[cfg(target_os = "linux")]
pub mod resources;
pub mod shared_permits;
pub mod signal;
pub mod workers;
