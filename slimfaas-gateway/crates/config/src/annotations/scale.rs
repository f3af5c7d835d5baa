//! `SlimFaas/Scale`: scaling by demand or by metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use http::Uri;
use serde_json::Value;
use slimfaas_model::spec::{
    MetricType, PodMetrics, PolicyKind, ScaleBehavior, ScalePolicy, ScaleSource, ScaleSpec,
    ScaleTrigger,
};

use super::json::{JsonField, JsonObject};
use super::{AnnotationText, Problems, REPLICAS_MAX, SpecDraft, quoted};

const TRIGGERS_MAX: usize = 64;

const SOURCES_MAX: usize = 16;

const POLICIES_MAX: usize = 16;

/// Maximum stabilization window and policy period, in seconds: one hour, as in Kubernetes.
const WINDOW_SECS_MAX: u32 = 3600;

/// Allowed scrape intervals, in milliseconds.
const SCRAPE_INTERVAL: std::ops::RangeInclusive<u32> = 1000..=300_000;

/// The annotations that [`pod_metrics`] reads.
pub(super) const POD_METRICS: [&str; 4] = [
    "prometheus.io/scrape",
    "prometheus.io/port",
    "prometheus.io/path",
    "prometheus.io/scheme",
];

const LAST_OR_NONE: &str = "the last good value, else none";

pub(super) fn read(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    let last = draft.last.scale.as_ref();
    let Some(mut document) = JsonObject::document(&mut draft.problems, from, LAST_OR_NONE) else {
        draft.spec.scale = last.cloned();
        return;
    };
    let replicas_max = document.integer("ReplicaMax", &(1..=REPLICAS_MAX), LAST_OR_NONE);
    let replicas_max = replicas_max
        .map(Some)
        .or(None, last.and_then(|scale| scale.replicas_max));
    let interval = document.integer("ScrapeIntervalMilliseconds", &SCRAPE_INTERVAL, LAST_OR_NONE);
    let interval = interval.map(|millis| Some(Duration::from_millis(millis.into())));
    let scrape_interval = interval.or(None, last.and_then(|scale| scale.scrape_interval));
    let from_zero = document.flag("ScaleFromZero", LAST_OR_NONE);
    let from_zero = from_zero.or(false, last.is_some_and(|scale| scale.from_zero));
    let sources = match limited(&mut document, "Sources", SOURCES_MAX, LAST_OR_NONE) {
        JsonField::Absent => Vec::new(),
        JsonField::Bad => last.map(|scale| scale.sources.clone()).unwrap_or_default(),
        JsonField::Given(entries) => read_sources(&mut document, entries),
    };
    let triggers = match limited(&mut document, "Triggers", TRIGGERS_MAX, LAST_OR_NONE) {
        JsonField::Absent => Vec::new(),
        JsonField::Bad => last.map(|scale| scale.triggers.clone()).unwrap_or_default(),
        JsonField::Given(entries) => read_triggers(&mut document, entries, &sources),
    };
    let by_demand = document.flag("Demand", LAST_OR_NONE);
    let by_demand = by_demand.or(false, last.is_some_and(|scale| scale.by_demand));
    let (scale_up, scale_down) = read_behaviors(&mut document, last);
    document.finish();
    draft.spec.scale = Some(ScaleSpec {
        replicas_max,
        by_demand,
        from_zero,
        scrape_interval,
        sources,
        triggers,
        scale_up,
        scale_down,
    });
}

/// Parses the conventional `prometheus.io/…` annotations.
pub(super) fn pod_metrics(
    problems: &mut Problems,
    annotations: &BTreeMap<String, String>,
) -> PodMetrics {
    let text = |key: &str| annotations.get(key).map(|text| text.trim());
    let default = PodMetrics::default();
    let port = text("prometheus.io/port")
        .filter(|port| *port != "{port}")
        .and_then(|text| {
            let port = text.parse().ok().filter(|port| *port > 0);
            if port.is_none() {
                problems.bad(
                    "prometheus.io/port",
                    &quoted(text),
                    "1 to 65535",
                    "the port that requests go to",
                );
            }
            port
        });
    let path = text("prometheus.io/path").filter(|path| path.starts_with('/'));
    PodMetrics {
        is_on: text("prometheus.io/scrape")
            .is_some_and(|on| ["true", "1", "yes"].contains(&&*on.to_lowercase())),
        port,
        path: path.map_or(default.path, str::to_owned),
        is_https: text("prometheus.io/scheme")
            .is_some_and(|scheme| scheme.eq_ignore_ascii_case("https")),
    }
}

fn read_behaviors(
    document: &mut JsonObject<'_>,
    last: Option<&ScaleSpec>,
) -> (ScaleBehavior, ScaleBehavior) {
    let last_up = last.map_or_else(default_up, |scale| scale.scale_up.clone());
    let last_down = last.map_or_else(default_down, |scale| scale.scale_down.clone());
    match document.object("Behavior", LAST_OR_DEFAULT) {
        JsonField::Absent => (default_up(), default_down()),
        JsonField::Bad => (last_up, last_down),
        JsonField::Given(mut behavior) => {
            let up = read_behavior(&mut behavior, "ScaleUp", default_up(), last_up);
            let down = read_behavior(&mut behavior, "ScaleDown", default_down(), last_down);
            behavior.finish();
            (up, down)
        }
    }
}

const LAST_OR_DEFAULT: &str = "the last good value, else the default";

fn read_behavior(
    parent: &mut JsonObject<'_>,
    name: &'static str,
    default: ScaleBehavior,
    last: ScaleBehavior,
) -> ScaleBehavior {
    let mut direction = match parent.object(name, LAST_OR_DEFAULT) {
        JsonField::Absent => return default,
        JsonField::Bad => return last,
        JsonField::Given(direction) => direction,
    };
    let window = (
        0..=WINDOW_SECS_MAX,
        last.stabilization.as_secs().to_string(),
    );
    let stabilization = direction.integer("StabilizationWindowSeconds", &window.0, &window.1);
    let stabilization = stabilization.map(|seconds| Duration::from_secs(seconds.into()));
    // As in SlimFaas (.NET), the window defaults to zero once the direction is specified.
    let stabilization = stabilization.or(Duration::ZERO, last.stabilization);
    let policies = match limited(&mut direction, "Policies", POLICIES_MAX, LAST_OR_DEFAULT) {
        JsonField::Absent => default.policies,
        JsonField::Bad => last.policies,
        JsonField::Given(entries) if entries.is_empty() => default.policies,
        JsonField::Given(entries) => read_policies(&mut direction, entries),
    };
    direction.finish();
    ScaleBehavior {
        stabilization,
        policies,
    }
}

fn read_policies(direction: &mut JsonObject<'_>, entries: Vec<Value>) -> Vec<ScalePolicy> {
    let policy = |(index, entry)| {
        let mut entry = direction.element("Policies", index, entry);
        let words = [("Percent", PolicyKind::Percent), ("Pods", PolicyKind::Pods)];
        let kind = entry
            .word("Type", &words, "Percent")
            .unwrap_or(PolicyKind::Percent);
        let value = entry
            .integer("Value", &(0..=REPLICAS_MAX), "100")
            .unwrap_or(100);
        let seconds = entry
            .integer("PeriodSeconds", &(1..=WINDOW_SECS_MAX), "15")
            .unwrap_or(15);
        entry.finish();
        ScalePolicy {
            kind,
            value,
            period: Duration::from_secs(seconds.into()),
        }
    };
    entries.into_iter().enumerate().map(policy).collect()
}

/// Parses the sources. A source without a valid name and URL is left out; its triggers are kept,
/// and have no value.
fn read_sources(document: &mut JsonObject<'_>, entries: Vec<Value>) -> Vec<ScaleSource> {
    let mut sources: Vec<ScaleSource> = Vec::new();
    for (index, entry) in entries.into_iter().enumerate() {
        let mut entry = document.element("Sources", index, entry);
        let name = entry.text("Name", "no name").unwrap_or(String::new());
        let url = entry.text("Url", "no URL").unwrap_or(String::new());
        let is_name = !name.trim().is_empty()
            && name.chars().count() <= 128
            && !name.contains(char::is_control);
        if !is_name || sources.iter().any(|source| source.name == name) {
            entry.report(
                "Name: allowed: a unique text of at most 128 characters; the source is ignored",
            );
        } else if let Some(url) = source_url(&url) {
            sources.push(ScaleSource { name, url });
        } else {
            entry.report(
                "Url: allowed: http://host/path or https://host/path, without credentials; the source is ignored",
            );
        }
        entry.finish();
    }
    sources
}

fn source_url(text: &str) -> Option<Uri> {
    let url: Uri = text.parse().ok()?;
    let is_http = matches!(url.scheme_str(), Some("http" | "https"));
    let has_credentials = url
        .authority()
        .is_none_or(|authority| authority.as_str().contains('@'));
    (is_http && !has_credentials && !text.contains('#')).then_some(url)
}

/// Parses the triggers. Triggers that cannot be evaluated are kept: while there is one, the
/// function is not scaled down.
fn read_triggers(
    document: &mut JsonObject<'_>,
    entries: Vec<Value>,
    sources: &[ScaleSource],
) -> Vec<ScaleTrigger> {
    let trigger = |(index, entry)| {
        let mut entry = document.element("Triggers", index, entry);
        let words = [
            ("AverageValue", MetricType::AverageValue),
            ("Value", MetricType::Value),
        ];
        let metric_type = entry
            .word("MetricType", &words, "AverageValue")
            .unwrap_or(MetricType::AverageValue);
        let metric_name = entry.text("MetricName", "no name").unwrap_or(String::new());
        let query = entry.text("Query", "no query").unwrap_or(String::new());
        let threshold = entry.real("Threshold", "0").unwrap_or(0.0);
        let source = match entry.text("Source", "none") {
            JsonField::Given(source) => Some(source),
            JsonField::Absent | JsonField::Bad => None,
        };
        if source
            .as_ref()
            .is_some_and(|name| !sources.iter().any(|source| source.name == *name))
        {
            entry.report(
                "Source: there is no such source; the trigger has no effect, except that nothing is scaled down",
            );
        }
        if query.trim().is_empty() {
            entry.report(
                "it has no Query; the trigger has no effect, except that nothing is scaled down",
            );
        }
        if threshold <= 0.0 {
            entry.report(
                "Threshold: allowed: a number above 0; the trigger has no effect, except that nothing is scaled down",
            );
        }
        entry.finish();
        ScaleTrigger {
            source,
            metric_type,
            metric_name,
            query,
            threshold,
        }
    };
    entries.into_iter().enumerate().map(trigger).collect()
}

/// Takes a list of at most `count_max` entries.
fn limited(
    object: &mut JsonObject<'_>,
    name: &'static str,
    count_max: usize,
    used: &str,
) -> JsonField<Vec<Value>> {
    match object.list(name, used) {
        JsonField::Given(entries) if entries.len() > count_max => {
            let count = entries.len();
            object.report(&format!(
                "{name}: found {count} entries; allowed: at most {count_max}; used instead: {used}"
            ));
            JsonField::Bad
        }
        field => field,
    }
}

const fn percent_100() -> ScalePolicy {
    ScalePolicy {
        kind: PolicyKind::Percent,
        value: 100,
        period: Duration::from_secs(15),
    }
}

fn default_up() -> ScaleBehavior {
    let pods_4 = ScalePolicy {
        kind: PolicyKind::Pods,
        value: 4,
        period: Duration::from_secs(15),
    };
    ScaleBehavior {
        stabilization: Duration::ZERO,
        policies: vec![percent_100(), pods_4],
    }
}

fn default_down() -> ScaleBehavior {
    ScaleBehavior {
        stabilization: Duration::from_secs(300),
        policies: vec![percent_100()],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::annotations::tests::check;

    fn policy(kind: PolicyKind, value: u32, period: u64) -> ScalePolicy {
        ScalePolicy {
            kind,
            value,
            period: Duration::from_secs(period),
        }
    }

    fn scale_default() -> ScaleSpec {
        ScaleSpec {
            replicas_max: None,
            by_demand: false,
            from_zero: false,
            scrape_interval: None,
            sources: Vec::new(),
            triggers: Vec::new(),
            scale_up: ScaleBehavior {
                stabilization: Duration::ZERO,
                policies: vec![
                    policy(PolicyKind::Percent, 100, 15),
                    policy(PolicyKind::Pods, 4, 15),
                ],
            },
            scale_down: ScaleBehavior {
                stabilization: Duration::from_secs(300),
                policies: vec![policy(PolicyKind::Percent, 100, 15)],
            },
        }
    }

    #[test]
    fn triggers_and_behavior() {
        let reference = r#"{ "ReplicaMax": 10, "ScrapeIntervalMilliseconds": 1000,
            "Triggers": [ { "MetricType":"AverageValue", "MetricName":"rps", "Query":"sum by (a) (x)", "Threshold":50 } ],
            "Behavior": {
              "ScaleUp":   { "StabilizationWindowSeconds":0,   "Policies":[ {"Type":"Percent","Value":100,"PeriodSeconds":15}, {"Type":"Pods","Value":4,"PeriodSeconds":15} ] },
              "ScaleDown": { "StabilizationWindowSeconds":300, "Policies":[ {"Type":"Percent","Value":100,"PeriodSeconds":15} ] } } }"#;
        let trigger = |query: &str, threshold| ScaleTrigger {
            source: None,
            metric_type: MetricType::AverageValue,
            metric_name: "rps".into(),
            query: query.into(),
            threshold,
        };
        let expected = ScaleSpec {
            replicas_max: Some(10),
            scrape_interval: Some(Duration::from_secs(1)),
            triggers: vec![trigger("sum by (a) (x)", 50.0)],
            ..scale_default()
        };
        check(
            &[("Scale", reference)],
            |spec| spec.scale = Some(expected),
            &[],
        );
        check(
            &[("Scale", "{}")],
            |spec| spec.scale = Some(scale_default()),
            &[],
        );
        let by_demand = ScaleSpec {
            replicas_max: Some(3),
            by_demand: true,
            ..scale_default()
        };
        check(
            &[("Scale", r#"{"ReplicaMax":3,"Demand":true}"#)],
            |spec| spec.scale = Some(by_demand),
            &[],
        );

        // A direction without a window has none, without policies or with an empty list of them the
        // default ones.
        let no_window = ScaleSpec {
            scale_down: ScaleBehavior {
                stabilization: Duration::ZERO,
                ..scale_default().scale_down
            },
            ..scale_default()
        };
        for text in [
            r#"{"Behavior":{"ScaleDown":{}}}"#,
            r#"{"Behavior":{"ScaleDown":{"Policies":[]}}}"#,
        ] {
            check(
                &[("Scale", text)],
                |spec| spec.scale = Some(no_window.clone()),
                &[],
            );
        }
        let one_policy = ScaleSpec {
            scale_up: ScaleBehavior {
                stabilization: Duration::from_secs(5),
                policies: vec![policy(PolicyKind::Pods, 100, 15)],
            },
            ..scale_default()
        };
        check(
            &[(
                "Scale",
                r#"{"Behavior":{"ScaleUp":{"StabilizationWindowSeconds":5,"Policies":[{"Type":"Pods"}]}}}"#,
            )],
            |spec| spec.scale = Some(one_policy),
            &[],
        );
        check(
            &[(
                "Scale",
                r#"{"ScrapeIntervalMilliseconds":999,"Triggers":[{"MetricName":"rps","Query":"x","Threshold":0}]}"#,
            )],
            |spec| {
                spec.scale = Some(ScaleSpec {
                    triggers: vec![trigger("x", 0.0)],
                    ..scale_default()
                })
            },
            &[
                "SlimFaas/Scale: ScrapeIntervalMilliseconds: found 999; allowed: a whole number from 1000 to 300000; \
                 used instead: the last good value, else none",
                "SlimFaas/Scale: Triggers[0]: Threshold: allowed: a number above 0; \
                 the trigger has no effect, except that nothing is scaled down",
            ],
        );
    }
}
