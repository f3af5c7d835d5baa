//! Functions as child processes, from `slimfaas.local.yaml`.
//!
//! [`manifest`] reads the file, and [`starter`] writes a first one. `supervisor` holds the state of
//! the [`LocalOrchestrator`], with a `function` for each entry and the `jobs`. `worker` has the
//! tasks that act on this state. Each task owns a child process (`process`, `output`) and may lease
//! a port (`ports`). `mark` finds its daemons. `gateway` derives the configuration of each gateway.
#![deny(missing_docs, clippy::missing_errors_doc)]

mod caller;
pub mod child;
mod freeze;
mod function;
mod gateway;
mod jobs;
pub mod manifest;
mod mark;
mod output;
mod ports;
mod process;
mod procfs;
pub mod starter;
mod state;
mod supervisor;
mod watch;
mod worker;

pub use caller::LocalCallers;
pub use gateway::{DASHBOARD_TOKEN, gateway_config};
pub use manifest::ManifestReload;
pub use output::Output;
pub use state::{StateDirectory, StateError};
pub use supervisor::{LocalOptions, LocalOrchestrator};
