//! The replies of all state machines to their commands.

use slimfaas_model::codec::tagged;
use slimfaas_model::queue::call::CallSecret;
use strum::{IntoStaticStr, VariantArray};

tagged! {
    /// The result of a command, for its proposer.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Reply {
        /// The command was applied.
        Done = 0,
        /// Nothing was stored, because this limit was reached.
        Refused(Limit) = 1,
        /// There is no such request, or it is not in the phase or attempt that the command is
        /// about. Nothing changed.
        Stale = 2,
        /// A bulk command was applied.
        Changed {
            /// Number of requests that changed.
            count: u32,
            /// True if more requests may remain for another command.
            more: bool,
        } = 3,
        /// Nothing was stored: an equal request with this idempotency key was stored before.
        Duplicate {
            /// Id of its call, run or schedule.
            id: [u8; 16],
            /// Secret of its status URL, if it has one.
            secret: Option<CallSecret>,
        } = 4,
        /// Nothing was stored: the idempotency key belongs to a different request.
        KeyReused = 5,
        /// The schedule's instant has passed without work, because the last one is unfinished.
        Skipped = 6,
        /// No call of an event was stored, because one of them has reached a limit.
        EventRefused {
            /// Position of that call in the command.
            call: u32,
            /// The limit.
            limit: Limit,
        } = 7,
        /// The command needs more evictions than one log entry may make, and has done nothing else.
        /// The store proposes it again, so this reply never reaches a caller.
        Evicting = 8,
    }
}

tagged! {
    /// A limit, as named to callers.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, VariantArray)]
    #[strum(serialize_all = "snake_case")]
    pub enum Limit {
        /// Queued requests of one function.
        #[strum(serialize = "function_elements")]
        FunctionRequests = 0,
        /// Bytes queued for one function.
        FunctionBytes = 1,
        /// Queued requests of all functions.
        #[strum(serialize = "total_elements")]
        TotalRequests = 2,
        /// Bytes queued for all functions.
        TotalBytes = 3,
        /// Queued runs of one job.
        JobRuns = 4,
        /// Queued runs of all jobs.
        AllJobRuns = 5,
        /// Requested schedules, of one job or of all jobs.
        JobSchedules = 6,
        /// One client's share of a function's queue, or of the jobs.
        ClientShare = 7,
        /// One client's share of all queues.
        ClientStoreShare = 8,
        /// One namespace's share of all queues, or of the jobs.
        NamespaceShare = 9,
        /// One function's part of that share.
        FunctionShare = 10,
    }
}

impl Limit {
    /// Returns the name that clients see in a rejection.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
