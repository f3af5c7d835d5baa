//! The independent checker: porcupine (`xtask/tools/porcupine`), which reads a scenario's history
//! file.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use slimfaas_tests::process::run;
use slimfaas_tests::report::line;
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::tools;

use super::scenario::SUITE;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Checks a history with porcupine, if it is installed.
pub(super) fn check(scenario: &str, history: &Path, dir: &Path) -> Result<()> {
    match tools::find("historycheck") {
        Err(missing) => skip_or_fail(SUITE, &format!("{scenario} by porcupine"), missing),
        Ok(binary) => {
            let (good, output) = run("porcupine", Command::new(binary).arg(history), TIMEOUT, dir)?;
            ensure!(good, "porcupine rejects the history: {output}");
            let output = output
                .trim()
                .trim_start_matches(&*history.to_string_lossy());
            line(format_args!("crash/{scenario}: porcupine{output}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use slimfaas_tests::process::Scratch;

    use super::*;
    use crate::crash::history::{Call, Event, Kind, write};

    const GOOD: &[(Kind, Call, &str, u16)] = &[
        (Kind::Invoke, Call::Enqueue, "a", 0),
        // Delivered before the acknowledgement, and twice: both are allowed.
        (Kind::Invoke, Call::Deliver, "a", 0),
        (Kind::Ok, Call::Deliver, "a", 200),
        (Kind::Ok, Call::Enqueue, "a", 202),
        (Kind::Invoke, Call::Deliver, "a", 0),
        (Kind::Info, Call::Deliver, "a", 0),
        (Kind::Invoke, Call::Enqueue, "b", 0),
        (Kind::Info, Call::Enqueue, "b", 503),
        (Kind::Invoke, Call::Enqueue, "c", 0),
        (Kind::Info, Call::Enqueue, "c", 503),
        (Kind::Invoke, Call::Deliver, "c", 0),
        (Kind::Ok, Call::Deliver, "c", 200),
        (Kind::Invoke, Call::Enqueue, "d", 0),
        (Kind::Fail, Call::Enqueue, "d", 429),
    ];

    /// Runs the checker on these events, followed by a `drained` event.
    fn run_checker(binary: &Path, events: &[(Kind, Call, &str, u16)]) -> Result<(bool, String)> {
        let scratch = Scratch::new("history")?;
        let file = scratch.path().join("history.jsonl");
        let last = [(Kind::Ok, Call::Drained, "", 0)];
        let all = (10..)
            .zip(events.iter().chain(&last))
            .map(|(at, (kind, call, id, status))| {
                let mut event = Event::new("test", *kind, *call, id);
                (event.at, event.status) = (at, (*status > 0).then_some(*status));
                event
            });
        write(&all.collect::<Vec<_>>(), &file)?;
        run(
            "porcupine",
            Command::new(binary).arg(&file),
            TIMEOUT,
            scratch.path(),
        )
    }

    #[test]
    fn porcupine_rejects_invalid_histories() -> Result<()> {
        let binary = match tools::find("historycheck") {
            Ok(binary) => binary,
            Err(missing) => {
                skip_or_fail(SUITE, "porcupine_rejects_invalid_histories", missing);
                return Ok(());
            }
        };
        let (good, output) = run_checker(&binary, GOOD)?;
        ensure!(good && output.contains("good: 4 requests"), "{output}");
        let lost = [
            (Kind::Invoke, Call::Enqueue, "lost", 0),
            (Kind::Ok, Call::Enqueue, "lost", 202),
        ];
        let refused = [
            (Kind::Invoke, Call::Deliver, "d", 0),
            (Kind::Ok, Call::Deliver, "d", 200),
        ];
        let early = [
            (Kind::Invoke, Call::Deliver, "e", 0),
            (Kind::Ok, Call::Deliver, "e", 200),
            (Kind::Invoke, Call::Enqueue, "e", 0),
            (Kind::Ok, Call::Enqueue, "e", 202),
        ];
        let unsent = [
            (Kind::Invoke, Call::Deliver, "u", 0),
            (Kind::Ok, Call::Deliver, "u", 200),
        ];
        let failed = [
            lost[0],
            lost[1],
            (Kind::Invoke, Call::Deliver, "lost", 0),
            (Kind::Ok, Call::Deliver, "lost", 500),
        ];
        for (name, bad) in [
            ("lost", &lost[..]),
            ("d", &refused),
            ("e", &early),
            ("u", &unsent),
            ("lost", &failed),
        ] {
            let (good, output) = run_checker(&binary, &[GOOD, bad].concat())?;
            if good
                || !output.contains(&format!("no order explains {name}:"))
                || output.lines().count() != 1
            {
                bail!("{bad:?}: {output}");
            }
        }
        Ok(())
    }
}
