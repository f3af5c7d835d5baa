//! The client's side of a connection, and its limits.
//!
//! - [`admission`]: the number of connections and requests;
//! - [`shares`]: their division among clients and functions;
//! - [`timeouts`]: the client's socket, and how long the client may take;
//! - [`streams`]: the requests of an HTTP/2 connection;
//! - [`request_body`]: the size and rate of a body.

pub(crate) mod admission;
pub(crate) mod request_body;
pub(crate) mod shares;
pub(crate) mod streams;
pub(crate) mod timeouts;
