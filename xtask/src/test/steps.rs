//! Runs named steps, counts their tests and prints a summary. A failed step does not stop the
//! others.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use xtask::cargo::target_dir;
use xtask::interrupts;
use xtask::terminal::{Colour, failure, line, paint, progress};

/// Names the steps and suites that fail instead of skipping: `all`, or a comma-separated list.
const REQUIRE: &str = "SLIMFAAS_REQUIRE";
/// Names the file in which `slimfaas_tests::require` records skipped tests, since test runners
/// count them as passed.
const SKIP_LOG: &str = "SLIMFAAS_SKIP_LOG";
/// Maximum number of error messages that the summary repeats for a failed step.
const SUMMARY_ERRORS_MAX: usize = 10;

/// Test runners that run at once. Each spends its end waiting for a few slow tests.
const RUNNERS_AT_ONCE: usize = 3;

/// The result of a test that lacks a tool or a privilege.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Skipping {
    Allowed,
    Fails,
}

/// The test results of one step.
#[derive(Debug, Default)]
struct Tally {
    passed: usize,
    failed: usize,
    /// Paths of the executed tests.
    executed: Vec<String>,
    /// Names of the failed tests.
    failures: Vec<String>,
    /// The first line of each distinct error or panic in the output.
    errors: Vec<String>,
    /// Name and reason of each skipped test.
    skipped: Vec<String>,
}

impl Tally {
    /// Counts the results in one line of output of `cargo test` or nextest. nextest indents the
    /// output of failed tests, so that it is not counted twice.
    fn read(&mut self, line: &str) {
        let line = without_colour(line);
        let words: Vec<&str> = line
            .split([' ', ',', ';'])
            .filter(|word| !word.is_empty())
            .collect();

        if let Some(name) = failed_test(&line, &words)
            && !self.failures.iter().any(|failure| failure == name)
        {
            self.failures.push(name.to_owned());
        }
        if let Some(message) = error_message(&line)
            && !self.errors.iter().any(|error| error == message)
        {
            self.errors.push(message.to_owned());
        }
        if let Some(name) = executed_test(&line, &words) {
            self.executed.push(name.to_owned());
        }
        if line.starts_with("test result: ") || line.trim_start().starts_with("Summary [") {
            self.read_summary(&words);
        }
    }

    /// Adds the counts of a line such as "7 passed, 1 failed, 1 timed out".
    fn read_summary(&mut self, words: &[&str]) {
        for pair in words.windows(2) {
            match (pair[0].parse::<usize>(), pair[1]) {
                (Ok(count), "passed") => self.passed += count,
                (Ok(count), "failed" | "timed") => self.failed += count,
                _ => {}
            }
        }
    }

    fn add(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.executed.extend(other.executed);
        self.failures.extend(other.failures);
        self.skipped.extend(other.skipped);
    }

    fn verdict(&self) -> String {
        if self.failed > 0 {
            paint(Colour::Red, "FAILED")
        } else if self.passed == 0 && !self.skipped.is_empty() {
            paint(Colour::Yellow, "SKIP  ")
        } else {
            paint(Colour::Green, "ok    ")
        }
    }
}

/// Returns the test that a line of `cargo test` or nextest reports as failed.
fn failed_test<'a>(line: &str, words: &[&'a str]) -> Option<&'a str> {
    match words {
        ["test", name, "...", "FAILED"] if line.starts_with("test") => Some(name),
        ["FAIL" | "TIMEOUT", .., name] => Some(name),
        _ => None,
    }
}

/// Returns the line if it begins the error message of a test or a tool.
fn error_message(line: &str) -> Option<&str> {
    let message = line.trim();
    let is_error = message.starts_with("Error: ")
        || message.starts_with("error: ")
        || message.contains(" panicked at ");
    is_error.then_some(message)
}

/// Returns the test that a line of `cargo test` or nextest reports as executed.
fn executed_test<'a>(line: &'a str, words: &[&'a str]) -> Option<&'a str> {
    if let ["PASS" | "LEAK" | "SLOW" | "FAIL" | "TIMEOUT", .., name] = words {
        return Some(name);
    }

    let (start, outcome) = line.split_once(" ... ")?;
    if outcome.starts_with("ignored") {
        return None;
    }

    // Output of other tests may precede the name.
    let (_, name) = start
        .trim_end_matches(" - should panic")
        .rsplit_once("test ")?;
    Some(name)
}

/// Removes the ANSI escape sequences that select colours.
fn without_colour(line: &str) -> String {
    let mut parts = line.split('\x1b');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        plain.push_str(part.split_once('m').map_or(part, |(_, rest)| rest));
    }
    plain
}

/// A running step.
pub(super) struct Step {
    name: String,
    tally: Mutex<Tally>,
    skipping: Skipping,
    /// Takes each line that a command writes.
    print: fn(&str),
}

impl Step {
    fn new(name: &str, skipping: Skipping) -> Self {
        Self {
            name: name.to_owned(),
            tally: Mutex::default(),
            skipping,
            print: line,
        }
    }

    /// Runs a command, prints its output, and counts the test results in it. Fails if the command
    /// does.
    pub(super) fn check(&self, command: &mut Command) -> Result<()> {
        let binary = command.get_program().display().to_string();
        if self.skipping == Skipping::Fails {
            command.env(REQUIRE, "all");
        }

        // One pipe for both streams keeps their lines in order.
        let (output, writer) = std::io::pipe()?;
        let mut child = command
            .stdin(Stdio::null())
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .spawn()
            .with_context(|| format!("cannot run {binary}"))?;
        // Drops this process's write ends, without which the pipe would never close.
        command.stdout(Stdio::null()).stderr(Stdio::null());

        for bytes in BufReader::new(output).split(b'\n').map_while(Result::ok) {
            let text = String::from_utf8_lossy(&bytes);
            self.tally.lock().read(&text);
            (self.print)(&text);
        }

        let status = child
            .wait()
            .with_context(|| format!("cannot wait for {binary}"))?;
        ensure!(status.success(), "{binary} failed ({status})");
        Ok(())
    }

    /// Prints the `error` if any, and the verdict.
    fn finish(self, error: Option<&anyhow::Error>, duration: Duration) -> FinishedStep {
        let name = self.name;
        let mut tally = self.tally.into_inner();

        if let Some(error) = error {
            failure(&format!("{error:#}"));
            // A compile error or a crash reports no failed test, but must still fail the step.
            tally.failed = tally.failed.max(1);
        }
        let seconds = duration.as_secs();
        line(&format!("{} {name} in {seconds} s", tally.verdict()));

        FinishedStep {
            name,
            tally,
            duration,
        }
    }

    /// Runs a test runner, and records the tests that skipped themselves; fails if the runner does.
    pub(super) fn tests(&self, command: &mut Command) -> Result<()> {
        self.with_skip_log(|log| self.check(command.env(SKIP_LOG, log)))
    }

    /// Like [`Self::tests`], for several test runners. All of them run, even if one fails.
    pub(super) fn tests_in_parallel(
        &self,
        commands: impl IntoIterator<Item = Command>,
    ) -> Result<()> {
        let pending = Mutex::new(Vec::from_iter(commands));
        let errors = Mutex::new(Vec::new());

        self.with_skip_log(|log| {
            std::thread::scope(|scope| {
                for _ in 0..RUNNERS_AT_ONCE {
                    scope.spawn(|| self.run_pending(&pending, log, &errors));
                }
            });

            let errors = errors.lock();
            ensure!(errors.is_empty(), "{}", errors.join("\n"));
            Ok(())
        })
    }

    /// Runs commands from `pending` until none is left or the run is interrupted.
    fn run_pending(&self, pending: &Mutex<Vec<Command>>, log: &Path, errors: &Mutex<Vec<String>>) {
        while interrupts::check().is_ok() {
            let Some(mut command) = pending.lock().pop() else {
                return;
            };

            let waiting = pending.lock().len();
            let runner = Path::new(command.get_program())
                .file_name()
                .unwrap_or_default();
            progress(&format!(
                "starting {}; {waiting} more to go",
                runner.display()
            ));

            if let Err(error) = self.check(command.env(SKIP_LOG, log)) {
                errors.lock().push(format!("{error:#}"));
            }
        }
    }

    /// Passes a new file for [`SKIP_LOG`] to `run`, and then counts the tests in it as skipped.
    fn with_skip_log(&self, run: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        let log = target_dir().join(format!("skipped-{}-{}", std::process::id(), self.name));
        std::fs::write(&log, "").with_context(|| format!("cannot create {}", log.display()))?;
        let result = run(&log);

        let mut tally = self.tally.lock();
        for skipped in std::fs::read_to_string(&log)?.lines() {
            tally.passed = tally.passed.saturating_sub(1);
            tally.skipped.push(skipped.to_owned());
        }
        std::fs::remove_file(log)?;
        result
    }

    /// Fails unless each of `filters` is part of the path of an executed test. Test runners accept a
    /// filter that matches nothing, as after a test has been renamed.
    pub(super) fn ensure_executed(&self, filters: &[&str]) -> Result<()> {
        let tally = self.tally.lock();
        for filter in filters {
            let has_run = tally.executed.iter().any(|test| test.contains(filter));
            ensure!(has_run, "no test matches {filter}; has it been renamed?");
        }
        Ok(())
    }

    /// Reports that the step cannot run; fails if [`REQUIRE`] names it.
    pub(super) fn skip(&self, reason: &str) -> Result<()> {
        let required = std::env::var(REQUIRE).unwrap_or_default();
        let is_required = required
            .split(',')
            .map(str::trim)
            .any(|name| name == "all" || name == self.name);
        ensure!(
            self.skipping == Skipping::Allowed && !is_required,
            "{reason}"
        );

        self.tally
            .lock()
            .skipped
            .push(format!("{}: {reason}", self.name));
        Ok(())
    }
}

/// Returns `outer` with the command line of `inner` appended, and with its environment and working
/// directory.
pub(super) fn wrap(mut outer: Command, inner: &Command) -> Command {
    outer.arg(inner.get_program()).args(inner.get_args());
    for (name, value) in inner.get_envs() {
        match value {
            Some(value) => outer.env(name, value),
            None => outer.env_remove(name),
        };
    }
    if let Some(dir) = inner.get_current_dir() {
        outer.current_dir(dir);
    }
    outer
}

struct FinishedStep {
    name: String,
    tally: Tally,
    duration: Duration,
}

impl FinishedStep {
    /// Returns the step's line in the summary, followed by its first errors if it has failed.
    fn summary(&self) -> String {
        let verdict = self.tally.verdict();
        let seconds = self.duration.as_secs();

        let mut text = format!("  {verdict} {:<30} {seconds:>5} s", self.name);
        if self.tally.passed > 0 {
            text.push_str(&format!(" {:>5} passed", self.tally.passed));
        }
        if self.tally.failed > 0 {
            for error in self.tally.errors.iter().take(SUMMARY_ERRORS_MAX) {
                text.push_str(&format!("\n         {error:.200}"));
            }
        }
        text
    }
}

/// The results of a run. Several threads may run steps at once.
pub(super) struct Steps {
    start: Instant,
    skipping: Skipping,
    finished_steps: Mutex<Vec<FinishedStep>>,
}

impl Steps {
    pub(super) fn new() -> Self {
        Self {
            start: Instant::now(),
            skipping: Skipping::Allowed,
            finished_steps: Mutex::default(),
        }
    }

    /// Returns a run in which a test fails if it lacks a tool or a privilege.
    pub(super) fn without_skipping() -> Self {
        Self {
            skipping: Skipping::Fails,
            ..Self::new()
        }
    }

    /// Runs `work` as the step `name`. Returns `None` if it fails, or if the run was interrupted.
    pub(super) fn run<T>(&self, name: &str, work: impl FnOnce(&Step) -> Result<T>) -> Option<T> {
        interrupts::check().ok()?;
        let step = Step::new(name, self.skipping);
        line(&format!(
            "\n{} {}",
            paint(Colour::Cyan, "==>"),
            paint(Colour::Bold, &step.name)
        ));

        let start = Instant::now();
        let result = work(&step);
        let duration = start.elapsed();

        let finished = step.finish(result.as_ref().err(), duration);
        self.finished_steps.lock().push(finished);
        result.ok()
    }

    /// Returns whether no finished step has failed or skipped a test.
    pub(super) fn have_passed(&self) -> bool {
        let finished_steps = self.finished_steps.lock();
        finished_steps
            .iter()
            .all(|step| step.tally.failed == 0 && step.tally.skipped.is_empty())
    }

    /// Adds the results of `other` to the summary.
    pub(super) fn append(&self, other: Self) {
        self.finished_steps
            .lock()
            .extend(other.finished_steps.into_inner());
    }

    /// Returns the paths of the tests that the finished steps have executed.
    pub(super) fn executed(&self) -> Vec<String> {
        self.finished_steps
            .lock()
            .iter()
            .flat_map(|step| step.tally.executed.clone())
            .collect()
    }

    /// Prints the summary. Returns whether nothing failed.
    pub(super) fn print_summary(self) -> bool {
        let finished_steps = self.finished_steps.into_inner();
        line(&format!(
            "\n{} after {} s",
            paint(Colour::Bold, "Summary"),
            self.start.elapsed().as_secs()
        ));

        let mut total = Tally::default();
        for step in finished_steps {
            line(&step.summary());
            total.add(step.tally);
        }

        for reason in &total.skipped {
            line(&format!("  {} {reason}", paint(Colour::Yellow, "skipped")));
        }
        for name in &total.failures {
            line(&format!("  {} {name}", paint(Colour::Red, "failed")));
        }

        line(&format!(
            "\n{} passed, {} failed, {} skipped",
            total.passed,
            total.failed,
            total.skipped.len()
        ));
        total.failed == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a step whose output the surrounding run cannot take for results of its own.
    fn silent_step(name: &str) -> Step {
        Step {
            print: |_| {},
            ..Step::new(name, Skipping::Allowed)
        }
    }

    #[track_caller]
    fn check(lines: &[&str], passed: usize, failed: usize, failures: &[&str]) {
        let mut tally = Tally::default();
        lines.iter().for_each(|line| tally.read(line));
        assert_eq!((tally.passed, tally.failed), (passed, failed));
        assert_eq!(tally.failures, failures);
    }

    #[test]
    fn counts_cargo_output() {
        let ok = "test result: ok. 3 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.00s";
        check(
            &[ok, "running 1 test", "test a::works ... ok", ok],
            6,
            0,
            &[],
        );
        let bad = "test result: \x1b[31mFAILED\x1b[m. 3 passed; 1 failed; 0 ignored; 0 measured; 0 filtered out";
        check(
            &["test a::breaks ... \x1b[31mFAILED\x1b[m", bad],
            3,
            1,
            &["a::breaks"],
        );
    }

    #[test]
    fn counts_nextest_output() {
        let failure = "        FAIL [   0.021s] (2/9) slimfaas-tests::crash a::breaks";
        let inner = "    test result: FAILED. 0 passed; 1 failed; 0 ignored";
        let summary = "     Summary [  61.5s] 9 tests run: 7 passed (1 slow), 1 failed, 1 timed out, 4 skipped";
        check(
            &[
                failure,
                "    test a::breaks ... FAILED",
                inner,
                summary,
                failure,
            ],
            7,
            2,
            &["a::breaks"],
        );
    }

    #[test]
    fn the_summary_repeats_each_error_of_a_failed_step_once() {
        let mut step = FinishedStep {
            name: "suites".to_owned(),
            tally: Tally::default(),
            duration: Duration::ZERO,
        };
        step.tally.read("    Error: timed out");
        step.tally.read("    Error: timed out");
        assert!(!step.summary().contains("timed out"));

        step.tally.read("test result: FAILED. 0 passed; 1 failed");
        assert_eq!(step.summary().matches("timed out").count(), 1);
    }

    #[test]
    fn ignored_tests_do_not_count_as_executed() {
        let mut tally = Tally::default();
        [
            "test a ... ok",
            "test b ... ignored",
            "test c - should panic ... ok",
            "  PASS [ 0.1s] (1/2) tests::crash d",
        ]
        .iter()
        .for_each(|line| tally.read(line));
        assert_eq!(tally.executed, ["a", "c", "d"]);
    }

    #[test]
    fn a_failed_runner_fails_the_step_and_stops_no_other() {
        let step = silent_step("parallel");
        let commands = ["echo", "false", "echo", "false", "echo"].map(|program| {
            let mut command = Command::new(program);
            command.arg("test result: ok. 1 passed; 0 failed");
            command
        });

        assert!(step.tests_in_parallel(commands).is_err());
        assert_eq!(step.tally.into_inner().passed, 3);
    }

    #[test]
    fn skipped_tests_do_not_count_as_passed() {
        let step = silent_step("example");
        let script = format!(
            "echo 'a/b: needs root' >> \"${SKIP_LOG}\"; echo 'test result: ok. 3 passed; 0 failed'"
        );
        step.tests(Command::new("sh").args(["-c", &script]))
            .unwrap();
        assert!(step.tests(&mut Command::new("false")).is_err());
        let tally = step.tally.into_inner();
        assert_eq!(
            (tally.passed, tally.skipped),
            (2, vec!["a/b: needs root".to_owned()])
        );
    }
}
