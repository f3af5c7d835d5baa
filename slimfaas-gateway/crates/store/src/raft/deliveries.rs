//! Limits the memory of the requests that this process is delivering. Functions choose their own
//! concurrency, and clients the size of the requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::state::queue::call::INLINE_RESPONSE_BYTES_MAX;
use crate::state::queue::request::QueuedRequest;

/// Memory of a delivery without its request: a task, and a connection with its buffers.
const DELIVERY_BYTES: u64 = 16 << 10;

/// Memory with which a body file is verified and sent.
const FILE_BUFFER_BYTES: u64 = 256 << 10;

pub(super) struct DeliveryMemory {
    free: u64,
    /// Bytes in use by the number of the function.
    used: BTreeMap<u64, u64>,
}

/// Counts as used until it is dropped.
pub(super) struct DeliveryPermit {
    memory: Arc<Mutex<DeliveryMemory>>,
    function: u64,
    bytes: u64,
    request: Vec<u8>,
}

impl DeliveryMemory {
    pub(super) fn new(bytes: u64) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self {
            free: bytes,
            used: BTreeMap::new(),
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
    /// Returns `None` if the request's function would use more than is free, so that some remains
    /// for the others.
    pub(super) fn acquire(
        memory: &Arc<Mutex<DeliveryMemory>>,
        queued: &QueuedRequest,
    ) -> Option<Self> {
        let function = queued.function;
        let bytes = delivery_bytes(queued);

        let mut locked = memory.lock();
        let used = locked.used.get(&function).unwrap_or(&0) + bytes;
        if used > locked.free {
            return None;
        }
        locked.used.insert(function, used);
        locked.free -= bytes;

        Some(Self {
            memory: Arc::clone(memory),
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
        match memory.used.get_mut(&self.function) {
            Some(used) if *used > self.bytes => *used -= self.bytes,
            _ => {
                memory.used.remove(&self.function);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_function_leaves_memory_for_others() {
        let memory = DeliveryMemory::new(16 * DELIVERY_BYTES);
        let acquire_all = |function| {
            let queued = QueuedRequest {
                function,
                ..QueuedRequest::default()
            };
            Vec::from_iter(std::iter::from_fn(|| {
                Some(DeliveryPermit::acquire(&memory, &queued)?.attach(b"request"))
            }))
        };

        let held = [1, 2, 3].map(acquire_all);
        assert_eq!(held.each_ref().map(Vec::len), [8, 4, 2]);

        drop(held);
        assert_eq!(acquire_all(3).len(), 8);
    }
}
