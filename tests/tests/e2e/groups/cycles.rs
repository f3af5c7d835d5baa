//! Copies of the shop sleep and wake, while requests and jobs aim at each step of the stop.
//!
//! In a cycle, at least one member is scaled to zero, and all are ready again. No accepted row or
//! job may be lost. In the last third of the cycles, the first copy kills the leader during each of
//! its stops, which hits the other copies at any step. Only then may a request fail.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use slimfaas_tests::random::Random;

use super::application::{Application, IDLE};
use super::shop;
use crate::e2e::cluster::{TIMEOUT, wait};

/// Environment variables with the number of cycles of all copies together, and the seed.
const CYCLES: &str = "SLIMFAAS_GROUP_CYCLES";
const SEED: &str = "SLIMFAAS_SEED";
const CYCLES_DEFAULT: usize = 3;
/// A cycle mostly waits, so two CPUs can run this many copies.
const COPIES_MAX: usize = 5;

fn total_cycles() -> Result<usize> {
    std::env::var(CYCLES)
        .map_or(Ok(CYCLES_DEFAULT), |text| text.parse())
        .context(CYCLES)
}

pub(super) fn copies() -> Result<usize> {
    Ok((total_cycles()? / CYCLES_DEFAULT).clamp(1, COPIES_MAX))
}

fn cycles_per_copy() -> Result<usize> {
    Ok(total_cycles()?.div_ceil(copies()?))
}

fn first_cycle_with_kills() -> Result<usize> {
    Ok(cycles_per_copy()? * 2 / 3)
}

pub(super) fn lose_no_request(app: &Application<'_>) -> Result<()> {
    shop::deploy(app)?;
    app.form_group(IDLE)?;

    let mut run = ShopCycles::new(app, LeaderFate::Stable)?;
    for number in 0..first_cycle_with_kills()? {
        run.cycle(number)
            .with_context(|| format!("cycle {number}"))?;
    }
    run.finish()
}

pub(super) fn lose_no_work_when_the_leader_is_killed(app: &Application<'_>) -> Result<()> {
    let mut run = ShopCycles::new(app, LeaderFate::Killed)?;
    run.wait_all_ready()?;
    // The rows of the earlier cycles must survive too.
    run.accepted = wait("the rows are read", TIMEOUT, || shop::rows(app).map(Some))?;

    for number in first_cycle_with_kills()?..cycles_per_copy()? {
        run.cycle(number)
            .with_context(|| format!("cycle {number}"))?;
    }
    run.finish()
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum LeaderFate {
    Stable,
    Killed,
}

struct ShopCycles<'a> {
    app: &'a Application<'a>,
    leader: LeaderFate,
    random: Random,
    /// The shortest time so far from the last request to the first scale-down.
    stop_delay: Option<Duration>,
    /// The rows that must exist in the end.
    accepted: BTreeSet<String>,
    failed_requests: usize,
}

impl<'a> ShopCycles<'a> {
    fn new(app: &'a Application<'a>, leader: LeaderFate) -> Result<Self> {
        let seed = Random::from_environment(SEED)?.seed;
        app.report(format_args!("seed {seed}"));

        Ok(Self {
            app,
            leader,
            random: Random::new(seed + app.copy as u64),
            stop_delay: None,
            accepted: BTreeSet::new(),
            failed_requests: 0,
        })
    }

    fn cycle(&mut self, number: usize) -> Result<()> {
        // These requests arrive just before the scale-down, and usually cancel it.
        if let Some(delay) = self.stop_delay
            && self.random.below(3) == 0
        {
            std::thread::sleep(delay.saturating_sub(self.random.millis(0, 2000)));
            self.submit(&format!("{number}-early"))?;
            self.wait_all_ready()?;
        }

        let last_request = Instant::now();
        self.app.wait_scaled_down(1)?;
        let delay = last_request.elapsed();
        self.stop_delay = Some(delay.min(self.stop_delay.unwrap_or(delay)));

        if self.leader == LeaderFate::Killed && self.app.copy == 0 {
            self.app.installation.kill_leader()?;
            self.app.report("killed the leader");
        }

        match self.random.below(3) {
            // The callers are terminating.
            0 => {}
            // The broker and the database are terminating.
            1 => self.app.wait_scaled_down(shop::members().len())?,
            _ => self.app.wait_asleep()?,
        }
        std::thread::sleep(self.random.millis(0, 1000));

        self.app.report(format_args!(
            "cycle {number}: calling at {:?}",
            self.app.replicas()?
        ));
        self.submit(&number.to_string())?;
        self.wait_all_ready()
    }

    /// Sends a row and a job at once. Some jobs last into the next stop, and beyond the worker's
    /// own grace period.
    fn submit(&mut self, label: &str) -> Result<()> {
        const JOB_SECONDS: [u64; 5] = [0, 0, 10, 15, 45];

        let app = self.app;
        let row = format!("row-{label}");
        let job = format!("job-{label}");
        let duration = Duration::from_secs(JOB_SECONDS[self.random.below(JOB_SECONDS.len())]);
        let outcomes = std::thread::scope(|scope| {
            let adding = scope.spawn(|| shop::add_job(app, &job, duration));
            [
                shop::add_row(app, &row),
                adding.join().expect("errors are returned"),
            ]
        });

        for (name, outcome) in [row, job].into_iter().zip(outcomes) {
            if self.count_failure(outcome).is_some() {
                self.accepted.insert(name);
            }
        }
        self.check_requests()
    }

    fn count_failure<T>(&mut self, outcome: Result<T>) -> Option<T> {
        if let Err(error) = &outcome {
            self.app.report(format_args!("request failed: {error:#}"));
            self.failed_requests += 1;
        }
        outcome.ok()
    }

    /// Keeps the shop in use until all members are ready. The request reaches only the web tier,
    /// so it would not start a member that was left behind.
    fn wait_all_ready(&mut self) -> Result<()> {
        wait("all members are ready", TIMEOUT, || {
            if self.count_failure(self.app.get("/health")).is_none() {
                return Ok(None);
            }
            self.app.check_awake(&shop::members()).map(Some)
        })
    }

    fn finish(mut self) -> Result<()> {
        wait("all accepted rows and jobs are stored", TIMEOUT, || {
            let Some(rows) = self.count_failure(shop::rows(self.app)) else {
                return Ok(None);
            };
            let lost: Vec<_> = self.accepted.difference(&rows).collect();
            ensure!(lost.is_empty(), "lost {lost:?}, found {rows:?}");
            Ok(Some(()))
        })?;

        self.app.report(format_args!(
            "leader {:?}: none of {} rows is lost; {} requests failed",
            self.leader,
            self.accepted.len(),
            self.failed_requests
        ));
        self.check_requests()?;
        self.app.wait_asleep()
    }

    fn check_requests(&self) -> Result<()> {
        ensure!(
            self.leader == LeaderFate::Killed || self.failed_requests == 0,
            "{} requests failed without a kill",
            self.failed_requests
        );
        Ok(())
    }
}
