//! The activity digest that gateways send each other. Pure.
//!
//! Times are ticks of the sender's clock, and `now` is its current tick: the receiver learns ages,
//! and clocks are never compared.

use bytes::Bytes;
use slimfaas_model::codec::{Codec, DecodeError, fixed, record, tagged};
use slimfaas_model::example::UseExample;
use slimfaas_model::function::FunctionId;
use slimfaas_model::stats::Work;
use slimfaas_model::status::WakingRequest;
use slimfaas_platform::clock::Tick;
use slimfaas_registry::usage::QueueCounts;

/// Maximum number of functions in one digest; keeps it below the size limit of a call.
pub(crate) const FUNCTIONS_MAX: usize = 900;

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) struct Digest {
        /// Identifies the process: it changes with each restart.
        pub run: u64 as fixed,
        pub sequence: u64,
        pub now: Tick,
        /// The sender is ready, and its view of the cluster is current.
        pub can_take_over: bool,
        pub scope: Scope,
        pub functions: Vec<FunctionActivity>,
    }
}

tagged! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum Scope {
        /// Functions that are not listed have not changed.
        Changes = 0,
        /// Part of a full report. Functions that are in none of its parts, from the first to the
        /// last, no longer exist.
        FullReport { first: bool, last: bool } = 1,
    }
}

record! {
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
        /// The function's backlog, if it has one and the sender leads the store.
        pub queue: Option<QueueCounts>,
        /// Number of replicas that the sender has ejected, for the status of the namespace.
        pub ejected: u32,
    }
}

impl Digest {
    /// Decodes a digest of at most [`FUNCTIONS_MAX`] functions.
    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let digest = Self::from_row(bytes)?;
        if digest.functions.len() > FUNCTIONS_MAX {
            return Err(DecodeError("has more than 900 functions"));
        }
        Ok(digest)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use slimfaas_model::example::UseState;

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
            queue: None,
            ejected: 0,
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
            can_take_over: true,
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
            can_take_over: false,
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
            ejected: 2,
            queue: Some(QueueCounts {
                pending: 4,
                ready: 3,
                ..QueueCounts::default()
            }),
            ..function("a", "f", 300, 1, 0)
        };
        let bytes = [
            &[0, 0, 0, 0, 0, 0, 0, 7, 1, 0xad, 2, 1, 1, 1, 0, 2][..],
            &[1, b'a', 1, b'f', 0xac, 2, 1, 0, 5, 0xac, 2, 1, 9, 1, b'G'],
            &[1, 1, 8, 1, b'R', 0, 6, 1, 4, 3, 0, 0, 0, 0, 2],
            &[1, b'a', 1, b'g', 0, 0, 2, 0, 0, 0, 0, 0, 0, 0],
        ]
        .concat();
        let both = first_part(vec![busy, function("a", "g", 0, 0, 2)]);
        assert_eq!(both.to_row(), bytes);
        assert_eq!(decode(&bytes), Ok(both));

        let long = "n".repeat(200);
        let digest = changes(vec![function("a", &long, 0, 0, 0)]);
        let bytes = [
            &[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, b'a', 200, 1],
            long.as_bytes(),
            &[0; 10],
        ]
        .concat();
        assert_eq!(digest.to_row(), bytes);
        assert_eq!(decode(&bytes), Ok(digest));
    }

    #[track_caller]
    fn check(bytes: &[u8], expected: &str) {
        let DecodeError(found) = decode(bytes).unwrap_err();
        assert!(found.contains(expected), "{bytes:?}: {found}");
    }

    /// Returns a valid header, followed by these bytes as the list of functions.
    fn with(list: &[u8]) -> Vec<u8> {
        let empty = changes(Vec::new()).to_row();
        [&empty[..empty.len() - 1], list].concat()
    }

    #[test]
    fn rejects_malformed_digests() {
        let empty = changes(Vec::new()).to_row();
        check(&[], "ends too early");
        check(&empty[..5], "ends too early");
        check(&[&empty[..], &[0]].concat(), "trailing bytes");

        let too_many = changes(vec![function("a", "f", 0, 0, 0); FUNCTIONS_MAX + 1]);
        check(&too_many.to_row(), "more than 900");
        check(&with(&[0xe9, 0x07]), "ends too early");
        check(&with(&[0xff; 10]), "number");
        check(&with(&[1, 1, 0xff, 1, b'f', 0, 0, 0]), "UTF-8");
        check(
            &with(&[1, 1, b'a', 1, b'f', 0, 0xff, 0xff, 0xff, 0xff, 0x1f, 0]),
            "number",
        );
    }

    #[test]
    fn largest_digest_fits_a_call() {
        let name = "n".repeat(255);
        let mut functions = Vec::new();
        for _ in 0..FUNCTIONS_MAX {
            let mut largest = function(&name, &name, u64::MAX, u32::MAX, u32::MAX);
            largest.work = Work {
                ended: u64::MAX,
                busy_millis: u64::MAX,
            };
            largest.waking_request = Some(WakingRequest::new(u64::MAX, &name));
            largest.example = Some(UseExample::new(UseState::Ended, u64::MAX, &name, &name));
            largest.browser_waited_at = u64::MAX;
            largest.ejected = u32::MAX;
            largest.queue = Some(QueueCounts {
                pending: u32::MAX,
                ready: u32::MAX,
                deliverable: u32::MAX,
                running: u32::MAX,
                accepted: u32::MAX,
                waiting: u32::MAX,
            });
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
            can_take_over: true,
            scope,
            functions,
        };

        let bytes = digest.to_row();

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
            (run, sequence, now, can_take_over) in any::<(u64, u64, u64, bool)>(),
            scope in prop_oneof![
                Just(Scope::Changes),
                any::<(bool, bool)>().prop_map(|(first, last)| Scope::FullReport { first, last }),
            ],
            functions in proptest::collection::vec(activities(), 0..30),
        ) {
            let digest = Digest { run, sequence, now: Tick(now), can_take_over, scope, functions };
            prop_assert_eq!(decode(&digest.to_row()), Ok(digest));
        }

        #[test]
        fn decodes_or_rejects_any_bytes(
            bytes in proptest::collection::vec(any::<u8>(), 0..100),
        ) {
            if let Ok(digest) = decode(&bytes) {
                prop_assert_eq!(decode(&digest.to_row()), Ok(digest));
            }
        }
    }
}
