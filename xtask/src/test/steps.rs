//! Runs named steps and prints a summary. A failed step does not stop the others.

use std::time::Instant;

use anyhow::Result;
use parking_lot::Mutex;
use xtask::interrupts;
use xtask::terminal::{Colour, failure, line, paint};

struct FinishedStep {
    name: String,
    seconds: u64,
    /// The first line of the error, if the step has failed.
    error: Option<String>,
}

impl FinishedStep {
    fn summary(&self) -> String {
        let step = format!("{:<32} {:>5} s", self.name, self.seconds);
        match &self.error {
            None => format!("{} {step}", paint(Colour::Green, "ok    ")),
            Some(error) => format!("{} {step}  {error:.200}", paint(Colour::Red, "FAILED")),
        }
    }
}

/// The results of a run. Several threads may run steps at once.
pub(super) struct Steps {
    start: Instant,
    finished_steps: Mutex<Vec<FinishedStep>>,
}

impl Steps {
    pub(super) fn new() -> Self {
        Self {
            start: Instant::now(),
            finished_steps: Mutex::default(),
        }
    }

    /// Runs `work` as the step `name`. Returns `None` if it fails, or if the run was interrupted.
    pub(super) fn run<T>(&self, name: &str, work: impl FnOnce() -> Result<T>) -> Option<T> {
        interrupts::check().ok()?;
        line(&format!("\n{} {name}", paint(Colour::Cyan, "==>")));

        let start = Instant::now();
        let result = work();
        let mut step = FinishedStep {
            name: name.to_owned(),
            seconds: start.elapsed().as_secs(),
            error: None,
        };

        if let Err(error) = &result {
            let message = format!("{error:#}");
            failure(&message);
            step.error = Some(message.lines().next().unwrap_or_default().to_owned());
        }
        line(&step.summary());

        self.finished_steps.lock().push(step);
        result.ok()
    }

    /// Prints the summary. Returns whether nothing failed.
    pub(super) fn print_summary(self) -> bool {
        let heading = paint(Colour::Bold, "Summary");
        let seconds = self.start.elapsed().as_secs();
        line(&format!("\n{heading} after {seconds} s"));

        let finished_steps = self.finished_steps.into_inner();
        for step in &finished_steps {
            line(&format!("  {}", step.summary()));
        }
        finished_steps.iter().all(|step| step.error.is_none())
    }
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[test]
    fn a_failed_step_fails_the_run_and_stops_no_other() {
        let steps = Steps::new();

        assert_eq!(steps.run::<()>("planted", || bail!("on purpose")), None);
        assert_eq!(steps.run("next", || Ok(1)), Some(1));
        assert!(!steps.print_summary());
    }
}
