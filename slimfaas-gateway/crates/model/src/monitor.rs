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
    /// Parts of `User-Agent`, none of them empty.
    pub user_agents: Vec<String>,
}

/// The kind of entry that a request has matched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MonitorMatch {
    /// An entry `Path:`.
    Path,
    /// An entry `UserAgent:`.
    UserAgent,
}

impl MonitorRules {
    /// Finds an entry for a GET or HEAD request. `path` and `user_agent` are lazy, since most
    /// functions have no entry.
    pub fn find<'a>(
        &self,
        path: impl FnOnce() -> RequestPath<'a>,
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
        let mut parts = self.user_agents.iter();
        let is_listed = parts.any(|part| contains_ignoring_case(agent, part.as_bytes()));
        is_listed.then_some(MonitorMatch::UserAgent)
    }
}

fn contains_ignoring_case(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len())
        .any(|window| window.eq_ignore_ascii_case(part))
}
