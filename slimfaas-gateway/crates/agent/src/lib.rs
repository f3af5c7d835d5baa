//! The node agent: loads the eBPF programs that tag connections and guard private functions, and
//! keeps their maps up to date.
//!
//! Start with `run`, the main loop. In the order of the data:
//!
//! 1. `api_server` watches the cluster, and `cgroups` finds the pods of the node.
//! 2. `observed` holds what they have seen, and `limits` records what did not fit.
//! 3. `policy` derives the map contents ([`desired`]) from that. `redirects` sends connections for
//!    sleeping functions to a gateway.
//! 4. [`kernel`] loads the programs and writes their maps, and [`freezer`] freezes idle pods.
//! 5. `sampler` reads the use of pods: their direct `connections` without the `requests` of
//!    monitors, those that are `older` than the agent, the `commands` of people, and their `cpu`
//!    time.
//! 6. `gateways` reports the result, with the `denials`. `status` serves probes and metrics.
//!
//! [`capabilities`] reports what a node lacks, and `paths` locates the cgroups and the bpffs.
//! `rotation` replaces the tag key, `wait` is an init container, and `uninstall` cleans all nodes.
#![deny(missing_docs, clippy::missing_errors_doc)]

mod api_server;
pub mod capabilities;
mod cgroups;
mod commands;
mod connections;
mod cpu;
mod denials;
pub mod desired;
pub mod freezer;
mod gateways;
pub mod kernel;
mod limits;
mod observed;
mod older;
mod paths;
mod policy;
mod probes;
mod redirects;
mod requests;
mod rotation;
mod run;
mod sampler;
mod status;
mod uninstall;
mod wait;

pub use api_server::NodeApiError;
pub use paths::{AgentPaths, AgentPathsError, read_object};
pub use rotation::{RotationError, rotate_key};
pub use run::{AgentError, RunOptions, run};
pub use uninstall::{NodeNames, UninstallError, Uninstalled, detach_and_stay, uninstall};
pub use wait::wait_for_guard;
