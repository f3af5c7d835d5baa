//! Support for the black-box suites: gateways, scripted functions, clients, conformance tools and
//! reported skips. Each suite is one file in `tests/`, named for what it needs. Start with
//! [`gateway`], [`backend`] and [`http1`].
#![expect(
    clippy::disallowed_methods,
    reason = "the suites stand outside of the gateway: they own their environment, \
              clock and sockets"
)]

pub mod access;
pub mod api_server;
pub mod backend;
pub mod cgroup;
pub mod control_plane;
pub mod external;
pub mod gateway;
pub mod hostile;
pub mod http1;
pub mod ledger;
pub mod manifests;
pub mod metrics;
pub mod nodes;
mod ports;
pub mod process;
pub mod queue;
pub mod random;
pub mod report;
pub mod require;
pub mod tools;
pub mod transcript;
pub mod wait;
