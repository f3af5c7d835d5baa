//! Runs the checks of different workloads concurrently, and prints their progress.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use slimfaas_platform::clock::{self, Instant};
use tokio::time::sleep;

use super::checks::WorkloadChecks;
use super::plan::{CheckId, TestWorkload};
use super::report::{CheckOutcome, CheckRecord, TestReport};
use super::symptom::SkipReason;
use super::testbed::Testbed;
use crate::output::{note, print, printable, wrap};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

const DETAILS_INDENT: &str = "      ";

/// Keeps the outcomes outside of the future of [`Self::run`], so that they outlast its cancellation.
pub(super) struct CheckRunner<'a> {
    testbed: &'a Testbed,
    started: Instant,
    running: RefCell<BTreeSet<CheckId>>,
    records: RefCell<Vec<CheckRecord>>,
}

impl<'a> CheckRunner<'a> {
    pub(super) fn new(testbed: &'a Testbed) -> Self {
        Self {
            testbed,
            started: clock::now(),
            running: RefCell::default(),
            records: RefCell::default(),
        }
    }

    pub(super) async fn run(&self) {
        tokio::select! {
            () = self.run_all() => {}
            never = self.print_progress() => never,
        }

        let skipped = self.skip_remaining(SkipReason::Prerequisite);
        if skipped > 0 {
            emit(&format!(
                "SKIP  {skipped} more, since a prerequisite check has not passed\n"
            ));
        }
    }

    /// Returns a report with every planned check, even if the run has not ended.
    pub(super) fn finish(self) -> TestReport<'a> {
        self.skip_remaining(SkipReason::Aborted);
        let seconds = self.started.elapsed().as_secs();
        TestReport::new(&self.testbed.environment, self.records.take(), seconds)
    }

    async fn run_all(&self) {
        let workloads = self.testbed.plan.workloads.iter();
        let (clients, servers): (Vec<_>, Vec<_>) =
            workloads.partition(|workload| workload.role.is_client());

        let passed = join_all(clients.into_iter().map(|client| self.run_checks(client))).await;
        if !passed.contains(&false) {
            join_all(servers.into_iter().map(|server| self.run_checks(server))).await;
        }
    }

    /// Runs the checks of a workload until one does not pass. Returns whether all have passed.
    async fn run_checks(&self, workload: &TestWorkload) -> bool {
        let checks = WorkloadChecks::new(self.testbed, workload);

        for id in self.testbed.plan.checks_of(workload) {
            let started = clock::now();
            self.running.borrow_mut().insert(id.clone());
            let outcome = Box::pin(checks.run(id.check)).await;
            self.running.borrow_mut().remove(&id);

            print_outcome(&id, &outcome);
            let has_passed = matches!(outcome, CheckOutcome::Passed);
            let seconds = started.elapsed().as_secs();
            self.records.borrow_mut().push(CheckRecord {
                id,
                outcome,
                seconds,
            });
            if !has_passed {
                return false;
            }
        }
        true
    }

    /// Records all checks without an outcome as skipped, and returns their number.
    fn skip_remaining(&self, reason: SkipReason) -> usize {
        let plan = &self.testbed.plan;
        let mut records = self.records.borrow_mut();
        let finished = records.len();

        for id in plan
            .workloads
            .iter()
            .flat_map(|workload| plan.checks_of(workload))
        {
            if !records.iter().any(|record| record.id == id) {
                records.push(CheckRecord {
                    id,
                    outcome: CheckOutcome::skipped(reason),
                    seconds: 0,
                });
            }
        }
        records.len() - finished
    }

    async fn print_progress(&self) -> ! {
        loop {
            sleep(PROGRESS_INTERVAL).await;

            let running = self.running.borrow();
            match (running.first(), running.len()) {
                (Some(only), 1) => note(&format!("WAIT  {only}")),
                (Some(first), count) => note(&format!("WAIT  {first}, and {} more", count - 1)),
                (None, _) => {}
            }
        }
    }
}

fn print_outcome(id: &CheckId, outcome: &CheckOutcome) {
    let mut text = format!("{}  {}\n", outcome.label(), printable(&id.to_string()));
    for paragraph in outcome.details() {
        wrap(&paragraph, DETAILS_INDENT, &mut text);
    }
    emit(&text);
}

/// Ignores a closed standard output, which must neither prevent the cleanup nor change the verdict.
pub(super) fn emit(text: &str) {
    let _ = print(text);
}
