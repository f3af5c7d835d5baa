//! `SlimFaas/NoWake`: traffic that neither wakes a function nor keeps it awake.

use slimfaas_model::access::path::PathPrefix;
use slimfaas_model::access::visibility::CallerSelector;
use slimfaas_model::net::network::IpNetwork;

use super::draft::{AnnotationText, SpecDraft};
use super::lists::short_list;

const USER_AGENT_BYTES_MAX: usize = 64;

const ALLOWED: &str = "Path:/path (without * ? # or ;), UserAgent:text (up to 64 bytes), \
                       Caller:workload, Caller:namespace/workload, Caller:namespace/* or \
                       Network:address/length";

enum NoWakeRule {
    Path(PathPrefix),
    /// A part of `User-Agent`, in lower case.
    UserAgent(String),
    Caller(CallerSelector),
    Network(IpNetwork),
}

pub(super) fn read(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    for rule in short_list(draft, from, ALLOWED, parse_rule) {
        match rule {
            NoWakeRule::Path(prefix) => draft.spec.web.monitors.paths.push(prefix),
            NoWakeRule::UserAgent(part) => draft.spec.web.monitors.user_agents.push(part),
            NoWakeRule::Caller(selector) => draft.spec.passive_callers.push(selector),
            NoWakeRule::Network(network) => draft.spec.passive_networks.push(network),
        }
    }
}

fn parse_rule(entry: &str) -> Option<NoWakeRule> {
    let (kind, value) = entry.split_once(':')?;
    let value = value.trim();

    match kind.trim().to_ascii_lowercase().as_str() {
        "path" if is_literal_path(value) => Some(NoWakeRule::Path(PathPrefix::new(value))),
        // An empty text would match every client.
        "useragent" if (1..=USER_AGENT_BYTES_MAX).contains(&value.len()) => {
            Some(NoWakeRule::UserAgent(value.to_ascii_lowercase()))
        }
        "caller" => CallerSelector::parse_relative(value).map(NoWakeRule::Caller),
        "network" => value.parse().ok().map(NoWakeRule::Network),
        _ => None,
    }
}

fn is_literal_path(path: &str) -> bool {
    path.starts_with('/') && !path.contains(['*', '?', '#', ';'])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::annotations::tests::check;

    #[test]
    fn reads_paths_user_agents_and_callers() {
        check(
            &[("NoWake", "Path:/health, useragent: Kuma, Caller:tools/*")],
            |spec| {
                spec.web.monitors.paths = vec![PathPrefix::new("/health")];
                spec.web.monitors.user_agents = vec!["kuma".to_owned()];
                spec.passive_callers = vec![CallerSelector::parse("tools/*").unwrap()];
            },
            &[],
        );
    }

    #[test]
    fn reads_networks_of_both_families() {
        check(
            &[("NoWake", "Network:10.1.0.0/28, network: fd00::7")],
            |spec| {
                let networks = ["10.1.0.0/28", "fd00::7"];
                spec.passive_networks = networks.map(|text| text.parse().unwrap()).into();
            },
            &[],
        );
    }

    #[test]
    fn invalid_entries_are_reported_and_match_nothing() {
        for entry in [
            "/health",
            "Path:",
            "Path:health",
            "Path:/status/*",
            "UserAgent:",
            "Caller:",
            "Caller:*",
            "Network:",
            "Network:10.0.0.0/33",
            "Host:shop",
        ] {
            let problem = format!(
                "SlimFaas/NoWake: found {entry:?}; allowed: {ALLOWED}; used instead: nothing, \
                 the entry is skipped"
            );
            check(&[("NoWake", entry)], |_| {}, &[&problem]);
        }
    }

    #[test]
    fn surplus_entries_are_reported() {
        check(
            &[("NoWake", &"UserAgent:Kuma,,".repeat(17))],
            |spec| spec.web.monitors.user_agents = vec!["kuma".to_owned(); 16],
            &["SlimFaas/NoWake: found more than 16 entries; the rest is ignored"],
        );
    }

    #[test]
    fn there_is_no_annotation_per_kind() {
        for name in [
            "NoWakePaths",
            "NoWakeUserAgents",
            "ExcludeDeploymentsFromWake",
        ] {
            let problem = format!("SlimFaas/{name}: unknown annotation, ignored");
            check(&[(name, "/health")], |_| {}, &[&problem]);
        }
    }
}
