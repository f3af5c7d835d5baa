//! HTTP details that clients and functions share.

pub(crate) mod h2_limits;
pub mod headers;
pub(crate) mod io;
