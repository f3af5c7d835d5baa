//! Bugs against the promise, which show that the invariants detect them.

use slimfaas_store::state::queue::command::Command;
use slimfaas_store::state::queue::request::AttemptEnd;

use super::population::{MIB, SHORT_TIMEOUT_MS};

/// A bug that changes commands on their way to the store, after the oracle has seen them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueBug {
    /// A result that was read goes on taking its client's room.
    IgnoredReads,
    /// A first attempt whose response is very large is repeated.
    RepeatedSuccess,
    /// A timeout cannot be raised.
    StaleTimeout,
}

impl QueueBug {
    pub(super) fn corrupt(self, command: &mut Command) {
        match (self, &mut *command) {
            (Self::IgnoredReads, Command::ResultRead(_)) => *command = Command::Due,
            (
                Self::RepeatedSuccess,
                Command::Finish {
                    attempt: 1,
                    end,
                    response,
                    ..
                },
            ) if response.body.bytes() > 8 * MIB => {
                *end = AttemptEnd::Returned;
            }
            (Self::StaleTimeout, Command::Configure { policy, .. }) => {
                policy.timeout_ms = SHORT_TIMEOUT_MS;
            }
            _ => {}
        }
    }
}
