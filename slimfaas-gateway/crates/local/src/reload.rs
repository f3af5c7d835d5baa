//! Applies changes of the manifest's files, and restarts functions whose watched files change.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;

use futures::future::join_all;
use slimfaas_model::function::FunctionId;

use crate::manifest::{self, Manifest};
use crate::supervisor::LocalOrchestrator;
use crate::watch::{FileWatch, WatchPattern};

/// The arguments with which [`manifest::load`] reads the manifest again.
pub struct ManifestReload {
    /// The manifest's files.
    pub files: Vec<PathBuf>,
    /// Files with variables.
    pub env_files: Vec<PathBuf>,
    /// The process environment.
    pub env: BTreeMap<String, String>,
    /// Receives each manifest that was applied.
    pub applied: Box<dyn Fn(&Manifest) + Send + Sync>,
}

/// Follows the files for as long as it is polled.
pub(crate) async fn run(
    cluster: &LocalOrchestrator,
    reload: Option<&ManifestReload>,
) -> Infallible {
    let files = reload
        .iter()
        .flat_map(|reload| reload.files.iter().chain(&reload.env_files));
    let mut files = FileWatch::new(files.cloned().map(WatchPattern::path).collect::<Vec<_>>());
    let mut sources: BTreeMap<String, (Vec<WatchPattern>, FileWatch)> = BTreeMap::new();
    loop {
        let manifest = cluster.manifest();
        sources.retain(|name, (patterns, _)| {
            manifest
                .functions
                .get(name)
                .is_some_and(|it| it.watch == *patterns)
        });
        for (name, entry) in manifest
            .functions
            .iter()
            .filter(|(_, entry)| !entry.watch.is_empty())
        {
            sources
                .entry(name.clone())
                .or_insert_with(|| (entry.watch.clone(), FileWatch::new(entry.watch.clone())));
        }
        let restarts = sources
            .iter_mut()
            .map(|(name, (_, watch))| restart_on_change(cluster, name, watch));
        tokio::select! {
            () = files.changed(), if reload.is_some() => reload.iter().for_each(|reload| apply(cluster, reload)),
            never = async { join_all(restarts).await; std::future::pending().await } => return never,
        }
    }
}

async fn restart_on_change(
    cluster: &LocalOrchestrator,
    name: &str,
    watch: &mut FileWatch,
) -> Infallible {
    loop {
        watch.changed().await;
        if cluster.restart(&FunctionId::new(cluster.namespace(), name)) {
            tracing::info!(function = name, "files changed; restarting");
        }
    }
}

fn apply(cluster: &LocalOrchestrator, reload: &ManifestReload) {
    // A generator truncates its output long before it writes.
    if let Some(file) = reload
        .files
        .iter()
        .find(|file| file.metadata().is_ok_and(|file| file.len() == 0))
    {
        return tracing::warn!(file = %file.display(), "the manifest is empty; keeping the last valid one");
    }
    let (new, warnings) = match manifest::load(&reload.files, &reload.env_files, &reload.env) {
        Ok(loaded) => loaded,
        Err(problems) => {
            let lines: String = problems
                .iter()
                .map(|problem| format!("\n  {problem}"))
                .collect();
            return tracing::error!("the manifest is invalid; keeping the last valid one{lines}");
        }
    };
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    let running = cluster.manifest();
    let (functions, processes, jobs) = (
        new.functions.clone(),
        new.processes.clone(),
        new.jobs.clone(),
    );
    let applied = Manifest {
        functions,
        processes,
        jobs,
        ..Manifest::clone(&running)
    };
    if applied != new {
        tracing::warn!(
            "changes of name, cluster, processPorts and state apply only after a restart"
        );
    }
    if applied != *running {
        cluster.apply(applied);
        tracing::info!("applied the changed manifest");
        (reload.applied)(&cluster.manifest());
    }
}
