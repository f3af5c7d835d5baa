//! The peer port over real sockets: calls, limits, authentication and activity digests.

mod authentication;
mod calls;
mod digests;
mod fixture;
mod paused;
