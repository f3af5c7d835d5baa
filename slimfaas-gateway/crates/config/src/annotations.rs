//! Parses `SlimFaas/…` annotations to a `FunctionSpec`. Pure.
//!
//! An invalid value never removes a function: it keeps the last valid value, else the default, and
//! is reported as a [`Problem`]. Invalid visibility and trust are always private and untrusted, so
//! that a typo exposes nothing and all gateways decide the same.
//!
//! `table` defines all annotations. Each has a parser, which writes to the `draft`. The other
//! modules hold the longer parsers by topic.

mod configuration;
mod draft;
mod durable;
mod group;
mod json;
mod lists;
mod no_wake;
mod proxies;
mod scale;
mod schedule;
mod table;
#[cfg(test)]
mod tests;
mod web;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use slimfaas_model::access::visibility::{ALL_WORKLOADS, DirectAccess};
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::FunctionSpec;

use self::draft::{AnnotationText, PREFIX, PROBLEMS_MAX, Problems, SpecDraft};
pub use self::group::{
    DRAIN_SECONDS, DRY_RUN, GROUP, INHERITED, NAMESPACE_ONLY, NamespaceAnnotations, OBSERVED,
    PAUSED, RELAYED_CALLERS, SAFE_TO_STOP, WORKLOAD_ANNOTATIONS, group_name, is_function,
    is_infrastructure, of_workload, opts_out,
};
pub use self::lists::{EXCLUDED_CALLERS, caller_name, unmatched_exclusion};
pub use self::proxies::{is_ingress, pod_trust};
use self::table::{ANNOTATIONS, Annotation, SCHEDULED_CALLS};
pub use self::table::{APP_PROTOCOL, PORT, RELEASE_REQUESTS, SERVICE, WAKE_ON_SERVICE};
use crate::text::within_limit;
use crate::{jobs, suggest};

/// Returns whether `spec` may deny callers only because of a mistake among its `problems`.
pub fn has_invalid_access_rules(spec: &FunctionSpec, problems: &[Problem]) -> bool {
    problems.iter().any(|problem| match problem.key.as_str() {
        "SlimFaas/DefaultVisibility"
        | "SlimFaas/PathsStartWithVisibility"
        | "SlimFaas/UrlsPathStartWithVisibility"
        | "SlimFaas/SubscribeEvents"
        | "SlimFaas/CallbackUrls" => true,
        // A name that matches no workload is reported too, but denies no caller.
        EXCLUDED_CALLERS => spec.excluded_callers.contains(ALL_WORKLOADS),
        _ => false,
    })
}

/// Returns the part of a function's annotations that parsing reads, which has a bounded size.
pub fn relevant(annotations: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut kept = within_limit(annotations, is_known);

    // Unknown annotations are only reported, which needs no value.
    for key in unknown_keys(annotations).take(PROBLEMS_MAX + 1) {
        kept.insert(key.clone(), String::new());
    }
    kept
}

/// Lists the names of all annotations, including aliases.
fn all_names() -> impl Iterator<Item = &'static str> {
    ANNOTATIONS.iter().flat_map(Annotation::names)
}

fn is_known(key: &str) -> bool {
    scale::POD_METRICS.contains(&key) || all_names().any(|name| name == key)
}

fn unknown_keys(annotations: &BTreeMap<String, String>) -> impl Iterator<Item = &String> {
    annotations
        .keys()
        .filter(|key| is_ours(key) && !is_known(key))
}

/// Returns whether an annotation has the prefix `SlimFaas/`, in any case.
pub fn is_ours(key: &str) -> bool {
    key.get(..PREFIX.len())
        .is_some_and(|start| start.eq_ignore_ascii_case(PREFIX))
}

/// Returns the annotation from which `key` differs only in its case or in the spelling of its
/// prefix, such as `SlimFaas/Group` for `slimfaas.io/group`.
pub fn intended_by(key: &str) -> Option<&'static str> {
    let (prefix, name) = key.split_once('/')?;
    if is_known(key) || !prefix.to_ascii_lowercase().starts_with("slimf") {
        return None;
    }
    all_names().find(|known| known[PREFIX.len()..].eq_ignore_ascii_case(name))
}

/// Parses the annotations of a new function. Invalid values get their defaults.
pub fn parse(annotations: &BTreeMap<String, String>) -> (FunctionSpec, Vec<Problem>) {
    parse_with_last_good(annotations, None)
}

/// Parses the annotations of a function. Invalid values keep those of `last`, the function's
/// previous spec if it has one; absent ones get their defaults.
pub fn parse_with_last_good(
    annotations: &BTreeMap<String, String>,
    last: Option<&FunctionSpec>,
) -> (FunctionSpec, Vec<Problem>) {
    let annotations = &relevant(annotations);
    let default_spec = FunctionSpec::default();
    let last = last.unwrap_or(&default_spec);
    let mut draft = SpecDraft {
        spec: FunctionSpec::default(),
        last,
        problems: Problems::default(),
    };

    draft.spec.has_routes = is_function(annotations) || group_name(annotations).is_none();

    // Annotations are parsed in the table's order, since some depend on earlier ones.
    for annotation in ANNOTATIONS {
        for key in annotation.names() {
            let Some(text) = annotations.get(key) else {
                continue;
            };
            if draft.spec.has_routes || group::applies_to_members(annotation.name) {
                (annotation.read)(&mut draft, AnnotationText { key, text });
            } else {
                let message = "has no effect on a member; set SlimFaas/Function too";
                draft.problems.push(key, message);
            }
        }
    }

    // A guard can only exclude workloads by name. To exclude all of them, it must admit only the
    // gateway.
    if draft.spec.is_guarded() && draft.spec.excluded_callers.contains(ALL_WORKLOADS) {
        draft.spec.direct_access = DirectAccess::Guarded;
    }

    // Only scaling triggers use the `prometheus.io` annotations.
    if draft.spec.has_triggers() {
        draft.spec.metrics = scale::pod_metrics(&mut draft.problems, annotations);
    }

    for key in unknown_keys(annotations) {
        draft.problems.push(key, unknown_message(key));
    }
    (draft.spec, draft.problems.into_vec())
}

fn unknown_message(key: &str) -> String {
    // The most similar name, `SlimFaas/Schedule`, is unrelated to this annotation of jobs.
    if key == jobs::SCHEDULES {
        return format!("unknown annotation, ignored; did you mean {SCHEDULED_CALLS}?");
    }

    // Compared without the prefix, which would make all names similar.
    let names = all_names().map(|name| &name[PREFIX.len()..]);
    match suggest::nearest(&key[PREFIX.len()..], names) {
        Some(name) => format!("unknown annotation, ignored; did you mean {PREFIX}{name}?"),
        None => "unknown annotation, ignored".to_owned(),
    }
}

/// Returns the text of `docs/reference/annotations.md`.
pub fn reference() -> String {
    let mut out = include_str!("annotations/head.md").to_owned();
    for annotation in ANNOTATIONS {
        let Annotation {
            name,
            allowed,
            default,
            doc,
            ..
        } = annotation;
        writeln!(out, "| `{name}` | {allowed} | {default} | {doc} |")
            .expect("writing to a string succeeds");
    }
    out.push_str(include_str!("annotations/json.md"));
    out
}
