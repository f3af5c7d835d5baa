//! Counts the open connections to servers, from the kernel's tables of sockets. Linux only.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::Path;

// TCP states, as `/proc/net/tcp` encodes them.
const ESTABLISHED: &str = "01";
const SYN_RECV: &str = "03";
/// The client has closed its side, but may still wait for a response.
const CLOSE_WAIT: &str = "08";
const LISTEN: &str = "0A";

/// Returns the local port of each inbound connection in the network namespace of a process. `proc`
/// is the host's procfs.
///
/// # Errors
///
/// Fails if the socket table cannot be read, for example because the process has exited.
pub fn to_servers_of(proc: &Path, process: u32) -> io::Result<Vec<u16>> {
    let mut open = Vec::new();
    let mut served = BTreeSet::new();
    each_socket(proc, &process.to_string(), |port, state, _| {
        if state == LISTEN {
            served.insert(port);
        } else if is_open(state) {
            open.push(port);
        }
    })?;
    open.retain(|port| served.contains(port));
    Ok(open)
}

/// Counts the TCP sockets in the network namespace of a process, including listeners. This is much
/// cheaper than counting connections.
///
/// # Errors
///
/// Fails if `sockstat` cannot be read, for example because the process has exited.
pub fn sockets_of(proc: &Path, process: u32) -> io::Result<u64> {
    let dir = proc.join(process.to_string()).join("net");
    // Without IPv6, the second file does not exist.
    let text = fs::read_to_string(dir.join("sockstat"))?
        + &fs::read_to_string(dir.join("sockstat6")).unwrap_or_default();
    Ok(sockets(&text))
}

/// Sums the `inuse` counts of lines such as `TCP: inuse 8 orphan 0 …`.
fn sockets(text: &str) -> u64 {
    let counts = text.lines().filter_map(|line| {
        line.strip_prefix("TCP")
            .and_then(|line| line.split_once("inuse "))
    });
    counts
        .filter_map(|(_, counts)| counts.split(' ').next()?.parse::<u64>().ok())
        .sum()
}

/// Counts the open connections to a local port.
///
/// # Errors
///
/// Fails if `/proc/self/net/tcp` cannot be read.
pub fn to_port(port: u16) -> io::Result<usize> {
    // While connections come and go, the kernel can list one several times.
    let mut clients = BTreeSet::new();
    each_socket(Path::new("/proc"), "self", |local, state, client| {
        if local == port && is_open(state) {
            clients.insert(client.to_owned());
        }
    })?;
    Ok(clients.len())
}

/// Calls `visit` with the local port, state and remote address of each TCP socket in the network
/// namespace of a process. Streams the table, which has 150 bytes per socket.
fn each_socket(
    proc: &Path,
    process: &str,
    mut visit: impl FnMut(u16, &str, &str),
) -> io::Result<()> {
    for (name, may_be_missing) in [("tcp", false), ("tcp6", true)] {
        let file = match File::open(proc.join(process).join("net").join(name)) {
            // Without IPv6.
            Err(_) if may_be_missing => continue,
            file => file?,
        };
        let (mut lines, mut line) = (BufReader::with_capacity(64 << 10, file), String::new());
        while lines.read_line(&mut line)? > 0 {
            if let Some((port, state, client)) = socket(&line) {
                visit(port, state, client);
            }
            line.clear();
        }
    }
    Ok(())
}

/// Parses local port, state and remote address from a line such as
/// `0: 0100007F:1F90 00000000:0000 0A …`.
fn socket(line: &str) -> Option<(u16, &str, &str)> {
    let mut words = line.split_whitespace().skip(1);
    let (_, port) = words.next()?.rsplit_once(':')?;
    let (client, state) = (words.next()?, words.next()?);
    Some((u16::from_str_radix(port, 16).ok()?, state, client))
}

fn is_open(state: &str) -> bool {
    [ESTABLISHED, SYN_RECV, CLOSE_WAIT].contains(&state)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_to_servers_count() {
        let table = |rows: &[&str]| {
            let head = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode";
            rows.iter()
                .enumerate()
                .fold(head.to_owned(), |table, (at, row)| {
                    format!("{table}\n   {at}: {row} 00000000")
                })
        };
        let server =
            "00000000000000000000000000000000:1F90 00000000000000000000000000000000:0000 0A";
        let proc = tempfile::tempdir().expect("a directory");
        fs::create_dir_all(proc.path().join("7/net")).expect("a directory");
        let check = |rows: &[&str], expected| {
            fs::write(proc.path().join("7/net/tcp"), table(rows)).expect("written");
            assert_eq!(
                to_servers_of(proc.path(), 7).expect("readable"),
                vec![0x1F90; expected],
                "{rows:?}"
            );
        };
        check(&[], 0);
        check(&[server], 0);
        // An outbound connection to a database.
        check(&[server, "0200000A:D431 0300000A:1538 01"], 0);
        check(
            &[
                server,
                "0000000000000000FFFF00000200000A:1F90 0000000000000000FFFF00000300000A:D431 01",
            ],
            1,
        );
        check(
            &[
                server,
                "0200000A:1F90 0300000A:D431 08",
                "0200000A:1F90 0300000A:D432 03",
            ],
            2,
        );
        check(&[server, "0200000A:1F90 0300000A:D431 06"], 0);
    }

    #[test]
    fn sockets_of_both_protocols_count() {
        let text = "sockets: used 14\nTCP: inuse 8 orphan 7 tw 10 alloc 9 mem 0\nUDP: inuse 3 mem 0\nTCP6: inuse 2\n";
        assert_eq!(sockets(text), 10);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn own_connections_are_counted() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = server.local_addr().expect("bound");
        assert_eq!(to_port(address.port()).expect("readable"), 0);
        let client = std::net::TcpStream::connect(address).expect("accepted");
        assert_eq!(to_port(address.port()).expect("readable"), 1);
        assert!(
            to_servers_of(Path::new("/proc"), std::process::id())
                .expect("readable")
                .contains(&address.port())
        );
        drop(client);
    }
}
