//! Parses the annotations of web applications: host names and session affinity.

use http::HeaderName;
use slimfaas_model::net::host;
use slimfaas_model::spec::AffinityKey;

use super::draft::{AnnotationText, SpecDraft};
use super::lists::short_list;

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

    let allowed = "Cookie, ClientIP or Header:NAME";
    draft.spec.web.affinity = short_list(draft, from, allowed, affinity_key);
}

fn affinity_key(entry: &str) -> Option<AffinityKey> {
    match entry.to_ascii_lowercase().as_str() {
        "cookie" => Some(AffinityKey::Cookie),
        "clientip" => Some(AffinityKey::ClientIp),
        other => {
            let name = other.strip_prefix("header:")?.trim();
            if NO_SESSION_HEADERS.contains(&name) {
                return None;
            }
            HeaderName::try_from(name).ok().map(AffinityKey::Header)
        }
    }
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
        assert_eq!(web.hosts, ["shop.example"]);
        assert_eq!(problems, 4);

        let (web, problems) = parse(
            "SessionAffinity",
            "header: Mcp-Session-Id, cookie, ClientIP, Header:, Header:Host, IP",
        );
        let header = AffinityKey::Header(HeaderName::from_static("mcp-session-id"));
        assert_eq!(
            web.affinity,
            [header, AffinityKey::Cookie, AffinityKey::ClientIp]
        );
        assert_eq!(problems, 3);
    }

    #[test]
    fn a_typo_does_not_open_a_cors_policy() {
        assert!(parse("Cors", "Funktion").0.owns_cors);
    }
}
