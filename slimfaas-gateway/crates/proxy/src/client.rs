//! The client's side of a connection, and its limits.

pub(crate) mod admission;
pub(crate) mod request_body;
pub(crate) mod streams;
pub(crate) mod timeouts;
