//! Parses lists of names, paths and events.

use std::borrow::Cow;

use slimfaas_model::access::path::{PathPrefix, RequestPath};
use slimfaas_model::access::visibility::{
    ALL_WORKLOADS, CallerSelector, EventSubscription, PathRule, RelayedCallerList, RelayedCallers,
    SubscriptionMode, Visibility,
};
use slimfaas_model::net::network::IpNetwork;
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::Dependency;

use super::draft::{AnnotationText, SKIPPED, SpecDraft};
use crate::text::{NAMES_SYNTAX, entries, excerpt, names, quoted};

/// Annotation with the workloads whose calls count as external.
pub const EXCLUDED_CALLERS: &str = "SlimFaas/ExcludeDeploymentsFromVisibilityPrivate";

/// Maximum entries per list. Path rules are checked one by one for each request.
const ENTRIES_MAX: usize = 256;

/// Maximum entries per short list. An exemption from the guard takes an entry of an eBPF map for
/// every pod, and the entries of the other lists are compared with each request.
const SHORT_ENTRIES_MAX: usize = 16;

/// Maximum dependencies. Scaling decisions traverse them, and those of all dependents.
const DEPENDENCIES_MAX: usize = 64;

const LAST_OR_NONE: &str = "the last good list, else none";

const PROCESS: &str = "processes:";

/// Describes the fallback for an oversized list.
const NO_ENTRIES: &str = "none";

/// Maximum length of a port's name (RFC 6335, section 5.1).
const PORT_NAME_BYTES_MAX: usize = 15;

pub(super) fn depends_on(draft: &mut SpecDraft<'_>, annotation: AnnotationText<'_>) {
    let Some(names) = dependency_names(draft, annotation) else {
        draft.spec.depends_on.clone_from(&draft.last.depends_on);
        return;
    };

    for name in &names {
        let Some(dependency) = read_dependency(draft, annotation, name.trim()) else {
            continue;
        };
        if draft.spec.depends_on.contains(&dependency) {
            continue;
        }
        if draft.spec.depends_on.len() == DEPENDENCIES_MAX {
            report_surplus(draft, annotation, DEPENDENCIES_MAX);
            break;
        }
        draft.spec.depends_on.push(dependency);
    }
}

/// Splits the list of dependencies. Reports a malformed one and returns `None`.
fn dependency_names(
    draft: &mut SpecDraft<'_>,
    annotation: AnnotationText<'_>,
) -> Option<Vec<String>> {
    if annotation.is_oversized() {
        report_oversized(draft, annotation, LAST_OR_NONE);
        return None;
    }

    match names(annotation.text) {
        Ok(names) => Some(names),
        Err(error) => {
            let found = format!("{} ({error})", quoted(annotation.text));
            draft
                .problems
                .invalid(annotation.key, &found, NAMES_SYNTAX, LAST_OR_NONE);
            None
        }
    }
}

fn read_dependency(
    draft: &mut SpecDraft<'_>,
    annotation: AnnotationText<'_>,
    name: &str,
) -> Option<Dependency> {
    match name.strip_prefix(PROCESS).map(str::trim) {
        Some("") => {
            let found = quoted(name);
            let message = format!("found {found}; allowed: {PROCESS}<name>; the entry is skipped");
            draft.problems.push(annotation.key, message);
            None
        }
        Some(process) => Some(Dependency::Process(process.to_owned())),
        None if name.is_empty() => None,
        None => Some(Dependency::Workload(name.to_owned())),
    }
}

pub(super) fn excluded_callers(draft: &mut SpecDraft<'_>, annotation: AnnotationText<'_>) {
    // Truncating the list would admit callers that it names.
    if annotation.is_oversized() || entries(annotation.text).count() > ENTRIES_MAX {
        let allowed = format!("{ENTRIES_MAX} names");
        draft.problems.invalid(
            annotation.key,
            &quoted(annotation.text),
            &allowed,
            "all workloads",
        );
        draft.spec.excluded_callers.insert(ALL_WORKLOADS.to_owned());
        return;
    }

    draft.spec.excluded_callers = entries(annotation.text)
        .map(|name| caller_name(name).into_owned())
        .collect();
}

/// Returns the spelling in which exclusions and callers are compared. Kubernetes names have no `_`,
/// so the job `my_report` calls as `my-report` there.
pub fn caller_name(name: &str) -> Cow<'_, str> {
    if name.contains('_') {
        Cow::Owned(name.replace('_', "-"))
    } else {
        Cow::Borrowed(name)
    }
}

/// Returns the problem of an exclusion whose `name` no caller has. `known` describes the callers
/// that were compared.
pub fn unmatched_exclusion(name: &str, known: &str) -> Problem {
    let message = format!(
        "{} excludes no caller, since it is not the name of {known}; check its spelling",
        quoted(name)
    );
    Problem::new(EXCLUDED_CALLERS, message)
}

pub(super) fn open_ports(draft: &mut SpecDraft<'_>, annotation: AnnotationText<'_>) {
    let allowed = "1 to 65535, or the name of a container port";
    draft.spec.open_ports = short_list(draft, annotation, allowed, port_number_or_name);
}

fn port_number_or_name(entry: &str) -> Option<String> {
    let is_number = entry.parse::<u16>().is_ok_and(|port| port != 0);
    if is_number || is_port_name(entry) {
        Some(entry.to_owned())
    } else {
        None
    }
}

fn is_port_name(name: &str) -> bool {
    let has_letter = name.bytes().any(|byte| byte.is_ascii_lowercase());
    let has_valid_bytes = name
        .bytes()
        .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    name.len() <= PORT_NAME_BYTES_MAX && has_letter && has_valid_bytes
}

pub(super) fn allowed_callers(draft: &mut SpecDraft<'_>, annotation: AnnotationText<'_>) {
    let allowed = "workload, namespace/workload or namespace/*";
    draft.spec.allowed_callers =
        short_list(draft, annotation, allowed, CallerSelector::parse_relative);
}

/// One entry of `SlimFaas/RelayedCallers`.
enum RelayedEntry {
    Workloads(CallerSelector),
    Network(IpNetwork),
    Everyone,
}

impl RelayedEntry {
    fn parse(text: &str) -> Option<Self> {
        if text == ALL_WORKLOADS {
            return Some(Self::Everyone);
        }
        match text.parse() {
            Ok(network) => Some(Self::Network(network)),
            Err(_) => CallerSelector::parse_relative(text).map(Self::Workloads),
        }
    }
}

pub(super) fn relayed_callers(draft: &mut SpecDraft<'_>, annotation: AnnotationText<'_>) {
    let allowed = "workload, namespace/workload, namespace/*, address/length or *";
    let entries = short_list(draft, annotation, allowed, RelayedEntry::parse);
    if entries.is_empty() {
        return;
    }

    let mut list = RelayedCallerList::default();
    for entry in entries {
        match entry {
            RelayedEntry::Workloads(selector) => list.workloads.push(selector),
            RelayedEntry::Network(network) => list.networks.push(network),
            RelayedEntry::Everyone => {
                draft.spec.relayed_callers = RelayedCallers::Everyone;
                return;
            }
        }
    }
    draft.spec.relayed_callers = RelayedCallers::Only(list);
}

/// Parses up to [`SHORT_ENTRIES_MAX`] comma-separated entries. Invalid and surplus ones are
/// reported and skipped; `allowed` describes a valid entry for that report.
pub(super) fn short_list<T>(
    draft: &mut SpecDraft<'_>,
    annotation: AnnotationText<'_>,
    allowed: &str,
    parse: fn(&str) -> Option<T>,
) -> Vec<T> {
    read_short_list(draft, annotation, allowed, parse, |entry, _| quoted(entry))
}

/// Parses a short list of URLs. Any part of a URL may be a secret, so an invalid entry is named by
/// its number.
pub(super) fn short_url_list<T>(
    draft: &mut SpecDraft<'_>,
    annotation: AnnotationText<'_>,
    allowed: &str,
    parse: fn(&str) -> Option<T>,
) -> Vec<T> {
    let describe = |_: &str, number| format!("another text in entry {number}");
    read_short_list(draft, annotation, allowed, parse, describe)
}

fn read_short_list<T>(
    draft: &mut SpecDraft<'_>,
    annotation: AnnotationText<'_>,
    allowed: &str,
    parse: fn(&str) -> Option<T>,
    describe: fn(&str, usize) -> String,
) -> Vec<T> {
    if annotation.is_oversized() {
        report_oversized(draft, annotation, NO_ENTRIES);
        return Vec::new();
    }

    let mut values = Vec::new();
    for (entry, number) in entries(annotation.text).zip(1..=SHORT_ENTRIES_MAX) {
        match parse(entry) {
            Some(value) => values.push(value),
            None => {
                draft
                    .problems
                    .invalid(annotation.key, &describe(entry, number), allowed, SKIPPED)
            }
        }
    }

    if entries(annotation.text).count() > SHORT_ENTRIES_MAX {
        report_surplus(draft, annotation, SHORT_ENTRIES_MAX);
    }
    values
}

/// Parses `SlimFaas/SubscribeEvents`: comma-separated event names, each with the optional prefixes
/// `Public:` or `Private:`, and `Stored:`, in any order. Invalid and surplus entries are reported
/// and skipped.
pub(super) fn subscribe_events(draft: &mut SpecDraft<'_>, annotation: AnnotationText<'_>) {
    if annotation.is_oversized() {
        report_oversized(draft, annotation, NO_ENTRIES);
        return;
    }

    for entry in entries(annotation.text) {
        let subscription = read_subscription(draft, annotation, entry);
        if subscription.event.is_empty() {
            let found = quoted(entry);
            let message = format!("found {found}, which names no event; the entry is skipped");
            draft.problems.push(annotation.key, message);
            continue;
        }
        if draft.spec.subscribe_events.len() == ENTRIES_MAX {
            report_surplus(draft, annotation, ENTRIES_MAX);
            break;
        }

        draft.spec.subscribe_events.push(subscription);
    }

    report_overridden_subscriptions(draft, annotation);
}

/// Reports private subscriptions to events that a public one delivers anyway.
fn report_overridden_subscriptions(draft: &mut SpecDraft<'_>, annotation: AnnotationText<'_>) {
    let all = &draft.spec.subscribe_events;
    for private in all {
        let is_also_public = all
            .iter()
            .any(|other| other.event == private.event && other.visibility == Visibility::Public);

        if private.visibility == Visibility::Private && is_also_public {
            let message = format!(
                "the event {} is listed as private and as public, so external callers reach the \
                 function with it; remove one entry",
                quoted(&private.event)
            );
            draft.problems.push(annotation.key, message);
        }
    }
}

fn read_subscription(
    draft: &mut SpecDraft<'_>,
    annotation: AnnotationText<'_>,
    entry: &str,
) -> EventSubscription {
    let (mode, rest) = split_mode(entry);
    let allowed = "Public: or Private: or Stored: or no prefix";
    let (visibility, rest) = split_visibility(draft, annotation, rest, allowed);
    let (mode, event) = match mode {
        SubscriptionMode::Stored => (mode, rest),
        SubscriptionMode::Broadcast => split_mode(rest),
    };

    EventSubscription {
        event: event.to_owned(),
        visibility,
        mode,
    }
}

/// Splits `Stored:x`.
fn split_mode(entry: &str) -> (SubscriptionMode, &str) {
    match entry.split_once(':') {
        Some((prefix, rest)) if prefix.trim().eq_ignore_ascii_case("Stored") => {
            (SubscriptionMode::Stored, rest.trim())
        }
        _ => (SubscriptionMode::Broadcast, entry),
    }
}

/// Parses path rules. Rules that do not fit are replaced by `Private:/`, so that dropping them
/// exposes nothing.
pub(super) fn path_rules(draft: &mut SpecDraft<'_>, annotation: AnnotationText<'_>) {
    if annotation.is_oversized() {
        report_oversized(draft, annotation, "Private:/");
        add_path_rule(draft, "/", Visibility::Private);
        return;
    }

    for entry in entries(annotation.text) {
        if draft.spec.path_rules.len() >= ENTRIES_MAX {
            let message =
                format!("found more than {ENTRIES_MAX} entries; the rest is replaced by Private:/");
            draft.problems.push(annotation.key, message);
            add_path_rule(draft, "/", Visibility::Private);
            break;
        }
        read_path_rule(draft, annotation, entry);
    }
}

fn read_path_rule(draft: &mut SpecDraft<'_>, annotation: AnnotationText<'_>, entry: &str) {
    let prefixes = "Public: or Private: or no prefix";
    let (visibility, path) = split_visibility(draft, annotation, entry, prefixes);
    let Some(literal) = literal_prefix(path) else {
        if let Some(mistake) = ineffective_rule(&draft.spec.path_rules, path, visibility) {
            let message = format!("{} does not protect its path: {mistake}", quoted(entry));
            draft.problems.push(annotation.key, message);
        }
        add_path_rule(draft, path, visibility);
        return;
    };

    // No request can match a pattern. A private one still protects its literal part.
    let fallback = match visibility {
        Visibility::Private => {
            add_path_rule(draft, literal, visibility);
            format!("Private:/{}", literal.trim_start_matches('/'))
        }
        Visibility::Public => SKIPPED.to_owned(),
    };
    let allowed = "a path, of which every continuation is covered, without * ? # or ;";
    draft
        .problems
        .invalid(annotation.key, &quoted(entry), allowed, &fallback);
}

/// The reason why a valid path rule leaves public what its author wants to be private.
#[derive(Debug, thiserror::Error)]
enum IneffectiveRule {
    #[error("the earlier entry Public:{} decides; move it before that entry", excerpt(.0))]
    Shadowed(String),
    #[error("write Private:/path, and separate the entries with commas")]
    Separator,
    #[error("a path has no placeholders or patterns; end it before the part that varies")]
    Pattern,
    #[error("write the path that the function receives, without a host and /function/NAME")]
    Url,
}

/// Finds the mistake in a rule that follows the `earlier` ones.
fn ineffective_rule(
    earlier: &[PathRule],
    path: &str,
    visibility: Visibility,
) -> Option<IneffectiveRule> {
    let lowercase = path.to_ascii_lowercase();
    let lacks_colon = lowercase.starts_with("private ") || lowercase.starts_with("private=");
    let mut further_words = lowercase.split_whitespace().skip(1);
    let lacks_comma = further_words.any(|word| word.starts_with("private:"));
    if lacks_colon || lacks_comma || lowercase.contains("private:/") {
        return Some(IneffectiveRule::Separator);
    }

    if visibility == Visibility::Public {
        if lowercase.starts_with("private/") || lowercase.ends_with(":private") {
            return Some(IneffectiveRule::Separator);
        }
        return None;
    }

    let has_route = path.starts_with("/function/") || path.starts_with("/async-function/");
    if has_route || path.contains("://") {
        return Some(IneffectiveRule::Url);
    }
    if path.contains(['{', '<', '[', '(', '^', '|']) || path.contains("/:") || path.ends_with('$') {
        return Some(IneffectiveRule::Pattern);
    }
    if path.contains(" /") || path.contains("\n/") {
        return Some(IneffectiveRule::Separator);
    }

    let text = PathPrefix::new(path).to_string();
    let covered = RequestPath::new(&text);
    let first_match = earlier.iter().find(|rule| match rule.visibility {
        Visibility::Private => covered.may_be_below(&rule.prefix),
        Visibility::Public => covered.is_below(&rule.prefix),
    })?;
    match first_match.visibility {
        Visibility::Public => Some(IneffectiveRule::Shadowed(first_match.prefix.to_string())),
        Visibility::Private => None,
    }
}

fn add_path_rule(draft: &mut SpecDraft<'_>, path: &str, visibility: Visibility) {
    let prefix = PathPrefix::new(path);
    draft.spec.path_rules.push(PathRule { prefix, visibility });
}

/// Returns the whole segments before the first special character, or `None` if the path has none.
fn literal_prefix(path: &str) -> Option<&str> {
    if path.is_empty() {
        return Some("");
    }
    let special = path.find(['*', '?', '#', ';'])?;
    let end = path[..special].rfind('/').map_or(0, |slash| slash + 1);
    Some(&path[..end])
}

/// Splits `Private:x`. A colon within a path is not a separator: `/items:batch`. `allowed` describes
/// the valid prefixes for the report of an unknown one.
fn split_visibility<'t>(
    draft: &mut SpecDraft<'_>,
    annotation: AnnotationText<'_>,
    entry: &'t str,
    allowed: &str,
) -> (Visibility, &'t str) {
    let (prefix, rest) = match entry.split_once(':') {
        Some((prefix, rest)) if !prefix.contains('/') => (prefix.trim(), rest.trim()),
        _ => return (draft.spec.default_visibility, entry),
    };
    if let Ok(visibility) = prefix.parse() {
        return (visibility, rest);
    }

    let fallback = format!("Private:{}", excerpt(rest));
    draft
        .problems
        .invalid(annotation.key, &quoted(entry), allowed, &fallback);
    (Visibility::Private, rest)
}

fn report_oversized(draft: &mut SpecDraft<'_>, annotation: AnnotationText<'_>, fallback: &str) {
    draft.problems.invalid(
        annotation.key,
        &quoted(annotation.text),
        "a shorter list",
        fallback,
    );
}

fn report_surplus(draft: &mut SpecDraft<'_>, annotation: AnnotationText<'_>, count_max: usize) {
    let message = format!("found more than {count_max} entries; the rest is ignored");
    draft.problems.push(annotation.key, message);
}
