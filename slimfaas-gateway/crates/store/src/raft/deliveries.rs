//! Limits the memory of the requests that this process is delivering. Functions choose their own
//! concurrency, and clients the size of the requests.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use slimfaas_model::net::client::Tenant;
use slimfaas_model::share::{Headroom, Share, Tally};

use crate::state::queue::call::INLINE_RESPONSE_BYTES_MAX;
use crate::state::queue::request::QueuedRequest;

/// Memory of a delivery without its request: a task, and a connection with its buffers.
const DELIVERY_BYTES: u64 = 16 << 10;

/// Memory with which a body file is verified and sent.
const FILE_BUFFER_BYTES: u64 = 256 << 10;

pub(super) struct DeliveryMemory {
    free: u64,
    by_tenant: Tally<Tenant>,
    /// Bytes in use by the number of the function.
    by_function: Tally<u64>,
}

/// Counts as used until it is dropped.
pub(super) struct DeliveryPermit {
    memory: Arc<Mutex<DeliveryMemory>>,
    tenant: Tenant,
    function: u64,
    bytes: u64,
    request: Vec<u8>,
}

impl DeliveryMemory {
    pub(super) fn new(bytes: u64) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self {
            free: bytes,
            by_tenant: Tally::default(),
            by_function: Tally::default(),
        }))
    }
}

/// Returns the memory that the delivery of a request takes.
fn delivery_bytes(queued: &QueuedRequest) -> u64 {
    let mut bytes = DELIVERY_BYTES + queued.position.bytes;
    if queued.receivers() > 0 {
        bytes += INLINE_RESPONSE_BYTES_MAX as u64;
    }
    if queued.body_file.is_some() {
        bytes += FILE_BUFFER_BYTES;
    }
    bytes
}

impl DeliveryPermit {
    /// Returns `None` if the request's function or its `namespace` has used up its share. The caller
    /// is not charged, since the function decides how long a delivery takes.
    pub(super) fn acquire(
        memory: &Arc<Mutex<DeliveryMemory>>,
        namespace: &str,
        queued: &QueuedRequest,
    ) -> Option<Self> {
        let tenant = Tenant::of(namespace);
        let function = queued.function;
        let bytes = delivery_bytes(queued);

        let mut locked = memory.lock();
        let of_tenant = Share::new(locked.free, 0).of(locked.by_tenant.held(&tenant));
        let of_function = of_tenant.leaving(Headroom::Half, locked.by_function.held(&function));
        // A function may exceed its share by one request, or a large one might never be delivered.
        if !of_tenant.admits(bytes) || of_function.free() == 0 {
            return None;
        }
        locked.by_tenant.add(tenant, bytes);
        locked.by_function.add(function, bytes);
        locked.free -= bytes;

        Some(Self {
            memory: Arc::clone(memory),
            tenant,
            function,
            bytes,
            request: Vec::new(),
        })
    }

    /// Returns a copy of the request that holds this permit. A slice would keep its whole log entry
    /// in memory.
    pub(super) fn attach(mut self, request: &[u8]) -> Bytes {
        self.request = request.to_vec();
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for DeliveryPermit {
    fn as_ref(&self) -> &[u8] {
        &self.request
    }
}

impl Drop for DeliveryPermit {
    fn drop(&mut self) {
        let mut memory = self.memory.lock();
        memory.free += self.bytes;
        memory.by_tenant.remove(&self.tenant, self.bytes);
        memory.by_function.remove(&self.function, self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_function_and_a_namespace_leave_memory_for_others() {
        let memory = DeliveryMemory::new(16 * DELIVERY_BYTES);
        let acquire_all = |namespace, function| {
            let queued = QueuedRequest {
                function,
                ..QueuedRequest::default()
            };
            Vec::from_iter(std::iter::from_fn(|| {
                Some(DeliveryPermit::acquire(&memory, namespace, &queued)?.attach(b"request"))
            }))
        };

        let held = [1, 2, 3, 4, 5].map(|function| acquire_all("shop", function));
        assert_eq!(held.each_ref().map(Vec::len), [8, 4, 2, 0, 0]);
        assert_eq!(acquire_all("blog", 6).len(), 1);

        drop(held);
        assert_eq!(acquire_all("shop", 3).len(), 8);
    }
}
