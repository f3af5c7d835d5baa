//! The HTTP data path: the life of a request, from its head to its outcome.
//!
//! Start with `serve::serve_request`, which calls the stages in order. hyper speaks HTTP on both
//! sides.
//!
//! | stage | purpose |
//! |---|---|
//! | `accept` | runs one core, and accepts its connections |
//! | `route` | finds the destination by host name and path |
//! | `authorize` | decides what the caller may call, and issues the proof that `forward` requires |
//! | `forward` | wakes the function, and tries its endpoints |
//! | `upstream` | takes a slot, and sends the request over a pooled connection |
//! | `response` | relays the response, then logs and counts the request |
//!
//! Asynchronous calls go to [`queued`], events to [`events`], and all requests that are not for a
//! function to the [`GatewayApi`].
//!
//! The stages share `context` (the state of the gateway, of a core and of a connection), `client`
//! (the limits of a client), `wire` (headers and frames), [`budget`] and [`rejection`].
//!
//! Invariants: a request never waits for the orchestrator's API, and cores share nothing but the
//! [`Gateway`] and the [`Handlers`].

#![deny(missing_docs, clippy::missing_errors_doc)]

mod accept;
mod authorize;
pub mod budget;
mod client;
mod context;
pub mod events;
mod forward;
mod gateway_api;
pub mod queued;
pub mod rejection;
mod response;
mod route;
mod serve;
mod upstream;
mod wire;

pub use self::accept::runtime::run_core;
pub use self::accept::service_ports::ServicePorts;
pub use self::authorize::origin_policy::OriginPolicy;
pub use self::authorize::port_guard::PortGuard;
pub use self::authorize::tenancy::Tenancy;
pub use self::authorize::visibility;
pub use self::client::admission::Admission;
pub use self::context::gateway::Gateway;
pub use self::context::proxy_warnings::ProxyWarnings;
pub use self::context::shutdown::ShutdownState;
pub use self::context::stats::TrafficStats;
pub use self::gateway_api::{ApiFailure, ApiRequest, FunctionCors, GatewayApi};
pub use self::response::body;
pub use self::route::router;
pub use self::serve::Handlers;
pub use self::upstream::slot;
pub use self::wire::h2_limits::LimitedHttp2;
pub use self::wire::headers;
