//! Keeps the writes that race the kubelet apart from all others, which could fill their queue.

use slimfaas_kube_objects::object::Uid;

use crate::sleep::writes::SleepWrite;
use crate::write_queue::{FinishedWrite, WriteQueue};

/// Maximum number of concurrent writes of one namespace in each queue.
const WRITES_MAX: usize = 16;

pub(super) struct SleepQueues {
    urgent: WriteQueue<Uid, SleepWrite>,
    ordinary: WriteQueue<Uid, SleepWrite>,
}

impl SleepQueues {
    pub(super) fn new() -> Self {
        Self {
            urgent: WriteQueue::new(WRITES_MAX),
            ordinary: WriteQueue::new(WRITES_MAX),
        }
    }

    pub(super) fn queue_of(&mut self, write: &SleepWrite) -> &mut WriteQueue<Uid, SleepWrite> {
        if write.races_kubelet() {
            &mut self.urgent
        } else {
            &mut self.ordinary
        }
    }

    /// Waits for a write to end, or returns `None` if none is in flight. Cancel safe.
    pub(super) async fn next_finished(&mut self) -> Option<FinishedWrite<Uid, SleepWrite>> {
        tokio::select! {
            biased;
            Some(finished) = self.urgent.next_finished() => Some(finished),
            Some(finished) = self.ordinary.next_finished() => Some(finished),
            else => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;
    use crate::sleep::tests::object;

    #[tokio::test(start_paused = true)]
    async fn stalled_records_do_not_displace_a_write_that_races_the_kubelet() {
        let mut queues = SleepQueues::new();
        for number in 0..WRITES_MAX {
            let write = SleepWrite::RemoveRecord(object(None));
            let queue = queues.queue_of(&write);
            queue.offer(
                "shop",
                number.to_string().into(),
                write,
                pending::<kube::Result<()>>(),
            );
        }

        let urgent = SleepWrite::PostponeStart(object(None));
        let queue = queues.queue_of(&urgent);
        queue.offer(
            "shop",
            "web".into(),
            urgent.clone(),
            ready(Ok::<_, kube::Error>(())),
        );

        assert_eq!(queues.next_finished().await.unwrap().write, urgent);
    }
}
