//! The node agent: loads the eBPF programs that tag connections and guard private functions, and
//! keeps their maps up to date.
//!
//! Start with `run`, which watches the API server and the node. `observed` holds what it has seen,
//! including the `pod_cache`, the `authority` of installations, the `secrets`, and the
//! `agent_objects`. `limits` records what did not fit.
//! `policy` derives the map contents ([`desired`]) from that, [`kernel`] writes them, and [`pins`]
//! lets them outlive the agent's process. `gateways` reports the result, and the direct
//! `connections` of pods. `redirects` sends connections for sleeping functions to a gateway.
//! [`capabilities`] reports what a node lacks, `paths` locates the cgroups and the bpffs, and
//! [`freezer`] freezes idle pods. `hold` bounds the wait of new pods, and `uninstall` cleans all
//! nodes.
#![deny(missing_docs, clippy::missing_errors_doc)]

mod agent_objects;
mod authority;
mod bpf;
pub mod capabilities;
mod cgroups;
mod connections;
mod denials;
pub mod desired;
pub mod freezer;
mod gateways;
mod hold;
pub mod kernel;
mod limits;
mod observed;
mod paths;
pub mod pins;
mod pod_cache;
mod policy;
mod redirects;
mod rotation;
mod run;
mod secrets;
mod status;
mod uninstall;

pub use paths::{AgentPaths, AgentPathsError, read_object};
pub use rotation::{RotationError, rotate_key};
pub use run::{AgentError, RunOptions, run};
pub use uninstall::{NodeNames, UninstallError, detach_and_stay, uninstall};
