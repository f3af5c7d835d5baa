//! Parses lists of names, paths and events.

use slimfaas_model::path::PathPrefix;
use slimfaas_model::spec::Dependency;
use slimfaas_model::visibility::{
    ALL_WORKLOADS, CallerSelector, EventSubscription, PathRule, Visibility,
};

use super::{AnnotationText, OVERSIZED, SpecDraft, VISIBILITIES, quoted};

/// Maximum entries per list. Path rules are checked one by one for each request.
const ENTRIES_MAX: usize = 256;

/// Maximum entries per short list. An exemption from the guard takes an entry of an eBPF map for
/// every pod, and the entries of the other lists are compared with each request.
const SHORT_ENTRIES_MAX: usize = 16;

/// Maximum dependencies. Scaling decisions traverse them, and those of all dependents.
const DEPENDENCIES_MAX: usize = 64;

const LAST_OR_NONE: &str = "the last good list, else none";

const PROCESS: &str = "processes:";

/// Returns the entries of a comma-separated list.
pub(crate) fn entries(text: &str) -> impl Iterator<Item = &str> {
    text.split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
}

pub(super) fn depends_on(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    if report_if_oversized(draft, from, LAST_OR_NONE) {
        return draft.spec.depends_on.clone_from(&draft.last.depends_on);
    }
    let names: Vec<String> = if from.text.trim_start().starts_with('[') {
        match serde_json::from_str(from.text) {
            Ok(names) => names,
            Err(error) => {
                let found = format!("{} ({error})", quoted(from.text));
                draft.problems.bad(
                    from.key,
                    &found,
                    "comma-separated names, or a JSON array of names",
                    LAST_OR_NONE,
                );
                draft.spec.depends_on.clone_from(&draft.last.depends_on);
                return;
            }
        }
    } else {
        entries(from.text).map(str::to_owned).collect()
    };
    for name in names
        .iter()
        .map(|name| name.trim())
        .filter(|name| !name.is_empty())
    {
        let dependency = match name.strip_prefix(PROCESS).map(str::trim) {
            Some("") => {
                let message = format!(
                    "found {}; allowed: {PROCESS}<name>; the entry is skipped",
                    quoted(name)
                );
                draft.problems.push(from.key, message);
                continue;
            }
            Some(process) => Dependency::Process(process.to_owned()),
            None => Dependency::Workload(name.to_owned()),
        };
        if draft.spec.depends_on.contains(&dependency) {
            continue;
        }
        if draft.spec.depends_on.len() == DEPENDENCIES_MAX {
            draft.problems.push(
                from.key,
                format!("found more than {DEPENDENCIES_MAX} entries; the rest is ignored"),
            );
            break;
        }
        draft.spec.depends_on.push(dependency);
    }
}

pub(super) fn excluded_callers(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    if from.text == OVERSIZED || entries(from.text).count() > ENTRIES_MAX {
        draft.problems.bad(
            from.key,
            &quoted(from.text),
            &format!("{ENTRIES_MAX} names"),
            "all workloads",
        );
        draft.spec.excluded_callers.insert(ALL_WORKLOADS.to_owned());
    } else {
        draft
            .spec
            .excluded_callers
            .extend(entries(from.text).map(str::to_owned));
    }
}

pub(super) fn open_ports(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    draft.spec.open_ports = short_list(
        draft,
        from,
        "1 to 65535, or the name of a container port",
        |entry| {
            // RFC 6335, section 5.1.
            let is_name = entry.len() <= 15
                && entry
                    .bytes()
                    .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
                && entry.bytes().any(|byte| byte.is_ascii_lowercase());
            (is_name || entry.parse::<u16>().is_ok_and(|port| port != 0)).then(|| entry.to_owned())
        },
    );
}

pub(super) fn allowed_callers(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    draft.spec.allowed_callers = short_list(
        draft,
        from,
        "namespace or namespace/workload",
        CallerSelector::parse,
    );
}

/// Parses up to [`SHORT_ENTRIES_MAX`] entries. Invalid and surplus ones are reported and have no
/// effect.
pub(super) fn short_list<T>(
    draft: &mut SpecDraft<'_>,
    from: AnnotationText<'_>,
    allowed: &str,
    parse: fn(&str) -> Option<T>,
) -> Vec<T> {
    let mut parsed = Vec::new();
    if report_if_oversized(draft, from, "none") {
        return parsed;
    }
    for entry in entries(from.text).take(SHORT_ENTRIES_MAX) {
        match parse(entry) {
            Some(entry) => parsed.push(entry),
            None => draft.problems.bad(
                from.key,
                &quoted(entry),
                allowed,
                "nothing, the entry is skipped",
            ),
        }
    }
    if entries(from.text).nth(SHORT_ENTRIES_MAX).is_some() {
        draft.problems.push(
            from.key,
            format!("found more than {SHORT_ENTRIES_MAX} entries; the rest is ignored"),
        );
    }
    parsed
}

pub(super) fn upgrade_protocols(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    if report_if_oversized(draft, from, "none") {
        return;
    }
    for name in entries(from.text) {
        if name.eq_ignore_ascii_case("h2c") {
            let message = "found h2c, inside of which requests would bypass all rules and limits; the entry is skipped";
            draft.problems.push(from.key, message.to_owned());
        } else if draft.spec.upgrade_protocols.len() == ENTRIES_MAX {
            return report_too_many(draft, from, "the rest is ignored");
        } else {
            draft.spec.upgrade_protocols.push(name.to_owned());
        }
    }
}

pub(super) fn subscribe_events(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    if report_if_oversized(draft, from, "none") {
        return;
    }
    for entry in entries(from.text) {
        let (visibility, event) = split_visibility(draft, from, entry);
        if event.is_empty() {
            let message = format!(
                "found {}, which names no event; the entry is skipped",
                quoted(entry)
            );
            draft.problems.push(from.key, message);
            continue;
        }
        if draft.spec.subscribe_events.len() == ENTRIES_MAX {
            return report_too_many(draft, from, "the rest is ignored");
        }
        draft.spec.subscribe_events.push(EventSubscription {
            event: event.to_owned(),
            visibility,
        });
    }
}

pub(super) fn path_rules(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    if report_if_oversized(draft, from, "Private:/") {
        return draft.spec.path_rules.push(PathRule {
            prefix: PathPrefix::new("/"),
            visibility: Visibility::Private,
        });
    }
    for entry in entries(from.text) {
        if draft.spec.path_rules.len() >= ENTRIES_MAX {
            let rest = PathRule {
                prefix: PathPrefix::new("/"),
                visibility: Visibility::Private,
            };
            draft.spec.path_rules.push(rest);
            return report_too_many(draft, from, "the rest is replaced by Private:/");
        }
        let (visibility, path) = split_visibility(draft, from, entry);
        let Some(covered) = literal_prefix(path) else {
            draft.spec.path_rules.push(PathRule {
                prefix: PathPrefix::new(path),
                visibility,
            });
            continue;
        };
        // No request can match such an entry. Its literal part is used for private rules only.
        let used = match visibility {
            Visibility::Private => {
                draft.spec.path_rules.push(PathRule {
                    prefix: PathPrefix::new(covered),
                    visibility,
                });
                format!("Private:/{}", covered.trim_start_matches('/'))
            }
            Visibility::Public => "nothing, the entry is skipped".to_owned(),
        };
        let allowed = "a path, of which every continuation is covered, without * ? # or ;";
        draft.problems.bad(from.key, &quoted(entry), allowed, &used);
    }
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

/// Splits `Private:x`. A colon within a path is not a separator: `/items:batch`.
fn split_visibility<'t>(
    draft: &mut SpecDraft<'_>,
    from: AnnotationText<'_>,
    entry: &'t str,
) -> (Visibility, &'t str) {
    let (prefix, rest) = match entry.split_once(':') {
        Some((prefix, rest)) if !prefix.contains('/') => (prefix.trim(), rest.trim()),
        _ => return (draft.spec.default_visibility, entry),
    };
    if let Some((_, visibility)) = VISIBILITIES
        .iter()
        .find(|(word, _)| word.eq_ignore_ascii_case(prefix))
    {
        return (*visibility, rest);
    }
    draft.problems.bad(
        from.key,
        &quoted(entry),
        "Public: or Private: or no prefix",
        &format!("Private:{}", super::excerpt(rest)),
    );
    (Visibility::Private, rest)
}

fn report_if_oversized(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>, used: &str) -> bool {
    let is_oversized = from.text == OVERSIZED;
    if is_oversized {
        draft
            .problems
            .bad(from.key, &quoted(from.text), "a shorter list", used);
    }
    is_oversized
}

fn report_too_many(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>, used: &str) {
    draft.problems.push(
        from.key,
        format!("found more than {ENTRIES_MAX} entries; {used}"),
    );
}
