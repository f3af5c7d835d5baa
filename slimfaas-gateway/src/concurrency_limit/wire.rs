//! What gateways ask each other about places.

use slimfaas_model::codec::{record, tagged};
use slimfaas_model::function::FunctionId;

tagged! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) enum PermitsRequest {
        /// Lend one place of a function.
        Borrow(BorrowRequest) = 1,
        /// Confirm that places of the asking gateway are not used.
        Return(ReturnRequest) = 2,
    }
}

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) struct BorrowRequest {
        /// The names of all gateways that share limits, as the asking one knows them.
        pub(super) gateways: String,
        /// Never used again by this process.
        pub(super) number: u64,
        pub(super) function: FunctionId,
        /// Which limits the place is to be of: the function's, its pods'.
        pub(super) of_function: bool,
        pub(super) of_pods: bool,
        /// The pod to call; any, without it.
        pub(super) pod: Option<String>,
        /// The asking gateway has no place at all.
        pub(super) is_without: bool,
    }
}

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) struct ReturnRequest {
        pub(super) gateways: String,
        pub(super) functions: Vec<FunctionId>,
        /// Numbers of borrow requests to the asking gateway that it has not answered. Answers to others are void.
        pub(super) unanswered: Vec<u64>,
        /// Calls wait for the places: give them back, and answer when no call uses them.
        pub(super) waits: bool,
    }
}

tagged! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) enum PermitsReply {
        /// There is no place to lend, or the gateways disagree on who shares limits.
        Refused = 0,
        /// `pod`: the one whose limit the place is of, if it is of such a limit.
        Lent { pod: Option<String> } = 1,
        /// `used`: functions whose places are still used.
        Returned { used: Vec<FunctionId> } = 2,
    }
}
