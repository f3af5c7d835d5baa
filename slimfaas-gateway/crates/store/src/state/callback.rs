//! The outcome of a call or of a run, and the receiver to which it is sent.

use bytes::Bytes;
use slimfaas_model::codec::{record, tagged};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;

record! {
    /// The request that is queued when a call ends, without the call's response.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct CallbackTarget {
        /// Id of that request, unless its body is a file, whose id it takes.
        pub id: RequestId,
        /// The function that receives it, or the queue of callbacks to other servers.
        pub queue: FunctionId,
        /// Path and query for a function, and the whole URL otherwise.
        pub target: String,
        /// The original caller is internal to the receiving function.
        pub is_internal: bool,
        /// Headers with the trace context and the provenance of the original call.
        pub context: Vec<(String, Bytes)>,
    }
}

tagged! {
    /// The end of a call. Only the replay of a dead letter leads to another.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
    pub enum CallOutcome {
        /// The function has processed it.
        Succeeded = 0,
        /// It became a dead letter.
        Failed = 1,
        /// Its caller or an operator has removed it.
        Cancelled = 2,
    }
}

impl CallOutcome {
    /// Returns the name that callers see.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
