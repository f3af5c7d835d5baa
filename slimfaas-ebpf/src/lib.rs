//! Types that the eBPF programs share with the agent and the gateway, and the programs' decision
//! logic. Pure.
//!
//! `contract` defines the data that crosses between kernel and user space. The other modules are
//! pure functions, tested on the host and called by the eBPF programs, which contain no policy of
//! their own. Nothing here allocates, does I/O or can panic.

#![no_std]
#![deny(missing_docs)]

pub mod contract;
pub mod exchange;
#[cfg(not(target_arch = "bpf"))]
pub mod identity;
pub mod policy;
mod record;
pub mod segment;
pub mod siphash;
pub mod tag;
