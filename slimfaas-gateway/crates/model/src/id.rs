//! Identifiers of queued requests, job runs and schedules. They share one binary form and one text form, that of a UUID
//! (RFC 9562), and are distinct types so that they cannot be confused.

use std::fmt;

use crate::codec::{Codec, Reader, Result, Writer};

const DIGITS: &[u8; 16] = b"0123456789abcdef";

/// Declares an identifier type that wraps the 16 bytes of a UUID.
macro_rules! uuid_type {
    ($(#[$attribute:meta])* $name:ident) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub struct $name(pub [u8; 16]);

        impl $name {
            /// Creates a version 7 UUID: 48 bits of time, then `entropy` except for six bits of version and variant.
            pub fn new(unix_millis: u64, entropy: [u8; 10]) -> Self {
                Self(uuid_v7(unix_millis, entropy))
            }

            /// Parses a hyphenated UUID in upper or lower case.
            pub fn parse(text: &str) -> Option<Self> {
                parse_uuid(text).map(Self)
            }
        }

        impl Codec for $name {
            fn write(&self, writer: &mut Writer) {
                self.0.write(writer);
            }

            fn read(reader: &mut Reader) -> Result<Self> {
                Codec::read(reader).map(Self)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                format_uuid(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                format_uuid(&self.0, f)
            }
        }
    };
}

uuid_type! {
    /// Identifier of a queued request. Ids increase with time, so that new requests are adjacent in the database.
    RequestId
}

uuid_type! {
    /// Identifier of one run of a job.
    RunId
}

uuid_type! {
    /// Identifier of a schedule of a job.
    ScheduleId
}

fn uuid_v7(unix_millis: u64, entropy: [u8; 10]) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..6].copy_from_slice(&unix_millis.to_be_bytes()[2..]);
    bytes[6..].copy_from_slice(&entropy);
    bytes[6] = bytes[6] & 0x0f | 0x70;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    bytes
}

fn parse_uuid(text: &str) -> Option<[u8; 16]> {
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
    (digits == 32).then_some(bytes)
}

fn format_uuid(bytes: &[u8; 16], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    // Every queued request formats its id; a formatter for each byte would take a microsecond.
    let mut text = [b'-'; 36];
    let mut at = 0;
    for (index, byte) in bytes.iter().enumerate() {
        at += usize::from(matches!(index, 4 | 6 | 8 | 10));
        text[at] = DIGITS[usize::from(byte >> 4)];
        text[at + 1] = DIGITS[usize::from(byte & 0xf)];
        at += 2;
    }
    f.write_str(std::str::from_utf8(&text).expect("digits and dashes are text"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_time_ordered_uuids() {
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
