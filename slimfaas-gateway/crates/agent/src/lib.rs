//! The node agent: loads the eBPF programs that tag connections and guard private functions, and keeps their maps up to
//! date.
//!
//! `run` watches the API server, the gateways and the node. `observed` derives from that what the maps should contain
//! (`desired`), `kernel` writes it, and `pins` lets it outlive the agent's process. `capabilities` reports what a node
//! lacks, and `paths` finds where the agent works. `freezer` freezes pods that are not in use.
#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod capabilities;
mod cgroups;
pub mod desired;
pub mod freezer;
mod gateways;
pub mod kernel;
mod observed;
mod paths;
pub mod pins;
mod run;
mod secrets;
mod status;

pub use paths::{AgentPaths, AgentPathsError, read_object};
pub use run::{AgentError, RunOptions, run};
