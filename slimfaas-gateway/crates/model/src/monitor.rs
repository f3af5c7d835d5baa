//! The requests of monitors, which neither wake a function nor keep it awake. Gateways apply these
//! rules to the requests that they forward, and node agents to those that bypass the gateways.

use crate::access::path::{PathPrefix, RequestPath};

/// Prometheus and compatible collectors send this header with each scrape.
pub const SCRAPE_HEADER: &str = "x-prometheus-scrape-timeout-seconds";

/// The entries of `SlimFaas/NoWake` that select GET and HEAD requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MonitorRules {
    /// Prefixes of paths.
    pub paths: Vec<PathPrefix>,
    /// The entries `UserAgent:` and `Monitor:`.
    pub user_agents: Vec<UserAgentRule>,
}

/// An entry that selects requests by their `User-Agent`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserAgentRule {
    /// A part of the header, in any case; never empty.
    pub part: String,
    /// The only path that the entry covers; `None`: all paths.
    pub path: Option<String>,
}

/// The kind of entry that a request has matched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MonitorMatch {
    /// An entry that names the path: `Path:` or `Monitor:`.
    Path,
    /// An entry `UserAgent:`.
    UserAgent,
}

impl MonitorRules {
    /// Finds an entry for a GET or HEAD request. `path` and `user_agent` are lazy, since most
    /// functions have no entry.
    pub fn find<'a>(
        &self,
        path: impl Fn() -> RequestPath<'a>,
        user_agent: impl FnOnce() -> Option<&'a [u8]>,
    ) -> Option<MonitorMatch> {
        if !self.paths.is_empty() {
            let path = path();
            if self.paths.iter().any(|prefix| path.is_below(prefix)) {
                return Some(MonitorMatch::Path);
            }
        }

        if self.user_agents.is_empty() {
            return None;
        }
        let agent = user_agent()?;
        let mut found = None;
        for rule in &self.user_agents {
            if !contains_ignoring_case(agent, rule.part.as_bytes()) {
                continue;
            }
            match &rule.path {
                Some(listed) if path().as_str() == listed => return Some(MonitorMatch::Path),
                Some(_other) => {}
                None => found = Some(MonitorMatch::UserAgent),
            }
        }
        found
    }
}

fn contains_ignoring_case(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len())
        .any(|window| window.eq_ignore_ascii_case(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_monitor_entry_needs_its_exact_path_and_its_user_agent() {
        let entries = [("kuma", Some("/")), ("robot", None), ("robot", Some("/"))];
        let user_agents = entries.map(|(part, path)| UserAgentRule {
            part: part.to_owned(),
            path: path.map(str::to_owned),
        });
        let rules = MonitorRules {
            paths: Vec::new(),
            user_agents: user_agents.into(),
        };

        for (path, agent, expected) in [
            ("/", "Uptime-Kuma/2", Some(MonitorMatch::Path)),
            ("/", "Mozilla/5.0", None),
            ("/auth", "Uptime-Kuma/2", None),
            ("/auth/..", "Uptime-Kuma/2", None),
            ("/", "UptimeRobot", Some(MonitorMatch::Path)),
            ("/auth", "UptimeRobot", Some(MonitorMatch::UserAgent)),
        ] {
            let found = rules.find(|| RequestPath::new(path), || Some(agent.as_bytes()));
            assert_eq!(found, expected, "{path} {agent}");
        }
    }
}
