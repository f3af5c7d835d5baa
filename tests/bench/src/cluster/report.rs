//! The figures as Markdown, and their comparison with the limits that fail the benchmark.

use super::agent::{AgentFigures, IdleFigures};
use super::gateway::GatewayFigures;
use super::wakes::{API_SERVER_CORES, PLAIN_CONNECTIONS, WakeFigures};

const GATEWAY_MIB_MAX: f64 = 128.0;
const GATEWAY_CONNECTIONS_MAX: f64 = 32.0;
const CHANGE_GROWTH_MAX: f64 = 2.0;
const CLASSIFIED_SECONDS_MAX: f64 = 2.0;
const IDLE_REQUESTS_PER_SECOND_MAX: f64 = 0.1;
const WAKE_RATIO_MAX: f64 = 1.5;

/// A row of the table: its title, and how a cell follows from the figures of a column.
type Row<Figures> = (&'static str, fn(&Figures) -> String);

const GATEWAY_ROWS: &[Row<GatewayFigures>] = &[
    ("gateway: RSS, MiB", |gateway| {
        format!("{:.0}", gateway.memory.resident_mib)
    }),
    ("gateway: highest RSS, MiB", |gateway| {
        format!("{:.0}", gateway.memory.peak_mib)
    }),
    ("gateway: anonymous memory, MiB", |gateway| {
        format!("{:.0}", gateway.memory.anonymous_mib)
    }),
    ("gateway: connections to the API server", |gateway| {
        gateway.connections.to_string()
    }),
    (
        "gateway: start until all namespaces are served, s",
        |gateway| format!("{:.1}", gateway.start.as_secs_f64()),
    ),
];

const AGENT_ROWS: &[Row<AgentFigures>] = &[
    ("agent: RSS, MiB", |agent| {
        format!("{:.0}", agent.memory.resident_mib)
    }),
    ("agent: anonymous memory, MiB", |agent| {
        format!("{:.0}", agent.memory.anonymous_mib)
    }),
    ("agent: CPU at rest, millicores", |agent| {
        format!("{:.1}", agent.idle_cores * 1e3)
    }),
    (
        "agent: CPU time for a pod change on another node, ms",
        |agent| format!("{:.2}", agent.cpu_per_change.as_secs_f64() * 1e3),
    ),
    (
        "agent: start until its node's pods are classified, s",
        |agent| format!("{:.1}", agent.classified.as_secs_f64()),
    ),
    ("agent: start until ready, s", |agent| {
        format!("{:.1}", agent.ready.as_secs_f64())
    }),
];

pub(super) struct SizeFigures {
    pub(super) pods: usize,
    pub(super) nodes: usize,
    pub(super) namespaces: usize,
    pub(super) gateway: Option<GatewayFigures>,
    pub(super) agent: Option<AgentFigures>,
}

#[derive(Default)]
pub(super) struct ClusterReport {
    /// In ascending order.
    pub(super) sizes: Vec<SizeFigures>,
    pub(super) idle: Vec<IdleFigures>,
    pub(super) wakes: Option<WakeFigures>,
}

/// A figure that must not exceed a limit.
struct LimitCheck {
    subject: String,
    value: f64,
    limit: f64,
}

impl LimitCheck {
    fn new(subject: impl Into<String>, value: f64, limit: f64) -> Self {
        Self {
            subject: subject.into(),
            value,
            limit,
        }
    }

    fn is_met(&self) -> bool {
        self.value <= self.limit
    }
}

impl ClusterReport {
    pub(super) fn to_markdown(&self) -> String {
        let mut paragraphs = Vec::new();
        let is_measured = |size: &SizeFigures| size.gateway.is_some() || size.agent.is_some();
        if self.sizes.iter().any(is_measured) {
            paragraphs.push(self.size_table());
        }
        paragraphs.extend(self.idle.iter().map(describe_idle));
        paragraphs.extend(self.wakes.iter().map(describe_wakes));
        paragraphs.push(self.limit_table());
        format!("\n{}", paragraphs.join("\n"))
    }

    pub(super) fn missed_limits(&self) -> Vec<String> {
        let missed = self.checks().into_iter().filter(|check| !check.is_met());
        missed.map(|check| check.subject).collect()
    }

    fn size_table(&self) -> String {
        let mut head = vec!["pods / nodes / namespaces".to_owned()];
        let mut gateways = Vec::new();
        let mut agents = Vec::new();
        for size in &self.sizes {
            head.push(format!(
                "{} / {} / {}",
                size.pods, size.nodes, size.namespaces
            ));
            gateways.push(size.gateway.as_ref());
            agents.push(size.agent.as_ref());
        }

        let mut rows = fill_rows(GATEWAY_ROWS, &gateways);
        rows.extend(fill_rows(AGENT_ROWS, &agents));
        table(&head, &rows)
    }

    fn limit_table(&self) -> String {
        let mut rows = Vec::new();
        for check in self.checks() {
            let verdict = if check.is_met() { "met" } else { "**missed**" };
            let value = (check.value * 1e3).round() / 1e3;
            rows.push(vec![
                check.subject,
                value.to_string(),
                check.limit.to_string(),
                verdict.to_owned(),
            ]);
        }
        table(
            &["figure", "measured", "limit", ""].map(str::to_owned),
            &rows,
        )
    }

    fn checks(&self) -> Vec<LimitCheck> {
        let mut checks = self.size_checks();

        for idle in &self.idle {
            let subject = format!(
                "idle agent: requests a second, {} installations",
                idle.installations
            );
            let rate = idle.requests.values().sum::<usize>() as f64 / idle.duration.as_secs_f64();
            checks.push(LimitCheck::new(subject, rate, IDLE_REQUESTS_PER_SECOND_MAX));
        }

        if let Some(wakes) = &self.wakes {
            let failed = wakes.failures.values().sum::<usize>() as f64;
            let ratio = wakes.gateway.div_duration_f64(wakes.plain_client);
            checks.extend([
                LimitCheck::new("wakes: failed calls", failed, 0.0),
                LimitCheck::new(
                    "wakes: duration ÷ that of the plain client",
                    ratio,
                    WAKE_RATIO_MAX,
                ),
            ]);
        }
        checks
    }

    /// Checks the figures of the largest size.
    fn size_checks(&self) -> Vec<LimitCheck> {
        let mut checks = Vec::new();
        let Some((largest, smaller)) = self.sizes.split_last() else {
            return checks;
        };

        if let Some(gateway) = &largest.gateway {
            let connections = gateway.connections as f64;
            checks.extend([
                LimitCheck::new(
                    "gateway: highest RSS, MiB",
                    gateway.memory.peak_mib,
                    GATEWAY_MIB_MAX,
                ),
                LimitCheck::new("gateway: connections", connections, GATEWAY_CONNECTIONS_MAX),
            ]);
        }

        let Some(agent) = &largest.agent else {
            return checks;
        };
        let seconds = agent.classified.as_secs_f64();
        let subject = "agent: start until its node's pods are classified, s";
        checks.push(LimitCheck::new(subject, seconds, CLASSIFIED_SECONDS_MAX));

        if let Some(smallest) = smaller.first().and_then(|size| size.agent.as_ref()) {
            let growth = agent
                .cpu_per_change
                .div_duration_f64(smallest.cpu_per_change);
            let subject = "agent: CPU time for a change ÷ that at the smallest size";
            checks.push(LimitCheck::new(subject, growth, CHANGE_GROWTH_MAX));
        }
        checks
    }
}

fn describe_idle(idle: &IdleFigures) -> String {
    let mut description = format!(
        "With {} installations, the idle agent made {} requests in {} s.\n",
        idle.installations,
        idle.requests.values().sum::<usize>(),
        idle.duration.as_secs()
    );
    for (request, count) in &idle.requests {
        description += &format!("- {} {}: {count}\n", request.verb, request.resource);
    }
    description
}

fn describe_wakes(wakes: &WakeFigures) -> String {
    let mut description = format!(
        "With {API_SERVER_CORES} CPUs for the API server, {} wakes took {:.1} s, and the same \
         patches on {PLAIN_CONNECTIONS} connections {:.1} s.\n",
        wakes.calls,
        wakes.gateway.as_secs_f64(),
        wakes.plain_client.as_secs_f64()
    );
    for (error, count) in &wakes.failures {
        description += &format!("- {error}: {count}\n");
    }
    description
}

/// Returns no rows if no column has figures.
fn fill_rows<Figures>(rows: &[Row<Figures>], columns: &[Option<&Figures>]) -> Vec<Vec<String>> {
    if columns.iter().all(Option::is_none) {
        return Vec::new();
    }

    let mut filled = Vec::new();
    for (title, cell) in rows {
        let mut cells = vec![(*title).to_owned()];
        cells.extend(
            columns
                .iter()
                .map(|figures| figures.map(cell).unwrap_or_default()),
        );
        filled.push(cells);
    }
    filled
}

fn table(head: &[String], rows: &[Vec<String>]) -> String {
    let mut table = format!("| {} |\n|{}\n", head.join(" | "), "---|".repeat(head.len()));
    for row in rows {
        table += &format!("| {} |\n", row.join(" | "));
    }
    table
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use super::*;
    use crate::measure::ProcessMemory;

    fn size(peak_mib: f64, connections: usize, change_micros: u64) -> SizeFigures {
        let memory = || ProcessMemory {
            resident_mib: 1.0,
            anonymous_mib: 1.0,
            peak_mib,
        };
        SizeFigures {
            pods: 1000,
            nodes: 10,
            namespaces: 15,
            gateway: Some(GatewayFigures {
                start: Duration::ZERO,
                memory: memory(),
                connections,
            }),
            agent: Some(AgentFigures {
                classified: Duration::from_secs(1),
                ready: Duration::from_secs(9),
                memory: memory(),
                idle_cores: 0.0,
                cpu_per_change: Duration::from_micros(change_micros),
            }),
        }
    }

    #[test]
    fn compares_the_largest_size_with_the_limits() {
        fn check(largest: SizeFigures, expected: &[&str]) {
            let report = ClusterReport {
                sizes: vec![size(999.0, 99, 100), size(1.0, 1, 900), largest],
                ..ClusterReport::default()
            };
            assert_eq!(report.missed_limits(), expected);
        }

        check(size(128.0, 32, 200), &[]);
        check(size(129.0, 32, 200), &["gateway: highest RSS, MiB"]);
        check(size(128.0, 33, 200), &["gateway: connections"]);
        check(
            size(128.0, 32, 201),
            &["agent: CPU time for a change ÷ that at the smallest size"],
        );
    }

    #[test]
    fn one_failed_wake_misses_the_limit() {
        let wakes = WakeFigures {
            calls: 500,
            failures: BTreeMap::from([("status 503".to_owned(), 1)]),
            gateway: Duration::from_secs(15),
            plain_client: Duration::from_secs(10),
        };
        let report = ClusterReport {
            wakes: Some(wakes),
            ..ClusterReport::default()
        };
        assert_eq!(report.missed_limits(), ["wakes: failed calls"]);
    }
}
