//! Parses the secrets of identity: the salt of identities and the keys of tags.

use slimfaas_ebpf::contract::{Key, TagKeys};

/// 16 bytes, as `openssl rand -hex 16` prints them.
const DIGITS: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not 32 hexadecimal digits; `openssl rand -hex 16` generates them")]
pub struct KeyFormError;

/// Parses 32 hexadecimal digits; surrounding blanks are ignored.
pub fn parse(text: &str) -> Result<Key, KeyFormError> {
    let digits = text.trim();
    let is_valid = digits.len() == DIGITS && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    let number = u128::from_str_radix(digits, 16).ok().filter(|_| is_valid).ok_or(KeyFormError)?;
    Ok(Key::from_secret(number.to_be_bytes()))
}

/// Combines the keys that exist.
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
        let check = |text: &str, expected: Result<Key, KeyFormError>| assert_eq!(parse(text), expected, "{text:?}");
        check("00112233445566778899aabbccddeeff", Ok(key));
        check(" 00112233445566778899AABBCCDDEEFF\n", Ok(key));
        check("", Err(KeyFormError));
        check("00112233445566778899aabbccddeef", Err(KeyFormError));
        check("00112233445566778899aabbccddeeff0", Err(KeyFormError));
        check("00112233445566778899aabbccddeefg", Err(KeyFormError));
        check("+0112233445566778899aabbccddeeff", Err(KeyFormError));
        check("é112233445566778899aabbccddeeff", Err(KeyFormError));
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
