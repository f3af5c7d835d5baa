//! The messages that transfer permits between gateways. Pure.

use slimfaas_model::codec::{record, tagged};
use slimfaas_model::function::FunctionId;

tagged! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) enum PermitsRequest {
        /// Requests the transfer of one permit.
        Borrow(BorrowRequest) = 1,
        /// Requests confirmation that the receiver uses none of the sender's permits.
        Return(ReturnRequest) = 2,
    }
}

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) struct BorrowRequest {
        /// Comma-separated names of the gateways that share limits, in the sender's view.
        pub(super) gateways: String,
        /// Request number, unique within the sending process.
        pub(super) number: u64,
        pub(super) function: FunctionId,
        /// The permit must count against the per-function limit.
        pub(super) per_function: bool,
        /// The permit must count against a per-pod limit.
        pub(super) per_pod: bool,
        /// Pod that the permit must be for; `None` allows any.
        pub(super) pod: Option<String>,
        /// The sender has no permit at all.
        pub(super) is_starved: bool,
    }
}

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) struct ReturnRequest {
        pub(super) gateways: String,
        pub(super) functions: Vec<FunctionId>,
        /// Numbers of the receiver's borrow requests that the sender has not answered yet. The receiver must discard
        /// replies to any other request.
        pub(super) unanswered: Vec<u64>,
        /// Requests are waiting on the sender: the receiver must release the permits, and reply once they are unused.
        pub(super) waits: bool,
    }
}

tagged! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) enum PermitsReply {
        /// No permit is available, or the gateways disagree on the set that shares limits.
        Refused = 0,
        /// One permit is transferred. `pod` names the pod if the permit counts against a per-pod limit.
        Transferred { pod: Option<String> } = 1,
        /// The sender's permits are unused, except those of the functions in `used`.
        Returned { used: Vec<FunctionId> } = 2,
    }
}
