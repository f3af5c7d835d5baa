//! Progress of a long test that continues after a failed phase.

use std::time::Instant;

use anyhow::{Result, ensure};
use slimfaas_tests::report;

use super::fixture::Fixture;

pub(super) struct Phases {
    began: Instant,
    failed: Vec<&'static str>,
}

impl Phases {
    pub(super) fn start() -> Self {
        Self {
            began: Instant::now(),
            failed: Vec::new(),
        }
    }

    /// Prints the outcome of a phase. A failure includes the logs, because the next phase may
    /// replace the pods.
    pub(super) fn record(&mut self, name: &'static str, outcome: Result<()>, fixture: &Fixture) {
        let seconds = self.began.elapsed().as_secs();
        match outcome {
            Ok(()) => report::line(format_args!("[{seconds:>3} s] passed: {name}")),
            Err(error) => {
                report::line(format_args!(
                    "[{seconds:>3} s] FAILED: {name}: {error:#}\n{}",
                    fixture.logs()
                ));
                self.failed.push(name);
            }
        }
    }

    pub(super) fn finish(self) -> Result<()> {
        ensure!(
            self.failed.is_empty(),
            "failed phases, with details above: {}",
            self.failed.join(", ")
        );
        Ok(())
    }
}
