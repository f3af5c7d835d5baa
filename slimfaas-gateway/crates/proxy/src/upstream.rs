//! Stage 5: sends a request to an endpoint over this core's pooled connections.
//!
//! - [`target`] finds the endpoints behind a Service's port;
//! - [`slot`] chooses the endpoint, and counts the request against its limits;
//! - [`offer`] is the interface of anything that can be sent, and [`outbound`] implements it for an
//!   HTTP request;
//! - [`h1`] (with [`upgrade`]) and [`h2`] run hyper's clients over connections of the [`pool`], such
//!   as an [`h1_connection`] or an [`h2_connection`], and [`response`] reads a body from either.

mod h1;
mod h1_connection;
mod h2;
mod h2_connection;
pub(crate) mod offer;
pub(crate) mod outbound;
pub(crate) mod pool;
pub(crate) mod response;
pub mod slot;
pub(crate) mod target;
pub(crate) mod upgrade;
