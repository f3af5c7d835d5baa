//! Callers that repeat one attempt in the background.

use std::collections::BTreeMap;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::e2e::actor::Actor;
use crate::e2e::cluster::{TIMEOUT, wait};

/// Pause after an attempt that did not time out.
const PAUSE: Duration = Duration::from_millis(50);

/// The results that a probe may get. Each tenant has one gateway, so calls through it fail while it
/// restarts.
#[derive(Clone, Copy, Debug)]
pub(super) enum Expected {
    /// An outsider's SYN never gets an answer.
    Dropped,
    /// An outsider's call never succeeds.
    Rejected,
    /// A call succeeds again after each operation.
    Forwarded,
    /// An insider's call succeeds again after each operation, and is never rejected.
    Admitted,
    /// An insider's direct request always succeeds.
    Served,
}

impl Expected {
    /// Returns the result while all components run.
    fn usual(self) -> &'static str {
        match self {
            Self::Dropped => "ignored",
            Self::Rejected => "404",
            Self::Forwarded | Self::Admitted | Self::Served => "200",
        }
    }

    fn allows(self, result: &str) -> bool {
        match self {
            Self::Dropped | Self::Served => result == self.usual(),
            Self::Rejected => result != "200",
            Self::Admitted => result != "404",
            Self::Forwarded => true,
        }
    }
}

/// A thread that repeats an actor's command until the probe is dropped.
pub(super) struct AccessProbe {
    command: String,
    expected: Expected,
    results: Receiver<String>,
    attempts: u64,
}

impl AccessProbe {
    pub(super) fn start(mut actor: Actor, command: String, expected: Expected) -> Self {
        let (sender, results) = mpsc::sync_channel(100_000);
        let line = command.clone();
        std::thread::spawn(move || {
            loop {
                let result = actor.send(&line).unwrap_or_else(|error| error.to_string());
                let pause = if result == "ignored" {
                    Duration::ZERO
                } else {
                    PAUSE
                };
                if sender.send(result).is_err() {
                    return;
                }
                std::thread::sleep(pause);
            }
        });
        Self {
            command,
            expected,
            results,
            attempts: 0,
        }
    }

    /// Returns the number of checked attempts if the caller is an outsider, and otherwise zero.
    pub(super) fn outsider_attempts(&self) -> u64 {
        if matches!(self.expected, Expected::Dropped | Expected::Rejected) {
            self.attempts
        } else {
            0
        }
    }
}

/// Waits until each probe gets its usual result again, and checks all results since the previous
/// call.
pub(super) fn check(probes: &mut [AccessProbe]) -> Result<()> {
    let mut problems = Vec::new();
    for probe in probes {
        let mut results: Vec<String> = probe.results.try_iter().collect();
        let (earlier, expected) = (results.len(), probe.expected);
        let is_violated =
            |results: &[String]| results.iter().any(|result| !expected.allows(result));
        let recovery = wait(
            "the usual result",
            if problems.is_empty() {
                TIMEOUT
            } else {
                TIMEOUT / 20
            },
            || {
                results.extend(probe.results.try_iter());
                let has_recovered = results[earlier..]
                    .iter()
                    .any(|result| result == expected.usual());
                Ok((has_recovered || is_violated(&results)).then_some(()))
            },
        );
        probe.attempts += results.len() as u64;
        if recovery.is_err() || is_violated(&results) {
            let mut counts = BTreeMap::<String, u64>::new();
            for result in results {
                *counts.entry(result).or_default() += 1;
            }
            problems.push(format!(
                "{}: expected {expected:?}, got {counts:?}",
                probe.command
            ));
        }
    }
    ensure!(problems.is_empty(), "\n{}", problems.join("\n"));
    Ok(())
}
