//! Queued calls: the stored [`request`], the outcome of its [`delivery`], and the status URL of the
//! [`call`].

pub mod call;
pub mod delivery;
pub mod request;
