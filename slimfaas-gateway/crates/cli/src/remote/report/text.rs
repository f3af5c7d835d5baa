//! Prints the report for a person: the savings first, and then what is in the way.

use std::time::Duration;

use slimfaas_api::report::GroupReport;
use slimfaas_config::plural::counted;
use slimfaas_scaler::explain::span;

use super::{NearlyEmptyNode, PricedHours, ReportArguments, ReportOutput};
use crate::output::{cell, describe_unread, table, wrap, wrap_advice};
use crate::remote::overview::{format_requests, group_name};

const NO_GROUPS: &str = "There are no groups yet, and single functions have no report. A dry run \
                         shows what namespaces would save: see docs/guides/report.md.\n";

const NO_REQUESTS: &str =
    "No pod requests CPU or memory, so FREED is the share of the time asleep.\n";

const UNCALLED: &str = "Nobody has called these groups. They may be unused, or be controllers \
    that must not sleep; opt those out with the label slimfaas.io/served-by=none.";

pub(super) fn render(report: &ReportOutput, arguments: &ReportArguments) -> String {
    let mut unread = String::new();
    for namespace in &report.savings.unread_namespaces {
        wrap(&describe_unread(namespace), "", &mut unread);
    }

    let groups = &report.savings.groups;
    if groups.is_empty() && report.savings.removed.count == 0 {
        return unread + NO_GROUPS;
    }

    let mut sections = vec![summary(report, arguments)];
    let (called, uncalled): (Vec<_>, Vec<_>) = groups.iter().partition(|group| group.was_called);
    if !called.is_empty() {
        sections.push(group_table(&called, arguments));
    }
    if !uncalled.is_empty() {
        let mut text = String::new();
        wrap(UNCALLED, "", &mut text);
        sections.push(text + &group_table(&uncalled, arguments));
    }

    sections.extend(groups.iter().filter_map(|group| findings(group, arguments)));
    sections.extend(report.nodes.as_deref().and_then(describe_nodes));
    if !unread.is_empty() {
        sections.push(unread);
    }
    if report.savings.single_functions > 0 {
        let functions = counted(report.savings.single_functions, "function");
        sections.push(format!(
            "Not covered: {functions} without SlimFaas/Group. See `slimfaas status`.\n"
        ));
    }
    let has_requests = groups.iter().any(|group| !group.requests.is_zero());
    if has_requests && arguments.cpu_price.or(arguments.memory_price).is_none() {
        sections.push("To see money, pass --cpu-price and --memory-price.\n".to_owned());
    }
    sections.join("\n")
}

/// Says what sleep frees on average, and what it has freed so far.
fn summary(report: &ReportOutput, arguments: &ReportArguments) -> String {
    let totals = &report.totals;
    let all = [&totals.released, &totals.would_release, &totals.remaining];
    let requested_cpus: f64 = all.iter().map(|total| total.average_cpus).sum();
    let requested_gib: f64 = all.iter().map(|total| total.average_memory_gib).sum();

    let groups = &report.savings.groups;
    let has_real = groups.iter().any(|group| !group.mode.is_dry());
    let has_dry = groups
        .iter()
        .any(|group| group.mode.is_dry() && group.was_called);

    let deleted = report.savings.removed.count;
    if requested_cpus + requested_gib == 0.0 && deleted == 0 && (has_real || has_dry) {
        return NO_REQUESTS.to_owned();
    }

    let mut text = String::new();
    for (is_present, begin, freed) in [
        (has_real, "Sleep frees", &totals.released),
        (has_dry, "Dry runs would free", &totals.would_release),
    ] {
        if is_present {
            let line = format!(
                "{begin} {} of {} CPUs and {} of {} GiB{}.",
                amount(freed.average_cpus),
                amount(requested_cpus),
                amount(freed.average_memory_gib),
                amount(requested_gib),
                monthly_suffix(freed),
            );
            wrap(&line, "", &mut text);
        }
    }

    if let Some(line) = describe_potential(groups, arguments) {
        wrap(&line, "", &mut text);
    }

    // A group that has changed to a dry run keeps its real savings, and is not deleted.
    let past = &totals.released.hours;
    if has_real || deleted > 0 || past.cpu_hours + past.memory_gib_hours > 0.0 {
        wrap(&describe_past(&totals.released, deleted), "", &mut text);
    }
    if text.is_empty() {
        text += "No group has been called yet, so there is no total.\n";
    }
    text
}

/// Says what the dry runs with an obstacle have not freed. That is only an upper limit of what its
/// removal would save, since one cause can hide another.
fn describe_potential(groups: &[GroupReport], arguments: &ReportArguments) -> Option<String> {
    let mut remaining = PricedHours::default();
    for group in groups {
        if group.mode.is_dry() && group.was_called && group.obstacle.is_some() {
            remaining.add(group.remaining, group.observed_seconds, arguments);
        }
    }
    if remaining.hours.weight() == 0.0 {
        return None;
    }

    Some(format!(
        "Removing what is in their way would free up to {} CPUs and {} GiB more{}.",
        amount(remaining.average_cpus),
        amount(remaining.average_memory_gib),
        monthly_suffix(&remaining),
    ))
}

fn monthly_suffix(freed: &PricedHours) -> String {
    match freed.money_per_30_days {
        Some(money) => format!(": about {} a month", amount(money)),
        None => String::new(),
    }
}

fn describe_past(released: &PricedHours, deleted_groups: u64) -> String {
    let mut text = format!(
        "So far, it has freed {} CPU-hours and {} GiB-hours",
        amount(released.hours.cpu_hours),
        amount(released.hours.memory_gib_hours)
    );
    if let Some(money) = released.money {
        text += &format!(", worth {}", amount(money));
    }
    if deleted_groups > 0 {
        text += &format!(", including {}", counted(deleted_groups, "deleted group"));
    }
    text + "."
}

/// Formats a figure with about two significant digits, and a large one without decimals.
fn amount(value: f64) -> String {
    match value {
        0.0 | 10.0.. => format!("{value:.0}"),
        1.0.. => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

fn group_table(groups: &[&GroupReport], arguments: &ReportArguments) -> String {
    let titles = ["GROUP", "REQUESTS", "FREED", "PER MONTH", "IN THE WAY"];
    table(titles, groups.iter().map(|group| row(group, arguments)))
}

fn row(group: &GroupReport, arguments: &ReportArguments) -> [String; 5] {
    let mut name = group_name(&group.name, &group.namespace);
    if group.mode.is_dry() {
        name += " (dry run)";
    }

    let mut freed = PricedHours::default();
    freed.add(group.released, group.observed_seconds, arguments);
    [
        name,
        if group.requests.is_zero() {
            "no CPU or memory".to_owned()
        } else {
            format_requests(group.requests)
        },
        cell(
            &group
                .freed_share
                .map(|share| format!("{:.0} %", share * 100.0)),
        ),
        cell(&freed.money_per_30_days.map(amount)),
        cell(&group.obstacle),
    ]
}

/// Lists the advice and the warnings of a group, and with `--verbose` its times and all causes.
fn findings(group: &GroupReport, arguments: &ReportArguments) -> Option<String> {
    let time = |seconds| span(Duration::from_secs(seconds));
    let mut text = String::new();

    if arguments.verbose {
        let mut line = format!("Observed for {}, and ", time(group.observed_seconds));
        line += &match group.asleep_seconds {
            0 => "never asleep.".to_owned(),
            seconds => format!("asleep for {}. Wakes: {}.", time(seconds), group.wakes),
        };
        if group.unobserved_seconds > 0 {
            line += &format!(" Not observed: {}.", time(group.unobserved_seconds));
        }
        wrap(&line, "  ", &mut text);
    }

    for awake in &group.kept_awake_by {
        if arguments.verbose || awake.remedy.is_some() {
            let line = format!("Awake for {}: {}", time(awake.seconds), awake.cause);
            wrap(&line, "  ", &mut text);
        }
        if let Some(remedy) = &awake.remedy {
            wrap_advice(remedy, "    ", &mut text);
        }
    }
    for warning in &group.warnings {
        wrap_advice(&format!("Warning: {warning}"), "  ", &mut text);
    }

    if text.is_empty() {
        return None;
    }
    let mut title = String::new();
    wrap(&group_name(&group.name, &group.namespace), "", &mut title);
    Some(title + &text)
}

fn describe_nodes(nodes: &[NearlyEmptyNode]) -> Option<String> {
    if nodes.is_empty() {
        return None;
    }

    let mut text = "Nearly empty nodes, with dry runs counted as asleep:\n".to_owned();
    for node in nodes {
        let percent = node.requested_ratio * 100.0;
        text += &format!("  {} is {percent:.0}% requested, and ", node.name);
        if node.pods.is_empty() {
            text += "no pod keeps it.\n";
        } else {
            text += "is kept by:\n";
            wrap(&node.pods.join(", "), "    ", &mut text);
        }
    }
    Some(text)
}
