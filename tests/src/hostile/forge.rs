//! Forged TCP connections with arbitrary SYN options and initial sequence numbers, as a pod with
//! CAP_NET_RAW can create them. IPv4 only.

use std::io::Read;
use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use socket2::{Domain, Protocol, Socket, Type};

const SYN: u8 = 0x02;
const PUSH: u8 = 0x08;
const ACK: u8 = 0x10;

/// The TCP option for a maximum segment size of 1460 bytes.
const MSS_OPTION: &[u8] = &[2, 4, 5, 180];
const MTU: usize = 1500;
/// Length of a TCP header without options.
const HEADER_LEN: usize = 20;
const CHECKSUM_FIELD: std::ops::Range<usize> = 16..18;
/// Maximum delay in noticing that a deadline has passed.
const READ_TIMEOUT: Duration = Duration::from_millis(50);

/// Opens a connection; its SYN has `isn` and, after the maximum segment size, `options`. Returns
/// whether the other end responded within the timeout, which completes the handshake. The local
/// kernel does not know the connection, so a firewall rule must drop its resets.
///
/// # Errors
/// Without CAP_NET_RAW, and when a packet cannot be sent.
pub fn open(
    from: SocketAddrV4,
    to: SocketAddrV4,
    isn: u32,
    options: &[u8],
    timeout: Duration,
) -> Result<bool> {
    exchange(from, to, isn, options, &[], timeout).map(|answer| answer.is_some())
}

/// Opens a connection like [`open`] and sends `request` in one segment. Returns the first data
/// segment of the response (empty for an empty request), or `None` after the timeout.
///
/// # Errors
/// Without CAP_NET_RAW, and when a packet cannot be sent.
pub fn exchange(
    from: SocketAddrV4,
    to: SocketAddrV4,
    isn: u32,
    options: &[u8],
    request: &[u8],
    timeout: Duration,
) -> Result<Option<Vec<u8>>> {
    let connection = RawConnection::bind(from, to)?;
    let syn_options = [MSS_OPTION, options].concat();
    let syn_numbers = SequenceNumbers {
        sequence: isn,
        ack: 0,
    };
    let syn = segment(from, to, syn_numbers, SYN, &syn_options, &[]);
    connection.send(&syn).context("cannot send the SYN")?;

    let deadline = Instant::now() + timeout;
    // A SYN consumes one sequence number, in each direction.
    let sequence = isn.wrapping_add(1);
    let syn_ack = connection.receive(deadline, |reply| reply.is_syn_ack && reply.ack == sequence);
    let Some(syn_ack) = syn_ack else {
        return Ok(None);
    };

    let established_numbers = SequenceNumbers {
        sequence,
        ack: syn_ack.sequence.wrapping_add(1),
    };
    let ack = segment(from, to, established_numbers, ACK, &[], &[]);
    connection.send(&ack).context("cannot send the ACK")?;
    if request.is_empty() {
        return Ok(Some(Vec::new()));
    }

    let push = segment(from, to, established_numbers, PUSH | ACK, &[], request);
    connection.send(&push).context("cannot send the request")?;
    let response = connection.receive(deadline, |reply| !reply.data.is_empty());
    Ok(response.map(|reply| reply.data))
}

/// Sends `data` on a connection that does not exist.
///
/// # Errors
/// Without CAP_NET_RAW, and when the packet cannot be sent.
pub fn stray(from: SocketAddrV4, to: SocketAddrV4, data: &[u8]) -> Result<()> {
    let numbers = SequenceNumbers {
        sequence: 1,
        ack: 1,
    };
    let push = segment(from, to, numbers, PUSH | ACK, &[], data);
    RawConnection::bind(from, to)?.send(&push)
}

/// A raw socket that exchanges the segments of one connection.
struct RawConnection {
    socket: Socket,
    from: SocketAddrV4,
    to: SocketAddrV4,
}

struct ReceivedSegment {
    sequence: u32,
    ack: u32,
    is_syn_ack: bool,
    data: Vec<u8>,
}

impl RawConnection {
    fn bind(from: SocketAddrV4, to: SocketAddrV4) -> Result<Self> {
        let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::TCP))
            .context("cannot open a raw socket")?;
        socket.bind(&SocketAddrV4::new(*from.ip(), 0).into())?;
        socket.set_read_timeout(Some(READ_TIMEOUT))?;
        Ok(Self { socket, from, to })
    }

    fn send(&self, segment: &[u8]) -> Result<()> {
        let destination = SocketAddrV4::new(*self.to.ip(), 0);
        self.socket.send_to(segment, &destination.into())?;
        Ok(())
    }

    /// Returns the first expected segment that arrives before the deadline.
    fn receive(
        &self,
        deadline: Instant,
        is_expected: impl Fn(&ReceivedSegment) -> bool,
    ) -> Option<ReceivedSegment> {
        let mut packet = [0; MTU];
        while Instant::now() < deadline {
            if let Ok(len) = (&self.socket).read(&mut packet)
                && let Some(segment) = self.parse(&packet[..len])
                && is_expected(&segment)
            {
                return Some(segment);
            }
        }
        None
    }

    /// Parses an IPv4 packet, if it belongs to this connection (RFC 791 and RFC 9293, section 3.1).
    fn parse(&self, packet: &[u8]) -> Option<ReceivedSegment> {
        let ip_header_len = usize::from(packet.first()? & 0x0F) * 4;
        let source = packet.get(12..16)?;
        let tcp = packet.get(ip_header_len..)?;
        let ports = [self.to.port().to_be_bytes(), self.from.port().to_be_bytes()].concat();
        if source != self.to.ip().octets() || !tcp.starts_with(&ports) {
            return None;
        }

        let data_offset = usize::from(tcp.get(12)? >> 4) * 4;
        let flags = tcp.get(13)?;
        Some(ReceivedSegment {
            sequence: u32::from_be_bytes(tcp[4..8].try_into().ok()?),
            ack: u32::from_be_bytes(tcp[8..12].try_into().ok()?),
            is_syn_ack: flags & (SYN | ACK) == SYN | ACK,
            data: tcp.get(data_offset..)?.to_vec(),
        })
    }
}

#[derive(Clone, Copy)]
struct SequenceNumbers {
    sequence: u32,
    ack: u32,
}

/// Builds a TCP segment with the given sequence and acknowledgment numbers.
fn segment(
    from: SocketAddrV4,
    to: SocketAddrV4,
    SequenceNumbers { sequence, ack }: SequenceNumbers,
    flags: u8,
    options: &[u8],
    data: &[u8],
) -> Vec<u8> {
    let header_len = HEADER_LEN + options.len().next_multiple_of(4);
    let header_words = u8::try_from(header_len / 4).expect("at most 40 bytes of options");

    let mut tcp = Vec::new();
    tcp.extend(from.port().to_be_bytes());
    tcp.extend(to.port().to_be_bytes());
    tcp.extend(sequence.to_be_bytes());
    tcp.extend(ack.to_be_bytes());
    tcp.push(header_words << 4);
    tcp.push(flags);
    tcp.extend(u16::MAX.to_be_bytes()); // window
    tcp.extend([0; 4]); // checksum and urgent pointer

    // Zero padding also ends the list of options.
    tcp.extend(options);
    tcp.resize(header_len, 0);
    tcp.extend(data);

    let checksum = checksum(from, to, &tcp);
    tcp[CHECKSUM_FIELD].copy_from_slice(&checksum.to_be_bytes());
    tcp
}

/// Computes the checksum of the pseudo-header and the segment (RFC 9293, section 3.1).
fn checksum(from: SocketAddrV4, to: SocketAddrV4, tcp: &[u8]) -> u16 {
    let len = u16::try_from(tcp.len()).expect("a segment is short");
    let pseudo = [
        &from.ip().octets()[..],
        &to.ip().octets(),
        &[0, 6],
        &len.to_be_bytes(),
    ]
    .concat();

    let words = pseudo.chunks(2).chain(tcp.chunks(2));
    let mut sum: u32 = words
        .map(|word| u32::from(word[0]) << 8 | word.get(1).map_or(0, |low| u32::from(*low)))
        .sum();
    while sum > 0xFFFF {
        sum = (sum & 0xFFFF) + (sum >> 16);
    }
    !u16::try_from(sum).expect("the carries are added")
}

/// Encodes bytes as hexadecimal digits.
#[must_use]
pub fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Decodes hexadecimal digits; `-` stands for no bytes.
#[must_use]
pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    let text = if text == "-" { "" } else { text };
    if !text.len().is_multiple_of(2) || !text.is_ascii() {
        return None;
    }
    (0..text.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&text[at..at + 2], 16).ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hexadecimal_round_trips() {
        assert_eq!(to_hex(&[0, 0xAB, 16]), "00ab10");
        assert_eq!(from_hex("00ab10"), Some(vec![0, 0xAB, 16]));
        assert_eq!(from_hex("-"), Some(vec![]));
        assert_eq!(from_hex("0"), None);
        assert_eq!(from_hex("zz"), None);
    }

    /// The checksum of a segment that contains its checksum is zero.
    #[test]
    fn segments_have_a_valid_checksum() {
        let from = "10.1.2.3:40000".parse().unwrap();
        let to = "10.1.2.4:80".parse().unwrap();
        let options = [254, 6, 0x5F, 0xA5, 1, 2];

        let numbers = SequenceNumbers {
            sequence: 0x0102_0304,
            ack: 0,
        };
        let tcp = segment(from, to, numbers, SYN, &options, &[]);

        assert_eq!(tcp.len(), 28);
        assert_eq!(tcp[12] >> 4, 7);
        assert_eq!(checksum(from, to, &tcp), 0);
    }
}
