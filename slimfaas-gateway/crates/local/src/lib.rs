//! Functions as child processes, from `slimfaas.local.yaml`.
//!
//! [`manifest`] reads the file. `supervisor` holds the state of the [`LocalOrchestrator`], with a
//! `function` for each entry, and `worker` spawns a task for each replica (`replica`, `readiness`),
//! job run (`job_runner`) and dependency (`dependency`). Each task owns a child process (`process`)
//! and may lease a port (`ports`). `reload` applies changes of the manifest and of the files that
//! functions `watch`.
#![deny(missing_docs, clippy::missing_errors_doc)]

mod caller;
pub mod child;
mod dependency;
mod document;
mod env_file;
mod expand;
mod freeze;
mod function;
mod job_runner;
mod jobs;
pub mod manifest;
mod output;
mod ports;
mod process;
mod procfs;
mod readiness;
mod reading;
mod reload;
mod replica;
pub mod schema;
pub mod starter;
mod state;
mod supervisor;
mod watch;
mod worker;

pub use caller::LocalCallers;
pub use manifest::ManifestReload;
pub use output::Output;
pub use state::{StateDirectory, StateError};
pub use supervisor::{LocalOptions, LocalOrchestrator};
