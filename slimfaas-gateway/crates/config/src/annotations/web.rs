//! Parses the annotations of web applications: host names, session affinity, and requests that do
//! not wake.

use http::HeaderName;
use slimfaas_model::host;
use slimfaas_model::path::PathPrefix;
use slimfaas_model::spec::AffinityKey;

use super::lists::short_list;
use super::{AnnotationText, SpecDraft};

/// Headers that cannot carry a session, since HTTP gives their values another meaning.
const NO_SESSION_HEADERS: [&str; 8] = [
    "connection",
    "content-length",
    "content-type",
    "cookie",
    "host",
    "set-cookie",
    "transfer-encoding",
    "upgrade",
];

pub(super) fn hosts(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    let allowed = "host names such as shop.example.com, without scheme, port or wildcard";
    draft.spec.web.hosts = short_list(draft, from, allowed, host::domain_name);
}

pub(super) fn affinity(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    if from.text.trim().eq_ignore_ascii_case("none") {
        return;
    }
    draft.spec.web.affinity =
        short_list(
            draft,
            from,
            "Cookie, ClientIP or Header:NAME",
            |entry| match entry.to_ascii_lowercase().split_once(':') {
                None if entry.eq_ignore_ascii_case("cookie") => Some(AffinityKey::Cookie),
                None if entry.eq_ignore_ascii_case("clientip") => Some(AffinityKey::ClientIp),
                Some(("header", name)) if !NO_SESSION_HEADERS.contains(&name.trim()) => {
                    HeaderName::try_from(name.trim())
                        .ok()
                        .map(AffinityKey::Header)
                }
                _ => None,
            },
        );
}

pub(super) fn no_wake_paths(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    draft.spec.web.no_wake_paths = short_list(
        draft,
        from,
        "a path such as /health, without * ? # or ;",
        |entry| {
            (entry.starts_with('/') && !entry.contains(['*', '?', '#', ';']))
                .then(|| PathPrefix::new(entry))
        },
    );
}

pub(super) fn no_wake_user_agents(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    draft.spec.web.no_wake_user_agents = short_list(
        draft,
        from,
        "a part of User-Agent, up to 64 bytes",
        |entry| (entry.len() <= 64).then(|| entry.to_ascii_lowercase()),
    );
}

#[cfg(test)]
mod tests {
    use slimfaas_model::spec::WebSpec;

    use super::*;

    /// Returns the settings of one annotation, and the number of its problems.
    fn parse(name: &str, text: &str) -> (WebSpec, usize) {
        let (spec, problems) =
            crate::annotations::parse(&[(format!("SlimFaas/{name}"), text.to_owned())].into());
        (spec.web, problems.len())
    }

    #[test]
    fn invalid_entries_are_reported_and_skipped() {
        let (web, problems) = parse(
            "Hosts",
            "Shop.Example., https://a.example, a.example:80, *.example, 10.0.0.1",
        );
        assert_eq!((web.hosts, problems), (vec!["shop.example".to_owned()], 4));
        let (web, problems) = parse(
            "SessionAffinity",
            "header: Mcp-Session-Id, cookie, ClientIP, Header:, Header:Host, IP",
        );
        let header = AffinityKey::Header(HeaderName::from_static("mcp-session-id"));
        assert_eq!(
            (web.affinity, problems),
            (vec![header, AffinityKey::Cookie, AffinityKey::ClientIp], 3)
        );
        let (web, problems) = parse("NoWakePaths", "/health, health, /status/*");
        assert_eq!(
            (web.no_wake_paths, problems),
            (vec![PathPrefix::new("/health")], 2)
        );
        let (web, problems) = parse("NoWakeUserAgents", &"Kuma,,".repeat(17));
        assert_eq!(
            (web.no_wake_user_agents, problems),
            (vec!["kuma".to_owned(); 16], 1)
        );
    }

    #[test]
    fn a_typo_does_not_open_a_cors_policy() {
        assert!(parse("Cors", "Funktion").0.owns_cors);
    }
}
