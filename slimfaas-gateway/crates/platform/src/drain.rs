//! Shutdown: tasks accept no more work and finish what they have; after a deadline they drop it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

/// Maximum wait for tasks to exit after the drain deadline.
const FORCED_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum DrainPhase {
    Running,
    Draining,
    Forced,
}

/// Starts the drain and waits for it.
pub struct Trigger {
    phase: watch::Sender<DrainPhase>,
    holders: Arc<Holders>,
}

/// A task's subscription to the drain signal. The drain completes once every watch is dropped.
#[derive(Clone)]
pub struct Watch {
    phase: watch::Receiver<DrainPhase>,
    holder: Arc<Holder>,
}

/// The named owner of watches. Its reference count is the number of watches that it holds.
struct Holder {
    name: String,
    all: Weak<Holders>,
}

type Holders = Mutex<Vec<Weak<Holder>>>;

/// Creates a drain trigger and its first watch.
pub fn channel() -> (Trigger, Watch) {
    let (sender, receiver) = watch::channel(DrainPhase::Running);
    let holders = Arc::<Holders>::default();
    let holder = Holder::new("unnamed", &Arc::downgrade(&holders));

    let trigger = Trigger {
        phase: sender,
        holders,
    };
    let watch = Watch {
        phase: receiver,
        holder,
    };
    (trigger, watch)
}

impl Holder {
    fn new(name: &str, all: &Weak<Holders>) -> Arc<Self> {
        let holder = Arc::new(Self {
            name: name.to_owned(),
            all: Weak::clone(all),
        });
        if let Some(all) = all.upgrade() {
            all.lock().push(Arc::downgrade(&holder));
        }
        holder
    }
}

impl Trigger {
    /// Signals all tasks to end and waits for them. After `deadline` they are signaled to drop
    /// their work; returns whether that was necessary. Tasks that ignore this too are logged, and
    /// not waited for.
    pub async fn drain(self, deadline: Duration) -> bool {
        self.phase.send_replace(DrainPhase::Draining);
        if timeout(deadline, self.phase.closed()).await.is_ok() {
            return false;
        }

        self.phase.send_replace(DrainPhase::Forced);
        if timeout(FORCED_TIMEOUT, self.phase.closed()).await.is_err() {
            tracing::error!(
                tasks = ?self.holders(),
                "tasks still run after the drain deadline; not waiting for them"
            );
        }
        true
    }

    /// Tasks that have not ended yet, with the number of watches that each holds.
    fn holders(&self) -> BTreeMap<String, usize> {
        self.holders
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            // The upgraded reference is not a watch.
            .map(|holder| (holder.name.clone(), Arc::strong_count(&holder) - 1))
            .collect()
    }
}

impl Watch {
    /// Clones the watch under a name, which is logged if the watch outlives the drain.
    pub fn named(&self, name: &str) -> Self {
        Self {
            phase: self.phase.clone(),
            holder: Holder::new(name, &self.holder.all),
        }
    }

    /// Resolves when draining starts: accept no more work.
    pub async fn signaled(&mut self) {
        self.wait_for(DrainPhase::Draining).await;
    }

    /// Resolves at the deadline: drop all work.
    pub async fn forced(&mut self) {
        self.wait_for(DrainPhase::Forced).await;
    }

    async fn wait_for(&mut self, phase: DrainPhase) {
        // An error means that the trigger was dropped, so the process is ending anyway.
        let _ = self.phase.wait_for(|current| *current >= phase).await;
    }

    /// Returns whether the drain has started.
    pub fn is_draining(&self) -> bool {
        *self.phase.borrow() >= DrainPhase::Draining
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn drains_when_the_last_watch_is_dropped() {
        let (trigger, mut watch) = channel();
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(async move { watch.signaled().await });

        assert!(!trigger.drain(Duration::from_secs(60)).await);
    }

    #[tokio::test]
    async fn forces_tasks_that_do_not_end_in_time() {
        let (trigger, mut watch) = channel();
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(async move { watch.forced().await });

        assert!(trigger.drain(Duration::from_millis(10)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn does_not_wait_for_tasks_that_ignore_the_signal() {
        let (trigger, watch) = channel();
        let stubborn = watch.named("stubborn");
        let ended = watch.named("ended");
        let second = stubborn.clone();
        drop((watch, ended));

        assert_eq!(trigger.holders(), [("stubborn".to_owned(), 2)].into());
        assert!(trigger.drain(Duration::from_secs(1)).await);
        drop((stubborn, second));
    }
}
