//! Checks that the metrics and labels in alerts and panels are exported. Prometheus answers a query
//! of others with nothing, not with an error.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use slimfaas_tests::manifests::deploy;

use crate::{alerts, dashboard_queries};

/// The metrics of a real gateway with their labels, which a test of `loopback` keeps up to date.
const GATEWAY_METRICS: &str = include_str!(
    "../loopback/snapshots/loopback__loopback__telemetry__metrics_keep_their_names_labels_and_types.snap"
);

/// Labels that Prometheus adds to each series.
const TARGET_LABELS: [&str; 4] = ["namespace", "pod", "job", "instance"];

/// The files that declare the metrics of the agent and of the connector, by the prefix that their
/// registries add.
const PREFIXED: [(&str, &str); 2] = [
    ("slimfaas_agent_", "crates/agent/src/status.rs"),
    ("slimfaaskafka_", "crates/kafka/src/metrics.rs"),
];

/// The metrics that the binaries export.
struct Exported {
    /// The path and the text of each source file, without its tests.
    sources: Vec<(String, String)>,
}

impl Exported {
    fn read() -> Result<Self> {
        let mut sources = Vec::new();
        read_sources(&deploy().with_file_name("slimfaas-gateway"), &mut sources)?;
        Ok(Self { sources })
    }

    /// Returns the labels that a series may have, or `None` if it does not exist.
    fn labels(&self, series: &str) -> Option<BTreeSet<&str>> {
        let mut suffixes = ["", "_bucket", "_sum", "_count"].into_iter();
        let mut labels = suffixes.find_map(|suffix| {
            let metric = series.strip_suffix(suffix)?;
            observed_labels(metric).or_else(|| self.declared_labels(metric))
        })?;

        labels.extend(TARGET_LABELS);
        if series.ends_with("_bucket") {
            labels.insert("le");
        }
        Some(labels)
    }

    /// Returns the string literals in the file that declares a metric. This covers the metrics that
    /// need a cluster, a broker or a failure.
    fn declared_labels(&self, metric: &str) -> Option<BTreeSet<&str>> {
        let prefixed = PREFIXED
            .into_iter()
            .find_map(|(prefix, file)| Some((metric.strip_prefix(prefix)?, file)));
        let (name, file) = prefixed.unwrap_or((metric, ""));

        let literal = format!("\"{name}\",");
        let mut sources = self.sources.iter();
        let (_, text) =
            sources.find(|(path, text)| path.ends_with(file) && text.contains(&literal))?;

        let mut labels: BTreeSet<&str> = text.split('"').collect();
        if text.contains("function_labels") {
            labels.insert("function");
        }
        if text.contains("group_labels") {
            labels.insert("group");
        }
        Some(labels)
    }

    /// Lists the metrics and labels of `query` that do not exist.
    fn unknown(&self, query: &str) -> Vec<String> {
        let mut unknown = Vec::new();
        let mut available = BTreeSet::new();
        for (start, _) in query.match_indices("slimfaas") {
            let series = first_word(&query[start..]);
            let Some(labels) = self.labels(series) else {
                unknown.push(series.to_owned());
                continue;
            };

            for label in matched_labels(&query[start + series.len()..]) {
                if !labels.contains(label) {
                    unknown.push(format!("{series}{{{label}}}"));
                }
            }
            available.extend(labels);
        }

        let missing = grouping_labels(query).filter(|label| !available.contains(label));
        unknown.extend(missing.map(|label| format!("by ({label})")));
        unknown
    }
}

fn read_sources(directory: &Path, sources: &mut Vec<(String, String)>) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.file_stem().is_some_and(|name| name == "tests") {
            continue;
        }

        if path.is_dir() {
            read_sources(&path, sources)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let mut text = fs::read_to_string(&path)?;
            text.truncate(text.find("#[cfg(test)]\nmod tests {").unwrap_or(text.len()));
            sources.push((path.display().to_string(), text));
        }
    }
    Ok(())
}

fn observed_labels(metric: &str) -> Option<BTreeSet<&'static str>> {
    let line = GATEWAY_METRICS
        .lines()
        .find(|line| first_word(line) == metric)?;
    // The name and the type precede the labels.
    Some(line.split([' ', ',']).skip(2).collect())
}

fn first_word(text: &str) -> &str {
    let end = text.find(|char: char| !char.is_alphanumeric() && char != '_');
    &text[..end.unwrap_or(text.len())]
}

/// Returns the labels of the selector `{a="b", c=~"d"}` at the start of `text`.
fn matched_labels(text: &str) -> Vec<&str> {
    let selector = text.strip_prefix('{').and_then(|rest| rest.split_once('}'));
    let Some((matchers, _rest)) = selector else {
        return Vec::new();
    };
    let matchers = matchers.split(',');
    matchers.map(|matcher| first_word(matcher.trim())).collect()
}

/// Returns the labels in `by (…)` and `on (…)`.
fn grouping_labels(query: &str) -> impl Iterator<Item = &str> {
    let clauses = query
        .split(" by (")
        .skip(1)
        .chain(query.split(" on (").skip(1));
    clauses
        .filter_map(|clause| clause.split_once(')'))
        .flat_map(|(labels, _rest)| labels.split(','))
        .map(str::trim)
}

#[test]
fn alerts_and_dashboard_use_exported_metrics_and_labels() -> Result<()> {
    let mut queries = dashboard_queries()?;
    for alert in alerts()? {
        let query = alert["expr"].as_str().context("an alert has a query")?;
        queries.push(query.to_owned());
    }

    let exported = Exported::read()?;
    for query in queries {
        assert!(query.contains("slimfaas"), "{query}");
        assert_eq!(exported.unknown(&query), [""; 0], "{query}");
    }
    Ok(())
}

#[test]
fn misspelled_metrics_and_labels_are_found() -> Result<()> {
    let exported = Exported::read()?;

    for (query, expected) in [
        ("slimfaas_functionz > 0", "slimfaas_functionz"),
        ("slimfaas_agent_up", "slimfaas_agent_up"),
        (
            r#"slimfaas_rejections_total{pod="a", cause="b"}"#,
            "slimfaas_rejections_total{cause}",
        ),
        (
            "sum by (reason, function) (slimfaas_rejections_total)",
            "by (function)",
        ),
        ("max by (peer) (slimfaas_store_lag_entries)", "by (peer)"),
    ] {
        assert_eq!(exported.unknown(query), [expected], "{query}");
    }
    Ok(())
}

#[test]
fn the_guide_names_existing_metrics_and_alerts() -> Result<()> {
    let docs = deploy().with_file_name("docs");
    let guide = fs::read_to_string(docs.join("operations/telemetry.md"))?;
    let (_, section) = guide
        .split_once("## Lost and stuck work")
        .context("the guide has the table")?;
    let table = section.split("\n## ").next().unwrap_or(section);
    let exported = Exported::read()?;
    let alerts = alerts()?;

    for code in table.split('`').skip(1).step_by(2) {
        if code.starts_with("slimfaas_") || code.starts_with("slimfaaskafka_") {
            assert_eq!(exported.unknown(code), [""; 0]);
        } else if code.starts_with("SlimFaas") {
            assert!(alerts.iter().any(|alert| alert["alert"] == code), "{code}");
        }
    }
    Ok(())
}
