//! Code shared by the development tools: `cargo xtask` itself, `tests/cluster` and `tests/bench`.

pub mod architecture;
pub mod binaries;
pub mod cargo;
pub mod ebpf;
pub mod interrupts;
pub mod packages;
pub mod terminal;
pub mod tools;
