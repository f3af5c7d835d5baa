//! Runs named steps in order and summarizes their results. A failed step does not stop the next one.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use xtask::terminal::{Colour, failure, line, paint};

/// The result of one step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) passed: usize,
    pub(crate) failed: usize,
    /// Names of the failed tests, as far as cargo printed them.
    failures: Vec<String>,
    /// `<suite>/<name>: <reason>` of each.
    pub(crate) skipped: Vec<String>,
}

impl Tally {
    /// A step with a single check.
    pub(crate) fn single(passed: bool) -> Self {
        Self { passed: usize::from(passed), failed: usize::from(!passed), ..Self::default() }
    }

    pub(crate) fn skipped(reason: String) -> Self {
        Self { skipped: vec![reason], ..Self::default() }
    }

    /// Counts the results in one line of `cargo test`'s output.
    fn read(&mut self, line: &str) {
        let line = without_colour(line);
        if let Some(skip) = line.trim_start().strip_prefix("SKIP ") {
            self.skipped.push(skip.to_owned());
        }
        if let Some(name) = line.strip_prefix("test ").and_then(|rest| rest.strip_suffix(" ... FAILED")) {
            self.failures.push(name.to_owned());
        }
        // `test result: ok. 3 passed; 1 failed; 2 ignored; 0 measured; 0 filtered out; …`
        let Some((_, counts)) = line.split_once("test result: ").and_then(|(_, rest)| rest.split_once(". ")) else {
            return;
        };
        for count in counts.split("; ") {
            match count.split_once(' ').map(|(number, what)| (number.parse().unwrap_or(0), what)) {
                Some((number, "passed")) => self.passed += number,
                Some((number, "failed")) => self.failed += number,
                Some((number, "ignored")) if number > 0 => {
                    self.skipped.extend((0..number).map(|_| "a test marked #[ignore]".to_owned()));
                }
                _ => {}
            }
        }
    }

    /// Corrects the counts after the command has ended: cargo counts a skipped test as passed, and a compile error or a
    /// crash leaves no failed test.
    fn finish(mut self, success: bool) -> Self {
        let passed_to_cargo = self.skipped.iter().filter(|reason| !reason.contains("#[ignore]")).count();
        self.passed = self.passed.saturating_sub(passed_to_cargo);
        if !success && self.failed == 0 {
            self.failed = 1;
        }
        self
    }
}

fn without_colour(line: &str) -> String {
    let mut parts = line.split('\x1b');
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |plain, part| plain + part.split_once('m').map_or(part, |(_, rest)| rest))
}

/// Completed steps.
#[derive(Default)]
pub(crate) struct Steps {
    done: Vec<(String, Tally, Duration)>,
}

impl Steps {
    /// Runs `work` as the step `name`; an error counts as a failure.
    pub(crate) fn run(&mut self, name: &str, work: impl FnOnce() -> Result<Tally>) {
        line(&format!("\n{} {}", paint(Colour::Cyan, "==>"), paint(Colour::Bold, name)));
        let start = Instant::now();
        let tally = work().unwrap_or_else(|error| {
            failure(&format!("{error:#}"));
            Tally::single(false)
        });
        let took = start.elapsed();
        line(&format!("{} {name} in {}", verdict(&tally), seconds(took)));
        self.done.push((name.to_owned(), tally, took));
    }

    /// Prints the summary. Returns whether nothing failed.
    pub(crate) fn summarize(&self) -> bool {
        line(&format!("\n{}", paint(Colour::Bold, "Summary")));
        for (name, tally, took) in &self.done {
            let counts =
                format!("{:>5} passed {:>3} failed {:>3} skipped", tally.passed, tally.failed, tally.skipped.len());
            line(&format!("  {} {name:<24} {counts}  {}", verdict(tally), seconds(*took)));
        }
        for reason in self.done.iter().flat_map(|(_, tally, _)| &tally.skipped) {
            line(&format!("  {} {reason}", paint(Colour::Yellow, "skipped")));
        }
        for name in self.done.iter().flat_map(|(_, tally, _)| &tally.failures) {
            line(&format!("  {} {name}", paint(Colour::Red, "failed")));
        }
        let sum = |count: fn(&Tally) -> usize| self.done.iter().map(|(_, tally, _)| count(tally)).sum::<usize>();
        let failed = sum(|tally| tally.failed);
        let (passed, skipped) = (sum(|tally| tally.passed), sum(|tally| tally.skipped.len()));
        line(&format!("\n{passed} passed, {failed} failed, {skipped} skipped"));
        failed == 0
    }
}

fn verdict(tally: &Tally) -> String {
    match tally {
        Tally { failed: 1.., .. } => paint(Colour::Red, "FAILED"),
        Tally { passed: 0, skipped, .. } if !skipped.is_empty() => paint(Colour::Yellow, "SKIP  "),
        _ => paint(Colour::Green, "ok    "),
    }
}

fn seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}

/// Runs a command as one check, which passes if the command succeeds.
pub(crate) fn check(command: &mut Command) -> Result<Tally> {
    let status = command.stdin(Stdio::null()).status().with_context(|| format!("cannot run {command:?}"))?;
    Ok(Tally::single(status.success()))
}

/// Runs a `cargo test`, forwards its output and counts its results.
pub(crate) fn cargo_test(command: &mut Command) -> Result<Tally> {
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {command:?}"))?;
    let tally = Mutex::new(Tally::default());
    let (out, err) = (child.stdout.take(), child.stderr.take());
    std::thread::scope(|scope| {
        scope.spawn(|| follow(out, &mut std::io::stdout(), &tally));
        follow(err, &mut std::io::stderr(), &tally);
    });
    let status = child.wait().context("cannot wait for cargo")?;
    Ok(tally.into_inner().expect("no reader panicked").finish(status.success()))
}

/// Copies lines until the pipe closes, and counts the results in them.
fn follow(from: Option<impl Read>, to: &mut impl Write, tally: &Mutex<Tally>) {
    let Some(from) = from else { return };
    for line in BufReader::new(from).split(b'\n').map_while(Result::ok) {
        let line = String::from_utf8_lossy(&line);
        tally.lock().expect("no reader panicked").read(&line);
        // A closed output must not stop the run.
        let _closed = writeln!(to, "{line}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check_output(output: &str, success: bool, expected: (usize, usize, &[&str])) {
        let mut tally = Tally::default();
        output.lines().for_each(|line| tally.read(line));
        let Tally { passed, failed, skipped, .. } = tally.finish(success);
        let skipped: Vec<&str> = skipped.iter().map(String::as_str).collect();
        assert_eq!((passed, failed, &*skipped), expected, "{output}");
    }

    #[test]
    fn counts_cargo_output() {
        let ok = "test result: ok. 3 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.00s";
        check_output(&format!("{ok}\nrunning 1 test\n{ok}"), true, (6, 0, &[]));
        let bad = "test result: \x1b[31mFAILED\x1b[m. 3 passed; 2 failed; 0 ignored; 0 measured; 0 filtered out";
        check_output(bad, false, (3, 2, &[]));
        check_output("error[E0425]: cannot find value", false, (0, 1, &[]));
        check_output("", true, (0, 0, &[]));
    }

    #[test]
    fn names_failed_tests() {
        let mut tally = Tally::default();
        ["test a::works ... ok", "test a::breaks ... \x1b[31mFAILED\x1b[m"].iter().for_each(|line| tally.read(line));
        assert_eq!(tally.failures, ["a::breaks"]);
    }

    #[test]
    fn skipped_tests_do_not_count_as_passed() {
        let output = "SKIP protocol/h2spec: not installed\ntest result: ok. 3 passed; 0 failed; 0 ignored; 0 measured";
        check_output(output, true, (2, 0, &["protocol/h2spec: not installed"]));
        let ignored = "test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured";
        check_output(ignored, true, (3, 0, &["a test marked #[ignore]"]));
    }
}
