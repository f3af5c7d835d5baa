//! The activity digest that gateways send each other. Pure.
//!
//! ```text
//! digest   = version:u8=4 run:u64 sequence now scope:u8 count function…
//! function = namespace:text name:text called in_flight waiting ended busy waking example browser
//!            (an empty namespace: the previous one)
//! waking   = description:text unix_millis   (an empty text, without a time: none)
//! example  = state:u8 unix_millis request:text caller:text   (the state 0 alone: none)
//! text     = length:u8 bytes
//! other numbers: LEB128
//! ```
//!
//! Times are ticks of the sender's clock, and `now` is its current tick: the receiver learns ages,
//! and clocks are never compared.

use std::sync::Arc;

use bytes::Bytes;
use slimfaas_model::codec::{DecodeError, Reader, Writer};
use slimfaas_model::example::{UseExample, UseState};
use slimfaas_model::function::FunctionId;
use slimfaas_model::stats::Work;
use slimfaas_model::status::WakingRequest;
use slimfaas_platform::clock::Tick;

const VERSION: u8 = 4;

/// Typical sizes in bytes, for the capacity of a buffer.
const HEADER_BYTES: usize = 32;
const FUNCTION_BYTES: usize = 40;

/// Maximum number of functions in one digest; keeps it below the size limit of a call.
pub(crate) const FUNCTIONS_MAX: usize = 1000;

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
    FullReport { first: bool, last: bool },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FunctionActivity {
    pub id: FunctionId,
    pub called: Tick,
    pub in_flight: u32,
    pub waiting: u32,
    /// Total work since the sender's process started, if the function scales by demand.
    pub work: Work,
    /// The request that has just woken the function, for the history.
    pub waking_request: Option<WakingRequest>,
    /// The call that `slimfaas why` names.
    pub example: Option<UseExample>,
    /// Time at which a browser last waited for a page, in Unix milliseconds.
    pub browser_waited_at: u64,
}

impl Digest {
    /// Leaves out names of more than 255 bytes, which Kubernetes does not allow.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let functions: Vec<_> = self
            .functions
            .iter()
            .filter(|function| fits(&function.id.namespace) && fits(&function.id.name))
            .collect();

        let mut out = Writer::with_capacity(HEADER_BYTES + FUNCTION_BYTES * functions.len());
        out.byte(VERSION);
        out.fixed(self.run);
        out.number(self.sequence);
        out.number(self.now.0);
        out.byte(self.scope.to_bits());

        out.number(functions.len() as u64);
        let mut previous = None;
        for function in functions {
            function.encode(&mut out, previous);
            previous = Some(function);
        }
        out.0
    }

    /// Decodes a digest of this format version.
    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        if reader.byte()? != VERSION {
            return Err(DecodeError(
                "has an unknown version; update the older gateway",
            ));
        }

        let run = reader.fixed()?;
        let sequence = reader.number()?;
        let now = Tick(reader.number()?);
        let scope = Scope::from_bits(reader.byte()?)?;

        let function_count: usize = reader.narrow()?;
        if function_count > FUNCTIONS_MAX {
            return Err(DecodeError("has more than 1000 functions"));
        }
        let mut functions: Vec<FunctionActivity> = Vec::with_capacity(function_count);
        for _ in 0..function_count {
            let function = FunctionActivity::decode(&mut reader, functions.last())?;
            functions.push(function);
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

impl Scope {
    const FULL_REPORT: u8 = 0b001;
    const FIRST: u8 = 0b010;
    const LAST: u8 = 0b100;

    fn to_bits(self) -> u8 {
        let Self::FullReport { first, last } = self else {
            return 0;
        };
        let first_bit = if first { Self::FIRST } else { 0 };
        let last_bit = if last { Self::LAST } else { 0 };
        Self::FULL_REPORT | first_bit | last_bit
    }

    fn from_bits(bits: u8) -> Result<Self, DecodeError> {
        if bits == 0 {
            return Ok(Self::Changes);
        }
        if bits & !(Self::FIRST | Self::LAST) != Self::FULL_REPORT {
            return Err(DecodeError("has an unknown scope"));
        }

        Ok(Self::FullReport {
            first: bits & Self::FIRST != 0,
            last: bits & Self::LAST != 0,
        })
    }
}

impl FunctionActivity {
    fn encode(&self, out: &mut Writer, previous: Option<&Self>) {
        let namespace = match previous {
            Some(previous) if previous.id.namespace == self.id.namespace => "",
            _ => &self.id.namespace,
        };
        write_text(out, namespace);
        write_text(out, &self.id.name);

        out.number(self.called.0);
        out.number(self.in_flight.into());
        out.number(self.waiting.into());
        out.number(self.work.ended);
        out.number(self.work.busy_millis);

        match &self.waking_request {
            Some(request) if fits(request.text()) => {
                write_text(out, request.text());
                out.number(request.at);
            }
            _ => write_text(out, ""),
        }
        write_example(out, self.example.as_ref());
        out.number(self.browser_waited_at);
    }

    /// Decodes one function. An empty namespace on the wire repeats that of the `previous` one.
    fn decode(reader: &mut Reader, previous: Option<&Self>) -> Result<Self, DecodeError> {
        let previous_namespace = previous.map(|previous| &previous.id.namespace);
        let namespace = read_text(reader)?.or_else(|| previous_namespace.cloned());
        let name = read_text(reader)?;
        let (Some(namespace), Some(name)) = (namespace, name) else {
            return Err(DecodeError("has an empty name"));
        };

        let called = Tick(reader.number()?);
        let in_flight: u32 = reader.narrow()?;
        let waiting: u32 = reader.narrow()?;
        let ended = reader.number()?;
        let busy_millis = reader.number()?;
        let work = Work { ended, busy_millis };
        let waking_request = match read_text(reader)? {
            Some(text) => Some(WakingRequest::new(reader.number()?, &text)),
            None => None,
        };

        Ok(Self {
            id: FunctionId { namespace, name },
            called,
            in_flight,
            waiting,
            work,
            waking_request,
            example: read_example(reader)?,
            browser_waited_at: reader.number()?,
        })
    }
}

fn write_example(out: &mut Writer, example: Option<&UseExample>) {
    let Some(example) = example else {
        return out.byte(0);
    };
    out.byte(match example.state {
        UseState::Ended => 1,
        UseState::Open => 2,
    });
    out.number(example.at);
    write_text(out, &example.request);
    write_text(out, &example.caller);
}

fn read_example(reader: &mut Reader) -> Result<Option<UseExample>, DecodeError> {
    let state = match reader.byte()? {
        0 => return Ok(None),
        1 => UseState::Ended,
        2 => UseState::Open,
        _ => return Err(DecodeError("has an unknown state of a call")),
    };
    let at = reader.number()?;
    let request = read_text(reader)?.unwrap_or_default();
    let caller = read_text(reader)?.unwrap_or_default();
    Ok(Some(UseExample::new(state, at, &request, &caller)))
}

/// Returns whether the format can represent a name.
fn fits(name: &str) -> bool {
    !name.is_empty() && u8::try_from(name.len()).is_ok()
}

/// The length takes one byte: names of functions are shorter than 256.
fn write_text(out: &mut Writer, text: &str) {
    out.byte(u8::try_from(text.len()).expect("longer names were left out"));
    out.raw(text.as_bytes());
}

fn read_text(reader: &mut Reader) -> Result<Option<Arc<str>>, DecodeError> {
    let length = reader.byte()?;
    if length == 0 {
        return Ok(None);
    }

    let bytes: Vec<u8> = (0..length)
        .map(|_| reader.byte())
        .collect::<Result<_, _>>()?;
    let text =
        String::from_utf8(bytes).map_err(|_invalid| DecodeError("has a name that is not UTF-8"))?;
    Ok(Some(text.into()))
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
            waking_request: None,
            example: None,
            browser_waited_at: 0,
        }
    }

    fn decode(bytes: &[u8]) -> Result<Digest, DecodeError> {
        Digest::decode(Bytes::copy_from_slice(bytes))
    }

    fn first_part(functions: Vec<FunctionActivity>) -> Digest {
        Digest {
            run: 7,
            sequence: 1,
            now: Tick(301),
            scope: Scope::FullReport {
                first: true,
                last: false,
            },
            functions,
        }
    }

    fn changes(functions: Vec<FunctionActivity>) -> Digest {
        Digest {
            run: 0,
            sequence: 0,
            now: Tick(0),
            scope: Scope::Changes,
            functions,
        }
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
            waking_request: Some(WakingRequest::new(9, "G")),
            example: Some(UseExample::new(UseState::Open, 8, "R", "")),
            browser_waited_at: 6,
            ..function("a", "f", 300, 1, 0)
        };
        let bytes = [
            &[4, 0, 0, 0, 0, 0, 0, 0, 7, 1, 0xad, 2, 3, 2][..],
            &[1, b'a', 1, b'f', 0xac, 2, 1, 0, 5, 0xac, 2, 1, b'G', 9],
            &[2, 8, 1, b'R', 0, 6],
            &[0, 1, b'g', 0, 0, 2, 0, 0, 0, 0, 0],
        ]
        .concat();
        let both = first_part(vec![busy, function("a", "g", 0, 0, 2)]);
        assert_eq!(both.encode(), bytes);
        assert_eq!(decode(&bytes), Ok(both));

        let long = "n".repeat(200);
        let digest = changes(vec![function("a", &long, 0, 0, 0)]);
        let bytes = [
            &[4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, b'a', 200],
            long.as_bytes(),
            &[0; 8],
        ]
        .concat();
        assert_eq!(digest.encode(), bytes);
        assert_eq!(decode(&bytes), Ok(digest));
    }

    #[track_caller]
    fn check(bytes: &[u8], expected: &str) {
        let DecodeError(found) = decode(bytes).unwrap_err();
        assert!(found.contains(expected), "{bytes:?}: {found}");
    }

    /// Returns a valid header, followed by these bytes as the list of functions.
    fn with(list: &[u8]) -> Vec<u8> {
        let empty = changes(Vec::new()).encode();
        [&empty[..empty.len() - 1], list].concat()
    }

    #[test]
    fn rejects_malformed_digests() {
        let empty = changes(Vec::new()).encode();
        check(&[], "ends too early");
        check(&[VERSION + 1], "unknown version");
        check(&empty[..5], "ends too early");
        check(&[&empty[..], &[0]].concat(), "trailing bytes");

        check(&with(&[0xe9, 0x07]), "more than 1000");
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
        let mut functions = Vec::new();
        for index in 0..FUNCTIONS_MAX {
            // Namespaces alternate, so that each is written out.
            let namespace = &name[..254 - index % 2];
            let mut largest = function(namespace, &name, u64::MAX, u32::MAX, u32::MAX);
            largest.work = Work {
                ended: u64::MAX,
                busy_millis: u64::MAX,
            };
            largest.waking_request = Some(WakingRequest::new(u64::MAX, &name));
            largest.example = Some(UseExample::new(UseState::Ended, u64::MAX, &name, &name));
            largest.browser_waited_at = u64::MAX;
            functions.push(largest);
        }

        let scope = Scope::FullReport {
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

    prop_compose! {
        fn activities()(
            namespace in "[a-c]{1,2}",
            name in "[a-zé-]{1,20}",
            (called, in_flight, waiting, ended) in any::<(u64, u32, u32, u64)>(),
        ) -> FunctionActivity {
            let work = Work { ended, busy_millis: ended / 3 };
            FunctionActivity { work, ..function(&namespace, &name, called, in_flight, waiting) }
        }
    }

    proptest! {
        #[test]
        fn round_trips(
            (run, sequence, now) in any::<(u64, u64, u64)>(),
            scope in prop_oneof![
                Just(Scope::Changes),
                any::<(bool, bool)>().prop_map(|(first, last)| Scope::FullReport { first, last }),
            ],
            functions in proptest::collection::vec(activities(), 0..30),
        ) {
            let digest = Digest { run, sequence, now: Tick(now), scope, functions };
            prop_assert_eq!(decode(&digest.encode()), Ok(digest));
        }

        #[test]
        fn decodes_or_rejects_any_bytes(
            mut bytes in proptest::collection::vec(any::<u8>(), 0..100),
        ) {
            if let Some(first) = bytes.first_mut() {
                *first = VERSION;
            }
            if let Ok(digest) = decode(&bytes) {
                prop_assert_eq!(decode(&digest.encode()), Ok(digest));
            }
        }
    }
}
