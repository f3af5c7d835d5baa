//! Converts the callback that a caller has asked for to that of the store.

use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_proxy::queued::{CallbackReceiver, RequestedCallback};
use slimfaas_store::state::queue::call::CallbackTarget;

use crate::random::new_id;

/// Addresses the callback of the function or job `source`.
pub(crate) fn callback_target(source: &FunctionId, callback: RequestedCallback) -> CallbackTarget {
    let RequestedCallback { receiver, context } = callback;
    match receiver {
        CallbackReceiver::Function {
            function,
            target,
            is_internal,
            ..
        } => CallbackTarget {
            id: new_id(),
            queue: function.id.clone(),
            target,
            is_internal,
            context,
        },
        CallbackReceiver::Server(url) => CallbackTarget {
            id: new_id(),
            queue: source.part(StoredPart::Callbacks),
            target: url,
            is_internal: false,
            context,
        },
    }
}
