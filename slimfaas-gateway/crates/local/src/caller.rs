//! Identifies local callers: finds the process at the other end of a loopback connection.
//!
//! `/proc` shows the inode of the connection's socket, and the open files of each process. On
//! systems other than Linux every caller is outside.

use std::collections::BTreeMap;
use std::fs;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use parking_lot::Mutex;
use procfs_core::net::TcpNetEntries;
use procfs_core::{ExplicitSystemInfo, FromReadSI as _};
use rustix::process::Pid;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::function::FunctionId;
use slimfaas_registry::CallerIndex;
use tokio::sync::Semaphore;

use crate::procfs;

/// Limits concurrent lookups: each occupies a thread with milliseconds of CPU time.
static LOOKUPS: Semaphore = Semaphore::const_new(2);

/// The process groups that the orchestrator has started, with the workloads that they run.
#[derive(Default)]
pub struct LocalCallers {
    groups: Mutex<BTreeMap<i32, Caller>>,
}

pub(crate) struct Registration {
    callers: Arc<LocalCallers>,
    group: i32,
}

impl LocalCallers {
    /// Returns whether a process group runs for this caller.
    pub(crate) fn contains(&self, caller: &Caller) -> bool {
        self.groups.lock().values().any(|known| known == caller)
    }

    pub(crate) fn register(self: &Arc<Self>, group: Pid, caller: Caller) -> Registration {
        let group = group.as_raw_nonzero().get();
        self.groups.lock().insert(group, caller);
        Registration {
            callers: Arc::clone(self),
            group,
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.callers.groups.lock().remove(&self.group);
    }
}

impl CallerIndex for LocalCallers {
    fn identify(
        &self,
        peer: SocketAddr,
        local: SocketAddr,
    ) -> Pin<Box<dyn Future<Output = Caller> + Send + '_>> {
        Box::pin(async move {
            // A remote caller cannot be a process of this machine.
            if !peer.ip().to_canonical().is_loopback() && peer.ip() != local.ip() {
                return Caller::Outside;
            }

            // The thread holds the permit, since it outlives a cancelled request.
            let Ok(permit) = LOOKUPS.acquire().await else {
                return Caller::Outside;
            };
            let groups = self.groups.lock().clone();
            let lookup = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                owner(peer, local, &groups)
            });
            lookup.await.ok().flatten().unwrap_or(Caller::Outside)
        })
    }

    /// The server at a `debugUrl` is in none of the process groups.
    fn identifies_replicas(&self, function: &FunctionId) -> bool {
        let groups = self.groups.lock();
        groups
            .values()
            .any(|caller| matches!(caller, Caller::Pod { workload, .. } if workload == function))
    }
}

/// Attempts to find a socket. The kernel lists sockets in several reads, and may skip one when
/// others open or close.
const SOCKET_TABLE_READS: usize = 3;

/// Socket tables depend on the byte order only.
const SYSTEM: ExplicitSystemInfo = ExplicitSystemInfo {
    boot_time_secs: 0,
    ticks_per_second: 0,
    page_size: 0,
    is_little_endian: cfg!(target_endian = "little"),
};

fn owner(peer: SocketAddr, local: SocketAddr, groups: &BTreeMap<i32, Caller>) -> Option<Caller> {
    let socket = format!("socket:[{}]", find_inode(peer, local)?);
    let mut holders =
        procfs::all().filter(|stat| groups.contains_key(&stat.pgrp) && holds(stat.pid, &socket));

    // A socket that is shared by two workloads identifies neither.
    let group = holders.next()?.pgrp;
    if holders.any(|other| other.pgrp != group) {
        return None;
    }
    groups.get(&group).cloned()
}

fn find_inode(peer: SocketAddr, local: SocketAddr) -> Option<u64> {
    for _ in 0..SOCKET_TABLE_READS {
        for table in ["/proc/net/tcp", "/proc/net/tcp6"] {
            if let Ok(sockets) = TcpNetEntries::from_file(table, &SYSTEM)
                && let Some(inode) = inode_of(&sockets, peer, local)
            {
                return Some(inode);
            }
        }
    }
    None
}

fn holds(pid: i32, socket: &str) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else {
        return false;
    };
    descriptors
        .flatten()
        .filter_map(|entry| fs::read_link(entry.path()).ok())
        .any(|target| target.as_os_str() == socket)
}

/// Finds the inode of the client's socket of a connection. A closed socket has inode 0.
fn inode_of(sockets: &TcpNetEntries, peer: SocketAddr, local: SocketAddr) -> Option<u64> {
    let TcpNetEntries(sockets) = sockets;
    sockets
        .iter()
        .filter(|socket| same(socket.local_address, peer) && same(socket.remote_address, local))
        .map(|socket| socket.inode)
        .find(|inode| *inode != 0)
}

/// Compares addresses; IPv4-mapped IPv6 addresses equal their IPv4 form.
fn same(one: SocketAddr, other: SocketAddr) -> bool {
    one.port() == other.port() && one.ip().to_canonical() == other.ip().to_canonical()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn parses_lines_of_proc_net_tcp() {
        #[track_caller]
        fn check(line: &str, peer: &str, local: &str, expected: Option<u64>) {
            let table = format!("header\n{line}");
            let sockets = TcpNetEntries::from_read(table.as_bytes(), &SYSTEM).unwrap();
            let inode = inode_of(&sockets, peer.parse().unwrap(), local.parse().unwrap());
            assert_eq!(inode, expected, "{line} {peer}");
        }

        let v4 = "   1: 0100007F:9C40 0100007F:7544 01 00000000:00000000 00:00000000 00000000  \
                  1000        0 424242 1 x";
        let v6 = "   2: 0000000000000000FFFF00000100007F:9C40 \
                  0000000000000000FFFF00000100007F:7544 01 0:0 0:0 0 0 0 17 1";
        let gone =
            "   3: 0100007F:9C40 0100007F:7544 06 00000000:00000000 03:0 00000000  0  0 0 3 x";

        check(v4, "127.0.0.1:40000", "127.0.0.1:30020", Some(424_242));
        check(
            v4,
            "[::ffff:127.0.0.1]:40000",
            "[::ffff:127.0.0.1]:30020",
            Some(424_242),
        );
        check(v6, "127.0.0.1:40000", "127.0.0.1:30020", Some(17));
        check(v4, "127.0.0.1:30020", "127.0.0.1:40000", None);
        check(v4, "127.0.0.2:40000", "127.0.0.1:30020", None);
        check(gone, "127.0.0.1:40000", "127.0.0.1:30020", None);
        check("", "127.0.0.1:40000", "127.0.0.1:30020", None);
    }
}
