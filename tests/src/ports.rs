//! Loopback ports that no other test uses, whichever thread, process or user runs it.
//!
//! A process locks a block of ports by binding an abstract Unix socket that is named after the
//! block. Such names have the same scope as ports (the network namespace) and no permissions, and
//! the kernel releases them when the process exits. A port therefore stays reserved while its
//! server is down or restarting.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddress, UnixDatagram};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result, bail, ensure};
use socket2::{Domain, Socket, Type};

/// Ports above those of Kubernetes components, and below NodePorts and Linux's ephemeral range.
const PORTS: Range<u16> = 11_000..30_000;
/// Number of ports that one lock covers.
const BLOCK_SIZE: u16 = 100;
const BLOCKS: u16 = (PORTS.end - PORTS.start) / BLOCK_SIZE;

/// Returns the address of `port` on 127.0.0.1.
pub fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

/// Reserves `count` consecutive ports until this process exits, and returns the first.
///
/// # Errors
/// Fails if `count` exceeds 100, or if all blocks are locked.
pub fn reserve_ports(count: u16) -> Result<u16> {
    static ALLOCATOR: Mutex<PortAllocator> = Mutex::new(PortAllocator::new());
    ALLOCATOR
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .reserve(count)
}

struct PortAllocator {
    locks: Vec<UnixDatagram>,
    /// Remaining ports of the block that was locked last.
    unreserved: Range<u16>,
}

impl PortAllocator {
    const fn new() -> Self {
        Self {
            locks: Vec::new(),
            unreserved: 0..0,
        }
    }

    fn reserve(&mut self, count: u16) -> Result<u16> {
        ensure!(
            count <= BLOCK_SIZE,
            "cannot reserve {count} consecutive ports; the maximum is {BLOCK_SIZE}"
        );

        loop {
            if self.unreserved.len() < usize::from(count) {
                self.lock_block()?;
            }
            let first = self.unreserved.start;
            self.unreserved.start += count;
            if (first..first + count).all(|port| try_bind(port).is_ok()) {
                return Ok(first);
            }
        }
    }

    fn lock_block(&mut self) -> Result<()> {
        // Consecutive tests start at different blocks, since the children of the previous one may
        // still be exiting.
        let start = u16::try_from(std::process::id() % u32::from(BLOCKS))?;
        for block in (start..BLOCKS).chain(0..start) {
            let first = PORTS.start + block * BLOCK_SIZE;
            let name = UnixAddress::from_abstract_name(format!("slimfaas-test-ports-{first}"))?;
            match UnixDatagram::bind_addr(&name) {
                Ok(lock) => {
                    self.locks.push(lock);
                    self.unreserved = first..first + BLOCK_SIZE;
                    return Ok(());
                }
                Err(error) if error.kind() == ErrorKind::AddrInUse => {}
                Err(error) => return Err(error).context("cannot lock a block of ports"),
            }
        }
        bail!("no free block of ports in {PORTS:?}")
    }
}

/// Checks that no unrelated server uses `port`. The probe never listens: a child that another
/// thread is spawning would keep a listener open until its `exec`.
fn try_bind(port: u16) -> std::io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&loopback(port).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn independent_allocators_never_share_a_port() -> Result<()> {
        let mut allocators = [PortAllocator::new(), PortAllocator::new()];
        let mut reserved = std::collections::BTreeSet::new();

        for count in [1, 24, 64, 64, BLOCK_SIZE] {
            for allocator in &mut allocators {
                let first = allocator.reserve(count)?;
                for port in first..first + count {
                    assert!(PORTS.contains(&port));
                    assert!(reserved.insert(port));
                }
            }
        }
        Ok(())
    }
}
