//! What the eBPF programs share with the agent and the gateway, and all decisions of the eBPF programs.
//!
//! `contract` defines the data that crosses between kernel and user space. The other modules are pure functions, tested
//! on the host and called by the eBPF programs, which contain no policy of their own. Nothing here allocates, does
//! I/O or can panic.

#![no_std]

pub mod contract;
pub mod identity;
pub mod policy;
mod record;
pub mod segment;
pub mod siphash;
pub mod tag;
