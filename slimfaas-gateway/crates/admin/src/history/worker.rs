//! The history worker: records queue changes and errors, and saves the history periodically.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use slimfaas_api::history::HistoryKind;
use slimfaas_model::status::{ProtectionState, ProtectionStatus};
use slimfaas_orchestrator::Orchestrator;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain;
use slimfaas_registry::agents::AgentPresence;
use slimfaas_registry::view::Function;
use slimfaas_scaler::explain::{Concern, ReasonDetail};
use slimfaas_store::Store;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{History, file, peer_steps};
use crate::peers::StatusPeers;

/// Name of the history file in the store's directory.
const FILE: &str = "history";

/// Interval between checks for functions that need attention, and between scans of the queues.
const TICK: Duration = Duration::from_secs(1);

/// Ticks between searches for dependencies that do not exist.
const DEPENDENCY_TICKS: u64 = 5;

/// Ticks between updates of the uses and ejections that statuses show.
const PUBLISH_TICKS: u64 = 15;

/// Ticks between sweeps: one minute.
const SWEEP_TICKS: u64 = 60;

/// Ticks between saves, and between renewals of those uses: five minutes.
const SAVE_TICKS: u64 = 300;

/// The ticks at which a new gateway asks its peers for their steps, until one has answered.
const ADOPTION_TICKS: [u64; 5] = [1, 3, 10, 30, 60];

/// Maximum wait for the file to be read or written, as the disk may hang.
const FILE_TIMEOUT: Duration = Duration::from_secs(5);

impl History {
    /// Records until `end`, then saves the history in `dir`. Without `dir`, nothing is persisted.
    pub fn run(
        self: Arc<Self>,
        orchestrator: Arc<dyn Orchestrator>,
        dir: Option<PathBuf>,
        peers: Option<StatusPeers>,
        end: drain::Watch,
    ) -> BoxFuture<'static, ()> {
        Box::pin(self.record_and_save(orchestrator, dir, peers, end))
    }

    async fn record_and_save(
        self: Arc<Self>,
        orchestrator: Arc<dyn Orchestrator>,
        dir: Option<PathBuf>,
        peers: Option<StatusPeers>,
        mut end: drain::Watch,
    ) {
        let mut saver = HistorySaver {
            path: dir.map(|dir| dir.join(FILE)),
            writing: JoinSet::new(),
        };
        saver.restore(&self).await;

        let mut scanner = self.store.clone().map(QueueScanner::new);
        // Becomes `None` once a peer has answered.
        let mut unasked_peers = peers;
        for tick_count in 1.. {
            if let Some(scanner) = &mut scanner {
                scanner.scan(&self);
            }

            tokio::select! {
                biased;
                () = end.signaled() => break,
                () = sleep(TICK) => {}
            }

            self.tick(tick_count, &*orchestrator, &mut saver).await;
            if ADOPTION_TICKS.contains(&tick_count) {
                self.adopt_steps_of_peer(&mut unasked_peers).await;
            }
        }

        self.sweep();
        saver.save(&self).await;
    }

    /// Takes over the replica changes that a peer has observed before this gateway started, so that
    /// all dashboards show the same last hour and the same savings.
    async fn adopt_steps_of_peer(&self, unasked_peers: &mut Option<StatusPeers>) {
        let Some(peers) = unasked_peers else {
            return;
        };
        let replies = peer_steps::ask(peers).await;

        // Another new gateway knows the least.
        let histories = replies.received.into_iter().map(|(_, history)| history);
        let longest = histories.max_by_key(|history| {
            let lengths = history.iter().map(|function| function.steps.len());
            lengths.sum::<usize>()
        });
        if let Some(history) = longest {
            self.adopt_steps(&history);
            *unasked_peers = None;
        }
    }

    async fn tick(
        &self,
        tick_count: u64,
        orchestrator: &dyn Orchestrator,
        saver: &mut HistorySaver,
    ) {
        self.records.lock().expired_lease = orchestrator.expired_lease();
        self.import_waking_requests();
        self.report_attention(orchestrator);
        if orchestrator.supports_guards() {
            self.update_protection(orchestrator);
        }

        if tick_count.is_multiple_of(DEPENDENCY_TICKS) {
            self.find_missing_dependencies(orchestrator);
        }
        if tick_count.is_multiple_of(PUBLISH_TICKS) {
            self.publish_uses(tick_count.is_multiple_of(SAVE_TICKS));
            self.publish_ejections();
        }
        if tick_count.is_multiple_of(SWEEP_TICKS) {
            self.sweep();
        }
        if tick_count.is_multiple_of(SAVE_TICKS) {
            saver.save(self).await;
        }
    }

    /// Adds the requests that have woken a function. A TCP connection is recorded only once its
    /// client is known, which may be after the scaler's last decision of that wake.
    pub(super) fn import_waking_requests(&self) {
        let view = Arc::clone(&self.registry.view());

        let mut records = self.records.lock();
        for function in view.iter() {
            if function.live.waking_request().is_some() {
                records.change(&function.id, |record| {
                    record.import_waking_request(function);
                });
            }
        }
    }

    /// Records the changes of all queues since the last call.
    fn observe_queues(&self, store: &Store) {
        let queues: BTreeMap<_, _> = store
            .queues()
            .into_iter()
            .map(|queue| (queue.id.clone(), queue))
            .collect();
        let now = clock::unix_millis();
        let view = Arc::clone(&self.registry.view());

        let mut records = self.records.lock();
        for function in view.iter() {
            records.change(&function.id, |record| {
                record.observe_queue(queues.get(&function.id), now)
            });
        }
    }

    /// Updates the protection status of all functions, and reports lost and restored guards.
    fn update_protection(&self, orchestrator: &dyn Orchestrator) {
        let view = Arc::clone(&self.registry.view());
        let now = Tick::of(clock::now());
        let agents = self.registry.agents.presence(now);

        // Normally only the leader sends Kubernetes Events. It cannot know that the agent on this
        // gateway's node is unauthenticated, so in that case this gateway sends them itself.
        let is_leader = self.records.lock().is_leader;
        let sends_events = is_leader || agents == AgentPresence::Unauthenticated;

        for function in view.iter() {
            let pods_to_guard = function.spec.is_guarded().then_some(&function.pods[..]);
            let change = function.live.protection.update(pods_to_guard, agents, now);
            let Some(ProtectionStatus { state, message }) = change else {
                continue;
            };

            let is_protected = state == ProtectionState::Guarded;
            if sends_events {
                orchestrator.report_protection(&function.id, is_protected, &message);
            }
            let text = if is_protected {
                "Protected"
            } else {
                "Unprotected"
            };
            self.note(&function.id, HistoryKind::Replica, text, Some(message));
        }
    }

    /// Diagnoses failed starts, and reports each new reason for attention once. Only the leader
    /// sends reports.
    fn report_attention(&self, orchestrator: &dyn Orchestrator) {
        let is_leader = self.records.lock().is_leader;

        for function in self.attention_candidates() {
            self.diagnose(&function, orchestrator);
            let explanation = self.explain(&function, ReasonDetail::Callers);

            // Problems with annotations have Events of their own.
            let concern = match explanation.concern {
                Some(concern) if is_leader && concern != Concern::Annotation => Some(concern),
                _ => None,
            };
            let is_new = self
                .records
                .lock()
                .change(&function.id, |record| record.set_reported(concern));
            if is_new {
                orchestrator.report_attention(&function.id, &explanation.text);
            }
        }
    }

    /// Returns the functions that may need attention, or whose reported problem may have ended.
    fn attention_candidates(&self) -> Vec<Arc<Function>> {
        let view = Arc::clone(&self.registry.view());
        let records = self.records.lock();
        records
            .functions
            .iter()
            .filter(|(_, record)| record.may_need_attention())
            .filter_map(|(id, _)| view.function(id).cloned())
            .collect()
    }
}

/// Scans the queues if the store has changed.
struct QueueScanner {
    store: Store,
    /// The last applied log index at the last scan, if the store's files were open.
    applied: Option<u64>,
    /// The store's Raft node id at that time.
    node: Option<u64>,
}

impl QueueScanner {
    fn new(store: Store) -> Self {
        Self {
            store,
            applied: None,
            node: None,
        }
    }

    fn scan(&mut self, history: &History) {
        let applied = *self.store.applied().borrow();
        if applied == self.applied {
            return;
        }
        self.applied = applied;

        // The counts of a closed or replaced store must not appear as events.
        let node = applied.map(|_| self.store.me().node);
        if node != self.node {
            self.node = node;
            for record in history.records.lock().functions.values_mut() {
                record.forget_queue();
            }
        }

        history.observe_queues(&self.store);
    }
}

/// Reads and writes the history file on a blocking thread.
struct HistorySaver {
    /// The file; `None` if nothing is persisted.
    path: Option<PathBuf>,
    /// The last write, which outlives its timeout if the disk hangs.
    writing: JoinSet<io::Result<()>>,
}

impl HistorySaver {
    async fn restore(&self, history: &History) {
        let Some(path) = self.path.clone() else {
            return;
        };

        let file_name = path.display().to_string();
        let reading = tokio::task::spawn_blocking(move || file::read(&path));
        let result = match timeout(FILE_TIMEOUT, reading).await {
            Ok(Ok(result)) => result,
            // Reading panicked, which the runtime has logged.
            Ok(Err(_panicked)) => return,
            Err(elapsed) => Err(elapsed.into()),
        };

        match result {
            Ok(functions) => history.restore(functions),
            Err(error) => tracing::warn!(
                %error,
                file = file_name,
                "failed to read the history of functions; starting with an empty one"
            ),
        }
    }

    /// Saves the history, unless an earlier write still hangs.
    async fn save(&mut self, history: &History) {
        let Some(path) = self.path.clone() else {
            return;
        };

        // A write that ended after its timeout has already been reported as failed.
        let _ = self.writing.try_join_next();
        if !self.writing.is_empty() {
            return;
        }

        let file_name = path.display().to_string();
        let functions = Vec::from_iter(history.records.lock().functions.clone());
        self.writing
            .spawn_blocking(move || file::write(&path, functions));

        // A blocking write cannot be cancelled. After a timeout it stays in `writing`, where the
        // next save finds it.
        let result = match timeout(FILE_TIMEOUT, self.writing.join_next()).await {
            Ok(Some(Ok(write_result))) => write_result,
            // The task panicked or was cancelled, so there is no I/O error to report.
            Ok(Some(Err(_)) | None) => return,
            Err(elapsed) => Err(elapsed.into()),
        };
        if let Err(error) = result {
            tracing::warn!(
                %error,
                file = file_name,
                "failed to write the history of functions; a restart will lose it"
            );
        }
    }
}
