//! The requests of other tasks to the reconciler of Services in `services`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_model::hash::stable_hash;
use slimfaas_orchestrator::ScaleError;
use slimfaas_platform::clock;
use tokio::sync::{Notify, oneshot};

#[derive(Default)]
pub(crate) struct SwitchInbox {
    changed: Mutex<BTreeSet<FunctionId>>,
    stops: Mutex<BTreeMap<FunctionId, StopRequest>>,
    notify: Notify,
    /// A namespace has joined or left, since the worker last asked.
    have_namespaces_changed: AtomicBool,
    /// The gateway may not list Services, so their slices are left as they are.
    are_services_denied: AtomicBool,
}

/// The scaler's request to stop a function's last pod.
struct StopRequest {
    /// The id of the closing, which the agents confirm.
    id: u64,
    reply: Option<oneshot::Sender<Result<(), ScaleError>>>,
}

/// The permission to stop a function's last pod. Its requests wait until this is dropped, and the
/// pods terminate.
pub(crate) struct StopPermit<'a> {
    inbox: &'a SwitchInbox,
    function: &'a FunctionId,
}

impl Drop for StopPermit<'_> {
    fn drop(&mut self) {
        self.inbox.stops.lock().remove(self.function);
        self.inbox.changed([self.function.clone()]);
    }
}

impl SwitchInbox {
    /// Has the worker check these functions, and the gateways.
    pub(crate) fn changed(&self, functions: impl IntoIterator<Item = FunctionId>) {
        self.changed.lock().extend(functions);
        self.notify.notify_one();
    }

    /// Has the worker check on which ports the gateway listens.
    pub(crate) fn namespaces_changed(&self) {
        self.have_namespaces_changed.store(true, Ordering::Relaxed);
        self.notify.notify_one();
    }

    pub(crate) fn take_namespaces_changed(&self) -> bool {
        self.have_namespaces_changed.swap(false, Ordering::Relaxed)
    }

    /// Waits for a call of [`Self::changed`].
    pub(crate) async fn notified(&self) {
        self.notify.notified().await;
    }

    pub(crate) fn take_changed(&self) -> BTreeSet<FunctionId> {
        std::mem::take(&mut self.changed.lock())
    }

    /// Asks the switch worker for permission to stop a function's last pod, and waits until its
    /// Services route to the gateways, which takes seconds. Fails if the function is used
    /// meanwhile.
    pub(crate) async fn acquire_stop_permit<'a>(
        &'a self,
        function: &'a FunctionId,
    ) -> Result<StopPermit<'a>, ScaleError> {
        let (reply_sender, reply_receiver) = oneshot::channel();
        // The time makes the id unique, so that agents' confirmations of earlier requests do not
        // count.
        let id = stable_hash(&[
            function.to_string().as_bytes(),
            &clock::unix_millis().to_be_bytes(),
        ]);
        let request = StopRequest {
            id,
            reply: Some(reply_sender),
        };
        self.stops.lock().insert(function.clone(), request);

        // The permit exists before the wait, so that a cancellation withdraws the request.
        let permit = StopPermit {
            inbox: self,
            function,
        };
        self.changed([function.clone()]);

        match reply_receiver.await {
            Ok(Ok(())) => Ok(permit),
            Ok(Err(refusal)) => Err(refusal),
            // The worker discarded the request without deciding it.
            Err(_request_dropped) => Err(ScaleError::NotLeader),
        }
    }

    /// Returns the id of a function's stop request, while that is open or granted.
    pub(crate) fn stop_id(&self, function: &FunctionId) -> Option<u64> {
        self.stops.lock().get(function).map(|request| request.id)
    }

    /// Answers a function's request, and withdraws it unless it is granted.
    pub(crate) fn reply_to_stop(&self, function: &FunctionId, result: Result<(), ScaleError>) {
        let mut stops = self.stops.lock();
        let request = stops.get_mut(function);
        let Some(reply) = request.and_then(|request| request.reply.take()) else {
            return;
        };

        if result.is_err() {
            stops.remove(function);
        }
        // The scaler may have stopped waiting.
        let _ = reply.send(result);
    }

    pub(crate) fn set_services_denied(&self, are_denied: bool) {
        self.are_services_denied
            .store(are_denied, Ordering::Relaxed);
    }

    pub(crate) fn are_services_denied(&self) -> bool {
        self.are_services_denied.load(Ordering::Relaxed)
    }
}
