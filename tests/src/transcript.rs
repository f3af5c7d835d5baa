//! Runs the `console` blocks of a documentation page, and compares what each command prints with
//! the lines below it.
//!
//! - A command starts with `$ `, continues after a backslash, and must succeed.
//! - In its output, `…` stands for any text, and a duration such as `6s`, `4 min` or
//!   `a few seconds` for any duration. In a row of measurements, which has a percentage, each
//!   number stands for any number. Spacing and line breaks are ignored.
//! - A command that ends with `&` stays in the background. The next one starts when it has printed
//!   its output.
//! - A command that only shows the current state ([`STATE_QUERIES`]) is repeated until its output
//!   matches, as a reader would do. Every other command runs once.

use std::fs;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process_group};

use crate::process::Scratch;
use crate::report;
use crate::wait::eventually;

/// The beginnings of the commands that may be repeated.
pub const STATE_QUERIES: [&str; 3] = ["kubectl get ", "kubectl logs ", "slimfaas why "];

/// Maximum time for one command, and for its repetitions. It exceeds the pages' `--timeout=5m`.
const TIMEOUT: Duration = Duration::from_secs(330);
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

const WILDCARD: char = '…';
/// The word that replaces each duration before a comparison.
const DURATION: &str = "<duration>";

/// A Markdown page, or a part of one.
pub struct Page(String);

/// A command, and the output that the page shows for it.
#[derive(Debug, PartialEq, Eq)]
pub struct PageCommand {
    line: String,
    output: String,
}

impl Page {
    /// Reads a page by its path in the repository.
    ///
    /// # Errors
    /// Fails if the file is unreadable.
    pub fn read(path: &str) -> Result<Self> {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name(path);
        let text = fs::read_to_string(file).with_context(|| format!("cannot read {path}"))?;
        Ok(Self(text))
    }

    /// Returns the parts before and after `heading`, which includes its `#` signs.
    ///
    /// # Errors
    /// Fails if the page has no such heading.
    pub fn split(&self, heading: &str) -> Result<(Self, Self)> {
        let (before, after) = self
            .0
            .split_once(&format!("\n{heading}\n"))
            .with_context(|| format!("the page has no heading {heading:?}"))?;
        Ok((Self(before.to_owned()), Self(after.to_owned())))
    }

    /// Returns the part between the headings `first` and `end`.
    ///
    /// # Errors
    /// Fails unless the page has these headings in this order.
    pub fn section(&self, first: &str, end: &str) -> Result<Self> {
        let (_, rest) = self.split(first)?;
        let (section, _) = rest.split(end)?;
        Ok(section)
    }

    /// Replaces text in commands and outputs alike.
    #[must_use]
    pub fn replace(&self, from: &str, to: &str) -> Self {
        Self(self.0.replace(from, to))
    }

    /// Returns the commands of all `console` blocks.
    ///
    /// # Errors
    /// Fails if there is none, or if a block is malformed.
    pub fn commands(&self) -> Result<Vec<PageCommand>> {
        let mut commands = Vec::new();
        for rest in self.0.split("```console").skip(1) {
            let (block, _) = rest.split_once("\n```").context("a block has no end")?;
            ensure!(block.starts_with("\n$ "), "no command starts {block:?}");

            for text in block.replace("\\\n", "").split("\n$ ").skip(1) {
                let (line, output) = text.split_once('\n').unwrap_or((text, ""));
                commands.push(PageCommand {
                    line: line.to_owned(),
                    output: output.trim().to_owned(),
                });
            }
        }

        ensure!(!commands.is_empty(), "the page has no console block");
        Ok(commands)
    }
}

/// A shell that keeps its variables from one command to the next. Dropping it kills the shell and
/// its background commands.
pub struct Terminal {
    shell: Child,
    /// Holds the output and the exit code of each command.
    results: Scratch,
    started_commands: usize,
}

impl Terminal {
    /// Starts a shell in `dir`. The directories of `programs` come first in its `PATH`.
    ///
    /// # Errors
    /// Fails if the shell does not start.
    pub fn open(dir: &Path, programs: &[&Path]) -> Result<Self> {
        let inherited = std::env::var_os("PATH").unwrap_or_default();
        let search_path = programs
            .iter()
            .filter_map(|program| program.parent())
            .filter(|dir| dir.is_absolute())
            .map(Path::to_owned)
            .chain(std::env::split_paths(&inherited));

        let results = Scratch::new("terminal")?;
        let shell = Command::new("sh")
            .current_dir(dir)
            .env("PATH", std::env::join_paths(search_path)?)
            .env("no_proxy", "*")
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()
            .context("cannot start sh")?;
        Ok(Self {
            shell,
            results,
            started_commands: 0,
        })
    }

    /// Runs the page's commands, and reports their real output.
    ///
    /// # Errors
    /// Fails at the first command that fails, or prints something else than the page shows.
    pub fn follow(&mut self, page: &Page) -> Result<()> {
        for command in page.commands()? {
            let started = Instant::now();
            let printed = self
                .check(&command)
                .with_context(|| format!("$ {}", command.line))?;

            let seconds = started.elapsed().as_secs_f64();
            report::line(format_args!(
                "$ {}   # {seconds:.1} s\n{}",
                command.line,
                printed.trim_end()
            ));
        }
        Ok(())
    }

    /// Runs a command, and returns its output if that is the expected one.
    fn check(&mut self, command: &PageCommand) -> Result<String> {
        let is_background = command.line.ends_with(" &");
        let is_query = STATE_QUERIES
            .iter()
            .any(|query| command.line.starts_with(query));

        let deadline = Instant::now() + TIMEOUT;
        let mut code = self.execute(&command.line)?;
        loop {
            let printed = self.read_result("output");
            if code == 0 && matches(&command.output, &printed) {
                return Ok(printed);
            }

            let may_change = is_background || is_query;
            ensure!(
                may_change && Instant::now() < deadline,
                "exit code {code}\n--- printed\n{printed}\n--- the page shows\n{}",
                command.output
            );

            std::thread::sleep(REPEAT_INTERVAL);
            if is_query {
                code = self.execute(&command.line)?;
            }
        }
    }

    /// Sends a line to the shell, and waits for its exit code.
    fn execute(&mut self, line: &str) -> Result<u8> {
        self.started_commands += 1;
        let stem = self.results.path().join(self.started_commands.to_string());
        let stem = stem.display();
        let input = self.shell.stdin.as_mut().context("stdin is piped")?;
        writeln!(
            input,
            "{{ {line}\n}} </dev/null >'{stem}.output' 2>&1; echo $? >'{stem}.code'"
        )?;

        let code = eventually("the command's exit code", TIMEOUT, || {
            if let Some(code) = self.read_result("code").strip_suffix('\n') {
                return Ok(Some(code.parse()?));
            }

            ensure!(self.shell.try_wait()?.is_none(), "the shell has exited");
            Ok(None)
        });
        code.with_context(|| format!("the command printed:\n{}", self.read_result("output")))
    }

    /// Returns what the shell has written so far to a result file of the latest command.
    fn read_result(&self, extension: &str) -> String {
        let name = format!("{}.{extension}", self.started_commands);
        let bytes = fs::read(self.results.path().join(name)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // The shell may have exited already.
        let _killed = kill_process_group(Pid::from_child(&self.shell), Signal::KILL);
        let _reaped = self.shell.wait();
    }
}

/// Returns whether `printed` is the output that a page shows as `shown`.
fn matches(shown: &str, printed: &str) -> bool {
    let shown = normalize(shown);
    let printed = normalize(printed);
    let parts: Vec<&str> = shown.split(WILDCARD).map(str::trim).collect();
    let [first, middle @ .., last] = &parts[..] else {
        return shown == printed;
    };

    let Some(mut rest) = printed.strip_prefix(first) else {
        return false;
    };
    for part in middle {
        let Some((_, after)) = rest.split_once(part) else {
            return false;
        };
        rest = after;
    }
    rest.ends_with(last)
}

/// Separates words by single spaces, and replaces durations and measurements with placeholders.
fn normalize(text: &str) -> String {
    let mut words: Vec<String> = Vec::new();
    for word in text.lines().flat_map(words_without_measurements) {
        let bare = word.trim_end_matches(['.', ',', ':']);
        let duration = format!("{DURATION}{}", &word[bare.len()..]);

        let is_unit = matches!(bare, "ms" | "s" | "min" | "h");
        if is_unit && words.last().is_some_and(|last| is_number(last)) {
            words.pop();
            words.push(duration);
        } else if is_age(bare) {
            words.push(duration);
        } else {
            words.push(word.to_owned());
        }
    }

    // `slimfaas` describes short durations without a number.
    words
        .join(" ")
        .replace("Just fell asleep", "Asleep for a few seconds")
        .replace("a few seconds", DURATION)
}

fn is_number(word: &str) -> bool {
    !word.is_empty() && word.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'.'))
}

/// Returns the words of a line. If it has a percentage, its numbers are replaced with zero.
fn words_without_measurements(line: &str) -> impl Iterator<Item = &str> {
    let is_percentage = |word: &str| word.strip_suffix('%').is_some_and(is_number);
    let is_measured = line.split_whitespace().any(is_percentage);

    line.split_whitespace().map(move |word| {
        if is_measured && (is_number(word) || is_percentage(word)) {
            "0"
        } else {
            word
        }
    })
}

/// Recognizes the ages that kubectl prints, such as `6s` and `2m3s`.
fn is_age(word: &str) -> bool {
    word.strip_suffix(['s', 'm'])
        .is_some_and(|rest| rest.split('m').all(is_number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_only_wildcards_measurements_and_spacing() {
        let check = |shown, printed, expected| {
            assert_eq!(matches(shown, printed), expected, "{shown} / {printed}");
        };
        check("web   1/1\nredis", "web 1/1 redis\n", true);
        check("web-…   Running   6s", "web-5d-x2 Running 2m3s", true);
        check("Asleep for a few seconds.", "Asleep for 1 min.", true);
        check("Just fell asleep.", "Asleep for 10 s.", true);
        check("…\ndone", "done", true);
        check("Dry 5 min 74% 1 0.01", "Dry 50 s 0% 0 0.00", true);
        check("74%\n1", "74%\n2", false);
        check("200", "404", false);
        check("", "warning", false);
        check("a … b", "a b c", false);
        check("ab…bc", "abc", false);
        check("… b … a …", "a b", false);
        check("1/1 6s", "0/1 6s", false);
    }

    #[test]
    fn fails_on_other_output_and_on_a_failed_command() {
        let follow = |block: &str| {
            let page = Page(format!("```console\n{block}\n```\n"));
            Terminal::open(Path::new("/"), &[])?.follow(&page)
        };
        follow("$ word=one\n$ echo \\\n  $word # a comment\none").unwrap();
        follow("$ (sleep 0.1; echo late; sleep 600) &\nlate").unwrap();
        follow("$ echo one\ntwo").unwrap_err();
        follow("$ echo one >&2").unwrap_err();
        follow("$ false").unwrap_err();
        follow("echo one").unwrap_err();
    }
}
