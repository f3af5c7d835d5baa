//! Queued calls: the stored [`request`], the outcome of its [`delivery`], the [`retry_budget`] of its
//! function, its reasons to [`wait`], and the status URL of the [`call`].

pub mod call;
pub mod delivery;
pub mod request;
pub mod retry_budget;
pub mod wait;
