//! The history worker: records queue changes and errors, and saves the history periodically.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_orchestrator::Orchestrator;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain;
use slimfaas_registry::agents::AgentPresence;
use slimfaas_registry::protection::{ProtectionState, ProtectionStatus};
use slimfaas_scaler::explain::Concern;
use slimfaas_store::Store;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::record::{FunctionRecord, HistoryKind};
use super::{History, file};

/// Name of the history file in the store's directory.
const FILE: &str = "history";

/// Minimum interval between scans of the queues, which may change thousands of times a second.
const QUEUE_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between checks for functions that need attention.
const TICK: Duration = Duration::from_secs(1);

/// Ticks between sweeps: one minute.
const SWEEP_TICKS: u32 = 60;

/// Ticks between saves: five minutes.
const SAVE_TICKS: u32 = 300;

/// Maximum wait for the file to be read or written, as the disk may hang.
const FILE_TIMEOUT: Duration = Duration::from_secs(5);

impl History {
    /// Records until `end`, then saves the history in `dir`. Without `dir`, nothing is persisted.
    pub(crate) async fn run(
        self: Arc<Self>,
        cluster: Arc<dyn Orchestrator>,
        store: Option<Store>,
        dir: Option<PathBuf>,
        mut end: drain::Watch,
    ) {
        let file = dir.map(|dir| dir.join(FILE));
        self.read(file.clone()).await;
        let mut applied = store.as_ref().map(Store::applied);
        let (mut ticks, mut next_tick) = (0_u32, clock::now() + TICK);
        let (mut last_scan, mut outdated) = (clock::now(), true);
        let (mut node, mut writing) = (None, JoinSet::new());
        loop {
            tokio::select! {
                biased;
                () = end.signaled() => break,
                () = clock::until(Some(next_tick)) => {
                    next_tick = clock::now() + TICK;
                    ticks = ticks.wrapping_add(1);
                    self.report_attention(&*cluster);
                    if cluster.supports_guards() {
                        self.follow_protection(&*cluster);
                    }
                    if ticks.is_multiple_of(SWEEP_TICKS) {
                        self.sweep();
                    }
                    if ticks.is_multiple_of(SAVE_TICKS) {
                        self.write(file.clone(), &mut writing).await;
                    }
                }
                () = clock::until(Some(last_scan + QUEUE_SCAN_INTERVAL)), if outdated => {
                    (last_scan, outdated) = (clock::now(), false);
                    if let Some(store) = &store {
                        self.follow_queues(store, &mut node);
                    }
                }
                () = changed(&mut applied), if !outdated => outdated = true,
            }
        }
        self.sweep();
        self.write(file, &mut writing).await;
    }

    /// Records the changes since the last scan. `scanned` is the id of the store's node then, if
    /// its files were open.
    fn follow_queues(&self, store: &Store, scanned: &mut Option<u64>) {
        let is_open = store.applied().borrow().is_some();
        let node = is_open.then(|| store.me().node);
        if std::mem::replace(scanned, node) != node {
            self.records
                .lock()
                .functions
                .values_mut()
                .for_each(FunctionRecord::forget_queue);
        }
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
                record.follow_queue(queues.get(&function.id), now)
            });
        }
    }

    /// Updates the protection status of all functions, and reports lost and restored guards.
    fn follow_protection(&self, cluster: &dyn Orchestrator) {
        let (view, now) = (Arc::clone(&self.registry.view()), Tick::of(clock::now()));
        let agents = self.registry.agents.presence(now);
        // The leader cannot know that this gateway's node has no working agent.
        let sends_events = self.records.lock().leads || agents == AgentPresence::Unauthenticated;
        for function in view.iter() {
            let pods = function.spec.is_guarded().then_some(&function.pods[..]);
            let change = function.live.protection.update(pods, agents, now);
            let Some(ProtectionStatus { state, message }) = change else {
                continue;
            };
            let is_guarded = state == ProtectionState::Guarded;
            if sends_events {
                cluster.report_protection(&function.id, is_guarded, &message);
            }
            let text = if is_guarded {
                "Protected"
            } else {
                "Unprotected"
            };
            self.note(
                &function.id,
                HistoryKind::Replica,
                text.to_owned(),
                Some(message),
            );
        }
    }

    /// Diagnoses failed starts, and reports each new reason for attention once. Only the leader
    /// sends reports.
    fn report_attention(&self, cluster: &dyn Orchestrator) {
        let view = Arc::clone(&self.registry.view());
        let concerned =
            |record: &FunctionRecord| record.is_reported() || record.may_need_attention();
        let records = self.records.lock();
        let leads = records.leads;
        let functions = records
            .functions
            .iter()
            .filter(|(_, record)| concerned(record));
        let functions: Vec<_> = functions.filter_map(|(id, _)| view.function(id)).collect();
        drop(records);
        for function in functions {
            self.diagnose(function, cluster);
            let verdict = self.verdict(function);
            // Problems with annotations have Events of their own.
            let concern = verdict
                .concern
                .filter(|concern| leads && *concern != Concern::Annotation);
            if self
                .records
                .lock()
                .change(&function.id, |record| record.set_reported(concern))
            {
                cluster.report_attention(&function.id, &verdict.text);
            }
        }
    }

    async fn read(&self, file: Option<PathBuf>) {
        let Some(path) = file else { return };
        let shown = path.display().to_string();
        let read = timeout(
            FILE_TIMEOUT,
            tokio::task::spawn_blocking(move || file::read(&path)),
        )
        .await;
        match read.unwrap_or_else(|elapsed| Ok(Err(elapsed.into()))) {
            Ok(Ok(functions)) => self.restore(functions.unwrap_or_default()),
            Ok(Err(error)) => {
                tracing::warn!(%error, file = shown, "failed to read the history of functions; starting with an empty one");
            }
            // Reading panicked, which the runtime has logged.
            Err(_panicked) => {}
        }
    }

    /// Saves the history, unless `writing` still has an earlier write.
    async fn write(&self, file: Option<PathBuf>, writing: &mut JoinSet<io::Result<()>>) {
        let _ended_late = writing.try_join_next();
        let Some(path) = file.filter(|_| writing.is_empty()) else {
            return;
        };
        let functions = self
            .records
            .lock()
            .functions
            .iter()
            .map(|(id, record)| (id.clone(), record.clone()))
            .collect();
        let shown = path.display().to_string();
        writing.spawn_blocking(move || file::write(&path, functions));
        let error = match timeout(FILE_TIMEOUT, writing.join_next()).await {
            Ok(Some(Ok(Err(error)))) => error,
            Ok(_written_or_panicked) => return,
            Err(elapsed) => elapsed.into(),
        };
        tracing::warn!(%error, file = shown, "failed to write the history of functions; a restart will lose it");
    }
}

async fn changed(applied: &mut Option<watch::Receiver<Option<u64>>>) {
    let has_changed = match applied {
        Some(applied) => applied.changed().await.is_ok(),
        None => false,
    };
    if !has_changed {
        // There is no store, or it has stopped.
        std::future::pending().await
    }
}
