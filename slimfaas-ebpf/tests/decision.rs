//! Compares the guard's decision with a simple model, for a million malicious and ordinary packets.
//! The functions under test are those that the eBPF programs call.

use std::collections::BTreeMap;

use slimfaas_ebpf::contract::{
    GuardEntry, GuardFlags, Identity, IdentityEntry, IdentityFlags, Key, NameDigest, OPTIONS_ROOM,
    PortFlags, RuleFlags, TagKeys,
};
use slimfaas_ebpf::policy::{
    SynSender, decide_guard, identity_to_look_up, is_guarded, matching_rules, opens_connection,
};
use slimfaas_ebpf::segment::{Segment, read_segment};
use slimfaas_ebpf::siphash::SipHasher;
use slimfaas_ebpf::tag::{Tag, TagCheck, TagOption, find, verify};

const CASES: u32 = 1_000_000;
/// Seed of the generator, printed on failure.
const SEED: u64 = 0x5FA5_2026;

// IP protocol numbers.
const HOP_BY_HOP: u8 = 0;
const TCP: u8 = 6;
const UDP: u8 = 17;
const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
const AUTHENTICATION: u8 = 51;
const NO_NEXT: u8 = 59;
const DESTINATION: u8 = 60;

// TCP flags.
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

// TCP options.
const END: u8 = 0;
const PADDING: u8 = 1;
const MAXIMUM_SEGMENT_SIZE: [u8; 4] = [2, 4, 5, 180];
const SACK_PERMITTED: [u8; 2] = [4, 2];

/// An xorshift64* generator, which yields the same sequence on every platform.
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    fn below(&mut self, end: u64) -> u64 {
        (self.next() >> 11) % end
    }

    fn byte(&mut self) -> u8 {
        (self.next() >> 32) as u8
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    /// Returns a number below `end` in one of `count` cases, and zero otherwise.
    fn sometimes_below(&mut self, count: u64, end: u64) -> u32 {
        if self.one_in(count) {
            self.below(end) as u32
        } else {
            0
        }
    }
}

/// The contents of the eBPF maps.
struct Maps {
    known: BTreeMap<Identity, IdentityEntry>,
    rules: BTreeMap<NameDigest, RuleFlags>,
    port: PortFlags,
    is_loopback: bool,
    guard: GuardEntry,
    keys: TagKeys,
}

fn identity(rng: &mut Rng) -> Identity {
    Identity(rng.below(6) as u32)
}

/// Returns one of three digests. Those of different kinds are never equal.
fn digest(rng: &mut Rng, kind: u32) -> NameDigest {
    NameDigest {
        a: kind,
        d: rng.below(3) as u32,
        ..NameDigest::NONE
    }
}

fn entry(rng: &mut Rng) -> IdentityEntry {
    let mut entry = IdentityEntry {
        namespace: digest(rng, 0),
        name: digest(rng, 1),
        workload: digest(rng, 2),
        installation: digest(rng, 3),
        flags: IdentityFlags(0),
    };
    if !rng.one_in(2) {
        entry.flags = IdentityFlags(rng.below(16) as u32);
    }
    entry
}

/// Generates maps from few distinct values, so that callers and rules often match.
fn maps(rng: &mut Rng) -> Maps {
    let function = identity(rng);
    let known = (0..rng.below(6))
        .map(|_| (identity(rng), entry(rng)))
        .collect();
    let rules = (0..4)
        .map(|kind| (digest(rng, kind), RuleFlags(1 << rng.below(5))))
        .collect();

    Maps {
        known,
        rules,
        port: PortFlags(rng.sometimes_below(3, 16)),
        is_loopback: rng.one_in(4),
        guard: GuardEntry {
            function,
            namespace: digest(rng, 0),
            flags: GuardFlags(rng.sometimes_below(5, 4)),
        },
        keys: TagKeys {
            current: key(0),
            next: key(1),
            previous: key(2),
            present: (rng.below(8) | rng.below(8)) as u32,
            generation: 0,
        },
    }
}

fn key(number: u64) -> Key {
    Key {
        k0: number,
        k1: !number,
    }
}

/// Generates TCP options: ordinary ones, valid and forged tags, and random bytes.
fn options(rng: &mut Rng, sequence: u32) -> Vec<u8> {
    let mut options = Vec::new();
    for _ in 0..rng.below(5) {
        match rng.below(8) {
            0 => options.push(PADDING),
            1 => options.extend(MAXIMUM_SEGMENT_SIZE),
            2 => options.extend(SACK_PERMITTED),
            3..=5 => options.extend(tag_option(rng, sequence)),
            // The start of a tag, with a random length.
            6 => options.extend([254, rng.below(20) as u8, 0x5F, 0xA5]),
            _ => options.extend((0..rng.below(6)).map(|_| rng.byte())),
        }
    }

    options.truncate(40);
    options.resize(options.len().next_multiple_of(4), END);
    options
}

/// Generates a tag, sometimes with a wrong sequence number, an unknown key or a flipped bit.
fn tag_option(rng: &mut Rng, sequence: u32) -> [u8; 16] {
    let isn = sequence ^ u32::from(rng.one_in(8));
    let mut option = Tag::sign(identity(rng), isn, key(rng.below(4))).encode();
    if rng.one_in(6) {
        option[rng.below(16) as usize] ^= 1 << rng.below(8);
    }
    option
}

fn protocol(rng: &mut Rng) -> u8 {
    if rng.one_in(10) { UDP } else { TCP }
}

fn ipv4_header(rng: &mut Rng) -> Vec<u8> {
    let words = 5 + rng.sometimes_below(4, 11) as usize;
    let mut header = vec![0; words * 4];
    header[0] = 0x40 | words as u8;
    header[9] = protocol(rng);
    header
}

const EXTENSIONS: [u8; 6] = [
    HOP_BY_HOP,
    ROUTING,
    FRAGMENT,
    AUTHENTICATION,
    DESTINATION,
    NO_NEXT,
];

fn ipv6_headers(rng: &mut Rng) -> Vec<u8> {
    let mut headers = vec![0; 40];
    headers[0] = 0x60;

    let mut next_header_at = 6;
    for _ in 0..rng.sometimes_below(3, 8) {
        let kind = EXTENSIONS[rng.below(6) as usize];
        let units = rng.below(3) as usize;
        let len = match kind {
            FRAGMENT => 8,
            AUTHENTICATION => (units + 2) * 4,
            _ => (units + 1) * 8,
        };

        headers[next_header_at] = kind;
        next_header_at = headers.len();
        headers.resize(next_header_at + len, 0);
        headers[next_header_at + 1] = units as u8;
    }

    headers[next_header_at] = protocol(rng);
    headers
}

fn tcp_header(rng: &mut Rng) -> Vec<u8> {
    let sequence = rng.next() as u32;
    let options = options(rng, sequence);

    let mut header = vec![0; 20];
    header[4..8].copy_from_slice(&sequence.to_be_bytes());
    header[12] = ((5 + options.len() / 4) as u8) << 4;
    header[13] = if rng.one_in(5) { rng.byte() } else { SYN };
    header.extend(options);
    header
}

/// Generates a packet, which is sometimes truncated or corrupt.
fn packet(rng: &mut Rng) -> Vec<u8> {
    let mut packet = if rng.one_in(2) {
        ipv4_header(rng)
    } else {
        ipv6_headers(rng)
    };
    packet.extend(tcp_header(rng));

    match rng.below(20) {
        0 => packet.truncate(rng.below(packet.len() as u64 + 1) as usize),
        1 => {
            let at = rng.below(packet.len() as u64) as usize;
            packet[at] = rng.byte();
        }
        _ => {}
    }
    packet
}

/// Returns whether the packet passes, using the same steps as the eBPF guard program. Segments
/// other than SYNs are taken to belong to an admitted connection.
fn programs_pass(packet: &[u8], maps: &Maps) -> bool {
    if !is_guarded(maps.guard.flags, maps.port) {
        return true;
    }
    let Some(segment) = segment_of(packet) else {
        return false;
    };
    if !opens_connection(segment.flags) {
        return true;
    }

    let check = verify(find_tag(packet, segment), segment.sequence, &maps.keys);
    let entry = identity_to_look_up(check).and_then(|identity| maps.known.get(&identity));
    let rules = entry.map_or(RuleFlags(0), |entry| rules_of(entry, maps));
    let sender = SynSender {
        check,
        entry,
        rules,
        is_loopback: maps.is_loopback,
        is_translated: false,
    };

    decide_guard(&sender, Some(&maps.guard), maps.port).allows()
}

fn segment_of(packet: &[u8]) -> Option<Segment> {
    read_segment(
        |at| packet.get(at as usize).copied(),
        |at| {
            let bytes = packet.get(at as usize..)?.first_chunk()?;
            Some(u32::from_be_bytes(*bytes))
        },
    )
}

fn find_tag(packet: &[u8], segment: Segment) -> TagOption {
    let start = segment.options_at as usize;
    let len = segment.options_len as usize;

    match packet.get(start..start + len) {
        Some(bytes) if len > 0 => {
            let mut buffer = [0; OPTIONS_ROOM];
            buffer[..len].copy_from_slice(bytes);
            find(&buffer, len, |next| next)
        }
        _ => TagOption::Nothing,
    }
}

fn rules_of(entry: &IdentityEntry, maps: &Maps) -> RuleFlags {
    matching_rules(entry, |caller| {
        maps.rules.get(&caller).copied().unwrap_or_default()
    })
}

/// The bits of the maps' flags. The model has its own copy, so that it notices a changed format.
mod bit {
    pub(crate) const OPEN: u32 = 1;
    pub(crate) const GUARD_GATEWAYS_ONLY: u32 = 2;
    pub(crate) const PORT_SCRAPE: u32 = 2;
    pub(crate) const PORT_PEER: u32 = 8;
    pub(crate) const IDENTITY_UNTRUSTED: u32 = 4;
    pub(crate) const RULE_GATEWAY: u32 = 1;
    pub(crate) const RULE_PEER: u32 = 2;
    pub(crate) const RULE_ALLOWED: u32 = 4;
    pub(crate) const RULE_MONITOR: u32 = 8;
    pub(crate) const RULE_EXCLUDED: u32 = 16;
}

/// Returns whether the packet passes according to the documentation.
fn model_passes(packet: &[u8], maps: &Maps) -> bool {
    let is_peer_port = maps.port.0 & bit::PORT_PEER != 0;
    let is_open = (maps.guard.flags.0 | maps.port.0) & bit::OPEN != 0;
    if is_open && !is_peer_port {
        return true;
    }

    let Some(tcp) = model_tcp(packet) else {
        return false;
    };
    if !is_syn(tcp) {
        return true;
    }

    let options = tcp.get(20..tcp_header_len(tcp)).unwrap_or_default();
    let sequence = &tcp[4..8];
    model_identity(options, sequence, &maps.keys).is_some_and(|caller| model_admits(caller, maps))
}

/// Returns whether a caller with a valid tag may connect to a guarded port.
fn model_admits(caller: Identity, maps: &Maps) -> bool {
    let is_peer_port = maps.port.0 & bit::PORT_PEER != 0;
    if maps.is_loopback && caller == maps.guard.function {
        return true;
    }
    if caller == Identity::NODE {
        return !is_peer_port;
    }
    let Some(workload) = maps.known.get(&caller) else {
        return false;
    };

    let rules = model_rules(workload, maps);
    if is_peer_port {
        return rules & bit::RULE_PEER != 0;
    }
    if rules & bit::RULE_GATEWAY != 0 {
        return true;
    }
    if workload.flags.0 & bit::IDENTITY_UNTRUSTED != 0 || rules & bit::RULE_EXCLUDED != 0 {
        return false;
    }

    let is_allowed = rules & bit::RULE_ALLOWED != 0;
    let is_scrape = rules & bit::RULE_MONITOR != 0 && maps.port.0 & bit::PORT_SCRAPE != 0;
    let is_neighbour = workload.namespace.d != 0 && workload.namespace == maps.guard.namespace;
    let admits_neighbours = maps.guard.flags.0 & bit::GUARD_GATEWAYS_ONLY == 0;
    is_allowed || is_scrape || (is_neighbour && admits_neighbours)
}

fn model_rules(workload: &IdentityEntry, maps: &Maps) -> u32 {
    let names = [workload.namespace, workload.name, workload.installation];
    maps.rules
        .iter()
        .filter(|(caller, _)| names.contains(caller))
        .fold(0, |bits, (_, rule)| bits | rule.0)
}

fn is_syn(tcp: &[u8]) -> bool {
    tcp[13] & (SYN | RST | ACK) == SYN
}

fn tcp_header_len(tcp: &[u8]) -> usize {
    usize::from(tcp[12] >> 4) * 4
}

/// Returns the TCP header and payload.
fn model_tcp(packet: &[u8]) -> Option<&[u8]> {
    let tcp = match packet.first()? >> 4 {
        4 => model_after_ipv4(packet)?,
        6 => model_after_ipv6(packet)?,
        _ => return None,
    };

    let has_flags = tcp.len() >= 14;
    (has_flags && tcp_header_len(tcp) >= 20).then_some(tcp)
}

fn model_after_ipv4(packet: &[u8]) -> Option<&[u8]> {
    let words = usize::from(packet[0] & 15);
    if words < 5 || *packet.get(9)? != TCP {
        return None;
    }
    packet.get(words * 4..)
}

fn model_after_ipv6(packet: &[u8]) -> Option<&[u8]> {
    let mut kind = *packet.get(6)?;
    let mut rest = packet.get(40..)?;
    let mut extensions = 0;

    while kind != TCP {
        let units = usize::from(*rest.get(1)?);
        let len = match kind {
            HOP_BY_HOP | ROUTING | DESTINATION => 8 * units + 8,
            FRAGMENT => 8,
            AUTHENTICATION => 4 * units + 8,
            _ => return None,
        };
        kind = rest[0];
        rest = rest.get(len..)?;
        extensions += 1;
    }
    (extensions <= 6).then_some(rest)
}

/// Returns the identity in the first tag, if that tag is valid.
fn model_identity(options: &[u8], sequence: &[u8], keys: &TagKeys) -> Option<Identity> {
    let option = model_first_tag(options)?;
    let (stated, mac) = option[4..].split_first_chunk::<4>()?;

    let slots = [(1, keys.current), (2, keys.next), (4, keys.previous)];
    let is_signed = slots.into_iter().any(|(bit, key)| {
        let mut hasher = SipHasher::new(key);
        hasher.write(stated);
        hasher.write(sequence);
        keys.present & bit != 0 && hasher.finish().to_be_bytes() == mac
    });

    let identity = Identity(u32::from_be_bytes(*stated));
    (is_signed && identity != Identity::NONE).then_some(identity)
}

fn model_first_tag(mut options: &[u8]) -> Option<&[u8]> {
    loop {
        match *options {
            [END, ..] => return None,
            [PADDING, ..] => options = &options[1..],
            [254, 16, 0x5F, 0xA5, ..] => return options.get(..16),
            [254, 4..=u8::MAX, 0x5F, 0xA5, ..] => return None,
            [_, len, ..] if len >= 2 => options = options.get(usize::from(len)..)?,
            _ => return None,
        }
    }
}

#[test]
fn decides_like_the_model() {
    let mut rng = Rng(SEED);
    let mut state = maps(&mut rng);
    let mut passed = 0;
    let mut admitted_syns = 0;

    for case in 0..CASES {
        if case % 16 == 0 {
            state = maps(&mut rng);
        }
        let packet = packet(&mut rng);

        let passes = model_passes(&packet, &state);
        assert_eq!(
            programs_pass(&packet, &state),
            passes,
            "seed {SEED:#x} case {case}: {packet:02x?}"
        );

        if passes {
            passed += 1;
            if is_guarded(state.guard.flags, state.port) && model_tcp(&packet).is_some_and(is_syn) {
                admitted_syns += 1;
            }
        }
    }

    // Both results must occur often enough.
    assert!(admitted_syns > CASES / 50, "{admitted_syns} SYNs passed");
    assert!(passed < CASES / 2, "{passed} packets passed");
    // `mac` is shared with the model; it is tested against published vectors.
    assert_eq!(
        verify(TagOption::Nothing, 0, &TagKeys::default()),
        TagCheck::Untagged
    );
}
