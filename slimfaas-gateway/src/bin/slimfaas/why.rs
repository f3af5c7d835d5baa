//! `slimfaas why`: says in the terminal why a function is as it is, and what has happened to it.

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

/// Of the bars that show the parts of a cold start.
const BAR: f64 = 40.0;

/// Where `slimfaas local up` keeps its state, and its token for administrators.
const LOCAL_STATE: &str = ".slimfaas";
const LOCAL_TOKEN: &str = "dashboard-token";

#[derive(Args)]
pub(super) struct WhyArguments {
    /// The function: NAME, or NAME.NAMESPACE.
    name: String,
    /// The gateway, as http://host:port.
    #[arg(long, env = "SLIMFAAS_URL", default_value = "http://localhost:30021")]
    url: Uri,
    /// A file with the administrators' token; by default that of `slimfaas local up` in this directory.
    #[arg(long, env = "SLIMFAAS_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Answer {
    state: String,
    reason: String,
    cold_start: Option<ColdStart>,
    entries: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ColdStart {
    at: u64,
    milliseconds: f64,
    own_milliseconds: f64,
    parts: Vec<Part>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Part {
    name: String,
    milliseconds: f64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    at: u64,
    count: u32,
    text: String,
    details: Option<String>,
}

pub(super) fn run(runtime: &Runtime, arguments: &WhyArguments) -> Result<(), CliFailure> {
    let answer = ask(runtime, arguments)?;
    let out = io::stdout();
    let text = Page { colors: out.is_terminal(), now: clock::unix_millis() }.render(&arguments.name, &answer);
    out.lock().write_all(text.as_bytes()).context("cannot write to standard output")?;
    Ok(())
}

fn ask(runtime: &Runtime, arguments: &WhyArguments) -> anyhow::Result<Answer> {
    let WhyArguments { name, url, token_file } = arguments;
    let (address, host) = client::target(url)?;
    let mut request = Request::get(format!("/status-function/{name}/history")).header(header::HOST, host);
    if let Some(token) = token(token_file.as_deref(), url)? {
        let value = HeaderValue::try_from(format!("Bearer {token}")).context("the token has invalid characters")?;
        request = request.header(header::AUTHORIZATION, value);
    }
    let request =
        request.body(Default::default()).with_context(|| format!("{name:?} is not the name of a function"))?;
    let response = runtime.block_on(client::send(&address, request, TIMEOUT)).with_context(|| {
        format!("no gateway at {url}; start one with `slimfaas local up`, or name another one with --url")
    })?;
    match response.status {
        StatusCode::OK => serde_json::from_slice(&response.body).context("the response is not that of a gateway"),
        StatusCode::NOT_FOUND => bail!(
            "the gateway at {url} knows no function {name:?}, or does not show it to this client; check the name \
             (GET /status-functions lists all), and the administrators' token (--token-file)"
        ),
        status => bail!("the gateway at {url} answered {status}"),
    }
}

/// The token of a local gateway is only sent to this machine.
fn token(file: Option<&Path>, url: &Uri) -> anyhow::Result<Option<String>> {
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
    fn render(&self, name: &str, answer: &Answer) -> String {
        let (symbol, color) = match &*answer.state {
            "Attention" => ("▲", 31),
            "Starting" => ("◐", 33),
            "Awake" => ("●", 32),
            _ => ("☾", 36),
        };
        let state = answer.state.to_lowercase();
        let mut text = format!("{} {} {state}\n", self.paint(symbol, color), self.paint(name, 1));
        wrap(&answer.reason, "  ", &mut text);
        if let Some(start) = &answer.cold_start {
            text.push_str(&self.waterfall(start));
        }
        if !answer.entries.is_empty() {
            text.push_str("\nWhat happened\n");
        }
        for entry in answer.entries.iter().take(ENTRIES_SHOWN) {
            let count = if entry.count > 1 { format!(" ({} times)", entry.count) } else { String::new() };
            let details = entry.details.as_ref().map_or_else(String::new, |details| format!(": {details}"));
            let mut lines = String::new();
            wrap(&format!("{}{details}{count}", entry.text), &" ".repeat(20), &mut lines);
            text.push_str(&format!("  {:>13} ago {}", self.age(entry.at), lines.trim_start()));
        }
        text
    }

    /// A line for each part of the start that took time, with a bar from its begin to its end.
    fn waterfall(&self, start: &ColdStart) -> String {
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

/// Appends the text in lines of the terminal's width.
fn wrap(text: &str, indent: &str, out: &mut String) {
    let mut width = WIDTH;
    for word in text.split_whitespace() {
        let length = word.chars().count() + 1;
        if width + length > WIDTH {
            if width < WIDTH {
                out.push('\n');
            }
            out.push_str(indent);
            width = indent.len();
        } else {
            out.push(' ');
        }
        // Messages of a cluster may contain anything, also commands for the terminal.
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
        let part = |name: &str, milliseconds| Part { name: name.to_owned(), milliseconds };
        let entry = |at, count, text: &str, details: Option<&str>| Entry {
            at,
            count,
            text: text.to_owned(),
            details: details.map(str::to_owned),
        };
        let answer = Answer {
            state: "Attention".to_owned(),
            reason: "Cannot start for 11 min: image registry.example.com/team/reports:2.4 not found. 4 requests wait."
                .to_owned(),
            cold_start: Some(ColdStart {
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
            entries: vec![
                entry(600_000, 1, "Scaled from 0 to 1", Some("a request waits for it")),
                entry(100_000, 12, "Image registry.example.com/team/reports:2.4 not found, as far as is known.", None),
            ],
        };
        insta::assert_snapshot!(Page { colors: false, now: 661_000 }.render("reports", &answer));
    }

    #[test]
    fn local_token_stays_on_this_machine() {
        let token = |url: &'static str| token(None, &Uri::from_static(url)).unwrap();
        assert_eq!(token("http://gateway.example"), None);
        assert!(super::token(Some(Path::new("/does/not/exist")), &Uri::from_static("http://localhost")).is_err());
    }
}
