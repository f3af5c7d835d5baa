//! Identifies local callers: finds the process at the other end of a loopback connection.
//!
//! `/proc` shows the inode of the connection's socket, and the open files of each process. On systems other than Linux
//! every caller is outside.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::future::Future;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::process::Pid;
use slimfaas_model::caller::Caller;
use slimfaas_table::CallerIndex;
use tokio::sync::Semaphore;

use super::procfs;

/// Limits concurrent lookups: each occupies a thread with milliseconds of CPU time.
static LOOKUPS: Semaphore = Semaphore::const_new(2);

/// The process groups of this cluster, with the workloads that they run.
#[derive(Default)]
pub struct LocalCallers {
    groups: Mutex<BTreeMap<i32, Caller>>,
}

pub(super) struct Registration {
    callers: Arc<LocalCallers>,
    group: i32,
}

impl LocalCallers {
    pub(super) fn register(self: &Arc<Self>, group: Pid, caller: Caller) -> Registration {
        let group = group.as_raw_nonzero().get();
        self.groups.lock().insert(group, caller);
        Registration { callers: Arc::clone(self), group }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.callers.groups.lock().remove(&self.group);
    }
}

impl CallerIndex for LocalCallers {
    fn identify(&self, peer: SocketAddr, local: SocketAddr) -> Pin<Box<dyn Future<Output = Caller> + Send + '_>> {
        Box::pin(async move {
            // A remote caller cannot be a process of this machine.
            if !peer.ip().to_canonical().is_loopback() && peer.ip() != local.ip() {
                return Caller::Outside;
            }
            // The thread holds the permit, since it outlives a cancelled request.
            let Ok(permit) = LOOKUPS.acquire().await else { return Caller::Outside };
            let groups = self.groups.lock().clone();
            let found = tokio::task::spawn_blocking(move || (owner(peer, local, &groups), permit).0).await;
            found.ok().flatten().unwrap_or(Caller::Outside)
        })
    }
}

/// Attempts to find a socket. The kernel lists sockets in several reads, and may skip one when others open or close.
const SOCKET_TABLE_READS: usize = 3;

fn owner(peer: SocketAddr, local: SocketAddr, groups: &BTreeMap<i32, Caller>) -> Option<Caller> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"];
    let inode = tables.iter().cycle().take(SOCKET_TABLE_READS * tables.len()).find_map(|table| {
        let lines = BufReader::new(fs::File::open(table).ok()?).lines();
        lines.map_while(Result::ok).find_map(|line| inode_of(&line, peer, local))
    })?;
    let socket = format!("socket:[{inode}]");
    let mut holders = procfs::all().filter(|stat| groups.contains_key(&stat.group) && holds(stat.pid, &socket));
    let first = holders.next()?;
    // A socket that is shared by two workloads identifies neither.
    let all: BTreeSet<i32> = holders.map(|stat| stat.group).chain([first.group]).collect();
    if all.len() == 1 { groups.get(&first.group).cloned() } else { None }
}

fn holds(pid: i32, socket: &str) -> bool {
    let entries = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    entries.filter_map(|entry| fs::read_link(entry.path()).ok()).any(|target| target.as_os_str() == socket)
}

/// The inode in a line of `/proc/net/tcp` that describes the client's socket of the connection. A closed socket has
/// inode 0.
fn inode_of(line: &str, peer: SocketAddr, local: SocketAddr) -> Option<u64> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    let (from, to) = (parse_address(fields.next()?)?, parse_address(fields.next()?)?);
    if !same(from, peer) || !same(to, local) {
        return None;
    }
    fields.nth(6)?.parse().ok().filter(|inode| *inode != 0)
}

/// Compares addresses; IPv4-mapped IPv6 addresses equal their IPv4 form.
fn same(one: SocketAddr, other: SocketAddr) -> bool {
    one.port() == other.port() && one.ip().to_canonical() == other.ip().to_canonical()
}

/// Parses `0100007F:1F90`: the address as native 32-bit words in hexadecimal, then the port.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let words: Vec<[u8; 4]> = address
        .as_bytes()
        .chunks(8)
        .map(|word| u32::from_str_radix(std::str::from_utf8(word).ok()?, 16).ok().map(u32::to_ne_bytes))
        .collect::<Option<_>>()?;
    let ip = match *words.as_slice() {
        [word] => IpAddr::from(word),
        [_, _, _, _] => IpAddr::from(<[u8; 16]>::try_from(words.concat()).ok()?),
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn parses_lines_of_proc_net_tcp() {
        let v4 =
            "   1: 0100007F:9C40 0100007F:7544 01 00000000:00000000 00:00000000 00000000  1000        0 424242 1 x";
        let v6 =
            "   2: 0000000000000000FFFF00000100007F:9C40 0000000000000000FFFF00000100007F:7544 01 0:0 0:0 0 0 0 17 1";
        let gone = "   3: 0100007F:9C40 0100007F:7544 06 00000000:00000000 03:0 00000000  0  0 0 3 x";
        let check = |line: &str, peer: &str, local: &str, expected: Option<u64>| {
            assert_eq!(inode_of(line, peer.parse().unwrap(), local.parse().unwrap()), expected, "{line} {peer}");
        };
        check(v4, "127.0.0.1:40000", "127.0.0.1:30020", Some(424_242));
        check(v4, "[::ffff:127.0.0.1]:40000", "[::ffff:127.0.0.1]:30020", Some(424_242));
        check(v6, "127.0.0.1:40000", "127.0.0.1:30020", Some(17));
        check(v4, "127.0.0.1:30020", "127.0.0.1:40000", None);
        check(v4, "127.0.0.2:40000", "127.0.0.1:30020", None);
        check(gone, "127.0.0.1:40000", "127.0.0.1:30020", None);
        check("  sl  local_address rem_address   st tx_queue", "127.0.0.1:40000", "127.0.0.1:30020", None);
        check("", "127.0.0.1:40000", "127.0.0.1:30020", None);
    }
}
