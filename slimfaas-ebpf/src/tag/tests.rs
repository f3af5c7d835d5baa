//! Tests of signing, finding and verifying tags.

extern crate std;

use std::vec::Vec;

use proptest::prelude::*;

use super::*;

const KEY: Key = Key::from_secret([0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15]);
const NEXT: Key = Key {
    k0: 0x1111,
    k1: 0x2222,
};
const PREVIOUS: Key = Key {
    k0: 0x3333,
    k1: 0x4444,
};
const UNKNOWN: Key = Key {
    k0: 0x5555,
    k1: 0x6666,
};

fn keys(present: u32) -> TagKeys {
    TagKeys {
        current: KEY,
        next: NEXT,
        previous: PREVIOUS,
        present,
        generation: 1,
    }
}

/// Returns the padded options and their unpadded length.
fn header(options: &[&[u8]]) -> ([u8; OPTIONS_ROOM], usize) {
    let joined: Vec<u8> = options.concat();
    let mut bytes = [0; OPTIONS_ROOM];
    bytes[..joined.len()].copy_from_slice(&joined);
    (bytes, joined.len())
}

/// The signed bytes are 0, 1, …, 7, whose hash is a published vector.
#[test]
fn mac_matches_the_published_vector() {
    let identity = Identity(0x0001_0203);
    let isn = 0x0405_0607;
    let keys = keys(TagKeys::HAS_CURRENT);
    let option = [
        254, 16, 0x5F, 0xA5, 0, 1, 2, 3, 0x93, 0xF5, 0xF5, 0x79, 0x9A, 0x93, 0x24, 0x62,
    ];

    let tag = Tag::sign(identity, isn, KEY);

    assert_eq!(tag.mac, 0x93f5_f579_9a93_2462);
    assert_eq!(tag.encode(), option);
    assert_eq!(Tag::decode(&option), Some(tag));
    assert_eq!(option_for(identity, isn, &keys), Some(option));
    assert_eq!(
        verify(TagOption::Option(option), isn, &keys),
        TagCheck::Valid(identity)
    );
}

#[test]
fn signs_only_with_identity_and_current_key() {
    assert_eq!(option_for(Identity::NONE, 1, &keys(7)), None);
    assert_eq!(
        option_for(
            Identity(9),
            1,
            &keys(TagKeys::HAS_NEXT | TagKeys::HAS_PREVIOUS)
        ),
        None
    );
    assert!(option_for(Identity::NODE, 1, &keys(TagKeys::HAS_CURRENT)).is_some());
}

#[test]
fn does_not_decode_other_options() {
    let good = Tag::sign(Identity(5), 6, KEY).encode();
    for (at, value) in [(0, 253), (1, 15), (1, 17), (2, 0x5E), (3, 0xA4)] {
        let mut option = good;
        option[at] = value;
        assert_eq!(Tag::decode(&option), None, "byte {at} = {value}");
        assert_eq!(
            verify(TagOption::Option(option), 6, &keys(7)),
            TagCheck::Forged(Identity::NONE)
        );
    }
}

#[test]
fn identity_none_is_forged_even_with_a_valid_key() {
    let option = Tag::sign(Identity::NONE, 6, KEY).encode();
    assert_eq!(
        verify(TagOption::Option(option), 6, &keys(7)),
        TagCheck::Forged(Identity::NONE)
    );
}

#[track_caller]
fn check_key(signed_with: Key, present: u32, expected: Option<KeySlot>) {
    let tag = Tag::sign(Identity(77), 1234, signed_with);
    assert_eq!(
        matching_key(tag, 1234, &keys(present)),
        expected,
        "present {present:#b}"
    );

    let outcome = match expected {
        Some(_) => TagCheck::Valid(Identity(77)),
        None => TagCheck::Forged(Identity(77)),
    };
    assert_eq!(
        verify(TagOption::Option(tag.encode()), 1234, &keys(present)),
        outcome,
        "present {present:#b}"
    );
}

#[test]
fn accepts_exactly_the_present_keys() {
    let slots = [
        (KEY, TagKeys::HAS_CURRENT, KeySlot::Current),
        (NEXT, TagKeys::HAS_NEXT, KeySlot::Next),
        (PREVIOUS, TagKeys::HAS_PREVIOUS, KeySlot::Previous),
    ];

    for present in 0..8 {
        for (key, bit, slot) in slots {
            let is_present = present & bit != 0;
            check_key(key, present, is_present.then_some(slot));
        }
        check_key(UNKNOWN, present, None);
    }
}

/// Tags are accepted between nodes that have already rotated their keys and nodes that have not.
#[test]
fn rotation_has_no_gap() {
    let before = TagKeys {
        current: KEY,
        next: NEXT,
        previous: UNKNOWN,
        present: 7,
        generation: 1,
    };
    let after = TagKeys {
        current: NEXT,
        next: UNKNOWN,
        previous: KEY,
        present: 7,
        generation: 2,
    };

    for (sender, receiver) in [
        (before, after),
        (after, before),
        (before, before),
        (after, after),
    ] {
        let option = option_for(Identity(3), 9, &sender).expect("there is a current key");
        assert_eq!(
            verify(TagOption::Option(option), 9, &receiver),
            TagCheck::Valid(Identity(3))
        );
    }
}

#[test]
fn zeroed_keys_verify_nothing() {
    let option = Tag::sign(Identity(3), 9, Key::default()).encode();
    assert_eq!(
        verify(TagOption::Option(option), 9, &TagKeys::default()),
        TagCheck::Forged(Identity(3))
    );
}

#[test]
fn finds_the_option_among_others() {
    fn check(options: &[&[u8]], expected: TagOption) {
        let (bytes, length) = header(options);
        assert_eq!(find(&bytes, length, |next| next), expected, "{options:?}");
    }

    let ours = Tag::sign(Identity(5), 6, KEY).encode();
    let other_ours = Tag::sign(Identity(8), 6, KEY).encode();
    // The options of a SYN from Linux: MSS, SACK permitted, timestamps, padding, window scale.
    let linux: &[u8] = &[
        2, 4, 5, 180, 4, 2, 8, 10, 1, 2, 3, 4, 0, 0, 0, 0, 1, 3, 3, 7,
    ];
    let mptcp: &[u8] = &[30, 4, 1, 1];
    let other_experiment: &[u8] = &[254, 6, 0xF9, 0x89, 0, 0];

    check(&[], TagOption::Nothing);
    check(&[linux], TagOption::Nothing);
    check(&[&ours], TagOption::Option(ours));
    check(&[linux, &ours], TagOption::Option(ours));
    check(&[linux, mptcp, &ours], TagOption::Option(ours));
    check(&[other_experiment, &ours], TagOption::Option(ours));
    check(&[&[1, 1, 1, 1], linux, &ours], TagOption::Option(ours));
    check(&[&ours, &other_ours], TagOption::Option(ours));

    // Nothing follows the end of the list or an invalid length.
    check(&[&[0], &ours], TagOption::Nothing);
    check(&[&[2, 0], &ours], TagOption::Nothing);
    check(&[&[2, 1], &ours], TagOption::Nothing);
    check(&[&[2, 255], &ours], TagOption::Nothing);
    check(&[&[2]], TagOption::Nothing);

    // The right identifier with a wrong length.
    check(&[&[254, 4, 0x5F, 0xA5], linux], TagOption::Malformed);
    check(&[&[254, 15], &ours[2..], &[0]], TagOption::Malformed);
    check(&[&[254, 17], &ours[2..], &[0]], TagOption::Malformed);
    check(&[linux, &ours[..15]], TagOption::Malformed);

    // The option is too short to include the identifier, although the next bytes match it.
    check(&[&[254, 2, 0x5F, 0xA5]], TagOption::Nothing);
}

#[test]
fn ignores_bytes_past_the_length() {
    let ours = Tag::sign(Identity(5), 6, KEY).encode();
    let (bytes, length) = header(&[&ours]);
    assert_eq!(find(&bytes, length - 1, |next| next), TagOption::Malformed);
    assert_eq!(find(&bytes, 3, |next| next), TagOption::Nothing);
    assert_eq!(find(&bytes, 0, |next| next), TagOption::Nothing);
    assert_eq!(
        find(&bytes, usize::MAX, |next| next),
        TagOption::Option(ours)
    );
}

#[test]
fn check_round_trips_through_socket_storage() {
    for check in [
        TagCheck::Untagged,
        TagCheck::Valid(Identity(7)),
        TagCheck::Forged(Identity(8)),
    ] {
        assert_eq!(TagCheck::load(check.store()), check);
    }
    assert_eq!(TagCheck::load(SocketTag::default()), TagCheck::Untagged);
    assert_eq!(
        TagCheck::load(SocketTag {
            identity: Identity(9),
            check: 3
        }),
        TagCheck::Forged(Identity(9))
    );
}

#[test]
fn only_the_identity_of_a_sockets_own_process_is_signed() {
    let web = Identity(7);
    let connecting = SocketTag::of_process(web);
    let accepted = TagCheck::Valid(web).store();
    let anonymous = SocketTag::of_process(Identity::NONE);

    assert_eq!(connecting.identity_to_sign(), Some(web));
    assert_eq!(accepted.identity_to_sign(), None);
    assert_eq!(anonymous.identity_to_sign(), None);

    assert_eq!(connecting.caller(), TagCheck::Valid(web));
    assert_eq!(accepted.caller(), TagCheck::Valid(web));
}

fn any_key() -> impl Strategy<Value = Key> {
    any::<(u64, u64)>().prop_map(|(k0, k1)| Key { k0, k1 })
}

proptest! {
    #[test]
    fn encoded_tags_round_trip(identity: u32, mac: u64) {
        let tag = Tag { identity: Identity(identity), mac };
        prop_assert_eq!(Tag::decode(&tag.encode()), Some(tag));
    }

    #[test]
    fn decoded_options_round_trip(bytes: [u8; 12]) {
        let mut option = [254, 16, 0x5F, 0xA5, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        option[4..].copy_from_slice(&bytes);
        prop_assert_eq!(Tag::decode(&option).map(Tag::encode), Some(option));
    }

    #[test]
    fn signed_tags_are_valid(identity in 1..u32::MAX, isn: u32, current in any_key()) {
        let keys = TagKeys { current, present: TagKeys::HAS_CURRENT, ..TagKeys::default() };
        let option = option_for(Identity(identity), isn, &keys).expect("there is a current key");
        let outcome = verify(TagOption::Option(option), isn, &keys);
        prop_assert_eq!(outcome, TagCheck::Valid(Identity(identity)));
    }

    #[test]
    fn any_flipped_bit_invalidates(
        identity in 1..u32::MAX,
        isn: u32,
        current in any_key(),
        bit in 0..128_usize,
    ) {
        let keys = TagKeys { current, present: TagKeys::HAS_CURRENT, ..TagKeys::default() };
        let mut option = Tag::sign(Identity(identity), isn, current).encode();
        option[bit / 8] ^= 1 << (bit % 8);
        let outcome = verify(TagOption::Option(option), isn, &keys);
        prop_assert!(matches!(outcome, TagCheck::Forged(_)), "{:?}", outcome);
    }

    #[test]
    fn other_sequence_numbers_are_invalid(
        identity in 1..u32::MAX,
        isn: u32,
        other: u32,
        current in any_key(),
    ) {
        prop_assume!(isn != other);
        let keys = TagKeys { current, present: TagKeys::HAS_CURRENT, ..TagKeys::default() };
        let option = Tag::sign(Identity(identity), isn, current).encode();
        let outcome = verify(TagOption::Option(option), other, &keys);
        prop_assert_eq!(outcome, TagCheck::Forged(Identity(identity)));
    }

    #[test]
    fn no_other_key_is_valid(
        identity in 1..u32::MAX,
        isn: u32,
        current in any_key(),
        other in any_key(),
    ) {
        prop_assume!(current != other);
        let keys = TagKeys { current, present: TagKeys::HAS_CURRENT, ..TagKeys::default() };
        let option = Tag::sign(Identity(identity), isn, other).encode();
        let outcome = verify(TagOption::Option(option), isn, &keys);
        prop_assert_eq!(outcome, TagCheck::Forged(Identity(identity)));
    }

    /// The search terminates on any input, and finds only decodable options.
    #[test]
    fn searches_any_header(
        bytes in prop::collection::vec(any::<u8>(), OPTIONS_ROOM),
        length in 0..60_usize,
    ) {
        let bytes = bytes.try_into().expect("the strategy generates this length");
        if let TagOption::Option(option) = find(&bytes, length, |next| next) {
            prop_assert!(Tag::decode(&option).is_some());
        }
    }
}

#[test]
fn a_nodes_tag_shows_whether_its_destination_was_translated() {
    let pod = u32::from_ne_bytes([10, 244, 0, 10]);
    let service = u32::from_ne_bytes([10, 96, 0, 10]);

    assert_eq!(from_wire(on_wire(Identity::NODE, service)), Identity::NODE);
    assert!(is_translated(on_wire(Identity::NODE, service), pod));
    assert!(!is_translated(on_wire(Identity::NODE, pod), pod));
    assert!(!is_translated(Identity::NODE, pod));

    let workload = Identity(7);
    assert_eq!(on_wire(workload, service), workload);
    assert_eq!(from_wire(workload), workload);
    assert!(!is_translated(workload, pod));
}
