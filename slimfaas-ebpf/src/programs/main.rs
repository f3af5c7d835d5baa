//! The eBPF programs, one file per hook; `maps` and `skb` are shared. They look up data and apply
//! the library's decisions.
#![no_std]
#![no_main]
#![feature(asm_experimental_arch)]
#![expect(unsafe_code, reason = "eBPF programs call the kernel's helpers")]

mod arrivals;
mod cgroup;
mod commands;
mod connect;
mod connections;
mod exchanges;
mod getsockopt;
mod guard;
mod log;
mod maps;
mod samples;
mod skb;
mod sock_ops;

/// The kernel provides some helpers only to programs with a GPL-compatible licence.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    // The verifier rejects programs that can get here.
    loop {}
}
