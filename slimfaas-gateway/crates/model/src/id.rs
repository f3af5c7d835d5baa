//! Identifiers of queued requests, job runs and schedules. They share one binary form and one text
//! form, that of a UUID (RFC 9562), and are distinct types so that they cannot be confused.

use std::fmt;

use uuid::fmt::Hyphenated;
use uuid::{Builder, Uuid};

use crate::codec::{Codec, Reader, Result, Writer};

/// Declares an identifier type that wraps the 16 bytes of a UUID.
macro_rules! uuid_type {
    ($(#[$attribute:meta])* $name:ident) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub struct $name(pub [u8; 16]);

        impl $name {
            /// Creates a version 7 UUID: 48 bits of time, then `entropy` except for six bits of
            /// version and variant.
            pub fn new(unix_millis: u64, entropy: [u8; 10]) -> Self {
                let uuid = Builder::from_unix_timestamp_millis(unix_millis, &entropy).into_uuid();
                Self(uuid.into_bytes())
            }

            /// Parses a hyphenated UUID in upper or lower case.
            pub fn parse(text: &str) -> Option<Self> {
                text.parse().ok().map(|id: Hyphenated| Self(id.into_uuid().into_bytes()))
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
                fmt::Display::fmt(&Uuid::from_bytes(self.0), f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&Uuid::from_bytes(self.0), f)
            }
        }
    };
}

uuid_type! {
    /// Identifier of a queued request. Ids increase with time, so that new requests are adjacent in
    /// the database.
    RequestId
}

impl RequestId {
    /// Returns the time at which a gateway created the id, in Unix milliseconds.
    pub fn unix_millis(self) -> u64 {
        let [a, b, c, d, e, f, ..] = self.0;
        u64::from_be_bytes([0, 0, a, b, c, d, e, f])
    }
}

uuid_type! {
    /// Identifier of one run of a job.
    RunId
}

uuid_type! {
    /// Identifier of a schedule of a job.
    ScheduleId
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

        for text in [
            "",
            "01234567-89ab-7fff-bfff-fffffffffff",
            "01234567-89ab-7fff-bfff-ffffffffffff0",
            "é",
            &"0".repeat(32),
        ] {
            assert_eq!(RequestId::parse(text), None, "{text}");
        }
        assert_eq!(
            RequestId::parse("01234567089ab-7fff-bfff-ffffffffffff"),
            None
        );
    }
}
