//! HTTP details that connections of clients and to functions share: [`headers`], the [`date`], the
//! read buffers of [`io`], and [`h2_limits`].

pub(crate) mod date;
pub(crate) mod h2_limits;
pub mod headers;
pub(crate) mod io;
