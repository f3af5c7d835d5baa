//! Runs the Autobahn test suite, which checks a WebSocket server's conformance to RFC 6455.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::process::{Scratch, Server, free_address, run};

/// Timeout for all cases on all servers.
const TIMEOUT: Duration = Duration::from_secs(1200);

/// One case's verdicts: on the behaviour, and on the closing handshake (`OK`, `NON-STRICT`,
/// `FAILED`, …).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    pub behaviour: String,
    pub close: String,
}

impl Verdict {
    /// Whether the case passed, as Autobahn sees it.
    #[must_use]
    pub fn is_pass(&self) -> bool {
        [&self.behaviour, &self.close]
            .iter()
            .all(|verdict| matches!(verdict.as_str(), "OK" | "NON-STRICT" | "INFORMATIONAL"))
    }
}

/// The verdicts on one server, by case (`6.4.1`).
pub type Verdicts = BTreeMap<String, Verdict>;

/// Starts Autobahn's own echo server: the function behind the gateway.
///
/// # Errors
/// When it does not start.
pub fn start_echo(wsecho: &Path, dir: &Path) -> Result<Server> {
    let address = free_address()?;
    let mut command = Command::new(wsecho);
    command.arg(format!("ws://{address}"));
    Server::start("echo", &mut command, address, dir)
}

/// Runs `cases` (`1.*`) against each of `servers`, given by name and `ws://` address.
///
/// # Errors
/// When the client times out or writes no valid report.
pub fn check(
    wstest: &Path,
    servers: &[(&str, String)],
    cases: &[&str],
) -> Result<BTreeMap<String, Verdicts>> {
    let scratch = Scratch::new("autobahn")?;
    let reports = scratch.path().join("reports");

    let server_entries: Vec<Value> = servers
        .iter()
        .map(|(name, url)| json!({ "agent": name, "url": url }))
        .collect();
    let specification = json!({
        "outdir": reports, "servers": server_entries,
        "cases": cases, "exclude-cases": [], "exclude-agent-cases": {},
    });
    let specification_path = scratch.path().join("cases.json");
    std::fs::write(&specification_path, specification.to_string())?;

    let mut command = Command::new(wstest);
    command
        .args(["--mode", "fuzzingclient", "--spec"])
        .arg(&specification_path)
        .current_dir(scratch.path());
    // The verdicts come from the report, not from the exit status.
    let (_succeeded, output) = run("wstest", &mut command, TIMEOUT, scratch.path())?;

    let index = std::fs::read_to_string(reports.join("index.json"))
        .with_context(|| format!("Autobahn's client left no verdicts: {output}"))?;
    parse(&index)
}

fn parse(index: &str) -> Result<BTreeMap<String, Verdicts>> {
    let index: BTreeMap<String, BTreeMap<String, Value>> =
        serde_json::from_str(index).context("no verdicts")?;

    let mut servers = BTreeMap::new();
    for (server, cases) in index {
        let mut verdicts = Verdicts::new();
        for (id, case) in cases {
            let behaviour = text_field(&case, "behavior")?;
            let close = text_field(&case, "behaviorClose")?;
            verdicts.insert(id, Verdict { behaviour, close });
        }
        servers.insert(server, verdicts);
    }
    Ok(servers)
}

fn text_field(case: &Value, field: &str) -> Result<String> {
    case[field]
        .as_str()
        .map(str::to_owned)
        .with_context(|| format!("a verdict has no {field}: {case}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts_are_read() {
        let index = r#"{"direct":{"1.1.1":
            {"behavior":"OK","behaviorClose":"FAILED","duration":2,"reportfile":"x"}}}"#;
        let verdict = Verdict {
            behaviour: "OK".into(),
            close: "FAILED".into(),
        };

        assert!(!verdict.is_pass());
        assert_eq!(parse(index).unwrap()["direct"]["1.1.1"], verdict);
        assert!(parse(r#"{"direct":{"1.1.1":{}}}"#).is_err());
    }
}
