//! Renders the output of `slimfaas why`: the state of a function or a group, the reason for it,
//! and the next step. `--verbose` adds the members and the history.

use std::io::{self, IsTerminal};
use std::time::Duration;

use slimfaas_api::group::{GroupOverview, MemberOverview, MemberWake};
use slimfaas_api::history::{ColdStartTimings, FunctionHistory, HistoryEntry};
use slimfaas_config::plural::counted;
use slimfaas_model::scaling::group::GroupPhase;
use slimfaas_model::scaling::trigger::TriggerStatus;
use slimfaas_model::status::{DeniedCaller, FunctionState};
use slimfaas_platform::clock;
use slimfaas_scaler::explain::span;

use crate::output::{describe_missing_gateways, printable, wrap, wrap_advice};

/// Maximum number of events, and of failing triggers.
const ITEMS_MAX: usize = 12;

/// Width of the cold start chart, in columns.
const CHART_WIDTH: usize = 40;

/// Shortest step of a wake that is shown, in milliseconds.
const STEP_MILLIS_MIN: f64 = 50.0;

const INDENT: &str = "  ";

/// The column at which the text of an event starts, after its age.
const EVENT_COLUMN: usize = 20;

/// A text style, with its ANSI SGR code.
#[derive(Clone, Copy)]
enum Style {
    Bold = 1,
    Red = 31,
    Green = 32,
    Yellow = 33,
    Cyan = 36,
}

/// The amount of output.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WhyLength {
    Short,
    Verbose,
}

/// Renders a history for standard output. `name` is the function as the user wrote it.
pub(super) fn render(name: &str, history: &FunctionHistory, length: WhyLength) -> String {
    WhyPage::new(length).render(name, history)
}

/// Renders a group for standard output.
pub(super) fn render_group(group: &GroupOverview, length: WhyLength) -> String {
    let mut page = WhyPage::new(length);
    page.push_group(group);
    page.push_end(&group.missing_gateways, group.advice.len());
    page.text
}

/// Returns whether the short output names a member: it has a problem or a pause, or its state is
/// not the group's.
fn stands_out(member: &MemberOverview, group: &GroupOverview) -> bool {
    let is_left_up = matches!(group.phase, GroupPhase::Idle | GroupPhase::Asleep)
        && member.state == FunctionState::Awake
        && (member.stays_up || !group.run_mode.is_dry());
    member.state == FunctionState::Attention
        || member.paused.is_some()
        || is_left_up
        || explains_wait(member, group)
}

/// Returns whether a member's reason adds to the group's, which names all that are awaited. One
/// member stands for a start, and a stop needs explaining only if it has a long drain.
fn explains_wait(member: &MemberOverview, group: &GroupOverview) -> bool {
    if group.phase == GroupPhase::Starting {
        return group.awaited.first() == Some(&member.name);
    }
    let is_draining = member.number_requested == 0 && member.state == FunctionState::Awake;
    is_draining && group.awaited.contains(&member.name)
}

/// Returns those figures of a group that are not zero, in sentences.
fn group_figures(group: &GroupOverview) -> String {
    let mut text = String::new();
    if group.relayed_connections > 0 {
        text += &format!(
            " Connections relayed by the gateways: {}.",
            group.relayed_connections
        );
    }
    if !group.saved_requests.is_zero() && !group.run_mode.is_dry() {
        let cpu_millis = group.saved_requests.cpu_millis;
        let mebibytes = group.saved_requests.memory_bytes >> 20;
        text += &format!(" Saves requests of {cpu_millis}m CPU and {mebibytes} MiB.");
    }
    text
}

struct WhyPage {
    length: WhyLength,
    has_colors: bool,
    now_ms: u64,
    text: String,
}

impl WhyPage {
    fn new(length: WhyLength) -> Self {
        Self {
            length,
            has_colors: io::stdout().is_terminal(),
            now_ms: clock::unix_millis(),
            text: String::new(),
        }
    }

    fn render(mut self, name: &str, history: &FunctionHistory) -> String {
        let is_verbose = self.length == WhyLength::Verbose;

        // A member sleeps and wakes with its group, whose output names it if it stands out.
        if is_verbose || history.group.is_none() {
            self.push_title(name, history.state, history.state.as_str());
            self.push_paragraph(&history.reason);
        }
        if let Some(group) = &history.group {
            if is_verbose {
                self.text.push('\n');
            }
            self.push_group(group);
        }

        self.push_failing_triggers(&history.triggers);
        for problem in history.dependency_problems.iter().take(ITEMS_MAX) {
            self.push_paragraph(&format!("Check {problem}."));
        }
        if let Some(protection) = &history.protection
            && (is_verbose || history.group.is_none())
        {
            self.push_heading("Protection");
            self.push_paragraph(&protection.message);
        }
        if !history.denied.is_empty() {
            self.push_denied_callers(&history.denied);
        }
        if is_verbose {
            self.push_history(history);
        }

        let advice = match &history.group {
            Some(group) => &group.advice,
            None => &history.advice,
        };
        self.push_end(&history.missing_gateways, advice.len());
        self.text
    }

    fn push_history(&mut self, history: &FunctionHistory) {
        if history.group.is_none() {
            self.push_advice(&history.advice);
        }
        if let Some(start) = &history.cold_start {
            self.push_cold_start(start);
        }
        if !history.entries.is_empty() {
            self.push_entries(&history.entries);
        }
    }

    fn push_end(&mut self, missing_gateways: &[String], advice_count: usize) {
        if let Some(warning) = describe_missing_gateways(missing_gateways) {
            self.text.push('\n');
            self.push_paragraph(&warning);
        }

        if self.length == WhyLength::Short {
            self.text += &match advice_count {
                0 => "--verbose shows more.\n".to_owned(),
                count => format!("--verbose shows more, with {}.\n", counted(count, "hint")),
            };
        }
    }

    fn push_title(&mut self, name: &str, state: FunctionState, label: &str) {
        let symbol = match state {
            FunctionState::Attention => self.paint("▲", Style::Red),
            FunctionState::Starting => self.paint("◐", Style::Yellow),
            FunctionState::Awake => self.paint("●", Style::Green),
            FunctionState::Asleep => self.paint("☾", Style::Cyan),
        };
        let name = self.paint(&printable(name), Style::Bold);
        self.text += &format!("{symbol} {name} {}\n", label.to_lowercase());
    }

    fn push_group(&mut self, group: &GroupOverview) {
        let name = format!("group/{}", group.name);
        self.push_title(&name, group.state, group.state_label());
        self.push_paragraph(&group.reason);
        if let Some(next_step) = &group.next_step {
            self.push_paragraph(next_step);
        }

        match self.length {
            WhyLength::Verbose => self.push_details(group),
            WhyLength::Short => {
                let members = group.members.iter();
                let notable = members.filter(|member| stands_out(member, group));
                for member in notable.take(ITEMS_MAX) {
                    self.push_member(member);
                }
            }
        }
    }

    fn push_member(&mut self, member: &MemberOverview) {
        let label = format!(
            "{}, {}/{} ready",
            member.state, member.number_ready, member.number_requested
        );
        self.text += INDENT;
        self.push_title(&member.name, member.state, &label);
        wrap(&member.reason, &INDENT.repeat(2), &mut self.text);
    }

    fn push_details(&mut self, group: &GroupOverview) {
        let figures = group_figures(group);
        if !figures.is_empty() {
            self.push_paragraph(&figures);
        }
        if !group.reasons.is_empty() {
            self.push_heading("All reasons");
        }
        for reason in &group.reasons {
            self.push_paragraph(reason);
        }

        self.push_heading("Members");
        for member in &group.members {
            self.push_member(member);
        }
        if let Some(woken) = &group.woken_by {
            self.push_heading("Last request that woke it");
            self.push_event(woken.at, format!("{}: {}", woken.member, woken.request), 1);
        }
        self.push_last_wake(&group.last_wake);
        self.push_advice(&group.advice);
    }

    fn push_last_wake(&mut self, wakes: &[MemberWake]) {
        let Some(slowest) = wakes.first() else { return };
        let total = format_millis(slowest.milliseconds);
        self.push_heading(&format!("Last wake: {total}"));

        for wake in wakes {
            let mut line = format!("{} after {}", wake.member, format_millis(wake.milliseconds));
            let steps: Vec<_> = wake
                .parts
                .iter()
                .filter(|step| step.milliseconds >= STEP_MILLIS_MIN)
                .map(|step| format!("{} {}", step.name, format_millis(step.milliseconds)))
                .collect();
            if !steps.is_empty() {
                line += &format!(": {}", steps.join(", "));
            }

            self.push_paragraph(&line);
            for advice in &wake.advice {
                wrap(advice, &INDENT.repeat(2), &mut self.text);
            }
        }
    }

    fn push_advice(&mut self, advice: &[String]) {
        if !advice.is_empty() {
            self.push_heading("Advice");
        }
        for text in advice {
            wrap_advice(text, INDENT, &mut self.text);
        }
    }

    fn push_failing_triggers(&mut self, triggers: &[TriggerStatus]) {
        let messages = triggers.iter().filter_map(|trigger| {
            let problem = trigger.problem.as_ref()?;
            Some(format!("Trigger {} has no value: {problem}.", trigger.name))
        });
        for message in messages.take(ITEMS_MAX) {
            self.push_paragraph(&message);
        }
    }

    fn push_denied_callers(&mut self, denials: &[DeniedCaller]) {
        self.push_heading("Denied callers");
        for denial in denials {
            let message = format!("{}: {}", denial.caller, denial.reason);
            self.push_event(denial.at, message, denial.count);
        }
    }

    /// Adds a waterfall chart, with one bar for each phase that took time.
    fn push_cold_start(&mut self, start: &ColdStartTimings) {
        self.push_heading(&format!(
            "Last cold start, {} ago: {}, of which the gateway took {}",
            self.age(start.at),
            format_millis(start.milliseconds),
            format_millis(start.gateway_milliseconds)
        ));

        let total_ms = start.milliseconds.max(f64::MIN_POSITIVE);
        let mut begin_ms = 0.0;
        for phase in start.parts.iter().filter(|phase| phase.milliseconds > 0.0) {
            let end_ms = begin_ms + phase.milliseconds;
            let bar = chart_bar(begin_ms / total_ms, end_ms / total_ms);
            let bar = self.paint(&bar, Style::Cyan);
            let duration = format_millis(phase.milliseconds);

            self.text += &format!("{INDENT}{:<12} {bar} {duration:>9}\n", phase.name);
            begin_ms = end_ms;
        }
    }

    fn push_entries(&mut self, entries: &[HistoryEntry]) {
        self.push_heading("What happened");
        for entry in entries.iter().take(ITEMS_MAX) {
            let message = match &entry.details {
                Some(details) => format!("{}: {details}", entry.text),
                None => entry.text.clone(),
            };
            self.push_event(entry.at, message, entry.count.into());
        }
    }

    /// Adds an event that occurred `count` times, last at the Unix time `at_ms`.
    fn push_event(&mut self, at_ms: u64, mut message: String, count: u64) {
        if count > 1 {
            message += &format!(" ({count} times)");
        }
        let mut lines = String::new();
        wrap(&message, &" ".repeat(EVENT_COLUMN), &mut lines);

        // The age replaces the indentation of the first line.
        let age = self.age(at_ms);
        self.text += &format!("{INDENT}{age:>13} ago {}", lines.trim_start());
    }

    fn push_heading(&mut self, heading: &str) {
        self.text += &format!("\n{heading}\n");
    }

    fn push_paragraph(&mut self, paragraph: &str) {
        wrap(paragraph, INDENT, &mut self.text);
    }

    fn age(&self, at_ms: u64) -> String {
        span(Duration::from_millis(self.now_ms.saturating_sub(at_ms)))
    }

    fn paint(&self, text: &str, style: Style) -> String {
        if self.has_colors {
            format!("\x1b[{}m{text}\x1b[0m", style as u8)
        } else {
            text.to_owned()
        }
    }
}

/// Draws a bar of at least one column between two fractions of the chart's width.
fn chart_bar(begin: f64, end: f64) -> String {
    let first_column = (begin * CHART_WIDTH as f64).floor() as usize;
    let end_column = (end.min(1.0) * CHART_WIDTH as f64).ceil() as usize;
    let length = end_column.saturating_sub(first_column).max(1);

    let bar = " ".repeat(first_column) + &"▇".repeat(length);
    format!("{bar:<CHART_WIDTH$}")
}

fn format_millis(ms: f64) -> String {
    if ms >= 1000.0 {
        format!("{:.1} s", ms / 1000.0)
    } else if ms >= 10.0 {
        format!("{ms:.0} ms")
    } else {
        format!("{ms:.1} ms")
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_api::history::HistoryKind;
    use slimfaas_api::status::PhaseTiming;

    use super::*;

    fn phase(name: &str, milliseconds: f64) -> PhaseTiming {
        PhaseTiming {
            name: name.to_owned(),
            milliseconds,
        }
    }

    fn cold_start() -> ColdStartTimings {
        ColdStartTimings {
            at: 1_000,
            milliseconds: 1800.5,
            gateway_milliseconds: 1.1,
            parts: vec![
                phase("decision", 0.3),
                phase("scale", 0.0),
                phase("started", 1500.2),
                phase("listening", 300.0),
            ],
        }
    }

    fn entries() -> Vec<HistoryEntry> {
        let scaled = HistoryEntry {
            at: 600_000,
            first: 600_000,
            count: 1,
            kind: HistoryKind::Scaled,
            text: "Scaled from 0 to 1".to_owned(),
            details: Some("a request waits for it".to_owned()),
        };
        let failed = HistoryEntry {
            at: 100_000,
            first: 1_000,
            count: 12,
            kind: HistoryKind::Replica,
            text: "Image registry.example.com/team/reports:2.4 not found, as far as is known."
                .to_owned(),
            details: None,
        };
        vec![scaled, failed]
    }

    #[test]
    fn last_wake_shows_the_steps_that_took_time() {
        let mut page = WhyPage::new(WhyLength::Verbose);
        page.push_last_wake(&[MemberWake {
            member: "db".to_owned(),
            milliseconds: 9901.0,
            parts: vec![
                phase("postponed", 1.0),
                phase("pod", 900.0),
                phase("kubelet", 9000.0),
            ],
            advice: vec!["Lower periodSeconds.".to_owned()],
        }]);

        assert_eq!(
            page.text,
            "\nLast wake: 9.9 s\n  db after 9.9 s: pod 900 ms, kubelet 9.0 s\n    Lower periodSeconds.\n"
        );
    }

    #[test]
    fn page_fits_a_terminal() {
        let reason = "Cannot start for 11 min: image registry.example.com/team/reports:2.4 \
                      not found. 4 requests wait.";
        let history = FunctionHistory {
            missing_gateways: Vec::new(),
            name: "reports".to_owned(),
            namespace: "shop".to_owned(),
            state: FunctionState::Attention,
            reason: reason.to_owned(),
            since: None,
            until: None,
            group: None,
            demand: None,
            triggers: Vec::new(),
            dependency_problems: Vec::new(),
            advice: Vec::new(),
            protection: None,
            denied: Vec::new(),
            steps: Vec::new(),
            cold_start: Some(cold_start()),
            entries: entries(),
        };
        let page = WhyPage {
            length: WhyLength::Verbose,
            has_colors: false,
            now_ms: 661_000,
            text: String::new(),
        };

        insta::assert_snapshot!(page.render("reports", &history));
    }

    fn group(phase: &str, reason: &str, database: &str) -> GroupOverview {
        let member = |name: &str, state: &str| {
            serde_json::json!({
                "Name": name, "State": state, "Reason": "It is not safe to stop.",
                "NumberReady": 1, "NumberRequested": 1, "Failing": false,
            })
        };
        let mut members = ["web", "api", "worker", "cache"]
            .map(|name| member(name, phase))
            .to_vec();
        members.push(member("db", database));

        let overview = serde_json::json!({
            "Name": "shop", "Namespace": "shop", "Phase": phase, "State": "Awake", "Reason": reason,
            "Reasons": [reason, "No request yet."], "Awaited": [], "RelayedConnections": 2,
            "Advice": ["Configure Argo CD."], "Members": members,
        });
        serde_json::from_value(overview).unwrap()
    }

    #[test]
    fn a_healthy_group_takes_a_few_lines() {
        let reason = "Last request 10 s ago: POST /orders to web, by ingress/traefik. Sleeps in 4 \
                      min unless called.";

        let text = render_group(&group("Awake", reason, "Awake"), WhyLength::Short);

        assert!(text.lines().count() <= 6, "{text}");
        assert!(
            text.ends_with("--verbose shows more, with 1 hint.\n"),
            "{text}"
        );
    }

    #[test]
    fn a_healthy_group_takes_a_few_lines_while_it_starts_or_stops() {
        for phase in [GroupPhase::Starting, GroupPhase::Stopping] {
            let mut group = group(
                "Awake",
                "Waits for web, api, worker, cache and 1 more.",
                "Awake",
            );
            group.phase = phase;
            group.awaited = Vec::from_iter(group.members.iter().map(|member| member.name.clone()));

            let text = render_group(&group, WhyLength::Short);

            assert!(text.lines().count() <= 6, "{text}");
        }
    }

    #[test]
    fn the_short_output_names_only_the_members_that_stand_out() {
        let partly = group("Asleep", "Not in use, and partly stopped.", "Awake");

        let short = render_group(&partly, WhyLength::Short);
        let verbose = render_group(&partly, WhyLength::Verbose);

        assert!(short.contains("It is not safe to stop.") && !short.contains("web"));
        assert!(verbose.contains("web") && verbose.contains("Configure Argo CD."));
    }
}
