//! HTTP details that connections of clients and to functions share: [`headers`], the [`date`], the
//! read buffers of [`io`], [`h2_limits`], and the escaping of [`lenient_targets`].

pub(crate) mod date;
pub(crate) mod h2_limits;
pub mod headers;
pub(crate) mod io;
pub(crate) mod lenient_targets;
