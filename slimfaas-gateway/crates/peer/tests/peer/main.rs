//! The peer port over real sockets: calls, limits and authentication.

mod authentication;
mod calls;
mod fixture;
mod paused;
