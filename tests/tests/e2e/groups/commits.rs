//! Commits that Argo CD syncs at random moments of a group's sleep.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::random::Random;

use super::application::{Application, IDLE};
use super::argo_cd::{ArgoApplication, ArgoConfig, documented_setting};
use super::site::{Site, is_asleep, wait_asleep};
use crate::e2e::cluster::{TIMEOUT, wait};

/// Environment variable with the number of commits in each combination.
const COMMITS: &str = "SLIMFAAS_ARGO_CD_COMMITS";
const COMMITS_DEFAULT: usize = 2;

/// The sync option of each way to apply.
const CLIENT_SIDE: &str = "ServerSideApply=false";
const SERVER_SIDE: &str = "ServerSideApply=true";
const REPLACE: &str = "Replace=true";

/// The differences that Argo CD ignores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ignored {
    /// The fields of the manager `slimfaas-sleep`, as the guide says.
    Manager,
    /// `replicas` and `suspend`, whose live values each sync writes back.
    Fields,
    Nothing,
}

/// Without [`COMMITS`], only the first [`COMBINATIONS_DEFAULT`] run.
const COMBINATIONS: [(&str, Ignored); 9] = [
    (CLIENT_SIDE, Ignored::Manager),
    (REPLACE, Ignored::Fields),
    (SERVER_SIDE, Ignored::Nothing),
    (SERVER_SIDE, Ignored::Manager),
    (CLIENT_SIDE, Ignored::Fields),
    (REPLACE, Ignored::Nothing),
    (REPLACE, Ignored::Manager),
    (SERVER_SIDE, Ignored::Fields),
    (CLIENT_SIDE, Ignored::Nothing),
];
const COMBINATIONS_DEFAULT: usize = 3;

/// The phase at which a commit is aimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Moment {
    Asleep,
    Stopping,
    Waking,
    Idle,
}

const MOMENTS: [Moment; 4] = [
    Moment::Asleep,
    Moment::Stopping,
    Moment::Waking,
    Moment::Idle,
];

pub(super) fn copies() -> usize {
    match std::env::var_os(COMMITS) {
        Some(_) => COMBINATIONS.len(),
        None => COMBINATIONS_DEFAULT,
    }
}

pub(super) fn the_group_always_wakes_whole(app: &Application<'_>) -> Result<()> {
    let commits = std::env::var(COMMITS)
        .map_or(Ok(COMMITS_DEFAULT), |text| text.parse())
        .context(COMMITS)?;
    let (sync_option, ignored) = COMBINATIONS[app.copy];
    app.report(format_args!("{sync_option}, ignoring {ignored:?}"));

    let argo = create_application(app, sync_option, ignored)?;
    let mut site = Site::FIRST;
    argo.commit("site.yaml", &site.yaml(app))?;
    app.form_group(IDLE)?;

    let mut random = Random::new(u64::from(std::process::id()) + app.copy as u64);
    for (number, moment) in (1..=commits).zip(MOMENTS.into_iter().cycle()) {
        site.settings_version = number;
        if random.below(2) == 0 {
            site.web_version = number;
        }

        match moment {
            Moment::Idle => sleep(random.millis(0, 8000)),
            Moment::Asleep | Moment::Waking if ignored != Ignored::Nothing => wait_asleep(app)?,
            _ => wait_stopping(app)?,
        }
        let delay = random.millis(0, 2000);
        std::thread::scope(|scope| {
            if moment == Moment::Waking {
                scope.spawn(|| {
                    sleep(delay);
                    // As without sleep, a rollout can fail a request.
                    let _answer = app.get("/hello/x");
                });
            } else {
                sleep(delay);
            }
            argo.commit("site.yaml", &site.yaml(app))
        })?;

        site.wake_whole(app)?;
        app.report(format_args!("whole after commit {number} ({moment:?})"));
    }

    if ignored == Ignored::Manager {
        check_stays_asleep(app, &argo, 10 * commits)?;
        check_advice(app)?;
    } else {
        wait_stopping(app)?;
    }

    // A lost record would only show at the next wake.
    site.wake_whole(app)
}

fn create_application(
    app: &Application<'_>,
    sync_option: &str,
    ignored: Ignored,
) -> Result<ArgoApplication> {
    let spec = match ignored {
        Ignored::Manager | Ignored::Nothing => {
            json!({"syncPolicy": {"syncOptions": [sync_option]}})
        }
        Ignored::Fields => json!({
            "syncPolicy": {"syncOptions": [sync_option, "RespectIgnoreDifferences=true"]},
            "ignoreDifferences": [
                {"group": "apps", "kind": "Deployment", "jsonPointers": ["/spec/replicas"]},
                {"group": "apps", "kind": "StatefulSet", "jsonPointers": ["/spec/replicas"]},
                {"group": "batch", "kind": "CronJob", "jsonPointers": ["/spec/suspend"]},
            ],
        }),
    };
    let config = match ignored {
        Ignored::Manager => ArgoConfig::Documented,
        Ignored::Fields | Ignored::Nothing => ArgoConfig::Default,
    };
    ArgoApplication::create(config, &app.fixture.namespace, spec)
}

/// Waits until `web` is scaled down, which Argo CD may undo between two polls.
fn wait_stopping(app: &Application<'_>) -> Result<()> {
    let before = app.fixture.get("deployment", "web")?;
    wait("the group begins to stop", TIMEOUT, || {
        let web = app.fixture.get("deployment", "web")?;
        let has_changed = web["metadata"]["generation"] != before["metadata"]["generation"];
        Ok((has_changed || web["spec"]["replicas"] == 0).then_some(()))
    })
}

/// Takes one sample per second of a group that has just been used, from the start of its sleep.
fn check_stays_asleep(app: &Application<'_>, argo: &ArgoApplication, samples: usize) -> Result<()> {
    let last_use = Instant::now();
    wait("the group is asleep and Synced", TIMEOUT, || {
        Ok((is_asleep(app)? && argo.is_synced()?).then_some(()))
    })?;
    let delay = last_use.elapsed().saturating_sub(IDLE);

    let mut asleep = 0;
    for sample in 0..samples {
        if sample % 10 == 0 {
            argo.refresh()?;
        }
        sleep(Duration::from_secs(1));
        if is_asleep(app)? && argo.is_synced()? {
            asleep += 1;
        }
    }

    let summary = format!("asleep and Synced in {asleep} of {samples} samples");
    app.report(format_args!(
        "{summary}, from {delay:.1?} after the timeout"
    ));
    ensure!(asleep * 100 >= samples * 95, "{summary}");
    Ok(())
}

fn check_advice(app: &Application<'_>) -> Result<()> {
    let member = format!("web.{}", app.fixture.namespace);
    let why = app.installation.slimfaas(&["why", "--verbose", &member])?;
    ensure!(why.matches(&documented_setting()?).count() == 1, "{why}");
    ensure!(!why.contains("attention"), "{why}");
    Ok(())
}
