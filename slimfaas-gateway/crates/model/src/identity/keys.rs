//! Parses the secrets of workload identity: the identity salt and the keys that sign tags.

use slimfaas_ebpf::contract::{Key, TagKeys};

/// Hexadecimal digits in a 16-byte key, as `openssl rand -hex 16` prints it.
const DIGITS: usize = 32;

/// The text is not a 128-bit key in hexadecimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not 32 hexadecimal digits; `openssl rand -hex 16` generates them")]
pub struct KeyFormatError;

/// Parses a key, ignoring surrounding whitespace.
///
/// # Errors
///
/// Fails unless the text is 32 hexadecimal digits.
pub fn parse(text: &str) -> Result<Key, KeyFormatError> {
    let digits = text.trim();
    let is_valid = digits.len() == DIGITS && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    let number = u128::from_str_radix(digits, 16).ok().filter(|_| is_valid).ok_or(KeyFormatError)?;
    Ok(Key::from_secret(number.to_be_bytes()))
}

/// Packs the configured keys into the layout of the eBPF map.
pub fn tag_keys(current: Option<Key>, next: Option<Key>, previous: Option<Key>) -> TagKeys {
    let bit = |key: Option<Key>, bit: u32| if key.is_some() { bit } else { 0 };
    TagKeys {
        current: current.unwrap_or_default(),
        next: next.unwrap_or_default(),
        previous: previous.unwrap_or_default(),
        present: bit(current, TagKeys::HAS_CURRENT)
            | bit(next, TagKeys::HAS_NEXT)
            | bit(previous, TagKeys::HAS_PREVIOUS),
        generation: 0,
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_ebpf::contract::KeySlot;

    use super::*;

    #[test]
    fn parses_hexadecimal_keys() {
        let bytes: [u8; 16] = std::array::from_fn(|i| u8::try_from(i * 17).expect("at most 255"));
        let key = Key::from_secret(bytes);
        let check = |text: &str, expected: Result<Key, KeyFormatError>| assert_eq!(parse(text), expected, "{text:?}");
        check("00112233445566778899aabbccddeeff", Ok(key));
        check(" 00112233445566778899AABBCCDDEEFF\n", Ok(key));
        check("", Err(KeyFormatError));
        check("00112233445566778899aabbccddeef", Err(KeyFormatError));
        check("00112233445566778899aabbccddeeff0", Err(KeyFormatError));
        check("00112233445566778899aabbccddeefg", Err(KeyFormatError));
        check("+0112233445566778899aabbccddeeff", Err(KeyFormatError));
        check("é112233445566778899aabbccddeeff", Err(KeyFormatError));
    }

    #[test]
    fn only_existing_keys_are_present() {
        let (one, two) = (Key { k0: 1, k1: 2 }, Key { k0: 3, k1: 4 });
        let keys = tag_keys(Some(one), None, Some(two));
        assert_eq!(keys.key(KeySlot::Current), Some(one));
        assert_eq!(keys.key(KeySlot::Next), None);
        assert_eq!(keys.key(KeySlot::Previous), Some(two));
        assert_eq!(tag_keys(None, None, None), TagKeys::default());
    }
}
