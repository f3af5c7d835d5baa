//! Functions as child processes, from `slimfaas.local.yaml`.
//!
//! `manifest` reads the file, and `supervisor` is the [`slimfaas_table::cluster::Cluster`]. Each replica is a task (`replica`)
//! with a child process (`process`) and a port of its own (`ports`).

mod caller;
pub mod child;
mod dependency;
mod document;
mod env_file;
mod expand;
mod freeze;
mod jobs;
pub mod manifest;
mod output;
mod ports;
mod process;
mod procfs;
mod reading;
mod replica;
mod schema;
mod state;
mod supervisor;

pub use caller::LocalCallers;
pub use output::Output;
pub use state::{StateDirectory, StateError};
pub use supervisor::{LocalCluster, LocalOptions};
