//! `slimfaas why`: prints a function's state, the reason for it, and its recent history.

use std::io::{self, IsTerminal};
use std::time::Duration;

use anyhow::Context;
use serde::Deserialize;
use slimfaas_platform::clock;
use slimfaas_scaler::explain::span;

const ENTRIES_SHOWN: usize = 12;

const WIDTH: usize = 80;

/// Width of the cold start chart, in columns.
const BAR: f64 = 40.0;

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

/// Renders the response of `/status-function/{name}/history` for a terminal.
pub(super) fn render(name: &str, history: &serde_json::Value) -> anyhow::Result<String> {
    let history =
        HistoryResponse::deserialize(history).context("the response is not from a gateway")?;
    Ok(Page {
        colors: io::stdout().is_terminal(),
        now: clock::unix_millis(),
    }
    .render(name, &history))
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
        let mut text = format!(
            "{} {} {state}\n",
            self.paint(symbol, color),
            self.paint(name, 1)
        );
        wrap(&history.reason, "  ", &mut text);
        let failing = history
            .triggers
            .iter()
            .filter_map(|trigger| Some((&trigger.name, trigger.problem.as_ref()?)));
        for (trigger, problem) in failing.take(ENTRIES_SHOWN) {
            wrap(
                &format!("Trigger {trigger} has no value: {problem}."),
                "  ",
                &mut text,
            );
        }
        if let Some(protection) = &history.protection {
            text.push_str("\nProtection\n");
            wrap(&protection.message, "  ", &mut text);
        }
        if !history.denied.is_empty() {
            text.push_str("\nDenied callers\n");
        }
        for DeniedEntry {
            at,
            count,
            caller,
            reason,
        } in &history.denied
        {
            text.push_str(&self.event(*at, &format!("{caller}: {reason}"), *count));
        }
        if let Some(start) = &history.cold_start {
            text.push_str(&self.waterfall(start));
        }
        if !history.entries.is_empty() {
            text.push_str("\nWhat happened\n");
        }
        for entry in history.entries.iter().take(ENTRIES_SHOWN) {
            let details = entry
                .details
                .as_ref()
                .map_or_else(String::new, |details| format!(": {details}"));
            text.push_str(&self.event(entry.at, &format!("{}{details}", entry.text), entry.count));
        }
        text
    }

    /// Renders an event that occurred `count` times, last `at` Unix milliseconds.
    fn event(&self, at: u64, text: &str, count: u64) -> String {
        let count = if count > 1 {
            format!(" ({count} times)")
        } else {
            String::new()
        };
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
            text.push_str(&format!(
                "  {:<12} {} {:>9}\n",
                part.name,
                self.paint(&bar, 36),
                time(part.milliseconds)
            ));
        }
        text
    }

    fn age(&self, at: u64) -> String {
        span(Duration::from_millis(self.now.saturating_sub(at)))
    }

    fn paint(&self, text: &str, color: u8) -> String {
        if self.colors {
            format!("\x1b[{color}m{text}\x1b[0m")
        } else {
            text.to_owned()
        }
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
pub(super) fn wrap(text: &str, indent: &str, out: &mut String) {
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
        let part = |name: &str, milliseconds| PhaseTiming {
            name: name.to_owned(),
            milliseconds,
        };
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
        insta::assert_snapshot!(
            Page {
                colors: false,
                now: 661_000
            }
            .render("reports", &history)
        );
    }
}
