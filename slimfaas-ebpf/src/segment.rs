//! Finds the TCP header of a packet. Packets with unknown headers in front of it are rejected, so
//! that they cannot bypass the guard.

// IP protocol numbers.
const HOP_BY_HOP_OPTIONS: u8 = 0;
const TCP: u8 = 6;
const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
const AUTHENTICATION: u8 = 51;
const DESTINATION_OPTIONS: u8 = 60;

// Offsets of fields in their headers.
const IPV4_PROTOCOL_AT: u32 = 9;
const IPV6_NEXT_HEADER_AT: u32 = 6;
const TCP_SEQUENCE_AT: u32 = 4;
const TCP_DATA_OFFSET_AT: u32 = 12;
const TCP_FLAGS_AT: u32 = 13;

const IPV4_HEADER: u32 = 20;
/// Length of a TCP header without options, in bytes.
const TCP_HEADER: u32 = 20;
const IPV6_HEADER: u32 = 40;
/// The extension headers that may precede TCP, each once: hop-by-hop options, routing, fragment,
/// authentication, and destination options in two places (RFC 8200, section 4.1).
const IPV6_EXTENSIONS_MAX: usize = 6;

/// The parts of a TCP header that the guard needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    /// Sequence number, in host byte order.
    pub sequence: u32,
    /// TCP control bits, such as SYN and ACK.
    pub flags: u8,
    /// The offset of the options in the packet.
    pub options_at: u32,
    /// Length of the options in bytes, at most 40.
    pub options_len: u32,
}

impl Segment {
    /// The offset of the TCP header in the packet. Its first word is both ports.
    #[inline(always)]
    pub const fn starts_at(self) -> u32 {
        self.options_at - TCP_HEADER
    }

    /// Whether a packet of this length has data after the header.
    #[inline(always)]
    pub const fn has_data(self, packet_len: u32) -> bool {
        packet_len > self.options_at + self.options_len
    }
}

/// The offsets of a segment's data in its packet and in its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentData {
    /// Both ports, as they are in the header.
    pub ports: u32,
    /// Sequence number of the first byte.
    pub sequence: u32,
    /// Sequence number of the next byte that the sender expects.
    pub acknowledged: u32,
    /// TCP control bits, such as FIN and RST.
    pub flags: u8,
    /// Offset of the first byte in the packet.
    pub at: u32,
    /// Number of bytes.
    pub len: u32,
}

impl SegmentData {
    /// Decodes the first four words of a TCP header at the offset `at` of a packet.
    #[inline(always)]
    pub fn new(header: [u32; 4], at: u32, packet_len: u32) -> Self {
        let [ports, sequence, acknowledged, control] = header;
        let [data_offset, flags, ..] = control.to_ne_bytes();
        let at = at + u32::from(data_offset >> 4) * 4;
        Self {
            ports,
            sequence: u32::from_be(sequence),
            acknowledged: u32::from_be(acknowledged),
            flags,
            at,
            len: packet_len.saturating_sub(at),
        }
    }

    /// Returns the sequence number that follows the data.
    #[inline(always)]
    pub const fn end(self) -> u32 {
        self.sequence.wrapping_add(self.len)
    }

    /// Returns the part from the sequence number `next` on, or `None` if all data is older.
    #[inline(always)]
    pub fn since(self, next: u32) -> Option<Self> {
        let repeated = next.wrapping_sub(self.sequence).cast_signed();
        let repeated = repeated.max(0).cast_unsigned();
        if repeated >= self.len {
            return None;
        }

        Some(Self {
            sequence: self.sequence.wrapping_add(repeated),
            at: self.at + repeated,
            len: self.len - repeated,
            ..self
        })
    }
}

/// Reads the TCP header of an IP packet. `byte` and `word` read at an offset from the start of the
/// packet, words in the host's order, and return `None` past its end.
///
/// `None`: the packet is not TCP, or its headers are unknown.
#[inline(always)]
pub fn read_segment(
    byte: impl Fn(u32) -> Option<u8>,
    word: impl Fn(u32) -> Option<u32>,
) -> Option<Segment> {
    let at = find_tcp_header(&byte)?;
    let sequence = word(at + TCP_SEQUENCE_AT)?;
    // The upper four bits count words of four bytes.
    let header_len = u32::from(byte(at + TCP_DATA_OFFSET_AT)? >> 4) * 4;
    if header_len < TCP_HEADER {
        return None;
    }

    let options_len = header_len - TCP_HEADER;
    Some(Segment {
        sequence,
        flags: byte(at + TCP_FLAGS_AT)?,
        options_at: at + TCP_HEADER,
        options_len,
    })
}

/// Returns whether a packet that starts with these words has IPv4 without options, and then TCP.
#[inline(always)]
pub const fn is_plain_ipv4(header: [u32; 5]) -> bool {
    header[0].to_ne_bytes()[0] == 0x45 && header[2].to_ne_bytes()[1] == TCP
}

/// Returns the offset of the TCP header; see [`read_segment`].
#[inline(always)]
pub fn find_tcp_header(byte: &impl Fn(u32) -> Option<u8>) -> Option<u32> {
    // Both IP headers begin with the version, in four bits.
    let first = byte(0)?;
    match first >> 4 {
        4 => tcp_after_ipv4(first, byte),
        6 => tcp_after_ipv6(byte),
        _ => None,
    }
}

#[inline(always)]
fn tcp_after_ipv4(first: u8, byte: &impl Fn(u32) -> Option<u8>) -> Option<u32> {
    let header_len = u32::from(first & 0x0F) * 4;
    if header_len < IPV4_HEADER || byte(IPV4_PROTOCOL_AT)? != TCP {
        return None;
    }
    Some(header_len)
}

#[inline(always)]
fn tcp_after_ipv6(byte: &impl Fn(u32) -> Option<u8>) -> Option<u32> {
    let mut kind = byte(IPV6_NEXT_HEADER_AT)?;
    let mut at = IPV6_HEADER;
    for _ in 0..IPV6_EXTENSIONS_MAX {
        if kind == TCP {
            return Some(at);
        }

        let units = u32::from(byte(at + 1)?);
        let len = match kind {
            // Units of 8 bytes, without the first.
            HOP_BY_HOP_OPTIONS | ROUTING | DESTINATION_OPTIONS => (units + 1) * 8,
            FRAGMENT => 8,
            // Units of 4 bytes, without the first two.
            AUTHENTICATION => (units + 2) * 4,
            _ => return None,
        };
        kind = byte(at)?;
        at += len;
    }

    if kind == TCP { Some(at) } else { None }
}

#[cfg(test)]
mod tests {
    extern crate std;

    use std::vec;
    use std::vec::Vec;

    use proptest::prelude::*;

    use super::*;

    fn read(packet: &[u8]) -> Option<Segment> {
        read_segment(
            |at| packet.get(at as usize).copied(),
            |at| {
                let bytes = packet.get(at as usize..)?.first_chunk()?;
                Some(u32::from_be_bytes(*bytes))
            },
        )
    }

    /// Returns an IPv6 extension header of `len` bytes, whose length field is `units`.
    fn extension(next: u8, units: u8, len: usize) -> Vec<u8> {
        let mut header = vec![0; len];
        header[0] = next;
        header[1] = units;
        header
    }

    fn ipv4(header_words: u8, protocol: u8) -> Vec<u8> {
        let mut header = vec![0; usize::from(header_words) * 4];
        header[0] = 0x40 | header_words;
        header[9] = protocol;
        header
    }

    fn ipv6(next: u8) -> Vec<u8> {
        let mut header = vec![0; 40];
        header[0] = 0x60;
        header[6] = next;
        header
    }

    fn tcp(options: u8, flags: u8) -> Vec<u8> {
        let mut header = vec![0; 20 + usize::from(options)];
        header[4..8].copy_from_slice(&[1, 2, 3, 4]);
        header[12] = (5 + options / 4) << 4;
        header[13] = flags;
        header
    }

    #[track_caller]
    fn check(parts: &[&[u8]], expected: Option<(u32, u32)>) {
        let expected = expected.map(|(options_at, options_len)| Segment {
            sequence: 0x0102_0304,
            flags: 2,
            options_at,
            options_len,
        });
        assert_eq!(read(&parts.concat()), expected);
    }

    #[test]
    fn finds_the_header() {
        check(&[&ipv4(5, 6), &tcp(0, 2)], Some((40, 0)));
        check(&[&ipv4(5, 6), &tcp(40, 2)], Some((40, 40)));
        check(&[&ipv4(15, 6), &tcp(20, 2)], Some((80, 20)));
        check(&[&ipv6(6), &tcp(16, 2)], Some((60, 16)));
    }

    #[test]
    fn data_follows_the_options() {
        let segment = read(&[ipv4(6, 6), tcp(8, 2)].concat()).expect("a segment");
        assert_eq!(segment.starts_at(), 24);
        assert!(!segment.has_data(52));
        assert!(segment.has_data(53));
    }

    #[test]
    fn skips_extension_headers() {
        check(
            &[&ipv6(0), &extension(6, 0, 8), &tcp(16, 2)],
            Some((68, 16)),
        );
        check(
            &[
                &ipv6(0),
                &extension(60, 0, 8),
                &extension(43, 1, 16),
                &extension(44, 0, 8),
                &extension(51, 9, 8),
                &extension(60, 4, 24),
                &extension(6, 0, 8),
                &tcp(16, 2),
            ],
            Some((40 + 8 + 16 + 8 + 8 + 24 + 8 + 20, 16)),
        );

        // One more than allowed.
        let many: Vec<u8> = [60, 60, 60, 60, 60, 60, 6]
            .iter()
            .flat_map(|next| extension(*next, 0, 8))
            .collect();
        check(&[&ipv6(60), &many, &tcp(16, 2)], None);
    }

    #[test]
    fn rejects_other_protocols_and_truncated_packets() {
        check(&[&ipv4(5, 17), &tcp(0, 2)], None);
        check(&[&ipv4(4, 6), &tcp(0, 2)], None);
        check(&[&ipv6(17), &tcp(0, 2)], None);
        check(&[&ipv6(59)], None);
        check(&[&[0x50; 60]], None);
        check(&[&[]], None);
        check(&[&ipv4(5, 6), &tcp(0, 2)[..13]], None);

        let mut short = tcp(0, 2);
        short[12] = 4 << 4;
        check(&[&ipv4(5, 6), &short], None);
    }

    proptest! {
        #[test]
        fn reads_any_packet_without_panic(packet in prop::collection::vec(any::<u8>(), 0..120)) {
            if let Some(segment) = read(&packet) {
                prop_assert!(segment.options_len <= 40);
                prop_assert!(segment.options_at >= 40);
            }
        }
    }
}
