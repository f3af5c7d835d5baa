//! The registry of current functions. An orchestrator writes it; all other components read it
//! without locks.
//!
//! A change costs time in proportion to the functions that changed: readers that follow the
//! registry get their ids from [`Registry::changed_since`].
//!
//! Read [`Registry`] first, then:
//!
//! - [`view`] and [`pod`]: the immutable state that readers see, and `hosts`, which assigns host
//!   names in it;
//! - [`listing`]: the namespaces in which a view has all functions;
//! - [`live`]: the state that outlives views, with the owner of each part;
//! - [`usage`] and [`decision`]: the input and the output of the scaler;
//! - [`cordon`]: the pods that get no new requests before a scale-down;
//! - [`health`]: the pods that are ejected because their calls fail;
//! - [`calls`], [`stats`], [`start`] and [`deliveries`]: the counters of the data path;
//! - [`examples`]: the calls that `slimfaas why` names;
//! - [`wake_timer`]: the duration of each step of a wake;
//! - [`agents`]: the reports of node agents;
//! - [`waits`]: the functions whose connections to others are held;
//! - [`wake`]: the trait that the scaler implements.
#![deny(missing_docs, clippy::missing_errors_doc)]

pub mod agents;
mod caller;
pub mod calls;
pub mod cordon;
pub mod decision;
pub mod deliveries;
mod entry;
pub mod examples;
pub mod health;
mod hosts;
pub mod listing;
pub mod live;
pub mod metrics;
pub mod pod;
mod reachability;
mod registry;
pub mod start;
pub mod stats;
pub mod usage;
pub mod view;
pub mod waits;
pub mod wake;
pub mod wake_timer;

pub use caller::{
    CallerIndex, Entrance, IdentityIndex, PeerPod, PolicyOutcome, PolicyQuery, PolicyVerdict,
};
pub use entry::FunctionReport;
pub use reachability::UrlFailure;
pub use registry::Registry;
