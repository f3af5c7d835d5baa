//! The node agent: loads the eBPF programs that tag connections and guard private functions, and keeps their maps up to
//! date.
//!
//! Start with `run`, which watches the API server, the gateways and the node. `observed` derives the map contents
//! ([`desired`]) from that, [`kernel`] writes them, and [`pins`] lets them outlive the agent's process.
//! [`capabilities`] reports what a node lacks, `paths` locates the cgroups and the bpffs, and [`freezer`] freezes idle
//! pods.
#![deny(missing_docs, clippy::missing_errors_doc)]

mod bpf;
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
pub use secrets::IdentitySecretError;
