//! Compares dry runs with real ones. Each kind of traffic reaches two equal namespaces at the same
//! time, of which one is in a dry run.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use chrono::{Timelike, Utc};
use serde_json::{Value, json};
use slimfaas_tests::http1::{Connection, status_of};
use slimfaas_tests::report;
use slimfaas_tests::wait::Wait;

use super::application::Application;
use super::installation::Installation;
use super::{batch, cron, tabs};
use crate::e2e::cluster::{TIMEOUT, audit_log};

/// The time that is compared. It has at most one wake, since a real stop takes about ten seconds
/// that a dry run omits, and the timeout here is a twentieth of the default.
const WINDOW: Duration = Duration::from_secs(280);
const IDLE: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The error of the report's sampling, in seconds.
const RESOLUTION: u64 = 4;

const NO_WAKE: &str = "SlimFaas/NoWake=Path:/health";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TwinTraffic {
    Unused,
    Monitor,
    ListedMonitor,
    MonitorWhileOff,
    /// A WebSocket that stays open.
    Tab,
    /// Connections to a database, from a namespace that never sleeps.
    Pool,
    /// The same from the [`Self::Unused`] group, which sleeps.
    PoolOfSleeper,
    DailyJob,
    /// Its Jobs also connect to the [`Self::Unused`] group.
    FrequentJob,
    /// Requests between these seconds of the window.
    Visit(u64, u64),
}

impl TwinTraffic {
    fn all() -> Vec<Self> {
        let mut all = vec![
            Self::Unused,
            Self::Monitor,
            Self::ListedMonitor,
            Self::MonitorWhileOff,
            Self::Tab,
            Self::Pool,
            Self::PoolOfSleeper,
            Self::DailyJob,
            Self::FrequentJob,
        ];
        all.extend((0..11).map(|number| Self::Visit(5 + 18 * number, 25 + 20 * number)));
        all
    }

    /// For traffic that prevents all sleep, returns a part of its cause, a part of its remedy, and
    /// the annotation that follows the remedy.
    fn obstacle(self) -> Option<[&'static str; 3]> {
        match self {
            Self::Monitor => Some(["GET /health", "Path:/health", NO_WAKE]),
            Self::Tab => Some(["/socket", "OnClick", tabs::ON_CLICK]),
            Self::Pool => Some(["/pool-", "OnClick", tabs::ON_CLICK]),
            _ => None,
        }
    }

    fn has_monitor(self) -> bool {
        matches!(
            self,
            Self::Monitor | Self::ListedMonitor | Self::MonitorWhileOff
        )
    }

    fn has_pool(self) -> bool {
        matches!(self, Self::Pool | Self::PoolOfSleeper)
    }
}

/// One of the two namespaces with this traffic. The copy 0 is in a dry run.
struct Twin<'a> {
    traffic: TwinTraffic,
    app: Application<'a>,
}

#[derive(Debug)]
struct TwinFigures {
    observed_seconds: u64,
    asleep_seconds: u64,
    wakes: u64,
    kept_awake_by: Value,
}

type FiguresByGroup = BTreeMap<String, TwinFigures>;

#[test]
fn predicts_the_sleep_of_twenty_namespaces_without_a_write() -> Result<()> {
    let kinds = TwinTraffic::all();
    let names: Vec<_> = (0..kinds.len())
        .flat_map(|number| [format!("dry-{number}"), format!("real-{number}")])
        .collect();
    let Some(installation) = &Installation::install("twins", &[], &names)? else {
        return Ok(());
    };

    let mut twins = Vec::new();
    for (index, (name, fixture)) in names.iter().zip(&installation.served).enumerate() {
        let app = Application {
            installation,
            fixture,
            name,
            copy: index % 2,
        };
        let traffic = kinds[index / 2];
        twins.push(Twin { traffic, app });
    }

    for twin in &twins {
        twin.deploy()?;
    }
    // An agent names a request only if it knew the member before.
    wait_for_each(&twins, "is observed", |_, figures| {
        figures.observed_seconds >= 10
    })?;
    let mut sockets = Vec::new();
    for twin in &twins {
        sockets.extend(twin.connect(&twins[twin.app.copy])?);
    }

    let has_ended = AtomicBool::new(false);
    thread::scope(|scope| {
        for twin in twins.iter().filter(|twin| twin.traffic.has_monitor()) {
            scope.spawn(|| twin.monitor(&has_ended));
        }
        let result = compare(&twins).and_then(|()| follow_remedies(&twins));
        has_ended.store(true, Ordering::Relaxed);
        result
    })?;
    drop(sockets);

    check_commands(&twins[0].app)?;
    check_audit_log(&twins)
}

impl Twin<'_> {
    fn is_dry(&self) -> bool {
        self.app.copy == 0
    }

    fn deploy(&self) -> Result<()> {
        let app = &self.app;
        app.annotate(&[
            &format!("SlimFaas/Group={}", app.name),
            &format!("SlimFaas/DryRun={}", self.is_dry()),
            "SlimFaas/TimeoutSecondBeforeSetReplicasMin=3600",
        ])?;

        let manifest = if self.traffic.has_pool() {
            include_str!("manifests/redis.yaml")
        } else {
            include_str!("manifests/twin.yaml")
        };
        app.installation.programs.apply(app.fixture, manifest)
    }

    /// Waits for the application, and opens the connections that last. Returns that of a tab.
    fn connect(&self, unused: &Self) -> Result<Option<Connection>> {
        let app = &self.app;
        if self.traffic.has_pool() {
            let source = match self.traffic {
                TwinTraffic::Pool => &app.installation.outside,
                _ => unused.app.fixture,
            };
            let pool = include_str!("manifests/pool.yaml")
                .replace("${NAME}", app.name)
                .replace("${HOST}", &app.dns_name("redis"));
            app.wait_awake(&app.replicas()?)?;
            app.installation.programs.apply(source, &pool)?;
            source.kubectl(&["rollout", "status", "deployment", "--timeout=5m"])?;
            return Ok(None);
        }

        app.wait_serving("/")?;
        match self.traffic {
            TwinTraffic::ListedMonitor => app.annotate(&[NO_WAKE])?,
            TwinTraffic::MonitorWhileOff => app.annotate(&[cron::OFF])?,
            TwinTraffic::Tab => {
                let mut socket = tabs::send(app, "GET /socket", tabs::UPGRADE)?;
                ensure!(status_of(&socket.head()?)? == 101);
                return Ok(Some(socket));
            }
            _ => {}
        }
        Ok(None)
    }

    fn monitor(&self, has_ended: &AtomicBool) {
        while !has_ended.load(Ordering::Relaxed) {
            // A group that is off answers 503.
            drop(self.app.get("/health"));
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Causes the traffic that is limited to the window.
    fn act(&self, began: Instant, unused: &Self) -> Result<()> {
        match self.traffic {
            TwinTraffic::DailyJob => {
                let schedule = cron::next_minute().format("%M %H * * *").to_string();
                self.create_cron_job(&schedule, None)?;
            }
            TwinTraffic::FrequentJob => {
                // The gateways must know the CronJob before its first Job is due.
                thread::sleep(Duration::from_secs((65 - Utc::now().second()).into()));
                self.create_cron_job("* * * * *", Some(unused))?;
            }
            TwinTraffic::Visit(from, to) => {
                thread::sleep(Duration::from_secs(from));
                while began.elapsed().as_secs() < to {
                    self.app.get("/cart")?;
                    thread::sleep(POLL_INTERVAL);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn create_cron_job(&self, schedule: &str, called: Option<&Self>) -> Result<()> {
        let mut cron_job = batch::cron_job("export", &json!({}));
        let spec = &mut cron_job["spec"];
        spec["schedule"] = json!(schedule);
        spec["timeZone"] = json!("UTC");
        spec["jobTemplate"]["spec"]["activeDeadlineSeconds"] = json!(35);

        if let Some(called) = called {
            // Any client will do, since the connection counts whatever the answer is.
            let host = called.app.dns_name("web");
            let script = format!("while sleep 2; do redis-cli -h {host} -p 80 ping; done");
            let pod = &mut spec["jobTemplate"]["spec"]["template"]["spec"];
            pod["containers"] =
                json!([{"name": "main", "image": "host", "command": ["sh", "-c", script]}]);
            pod["terminationGracePeriodSeconds"] = json!(1);
            self.app.installation.programs.mount_into(pod)?;
        }
        self.app.fixture.apply(&cron_job.to_string())
    }
}

/// Prints the time asleep of each pair during the window, and fails if one differs by over a tenth.
fn compare(twins: &[Twin<'_>]) -> Result<()> {
    for twin in twins {
        twin.app.form_group(IDLE)?;
    }
    let before = wait_for_each(twins, "has fallen asleep", |twin, figures| {
        twin.traffic.obstacle().is_some() || figures.asleep_seconds > 0
    })?;

    let began = Instant::now();
    thread::scope(|scope| {
        let mut clients = Vec::new();
        for twin in twins {
            clients.push(scope.spawn(move || twin.act(began, &twins[twin.app.copy])));
        }
        thread::sleep(WINDOW);
        let mut clients = clients.into_iter();
        clients.try_for_each(|client| client.join().expect("a client does not panic"))
    })?;
    let after = read_report(twins)?;

    let mut table = format!("{:<18}{:>16}{:>16}\n", "asleep, wakes", "dry", "real");
    let mut wrong = Vec::new();
    for pair in twins.as_chunks::<2>().0 {
        let traffic = pair[0].traffic;
        let [(dry, dry_wakes), (real, real_wakes)] = pair.each_ref().map(|twin| {
            let (first, last) = (&before[twin.app.name], &after[twin.app.name]);
            let asleep = last.asleep_seconds.saturating_sub(first.asleep_seconds);
            (asleep, last.wakes.saturating_sub(first.wakes))
        });

        let name = format!("{traffic:?}");
        table += &format!("{name:<18}{dry:>11} s{dry_wakes:>3}{real:>11} s{real_wakes:>3}\n");
        let should_wake = matches!(traffic, TwinTraffic::Visit(..) | TwinTraffic::DailyJob);
        let missed_wake = should_wake && dry_wakes.min(real_wakes) == 0;
        if missed_wake || dry.abs_diff(real) > RESOLUTION.max(real / 10) {
            wrong.push(traffic);
        }
    }

    report::line(format_args!("{table}"));
    ensure!(wrong.is_empty(), "wrong for {wrong:?}:\n{table}{after:#?}");
    Ok(())
}

/// Checks the main cause for each group that stays awake, and that its remedy lets it sleep.
fn follow_remedies(twins: &[Twin<'_>]) -> Result<()> {
    let before = read_report(twins)?;
    for twin in twins {
        let Some([cause, remedy, annotation]) = twin.traffic.obstacle() else {
            continue;
        };

        let figures = &before[twin.app.name];
        ensure!(
            figures.asleep_seconds < WINDOW.as_secs() / 10,
            "{figures:?}"
        );
        for (field, expected) in [("Cause", cause), ("Remedy", remedy)] {
            let found = figures.kept_awake_by[0][field].to_string();
            ensure!(found.contains(expected), "no {expected} in {figures:?}");
        }
        twin.app.annotate(&[annotation])?;
    }

    wait_for_each(twins, "sleeps after its remedy", |twin, figures| {
        figures.asleep_seconds > before[twin.app.name].asleep_seconds + RESOLUTION
    })?;
    Ok(())
}

fn check_commands(app: &Application<'_>) -> Result<()> {
    let why = app.installation.slimfaas(&["why", "--verbose", app.name])?;
    ensure!(why.contains("Dry run: it would be asleep now."), "{why}");

    for verb in ["sleep", "wake"] {
        let outcome = format!("{:?}", app.installation.slimfaas(&[verb, app.name]));
        ensure!(outcome.contains("SlimFaas/DryRun=false"), "{outcome}");
    }
    app.get("/").map(drop)
}

/// Checks that gateways and agents have attempted writes in the real namespaces, and in no other.
fn check_audit_log(twins: &[Twin<'_>]) -> Result<()> {
    let log = std::fs::read_to_string(audit_log().context("the cluster has no audit log")?)?;
    // The last line may be half written.
    let writes: Vec<Value> = log
        .lines()
        .filter(|line| line.contains("e2e-twins-"))
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .filter(|event| event["user"]["username"].to_string().contains(":slimfaas"))
        .filter(|event| !matches!(event["verb"].as_str(), Some("get" | "list" | "watch")))
        .collect();

    for twin in twins {
        let namespace = twin.app.fixture.namespace.as_str();
        let write = writes
            .iter()
            .find(|event| event["objectRef"]["namespace"] == namespace);
        ensure!(write.is_none() == twin.is_dry(), "{namespace}: {write:?}");
    }
    Ok(())
}

/// Returns the first report in which each group meets `condition`.
fn wait_for_each(
    twins: &[Twin<'_>],
    what: &str,
    condition: impl Fn(&Twin<'_>, &TwinFigures) -> bool,
) -> Result<FiguresByGroup> {
    Wait::new(&format!("each group {what}"), TIMEOUT)
        .pausing(POLL_INTERVAL..=POLL_INTERVAL)
        .retrying_errors()
        .for_value(|| {
            let groups = read_report(twins)?;
            for twin in twins {
                let figures = &groups[twin.app.name];
                ensure!(condition(twin, figures), "{:?}: {figures:?}", twin.traffic);
            }
            Ok(Some(groups))
        })
}

/// Fails unless the report has all twins.
fn read_report(twins: &[Twin<'_>]) -> Result<FiguresByGroup> {
    let installation = twins[0].app.installation;
    let json = installation.slimfaas(&["report", "--output", "json"])?;
    let report: Value = serde_json::from_str(&json)?;

    let mut groups = FiguresByGroup::new();
    for group in report["Groups"].as_array().context("no groups")? {
        let number = |field: &'static str| group[field].as_u64().context(field);
        let figures = TwinFigures {
            observed_seconds: number("ObservedSeconds")?,
            asleep_seconds: number("AsleepSeconds")?,
            wakes: number("Wakes")?,
            kept_awake_by: group["KeptAwakeBy"].clone(),
        };
        let name = group["Name"].as_str().context("no name")?;
        groups.insert(name.to_owned(), figures);
    }
    ensure!(groups.len() == twins.len(), "{groups:?}");
    Ok(groups)
}
