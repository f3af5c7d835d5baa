//! The messages that transfer permits between gateways.

use bytes::Bytes;
use slimfaas_model::codec::{Codec, record, tagged};
use slimfaas_model::function::FunctionId;
use slimfaas_permits::{ExhaustedLimit, Shortage, UnreturnedPermits};

tagged! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) enum PermitsRequest {
        /// Requests the transfer of one permit.
        Borrow(BorrowRequest) = 1,
        /// Asks which of the sender's permits the receiver still has.
        Return(ReturnRequest) = 2,
        /// Probes a route.
        Ping = 3,
        /// Asks the receiver to forward an encoded request to the gateway `to`.
        Relay { to: String, request: Bytes } = 4,
        /// Carries an encoded request of the gateway `from`.
        Relayed { from: String, request: Bytes } = 5,
    }
}

impl PermitsRequest {
    /// Wraps this request for a relay.
    pub(super) fn relayed_to(&self, gateway: &str) -> Self {
        Self::Relay {
            to: gateway.to_owned(),
            request: self.to_message(),
        }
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
        /// The limit that the permit must count against.
        pub(super) limit: ExhaustedLimit,
        /// Pod that the permit must be for; `None` allows any.
        pub(super) pod: Option<String>,
        /// The sender has no permit at all.
        pub(super) is_starved: bool,
    }
}

impl BorrowRequest {
    pub(super) fn shortage(&self) -> Shortage<'_> {
        Shortage {
            limit: self.limit,
            pod: self.pod.as_deref(),
        }
    }
}

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) struct ReturnRequest {
        pub(super) gateways: String,
        pub(super) functions: Vec<FunctionId>,
        /// Numbers of the receiver's borrow requests that the sender has not answered yet. The
        /// receiver must discard replies to any other request.
        pub(super) unanswered: Vec<u64>,
        /// Requests are waiting on the sender: the receiver must admit no further request under
        /// the permits.
        pub(super) waits: bool,
    }
}

tagged! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) enum PermitsReply {
        /// No permit is available, or the gateways disagree on the set that shares limits.
        Refused = 0,
        /// One permit is transferred. `pod` names the pod if the permit counts against a per-pod
        /// limit.
        Transferred { pod: Option<String> } = 1,
        /// The sender's permits have returned, except these. The lists are in the order of the
        /// request's functions, and end early if the reply is full.
        Returned { unreturned: Vec<Vec<UnreturnedPermits>> } = 2,
        /// The probe has reached its target.
        Pong = 3,
        /// A hop of the route did not reply.
        NoReply = 4,
        /// A hop of the route refused the connection.
        NotRunning = 5,
        /// The relay has found that the target is not running.
        TargetStopped = 6,
        /// The relay has had no contact with the target for longer than its lease.
        TargetLost = 7,
    }
}
