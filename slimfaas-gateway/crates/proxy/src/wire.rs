//! HTTP details that connections of clients and to functions share: [`headers`] and [`h2_limits`].

pub(crate) mod h2_limits;
pub mod headers;
