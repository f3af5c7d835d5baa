//! `slimfaas why`: prints a function's state, the reason for it, and its recent history.

use std::fs;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use http::{HeaderValue, Request, StatusCode, Uri, header};
use serde::Deserialize;
use slimfaas_runtime::clock;
use slimfaas_runtime::net::client;
use slimfaas_scaler::explain::span;
use tokio::runtime::Runtime;

use super::CliFailure;

const TIMEOUT: Duration = Duration::from_secs(10);

const ENTRIES_SHOWN: usize = 12;

const WIDTH: usize = 80;

/// Width of the cold start chart, in columns.
const BAR: f64 = 40.0;

/// Directory in which `slimfaas local up` keeps its state and the admin token.
const LOCAL_STATE: &str = ".slimfaas";
const LOCAL_TOKEN: &str = "dashboard-token";

#[derive(Args)]
pub(super) struct WhyArguments {
    /// The function: NAME, or NAME.NAMESPACE.
    name: String,
    /// The gateway, as http://host:port.
    #[arg(long, env = "SLIMFAAS_URL", default_value = "http://localhost:30021")]
    url: Uri,
    /// A file with the admin token; defaults to the token of `slimfaas local up` in this directory.
    #[arg(long, env = "SLIMFAAS_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HistoryResponse {
    state: String,
    reason: String,
    cold_start: Option<ColdStartTimings>,
    protection: Option<ProtectionText>,
    #[serde(default)]
    denied: Vec<DeniedEntry>,
    entries: Vec<Entry>,
    #[serde(default)]
    triggers: Vec<TriggerEntry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TriggerEntry {
    name: String,
    problem: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ProtectionText {
    message: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DeniedEntry {
    at: u64,
    count: u64,
    caller: String,
    reason: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ColdStartTimings {
    at: u64,
    milliseconds: f64,
    own_milliseconds: f64,
    parts: Vec<PhaseTiming>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PhaseTiming {
    name: String,
    milliseconds: f64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    at: u64,
    count: u64,
    text: String,
    details: Option<String>,
}

pub(super) fn run(runtime: &Runtime, arguments: &WhyArguments) -> Result<(), CliFailure> {
    let history = fetch_history(runtime, arguments)?;
    let out = io::stdout();
    let text = Page { colors: out.is_terminal(), now: clock::unix_millis() }.render(&arguments.name, &history);
    out.lock().write_all(text.as_bytes()).context("cannot write to standard output")?;
    Ok(())
}

fn fetch_history(runtime: &Runtime, arguments: &WhyArguments) -> anyhow::Result<HistoryResponse> {
    let WhyArguments { name, url, token_file } = arguments;
    let (address, host) = client::target(url)?;
    let mut request = Request::get(format!("/status-function/{name}/history")).header(header::HOST, host);
    if let Some(token) = token(token_file.as_deref(), url)? {
        let value = HeaderValue::try_from(format!("Bearer {token}")).context("the token has invalid characters")?;
        request = request.header(header::AUTHORIZATION, value);
    }
    let request =
        request.body(Default::default()).with_context(|| format!("{name:?} is not the name of a function"))?;
    let (status, body) = runtime.block_on(client::send(&address, request, TIMEOUT)).with_context(|| {
        format!("no gateway at {url}; start one with `slimfaas local up`, or select another with --url")
    })?;
    match status {
        StatusCode::OK => serde_json::from_slice(&body).context("the response is not from a gateway"),
        StatusCode::NOT_FOUND => bail!(
            "function {name:?} does not exist at {url}, or is hidden from this client; check the name \
             (GET /status-functions lists all) and the admin token (--token-file)"
        ),
        status => bail!("the gateway at {url} answered {status}"),
    }
}

/// Reads the admin token. The token of `slimfaas local up` is used only for loopback URLs.
pub(super) fn token(file: Option<&Path>, url: &Uri) -> anyhow::Result<Option<String>> {
    let read = |path: &Path| fs::read_to_string(path).map(|text| text.lines().next().unwrap_or_default().to_owned());
    if let Some(file) = file {
        return read(file).map(Some).with_context(|| format!("cannot read the token in {}", file.display()));
    }
    if !matches!(url.host(), Some("localhost" | "127.0.0.1" | "[::1]")) {
        return Ok(None);
    }
    let states = fs::read_dir(LOCAL_STATE).into_iter().flatten().flatten();
    Ok(states.filter_map(|state| read(&state.path().join(LOCAL_TOKEN)).ok()).next())
}

struct Page {
    colors: bool,
    now: u64,
}

impl Page {
    fn render(&self, name: &str, history: &HistoryResponse) -> String {
        let (symbol, color) = match &*history.state {
            "Attention" => ("▲", 31),
            "Starting" => ("◐", 33),
            "Awake" => ("●", 32),
            _ => ("☾", 36),
        };
        let state = history.state.to_lowercase();
        let mut text = format!("{} {} {state}\n", self.paint(symbol, color), self.paint(name, 1));
        wrap(&history.reason, "  ", &mut text);
        let failing = history.triggers.iter().filter_map(|trigger| Some((&trigger.name, trigger.problem.as_ref()?)));
        for (trigger, problem) in failing.take(ENTRIES_SHOWN) {
            wrap(&format!("Trigger {trigger} has no value: {problem}."), "  ", &mut text);
        }
        if let Some(protection) = &history.protection {
            text.push_str("\nProtection\n");
            wrap(&protection.message, "  ", &mut text);
        }
        if !history.denied.is_empty() {
            text.push_str("\nDenied callers\n");
        }
        for DeniedEntry { at, count, caller, reason } in &history.denied {
            text.push_str(&self.event(*at, &format!("{caller}: {reason}"), *count));
        }
        if let Some(start) = &history.cold_start {
            text.push_str(&self.waterfall(start));
        }
        if !history.entries.is_empty() {
            text.push_str("\nWhat happened\n");
        }
        for entry in history.entries.iter().take(ENTRIES_SHOWN) {
            let details = entry.details.as_ref().map_or_else(String::new, |details| format!(": {details}"));
            text.push_str(&self.event(entry.at, &format!("{}{details}", entry.text), entry.count));
        }
        text
    }

    /// Renders an event that occurred `count` times, last `at` Unix milliseconds.
    fn event(&self, at: u64, text: &str, count: u64) -> String {
        let count = if count > 1 { format!(" ({count} times)") } else { String::new() };
        let mut lines = String::new();
        wrap(&format!("{text}{count}"), &" ".repeat(20), &mut lines);
        format!("  {:>13} ago {}", self.age(at), lines.trim_start())
    }

    /// Renders a cold start as a waterfall chart, with one bar for each phase that took time.
    fn waterfall(&self, start: &ColdStartTimings) -> String {
        let total = start.milliseconds.max(f64::MIN_POSITIVE);
        let mut text = format!(
            "\nLast cold start, {} ago: {}, of which the gateway took {}\n",
            self.age(start.at),
            time(start.milliseconds),
            time(start.own_milliseconds)
        );
        let mut reached = 0.0;
        for part in start.parts.iter().filter(|part| part.milliseconds > 0.0) {
            let begin = (reached / total * BAR).floor();
            reached += part.milliseconds;
            let end = (reached / total * BAR).ceil().min(BAR);
            let bar = " ".repeat(begin as usize) + &"▇".repeat((end - begin).max(1.0) as usize);
            let bar = format!("{bar:<width$}", width = BAR as usize);
            text.push_str(&format!("  {:<10} {} {:>9}\n", part.name, self.paint(&bar, 36), time(part.milliseconds)));
        }
        text
    }

    fn age(&self, at: u64) -> String {
        span(Duration::from_millis(self.now.saturating_sub(at)))
    }

    fn paint(&self, text: &str, color: u8) -> String {
        if self.colors { format!("\x1b[{color}m{text}\x1b[0m") } else { text.to_owned() }
    }
}

fn time(milliseconds: f64) -> String {
    match milliseconds {
        ms if ms >= 1000.0 => format!("{:.1} s", ms / 1000.0),
        ms if ms >= 10.0 => format!("{ms:.0} ms"),
        ms => format!("{ms:.1} ms"),
    }
}

/// Appends `text`, wrapped at [`WIDTH`] columns.
fn wrap(text: &str, indent: &str, out: &mut String) {
    let mut width = WIDTH;
    for (index, word) in text.split_whitespace().enumerate() {
        let length = word.chars().count() + 1;
        if width + length > WIDTH {
            if index > 0 {
                out.push('\n');
            }
            out.push_str(indent);
            width = indent.len();
        } else {
            out.push(' ');
        }
        // Messages from the cluster are untrusted and may contain terminal escape sequences.
        out.extend(word.chars().filter(|symbol| !symbol.is_control()));
        width += length;
    }
    out.push('\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_fits_a_terminal() {
        let part = |name: &str, milliseconds| PhaseTiming { name: name.to_owned(), milliseconds };
        let entry = |at, count, text: &str, details: Option<&str>| Entry {
            at,
            count,
            text: text.to_owned(),
            details: details.map(str::to_owned),
        };
        let history = HistoryResponse {
            state: "Attention".to_owned(),
            reason: "Cannot start for 11 min: image registry.example.com/team/reports:2.4 not found. 4 requests wait."
                .to_owned(),
            cold_start: Some(ColdStartTimings {
                at: 1_000,
                milliseconds: 1800.5,
                own_milliseconds: 1.1,
                parts: vec![
                    part("decision", 0.3),
                    part("scale", 0.0),
                    part("started", 1500.2),
                    part("listening", 300.0),
                ],
            }),
            triggers: Vec::new(),
            protection: None,
            denied: Vec::new(),
            entries: vec![
                entry(600_000, 1, "Scaled from 0 to 1", Some("a request waits for it")),
                entry(100_000, 12, "Image registry.example.com/team/reports:2.4 not found, as far as is known.", None),
            ],
        };
        insta::assert_snapshot!(Page { colors: false, now: 661_000 }.render("reports", &history));
    }

    #[test]
    fn local_token_stays_on_this_machine() {
        let token = |url: &'static str| token(None, &Uri::from_static(url)).unwrap();
        assert_eq!(token("http://gateway.example"), None);
        assert!(super::token(Some(Path::new("/does/not/exist")), &Uri::from_static("http://localhost")).is_err());
    }
}
