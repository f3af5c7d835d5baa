//! Counts the open connections to servers, from the kernel's tables of sockets. Linux only.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

// TCP states, as `/proc/net/tcp` encodes them.
const ESTABLISHED: &str = "01";
const SYN_RECV: &str = "03";
const TIME_WAIT: &str = "06";
/// The client has closed its side, but may still wait for a response.
const CLOSE_WAIT: &str = "08";
const LISTEN: &str = "0A";

const READ_BUFFER_BYTES: usize = 64 << 10;

/// Returns the local port of each inbound connection in the network namespace of a process. `proc`
/// is the host's procfs.
///
/// # Errors
///
/// Fails if the socket table cannot be read, for example because the process has exited.
pub fn to_servers_of(proc: &Path, process: u32) -> io::Result<Vec<u16>> {
    let mut ports = Vec::new();
    each_inbound(proc, process, |connection| {
        if connection.state != InboundState::ClosedByServer {
            ports.push(connection.local.port());
        }
    })?;
    Ok(ports)
}

/// A connection to a port on which a server listens. IPv4 addresses are never mapped to IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InboundConnection {
    /// Address of the server.
    pub local: SocketAddr,
    /// Address of the client.
    pub remote: SocketAddr,
    /// The sides that are still open.
    pub state: InboundState,
}

/// The state of an [`InboundConnection`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InboundState {
    /// Neither side has closed.
    Open,
    /// Only the client has closed its side.
    ClosedByClient,
    /// The server has closed its side.
    ClosedByServer,
}

/// Calls `visit` for each inbound connection in the network namespace of a process. `proc` is the
/// host's procfs.
///
/// # Errors
///
/// Fails if the socket table cannot be read, for example because the process has exited.
pub fn each_inbound(
    proc: &Path,
    process: u32,
    mut visit: impl FnMut(InboundConnection),
) -> io::Result<()> {
    // Each table lists its listeners first.
    let mut listening_ports = BTreeSet::new();
    each_socket(proc, &process.to_string(), |socket| {
        if socket.state == LISTEN {
            listening_ports.insert(socket.local_port);
        } else if socket.state != TIME_WAIT
            && listening_ports.contains(&socket.local_port)
            && let Some(local) = parse_address(socket.local_address)
            && let Some(remote) = parse_address(socket.remote_address)
        {
            let state = match socket.state {
                CLOSE_WAIT => InboundState::ClosedByClient,
                _ if socket.is_open() => InboundState::Open,
                _ => InboundState::ClosedByServer,
            };
            visit(InboundConnection {
                local,
                remote,
                state,
            });
        }
    })
}

/// Parses an address such as `0100007F:1F90`, whose words are in host byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let word = |index: usize| {
        let digits = words.get(8 * index..8 * (index + 1))?;
        u32::from_str_radix(digits, 16).ok().map(u32::to_ne_bytes)
    };

    let ip = if words.len() == 8 {
        IpAddr::from(word(0)?)
    } else {
        let words = [word(0)?, word(1)?, word(2)?, word(3)?];
        IpAddr::from(<[u8; 16]>::try_from(words.as_flattened()).ok()?)
    };
    let port = u16::from_str_radix(port, 16).ok()?;
    Some(SocketAddr::new(ip.to_canonical(), port))
}

/// Counts the TCP sockets in the network namespace of a process, including listeners. This is much
/// cheaper than counting connections.
///
/// # Errors
///
/// Fails if `sockstat` cannot be read, for example because the process has exited.
pub fn sockets_of(proc: &Path, process: u32) -> io::Result<u64> {
    let dir = proc.join(process.to_string()).join("net");
    let ipv4 = fs::read_to_string(dir.join("sockstat"))?;
    // This file does not exist without IPv6.
    let ipv6 = fs::read_to_string(dir.join("sockstat6")).unwrap_or_default();
    Ok(sockets_in_use(&ipv4) + sockets_in_use(&ipv6))
}

/// Sums the `inuse` counts of lines such as `TCP: inuse 8 orphan 0 …`.
fn sockets_in_use(sockstat: &str) -> u64 {
    sockstat
        .lines()
        .filter_map(|line| {
            let (_, counts) = line.strip_prefix("TCP")?.split_once("inuse ")?;
            counts.split(' ').next()?.parse::<u64>().ok()
        })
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
    each_socket(Path::new("/proc"), "self", |socket| {
        if socket.local_port == port && socket.is_open() {
            clients.insert(socket.remote_address.to_owned());
        }
    })?;
    Ok(clients.len())
}

/// Calls `visit` for each TCP socket in the network namespace of a process.
fn each_socket(proc: &Path, process: &str, mut visit: impl FnMut(SocketRow<'_>)) -> io::Result<()> {
    let dir = proc.join(process).join("net");
    read_table(File::open(dir.join("tcp"))?, &mut visit)?;

    // This file does not exist without IPv6.
    if let Ok(file) = File::open(dir.join("tcp6")) {
        read_table(file, &mut visit)?;
    }
    Ok(())
}

/// Streams a socket table, which has 150 bytes per socket.
fn read_table(file: File, mut visit: impl FnMut(SocketRow<'_>)) -> io::Result<()> {
    let mut reader = BufReader::with_capacity(READ_BUFFER_BYTES, file);
    let mut line = String::new();

    while reader.read_line(&mut line)? > 0 {
        if let Some(socket) = SocketRow::parse(&line) {
            visit(socket);
        }
        line.clear();
    }
    Ok(())
}

/// A line of `/proc/net/tcp`.
struct SocketRow<'a> {
    local_address: &'a str,
    local_port: u16,
    remote_address: &'a str,
    state: &'a str,
}

impl<'a> SocketRow<'a> {
    /// Parses a line such as `0: 0100007F:1F90 00000000:0000 0A …`.
    fn parse(line: &'a str) -> Option<Self> {
        let mut columns = line.split_whitespace().skip(1);
        let local_address = columns.next()?;
        let (_, port) = local_address.rsplit_once(':')?;
        let remote_address = columns.next()?;
        let state = columns.next()?;

        Some(Self {
            local_address,
            local_port: u16::from_str_radix(port, 16).ok()?,
            remote_address,
            state,
        })
    }

    fn is_open(&self) -> bool {
        [ESTABLISHED, SYN_RECV, CLOSE_WAIT].contains(&self.state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE_HEAD: &str = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when \
         retrnsmt   uid  timeout inode";

    /// Asserts that a table with these rows has `expected` inbound connections, all to port 8080.
    #[track_caller]
    fn check(rows: &[&str], expected: usize) {
        let mut table = TABLE_HEAD.to_owned();
        for (index, row) in rows.iter().enumerate() {
            table += &format!("\n   {index}: {row} 00000000");
        }
        let proc = tempfile::tempdir().expect("a directory");
        fs::create_dir_all(proc.path().join("7/net")).expect("a directory");
        fs::write(proc.path().join("7/net/tcp"), table).expect("written");

        let ports = to_servers_of(proc.path(), 7).expect("readable");

        assert_eq!(ports, vec![0x1F90; expected], "{rows:?}");
    }

    #[test]
    fn connections_to_servers_count() {
        let server =
            "00000000000000000000000000000000:1F90 00000000000000000000000000000000:0000 0A";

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
    #[cfg(target_endian = "little")]
    fn parses_addresses_of_both_families() {
        for (text, expected) in [
            ("0200000A:1F90", "10.0.0.2:8080"),
            ("0000000000000000FFFF00000200000A:1F90", "10.0.0.2:8080"),
            ("000000FD000000000000000007000000:0050", "[fd00::7]:80"),
        ] {
            assert_eq!(parse_address(text), Some(expected.parse().unwrap()));
        }
        assert_eq!(parse_address("local_address"), None);
    }

    #[test]
    fn sockets_of_both_protocols_count() {
        let text = "sockets: used 14\n\
                    TCP: inuse 8 orphan 7 tw 10 alloc 9 mem 0\n\
                    UDP: inuse 3 mem 0\n\
                    TCP6: inuse 2\n";
        assert_eq!(sockets_in_use(text), 10);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn own_connections_are_counted() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = server.local_addr().expect("bound");
        assert_eq!(to_port(address.port()).expect("readable"), 0);

        let client = std::net::TcpStream::connect(address).expect("accepted");
        assert_eq!(to_port(address.port()).expect("readable"), 1);
        let ports = to_servers_of(Path::new("/proc"), std::process::id()).expect("readable");
        assert!(ports.contains(&address.port()));
        drop(client);
    }
}
