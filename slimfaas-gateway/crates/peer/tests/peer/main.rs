//! The peer port over real sockets: calls, limits, authentication and speed.

mod authentication;
mod calls;
mod digests;
mod nodes;
mod speed;
