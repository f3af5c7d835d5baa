//! `SlimFaas/NoWake`: traffic that neither wakes a function nor keeps it awake.

use slimfaas_model::access::path::{PathPrefix, RequestPath};
use slimfaas_model::access::visibility::CallerSelector;
use slimfaas_model::monitor::UserAgentRule;
use slimfaas_model::net::network::IpNetwork;

use super::draft::{AnnotationText, SpecDraft};
use super::lists::short_list;

const USER_AGENT_BYTES_MAX: usize = 64;

const ALLOWED: &str = "Path:/path (without * ? # or ;, and not / alone: use Monitor: for that), \
                       UserAgent:text (up to 64 bytes), \
                       Monitor:/path text, Caller:workload, Caller:namespace/workload, \
                       Caller:namespace/* or Network:address/length";

enum NoWakeRule {
    Path(PathPrefix),
    UserAgent(UserAgentRule),
    Caller(CallerSelector),
    Network(IpNetwork),
}

pub(super) fn read(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    for rule in short_list(draft, from, ALLOWED, parse_rule) {
        match rule {
            NoWakeRule::Path(prefix) => draft.spec.web.monitors.paths.push(prefix),
            NoWakeRule::UserAgent(agent) => draft.spec.web.monitors.user_agents.push(agent),
            NoWakeRule::Caller(selector) => draft.spec.passive_callers.push(selector),
            NoWakeRule::Network(network) => draft.spec.passive_networks.push(network),
        }
    }
}

fn parse_rule(entry: &str) -> Option<NoWakeRule> {
    let (kind, value) = entry.split_once(':')?;
    let value = value.trim();

    match kind.trim().to_ascii_lowercase().as_str() {
        "path" if is_literal_path(value) => path_rule(value),
        "useragent" => user_agent_rule(value, None),
        "monitor" => match value.split_once(' ')? {
            (path, part) if is_literal_path(path) => user_agent_rule(part.trim(), Some(path)),
            _ => None,
        },
        "caller" => CallerSelector::parse_relative(value).map(NoWakeRule::Caller),
        "network" => value.parse().ok().map(NoWakeRule::Network),
        _ => None,
    }
}

fn path_rule(path: &str) -> Option<NoWakeRule> {
    let prefix = PathPrefix::new(path);

    // The root would match every visitor, so none could wake the function.
    if RequestPath::ROOT.is_below(&prefix) {
        return None;
    }
    Some(NoWakeRule::Path(prefix))
}

fn user_agent_rule(part: &str, path: Option<&str>) -> Option<NoWakeRule> {
    // An empty text would match every client.
    if part.is_empty() || part.len() > USER_AGENT_BYTES_MAX {
        return None;
    }
    Some(NoWakeRule::UserAgent(UserAgentRule {
        part: part.to_ascii_lowercase(),
        path: path.map(str::to_owned),
    }))
}

fn is_literal_path(path: &str) -> bool {
    path.starts_with('/') && !path.contains(['*', '?', '#', ';'])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::annotations::tests::check;

    fn kuma(path: Option<&str>) -> UserAgentRule {
        UserAgentRule {
            part: "kuma".to_owned(),
            path: path.map(str::to_owned),
        }
    }

    #[test]
    fn reads_a_monitor_of_one_path() {
        check(
            &[("NoWake", "Monitor: /  Kuma")],
            |spec| spec.web.monitors.user_agents = vec![kuma(Some("/"))],
            &[],
        );
    }

    #[test]
    fn reads_paths_user_agents_and_callers() {
        check(
            &[("NoWake", "Path:/health, useragent: Kuma, Caller:tools/*")],
            |spec| {
                spec.web.monitors.paths = vec![PathPrefix::new("/health")];
                spec.web.monitors.user_agents = vec![kuma(None)];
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
            "Path:/",
            "Path://",
            "Path:/health/..",
            "Path:health",
            "Path:/status/*",
            "UserAgent:",
            "Monitor:/",
            "Monitor:Kuma /",
            "Monitor:/* Kuma",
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
            |spec| spec.web.monitors.user_agents = vec![kuma(None); 16],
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
