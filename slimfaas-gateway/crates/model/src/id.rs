//! Identifiers of queued requests.

use std::fmt;

use crate::codec::{Codec, Reader, Result, Writer};

const DIGITS: &[u8; 16] = b"0123456789abcdef";

/// A UUID of version 7. Ids of one gateway node rise with time, so that new elements are adjacent in the database.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId(pub [u8; 16]);

impl RequestId {
    /// 48 bits of time, then `entropy` except for the six bits of version and variant.
    pub fn new(unix_millis: u64, entropy: [u8; 10]) -> Self {
        let mut bytes = [0; 16];
        bytes[..6].copy_from_slice(&unix_millis.to_be_bytes()[2..]);
        bytes[6..].copy_from_slice(&entropy);
        bytes[6] = bytes[6] & 0x0f | 0x70;
        bytes[8] = bytes[8] & 0x3f | 0x80;
        Self(bytes)
    }

    /// Parses a GUID in either case.
    pub fn parse(text: &str) -> Option<Self> {
        let mut bytes = [0; 16];
        let mut digits = 0_usize;
        for (at, char) in text.bytes().enumerate() {
            if matches!(at, 8 | 13 | 18 | 23) {
                (char == b'-').then_some(())?;
                continue;
            }
            let digit = char::from(char).to_digit(16)?;
            let byte = bytes.get_mut(digits / 2)?;
            *byte = *byte << 4 | u8::try_from(digit).ok()?;
            digits += 1;
        }
        (digits == 32).then_some(Self(bytes))
    }
}

impl Codec for RequestId {
    fn write(&self, writer: &mut Writer) {
        self.0.write(writer);
    }

    fn read(reader: &mut Reader) -> Result<Self> {
        Codec::read(reader).map(Self)
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Every queued request formats its id; a formatter for each byte would take a microsecond.
        let mut text = [b'-'; 36];
        let mut at = 0;
        for (index, byte) in self.0.iter().enumerate() {
            at += usize::from(matches!(index, 4 | 6 | 8 | 10));
            text[at] = DIGITS[usize::from(byte >> 4)];
            text[at + 1] = DIGITS[usize::from(byte & 0xf)];
            at += 2;
        }
        f.write_str(std::str::from_utf8(&text).expect("digits and dashes are text"))
    }
}

impl fmt::Debug for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_guids_in_order_of_time() {
        let id = RequestId::new(0x0123_4567_89ab, [0xff; 10]);
        assert_eq!(id.to_string(), "01234567-89ab-7fff-bfff-ffffffffffff");
        assert_eq!(RequestId::parse(&id.to_string().to_uppercase()), Some(id));
        assert!(RequestId::new(0x0123_4567_89ac, [0; 10]) > id);
        for text in ["", "01234567-89ab-7fff-bfff-fffffffffff", "01234567-89ab-7fff-bfff-ffffffffffff0", "é"] {
            assert_eq!(RequestId::parse(text), None, "{text}");
        }
        assert_eq!(RequestId::parse("01234567089ab-7fff-bfff-ffffffffffff"), None);
    }
}
