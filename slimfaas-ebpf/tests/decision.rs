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
use slimfaas_ebpf::segment::read_segment;
use slimfaas_ebpf::siphash::SipHasher;
use slimfaas_ebpf::tag::{Tag, TagCheck, TagOption, find, verify};

const CASES: u32 = 1_000_000;
/// Seed of the generator, printed on failure.
const SEED: u64 = 0x5FA5_2026;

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

fn maps(rng: &mut Rng) -> Maps {
    let identity = |rng: &mut Rng| Identity(rng.below(6) as u32);
    let digest = |rng: &mut Rng, a| NameDigest {
        a,
        d: rng.below(3) as u32,
        ..NameDigest::NONE
    };
    let entry = |rng: &mut Rng| IdentityEntry {
        namespace: digest(rng, 0),
        name: digest(rng, 1),
        workload: digest(rng, 2),
        installation: digest(rng, 3),
        flags: IdentityFlags(if rng.one_in(2) {
            0
        } else {
            rng.below(16) as u32
        }),
    };
    let function = identity(rng);
    Maps {
        known: (0..rng.below(6))
            .map(|_| (identity(rng), entry(rng)))
            .collect(),
        rules: (0..4)
            .map(|kind| (digest(rng, kind), RuleFlags(1 << rng.below(5))))
            .collect(),
        port: PortFlags(if rng.one_in(3) {
            rng.below(16) as u32
        } else {
            0
        }),
        is_loopback: rng.one_in(4),
        guard: GuardEntry {
            function,
            namespace: digest(rng, 0),
            flags: GuardFlags(if rng.one_in(5) {
                rng.below(4) as u32
            } else {
                0
            }),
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
            0 => options.push(1),
            1 => options.extend([2, 4, 5, 180]),
            2 => options.extend([4, 2]),
            3..=5 => {
                let isn = if rng.one_in(8) {
                    sequence ^ 1
                } else {
                    sequence
                };
                let tag = Tag::sign(Identity(rng.below(6) as u32), isn, key(rng.below(4)));
                let mut option = tag.encode();
                if rng.one_in(6) {
                    option[rng.below(16) as usize] ^= 1 << rng.below(8);
                }
                options.extend(option);
            }
            6 => options.extend([254, rng.below(20) as u8, 0x5F, 0xA5]),
            _ => (0..rng.below(6)).for_each(|_| options.push(rng.byte())),
        }
    }
    options.truncate(40);
    while !options.len().is_multiple_of(4) {
        options.push(0);
    }
    options
}

fn packet(rng: &mut Rng) -> Vec<u8> {
    let mut packet = Vec::new();
    if rng.one_in(2) {
        let words = if rng.one_in(4) { 5 + rng.below(11) } else { 5 } as usize;
        packet.resize(words * 4, 0);
        packet[0] = 0x40 | words as u8;
        packet[9] = if rng.one_in(10) { 17 } else { 6 };
    } else {
        packet.resize(40, 0);
        packet[0] = 0x60;
        let mut kind_at = 6;
        let extensions = if rng.one_in(3) { rng.below(8) } else { 0 };
        for _ in 0..extensions {
            packet[kind_at] = [0, 43, 44, 51, 60, 59][rng.below(6) as usize];
            let (kind, at, units) = (packet[kind_at], packet.len(), rng.below(3) as usize);
            let len = match kind {
                44 => 8,
                51 => (units + 2) * 4,
                _ => (units + 1) * 8,
            };
            packet.resize(at + len, 0);
            packet[at + 1] = units as u8;
            kind_at = at;
        }
        packet[kind_at] = if rng.one_in(10) { 17 } else { 6 };
    }
    let sequence = rng.next() as u32;
    let options = options(rng, sequence);
    let at = packet.len();
    packet.resize(at + 20, 0);
    packet[at + 4..at + 8].copy_from_slice(&sequence.to_be_bytes());
    packet[at + 12] = ((5 + options.len() / 4) as u8) << 4;
    packet[at + 13] = if rng.one_in(5) { rng.byte() } else { 2 };
    packet.extend(options);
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
    let byte = |at: u32| packet.get(at as usize).copied();
    let word = |at: u32| {
        let bytes = packet.get(at as usize..at as usize + 4)?;
        Some(u32::from_be_bytes(bytes.try_into().expect("four bytes")))
    };
    let Some(segment) = read_segment(byte, word) else {
        return false;
    };
    if !opens_connection(segment.flags) {
        return true;
    }
    let (start, len) = (segment.options_at as usize, segment.options_len as usize);
    let mut room = [0; OPTIONS_ROOM];
    let found = match packet.get(start..start + len) {
        Some(bytes) if len > 0 => {
            room[..len].copy_from_slice(bytes);
            find(&room, len, |next| next)
        }
        _ => TagOption::Nothing,
    };
    let check = verify(found, segment.sequence, &maps.keys);
    let entry = identity_to_look_up(check).and_then(|identity| maps.known.get(&identity));
    let rule = |caller| maps.rules.get(&caller).copied().unwrap_or_default();
    let rules = entry.map_or(RuleFlags(0), |entry| matching_rules(entry, rule));
    decide_guard(
        &SynSender {
            check,
            entry,
            rules,
            is_loopback: maps.is_loopback,
            is_translated: false,
        },
        Some(&maps.guard),
        maps.port,
    )
    .allows()
}

/// Returns whether the packet passes according to the documentation.
fn model_passes(packet: &[u8], maps: &Maps) -> bool {
    let (flags, port) = (maps.guard.flags.0, maps.port.0);
    if port & 8 == 0 && (flags | port) & 1 != 0 {
        return true;
    }
    let Some(tcp) = model_tcp(packet) else {
        return false;
    };
    if tcp[13] & 0b1_0110 != 0b10 {
        return true;
    }
    let header = tcp
        .get(20..usize::from(tcp[12] >> 4) * 4)
        .unwrap_or_default();
    let sequence: [u8; 4] = tcp[4..8].try_into().expect("four bytes");
    let Some(identity) = model_identity(header, sequence, &maps.keys) else {
        return false;
    };
    let workload = maps.known.get(&identity).filter(|_| identity.0 > 1);
    let names = |caller| {
        workload
            .is_some_and(|entry| [entry.namespace, entry.name, entry.installation].contains(caller))
    };
    let has = |bit: u32| {
        maps.rules
            .iter()
            .any(|(caller, rule)| names(caller) && rule.0 & bit != 0)
    };
    let is_own = maps.is_loopback && identity == maps.guard.function;
    if port & 8 != 0 {
        return is_own || has(2);
    }
    let same = workload
        .is_some_and(|entry| entry.namespace.d != 0 && entry.namespace == maps.guard.namespace);
    let is_granted = has(4) || (has(8) && port & 2 != 0) || (flags & 2 == 0 && same);
    let is_trusted = workload.is_some_and(|entry| entry.flags.0 & 4 == 0);
    is_own || identity.0 == 1 || has(1) || (is_granted && is_trusted && !has(16))
}

/// Returns the TCP header and payload.
fn model_tcp(packet: &[u8]) -> Option<&[u8]> {
    let (mut kind, mut rest) = match packet.first()? >> 4 {
        4 => (
            *packet.get(9)?,
            packet.get(usize::from(packet[0] & 15).max(5) * 4..)?,
        ),
        6 => (*packet.get(6)?, packet.get(40..)?),
        _ => return None,
    };
    if packet[0] >> 4 == 4 && packet[0] & 15 < 5 {
        return None;
    }
    let mut extensions = 0;
    while packet[0] >> 4 == 6 && kind != 6 {
        extensions += 1;
        let units = usize::from(*rest.get(1)?);
        let len = match kind {
            0 | 43 | 60 => 8 * units + 8,
            44 => 8,
            51 => 4 * units + 8,
            _ => return None,
        };
        if extensions > 6 {
            return None;
        }
        kind = rest[0];
        rest = rest.get(len..)?;
    }
    (kind == 6 && rest.len() >= 14 && rest[12] >> 4 >= 5).then_some(rest)
}

/// Returns the identity in the first tag, if that tag is valid.
fn model_identity(mut options: &[u8], sequence: [u8; 4], keys: &TagKeys) -> Option<Identity> {
    loop {
        match *options {
            [] | [0, ..] | [_] if options.first() != Some(&1) => return None,
            [1, ..] => options = &options[1..],
            [254, len @ 4..=u8::MAX, 0x5F, 0xA5, ..] => {
                let option: &[u8; 16] = options.get(..16)?.try_into().ok().filter(|_| len == 16)?;
                let signed = |key: Key| {
                    let mut hasher = SipHasher::new(key);
                    hasher.write(&option[4..8]);
                    hasher.write(&sequence);
                    hasher.finish().to_be_bytes() == option[8..]
                };
                let all = [(1, keys.current), (2, keys.next), (4, keys.previous)];
                let is_valid = all
                    .into_iter()
                    .any(|(bit, key)| keys.present & bit != 0 && signed(key));
                let identity = Identity(u32::from_be_bytes(
                    option[4..8].try_into().expect("four bytes"),
                ));
                return (is_valid && identity.0 != 0).then_some(identity);
            }
            [_, len, ..] if len >= 2 => options = options.get(usize::from(len)..)?,
            _ => return None,
        }
    }
}

#[test]
fn decides_like_the_model() {
    let mut rng = Rng(SEED);
    let (mut passed, mut opened) = (0, 0);
    let mut state = maps(&mut rng);
    for case in 0..CASES {
        if case % 16 == 0 {
            state = maps(&mut rng);
        }
        let packet = packet(&mut rng);
        let expected = model_passes(&packet, &state);
        assert_eq!(
            programs_pass(&packet, &state),
            expected,
            "seed {SEED:#x} case {case}: {packet:02x?}"
        );
        passed += u32::from(expected);
        let is_admitted = expected && is_guarded(state.guard.flags, state.port);
        opened += u32::from(
            model_tcp(&packet).is_some_and(|tcp| tcp[13] & 0b1_0110 == 0b10) && is_admitted,
        );
    }
    // Both results must occur often enough.
    assert!(
        opened > CASES / 50 && passed < CASES / 2,
        "{opened} SYNs and {passed} of all passed"
    );
    // `mac` is shared with the model; it is tested against published vectors.
    assert_eq!(
        verify(TagOption::Nothing, 0, &TagKeys::default()),
        TagCheck::Untagged
    );
}
