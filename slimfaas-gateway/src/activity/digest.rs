//! The activity digest that gateways send each other. Pure.
//!
//! ```text
//! digest   = version:u8=2 run:u64 sequence now scope:u8 count function…
//! function = namespace:text name:text called in_flight waiting ended busy       (an empty namespace: the previous one)
//! text     = length:u8 bytes
//! other numbers: LEB128
//! ```
//!
//! Version 1 has neither `ended` nor `busy`. Gateways that only know it reject this one, and scale
//! nothing down until they are updated.
//!
//! Times are ticks of the sender's clock, and `now` is its current tick: the receiver learns ages,
//! and clocks are never compared.

use std::sync::Arc;

use bytes::Bytes;
use slimfaas_model::codec::{DecodeError, Reader, Writer};
use slimfaas_model::function::FunctionId;
use slimfaas_model::stats::Work;
use slimfaas_platform::clock::Tick;

const VERSION: u8 = 2;
/// The previous format version, which is still decoded.
const VERSION_WITHOUT_WORK: u8 = 1;

/// Maximum number of functions in one digest; keeps it well below the size limit of a call.
pub(crate) const FUNCTIONS_MAX: usize = 1500;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Digest {
    /// Identifies the process: it changes with each restart.
    pub run: u64,
    pub sequence: u64,
    pub now: Tick,
    pub scope: Scope,
    pub functions: Vec<FunctionActivity>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Functions that are not listed have not changed.
    Changes,
    /// Part of a full report. Functions that are in none of its parts, from the first to the last,
    /// no longer exist.
    Everything { first: bool, last: bool },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FunctionActivity {
    pub id: FunctionId,
    pub called: Tick,
    pub in_flight: u32,
    pub waiting: u32,
    /// Total work since the sender's process started, if the function scales by demand.
    pub work: Work,
}

impl Digest {
    /// Leaves out names of more than 255 bytes, which Kubernetes does not allow.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let fits = |id: &FunctionId| {
            [&id.namespace, &id.name]
                .iter()
                .all(|text| (1..=255).contains(&text.len()))
        };
        let functions: Vec<_> = self
            .functions
            .iter()
            .filter(|function| fits(&function.id))
            .collect();
        let mut out = Writer::with_capacity(32 + 40 * functions.len());
        out.byte(VERSION);
        out.fixed(self.run);
        out.number(self.sequence);
        out.number(self.now.0);
        out.byte(match self.scope {
            Scope::Changes => 0,
            Scope::Everything { first, last } => 1 | u8::from(first) << 1 | u8::from(last) << 2,
        });
        let mut previous = "";
        out.list(
            functions.into_iter(),
            |out,
             FunctionActivity {
                 id,
                 called,
                 in_flight,
                 waiting,
                 work,
             }| {
                write_text(
                    out,
                    if *id.namespace == *previous {
                        ""
                    } else {
                        &id.namespace
                    },
                );
                previous = &id.namespace;
                write_text(out, &id.name);
                out.number(called.0);
                out.number((*in_flight).into());
                out.number((*waiting).into());
                out.number(work.ended);
                out.number(work.busy_millis);
            },
        );
        out.0
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let version = reader.byte()?;
        if ![VERSION, VERSION_WITHOUT_WORK].contains(&version) {
            return Err(DecodeError(
                "has an unknown version; update the older gateway",
            ));
        }
        let (run, sequence, now) = (reader.fixed()?, reader.number()?, Tick(reader.number()?));
        let scope = match reader.byte()? {
            0 => Scope::Changes,
            bits if bits & 1 == 1 && bits < 8 => Scope::Everything {
                first: bits & 2 != 0,
                last: bits & 4 != 0,
            },
            _ => return Err(DecodeError("has an unknown scope")),
        };
        let count: usize = reader.narrow()?;
        if count > FUNCTIONS_MAX {
            return Err(DecodeError("has more than 1500 functions"));
        }
        let mut functions: Vec<FunctionActivity> = Vec::with_capacity(count);
        for _ in 0..count {
            let previous = functions.last().map(|function| &function.id.namespace);
            let namespace = read_text(&mut reader)?.or_else(|| previous.cloned());
            let (Some(namespace), Some(name)) = (namespace, read_text(&mut reader)?) else {
                return Err(DecodeError("has an empty name"));
            };
            functions.push(FunctionActivity {
                id: FunctionId { namespace, name },
                called: Tick(reader.number()?),
                in_flight: reader.narrow()?,
                waiting: reader.narrow()?,
                work: match version {
                    VERSION_WITHOUT_WORK => Work::default(),
                    _ => Work {
                        ended: reader.number()?,
                        busy_millis: reader.number()?,
                    },
                },
            });
        }
        reader.end()?;
        Ok(Self {
            run,
            sequence,
            now,
            scope,
            functions,
        })
    }
}

/// The length takes one byte: names of functions are shorter than 256.
fn write_text(out: &mut Writer, text: &str) {
    out.byte(u8::try_from(text.len()).expect("longer names were left out"));
    out.raw(text.as_bytes());
}

fn read_text(reader: &mut Reader) -> Result<Option<Arc<str>>, DecodeError> {
    let length = reader.byte()?;
    let bytes: Vec<u8> = (0..length)
        .map(|_| reader.byte())
        .collect::<Result<_, _>>()?;
    let text =
        String::from_utf8(bytes).map_err(|_invalid| DecodeError("has a name that is not UTF-8"))?;
    Ok(if text.is_empty() {
        None
    } else {
        Some(text.into())
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn function(
        namespace: &str,
        name: &str,
        called: u64,
        in_flight: u32,
        waiting: u32,
    ) -> FunctionActivity {
        let work = Work::default();
        FunctionActivity {
            id: FunctionId::new(namespace, name),
            called: Tick(called),
            in_flight,
            waiting,
            work,
        }
    }

    fn decode(bytes: &[u8]) -> Result<Digest, DecodeError> {
        Digest::decode(Bytes::copy_from_slice(bytes))
    }

    /// Peers of other releases read these bytes.
    #[test]
    fn layout_is_stable() {
        let work = Work {
            ended: 5,
            busy_millis: 300,
        };
        let busy = FunctionActivity {
            work,
            ..function("a", "f", 300, 1, 0)
        };
        let scope = Scope::Everything {
            first: true,
            last: false,
        };
        let digest = |functions| Digest {
            run: 7,
            sequence: 1,
            now: Tick(301),
            scope,
            functions,
        };
        let bytes = [
            &[2, 0, 0, 0, 0, 0, 0, 0, 7, 1, 0xad, 2, 3, 2][..],
            &[1, b'a', 1, b'f', 0xac, 2, 1, 0, 5, 0xac, 2],
            &[0, 1, b'g', 0, 0, 2, 0, 0],
        ]
        .concat();
        let both = digest(vec![busy, function("a", "g", 0, 0, 2)]);
        assert_eq!(both.encode(), bytes);
        assert_eq!(decode(&bytes), Ok(both));
        let former = [
            &[1, 0, 0, 0, 0, 0, 0, 0, 7, 1, 0xad, 2, 3, 1][..],
            &[1, b'a', 1, b'g', 0, 0, 2],
        ]
        .concat();
        assert_eq!(
            decode(&former),
            Ok(digest(vec![function("a", "g", 0, 0, 2)]))
        );
        let long = "n".repeat(200);
        let functions = vec![function("a", &long, 0, 0, 0)];
        let digest = Digest {
            run: 0,
            sequence: 0,
            now: Tick(0),
            scope: Scope::Changes,
            functions,
        };
        let bytes = [
            &[2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, b'a', 200],
            long.as_bytes(),
            &[0; 5],
        ]
        .concat();
        assert_eq!(digest.encode(), bytes);
        assert_eq!(decode(&bytes), Ok(digest));
    }

    #[test]
    fn rejects_malformed_digests() {
        let empty = Digest {
            run: 0,
            sequence: 0,
            now: Tick(0),
            scope: Scope::Changes,
            functions: Vec::new(),
        }
        .encode();
        let check = |bytes: &[u8], expected: &str| {
            let DecodeError(found) = decode(bytes).unwrap_err();
            assert!(found.contains(expected), "{bytes:?}: {found}");
        };
        let with = |tail: &[u8]| [&empty[..empty.len() - 1], tail].concat();
        check(&[], "ends too early");
        check(&[3], "unknown version");
        check(&empty[..5], "ends too early");
        check(&[&empty[..], &[0]].concat(), "trailing bytes");
        check(&with(&[0xdd, 0x0b]), "more than 1500");
        check(&with(&[0xff; 10]), "number");
        check(&with(&[1, 0, 1, b'f', 0, 0, 0, 0, 0]), "empty name");
        check(&with(&[1, 1, 0xff, 1, b'f', 0, 0, 0]), "UTF-8");
        check(&with(&[1, 1, b'a', 0, 0, 0, 0]), "empty name");
        check(
            &with(&[1, 1, b'a', 1, b'f', 0, 0xff, 0xff, 0xff, 0xff, 0x1f, 0]),
            "number",
        );
    }

    #[test]
    fn largest_digest_fits_a_call() {
        let name = "n".repeat(255);
        let all = |index| FunctionActivity {
            work: Work {
                ended: u64::MAX,
                busy_millis: u64::MAX,
            },
            ..function(
                &name[..254 - index % 2],
                &name,
                u64::MAX,
                u32::MAX,
                u32::MAX,
            )
        };
        let functions: Vec<_> = (0..FUNCTIONS_MAX).map(all).collect();
        let scope = Scope::Everything {
            first: true,
            last: true,
        };
        let digest = Digest {
            run: u64::MAX,
            sequence: u64::MAX,
            now: Tick(u64::MAX),
            scope,
            functions,
        };
        let bytes = digest.encode();
        assert!(bytes.len() <= 1 << 20, "{}", bytes.len());
        assert_eq!(decode(&bytes), Ok(digest));
    }

    proptest! {
        #[test]
        fn round_trips(
            (run, sequence, now) in any::<(u64, u64, u64)>(),
            scope in prop_oneof![
                Just(Scope::Changes),
                any::<(bool, bool)>().prop_map(|(first, last)| Scope::Everything { first, last }),
            ],
            functions in proptest::collection::vec(("[a-c]{1,2}", "[a-zé-]{1,20}", any::<(u64, u32, u32, u64)>()), 0..30),
        ) {
            let function = |(namespace, name, (called, in_flight, waiting, ended)): &(String, String, (u64, u32, u32, u64))| {
                let work = Work { ended: *ended, busy_millis: ended / 3 };
                FunctionActivity { work, ..function(namespace, name, *called, *in_flight, *waiting) }
            };
            let functions = functions.iter().map(function).collect();
            let digest = Digest { run, sequence, now: Tick(now), scope, functions };
            prop_assert_eq!(decode(&digest.encode()), Ok(digest));
        }

        #[test]
        fn decodes_or_rejects_any_bytes(mut bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            if let Some(first) = bytes.first_mut() {
                *first = 1 + *first % 2;
            }
            if let Ok(digest) = decode(&bytes) {
                prop_assert_eq!(decode(&digest.encode()), Ok(digest));
            }
        }
    }
}
