//! Applies changes of the manifest's files, and restarts functions whose watched files change.

use std::collections::BTreeMap;
use std::path::Path;

use futures::future::join_all;
use slimfaas_model::function::FunctionId;

use crate::manifest::{self, Manifest, ManifestReload};
use crate::supervisor::LocalOrchestrator;
use crate::watch::{FileWatch, WatchPattern};

/// Follows the files for as long as it is polled.
pub(super) async fn run(orchestrator: &LocalOrchestrator, reload: Option<&ManifestReload>) -> ! {
    let mut sources = BTreeMap::new();
    update_watches(&mut sources, &orchestrator.manifest());
    let Some(reload) = reload else {
        restart_on_changes(orchestrator, &mut sources).await
    };

    let paths = reload.files.iter().chain(&reload.env_files).cloned();
    let mut manifest_files = FileWatch::new(paths.map(WatchPattern::path).collect::<Vec<_>>());
    loop {
        tokio::select! {
            () = manifest_files.changed() => {}
            never = restart_on_changes(orchestrator, &mut sources) => return never,
        }

        if let Some(loaded) = load_valid(reload) {
            apply(orchestrator, reload, &loaded);
            update_watches(&mut sources, &orchestrator.manifest());
        }
    }
}

/// Matches the watches, by function name, to the manifest. Unchanged ones are kept, so that they
/// miss no change.
fn update_watches(watches: &mut BTreeMap<String, FileWatch>, manifest: &Manifest) {
    watches.retain(|name, watch| {
        let entry = manifest.functions.get(name);
        entry.is_some_and(|entry| entry.watch == watch.patterns())
    });

    for (name, entry) in &manifest.functions {
        if !entry.watch.is_empty() && !watches.contains_key(name) {
            watches.insert(name.clone(), FileWatch::new(entry.watch.clone()));
        }
    }
}

async fn restart_on_changes(
    orchestrator: &LocalOrchestrator,
    watches: &mut BTreeMap<String, FileWatch>,
) -> ! {
    let restarts = watches
        .iter_mut()
        .map(|(name, watch)| restart_on_change(orchestrator, name, watch));
    join_all(restarts).await;

    // Reached only if no function watches files.
    std::future::pending().await
}

async fn restart_on_change(
    orchestrator: &LocalOrchestrator,
    name: &str,
    watch: &mut FileWatch,
) -> ! {
    loop {
        watch.changed().await;
        let has_replicas = orchestrator.restart(&FunctionId::new(orchestrator.namespace(), name));
        if has_replicas {
            tracing::info!(function = name, "files changed; restarting");
        }
    }
}

/// Reads the manifest again. Logs why and returns `None` if it cannot be applied.
fn load_valid(reload: &ManifestReload) -> Option<Manifest> {
    // A generator truncates its output long before it writes.
    if let Some(file) = reload.files.iter().find(|file| is_empty(file)) {
        tracing::warn!(file = %file.display(), "the manifest is empty; keeping the last valid one");
        return None;
    }

    match manifest::load(&reload.files, &reload.env_files, &reload.env) {
        Ok((manifest, warnings)) => {
            for warning in warnings {
                tracing::warn!("{warning}");
            }
            Some(manifest)
        }
        Err(problems) => {
            for problem in problems {
                tracing::error!("{problem}");
            }
            tracing::error!("the manifest is invalid; keeping the last valid one");
            None
        }
    }
}

fn is_empty(file: &Path) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.len() == 0)
}

/// Applies the sections that can change while the gateways run.
fn apply(orchestrator: &LocalOrchestrator, reload: &ManifestReload, loaded: &Manifest) {
    let running = orchestrator.manifest();
    let applied = Manifest {
        functions: loaded.functions.clone(),
        processes: loaded.processes.clone(),
        jobs: loaded.jobs.clone(),
        ..Manifest::clone(&running)
    };

    if applied != *loaded {
        tracing::warn!(
            "changes of name, cluster, processPorts and state apply only after a restart"
        );
    }

    if applied != *running {
        orchestrator.apply_manifest(applied);
        tracing::info!("applied the changed manifest");
        (reload.applied)(&orchestrator.manifest());
    }
}
