//! Runs the writes of a reconciler: a limited number at once, one at a time for each object, each
//! with a timeout, and with a delay before the same write is repeated.
//!
//! A write that cannot start is not kept: the reconciler decides again in its next pass, from newer
//! state. kube's `Controller` does not fit, since it would not reconcile an object during its write
//! or its backoff, while a switch must go on answering the scaler.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_kube_objects::client::{RequestError, with_timeout};
use slimfaas_model::share::{Headroom, Share};
use slimfaas_platform::clock::Instant;
use slimfaas_platform::{clock, workers};
use tokio::task::JoinSet;

/// The writes to objects with keys `K`. Writes with an equal `W` count as the same.
pub(crate) struct WriteQueue<K, W> {
    /// The limit for one namespace. All together get twice as much.
    in_flight_max: usize,
    tasks: JoinSet<FinishedWrite<K, W>>,
    /// The namespace of each object with a write in flight.
    in_flight: BTreeMap<K, Arc<str>>,
    postponed: BTreeMap<K, PostponedWrite<W>>,
}

struct PostponedWrite<W> {
    write: W,
    until: Instant,
}

pub(crate) struct FinishedWrite<K, W> {
    pub(crate) key: K,
    pub(crate) write: W,
    pub(crate) result: Result<(), RequestError>,
}

impl<K, W> WriteQueue<K, W>
where
    K: Clone + Ord + Send + 'static,
    W: PartialEq + Send + 'static,
{
    pub(crate) fn new(in_flight_max: usize) -> Self {
        Self {
            in_flight_max,
            tasks: JoinSet::new(),
            in_flight: BTreeMap::new(),
            postponed: BTreeMap::new(),
        }
    }

    /// Sends the `request` of a write, unless its namespace has used up its share, the object has
    /// a write in flight, or this write is postponed.
    pub(crate) fn offer<E: Into<RequestError> + 'static>(
        &mut self,
        namespace: &str,
        key: K,
        write: W,
        request: impl Future<Output = Result<(), E>> + Send + 'static,
    ) {
        let is_full = !self.share_of(namespace).admits(1);
        if is_full || self.in_flight.contains_key(&key) || self.is_postponed(&key, &write) {
            return;
        }

        self.in_flight.insert(key.clone(), namespace.into());
        let response = with_timeout(request);
        self.tasks.spawn(async move {
            let result = response.await;
            FinishedWrite { key, write, result }
        });
    }

    /// Waits for a write to end, or returns `None` if none is in flight. Cancel safe.
    pub(crate) async fn next_finished(&mut self) -> Option<FinishedWrite<K, W>> {
        let finished = workers::unless_panicked(self.tasks.join_next().await?)?;
        self.in_flight.remove(&finished.key);
        Some(finished)
    }

    /// Declines one write to an object for `delay`, in place of any that was postponed before.
    pub(crate) fn postpone(&mut self, key: K, write: W, delay: Duration) {
        let now = clock::now();
        self.postponed.retain(|_, postponed| now < postponed.until);

        let until = now + delay;
        self.postponed.insert(key, PostponedWrite { write, until });
    }

    fn share_of(&self, namespace: &str) -> Share {
        let held = self
            .in_flight
            .values()
            .filter(|other| ***other == *namespace)
            .count();
        Share::new(2 * self.in_flight_max as u64, self.in_flight.len() as u64)
            .leaving(Headroom::Half, held as u64)
    }

    fn is_postponed(&self, key: &K, write: &W) -> bool {
        self.postponed
            .get(key)
            .is_some_and(|postponed| postponed.write == *write && clock::now() < postponed.until)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    /// Offers all writes at once, and returns those that were sent.
    async fn sent(queue: &mut WriteQueue<char, u8>, writes: &[(char, u8)]) -> Vec<(char, u8)> {
        for &(key, write) in writes {
            queue.offer("shop", key, write, ready(Ok::<_, RequestError>(())));
        }

        let mut sent = Vec::new();
        while let Some(finished) = queue.next_finished().await {
            sent.push((finished.key, finished.write));
        }
        sent.sort_unstable();
        sent
    }

    #[tokio::test]
    async fn limits_the_writes_per_object_and_per_namespace() {
        let mut queue = WriteQueue::new(2);

        let first = sent(&mut queue, &[('a', 1), ('a', 2), ('b', 1), ('c', 1)]).await;
        let second = sent(&mut queue, &[('a', 2), ('c', 1)]).await;

        assert_eq!(first, [('a', 1), ('b', 1)]);
        assert_eq!(second, [('a', 2), ('c', 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn postpones_only_the_same_write() {
        let delay = Duration::from_secs(2);
        let mut queue = WriteQueue::new(8);

        queue.postpone('a', 1, delay);
        assert_eq!(sent(&mut queue, &[('a', 1), ('b', 1)]).await, [('b', 1)]);
        assert_eq!(sent(&mut queue, &[('a', 2)]).await, [('a', 2)]);

        tokio::time::advance(delay).await;
        assert_eq!(sent(&mut queue, &[('a', 1)]).await, [('a', 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_without_a_response_times_out() {
        let mut queue = WriteQueue::new(1);

        queue.offer("shop", 'a', 1, pending::<kube::Result<()>>());
        let finished = queue.next_finished().await.unwrap();

        assert!(matches!(finished.result, Err(RequestError::Timeout)));
    }

    #[tokio::test(start_paused = true)]
    async fn the_stalled_writes_of_two_namespaces_leave_room_for_a_third() {
        let mut queue = WriteQueue::new(8);
        for namespace in ["flood", "deluge"] {
            for number in 0..100 {
                queue.offer(
                    namespace,
                    (namespace, number),
                    (),
                    pending::<kube::Result<()>>(),
                );
            }
        }

        queue.offer("shop", ("shop", 0), (), ready(Ok::<_, RequestError>(())));

        assert_eq!(queue.next_finished().await.unwrap().key, ("shop", 0));
    }
}
