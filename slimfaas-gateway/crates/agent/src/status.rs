//! Answers `/health`, `/ready` and `/metrics` of the agent.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;

use http::StatusCode;
use prometheus::{Gauge, GaugeVec, IntCounter, IntCounterVec, Opts, Registry, TextEncoder};
use slimfaas_ebpf::contract::Counter;
use slimfaas_platform::net;

use super::kernel::{Forger, KernelCounters};
use crate::limits::AgentLimit;

/// The port of the probes and the metrics, which the chart's DaemonSet names.
const STATUS_PORT: u16 = 3263;

/// Listens on `address`. By default, listens in both IP families, since the kubelet probes a pod at
/// its primary address.
pub(crate) fn listen(address: Option<SocketAddr>) -> io::Result<net::TcpListener> {
    match address {
        Some(address) => net::listen(address).and_then(net::TcpListener::from_std),
        None => net::listen_everywhere(STATUS_PORT),
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct AgentStatus {
    /// Inputs that the agent is waiting for; empty when it is ready.
    pub(crate) pending: Vec<&'static str>,
    pub(crate) counters: KernelCounters,
    pub(crate) forgers: Vec<Forger>,
    pub(crate) guarded_pods: usize,
    pub(crate) installations: usize,
    pub(crate) contested_workloads: usize,
    pub(crate) evicted: u64,
    pub(crate) exceeded_limits: BTreeMap<AgentLimit, u64>,
    pub(crate) pods_without_cgroup: usize,
    pub(crate) released_pods: usize,
    pub(crate) is_pinned: bool,
    pub(crate) failed_updates: u64,
    pub(crate) redirected_addresses: usize,
    pub(crate) redirected_connections: u64,
    pub(crate) key_generation: u32,
}

pub(crate) fn answer(path: &str, status: &AgentStatus) -> (StatusCode, String) {
    match path {
        "/health" => (StatusCode::OK, "OK".to_owned()),
        "/ready" if status.pending.is_empty() => (StatusCode::OK, "READY".to_owned()),
        "/ready" => {
            let reasons: String = status
                .pending
                .iter()
                .map(|input| format!("\nwaiting for {input}"))
                .collect();
            (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("NOT_READY{reasons}"),
            )
        }
        "/metrics" => (
            StatusCode::OK,
            metrics(status).expect("names and labels are valid constants"),
        ),
        _ => (StatusCode::NOT_FOUND, String::new()),
    }
}

/// Renders the status in the Prometheus text format.
fn metrics(status: &AgentStatus) -> prometheus::Result<String> {
    let registry = Registry::new_custom(Some("slimfaas_agent".to_owned()), None)?;
    register_outcomes(&registry, &status.counters)?;
    register_forgers(&registry, &status.forgers)?;
    register_tags(&registry, &status.counters)?;
    register_limits(&registry, &status.exceeded_limits)?;
    register_totals(&registry, status)?;
    register_gauges(&registry, status)?;

    TextEncoder::new().encode_to_string(&registry.gather())
}

fn register_outcomes(registry: &Registry, counters: &KernelCounters) -> prometheus::Result<()> {
    let opts = Opts::new(
        "guarded_connections_total",
        "Connections to guarded ports of this node.",
    );
    let family = IntCounterVec::new(opts, &["outcome", "allowed"])?;

    for (outcome, count) in &counters.outcomes {
        let allowed = outcome.allows().to_string();
        family
            .with_label_values(&[outcome.as_str(), &allowed])
            .inc_by(*count);
    }
    registry.register(Box::new(family))
}

fn register_forgers(registry: &Registry, forgers: &[Forger]) -> prometheus::Result<()> {
    let opts = Opts::new("forged_tags", "Recent forged tags by source address.");
    let family = GaugeVec::new(opts, &["address"])?;

    for forger in forgers {
        family
            .with_label_values(&[forger.address.to_string()])
            .set(forger.count as f64);
    }
    registry.register(Box::new(family))
}

fn register_tags(registry: &Registry, counters: &KernelCounters) -> prometheus::Result<()> {
    for kind in Counter::ALL {
        let (name, help) = match kind {
            Counter::TagWritten => ("tags_written_total", "SYNs sent with a tag."),
            Counter::TagRefused => ("tags_refused_total", "SYNs without room for their tag."),
            Counter::TagVerified => (
                "tags_verified_total",
                "Accepted connections with a valid tag.",
            ),
            Counter::TagForged => (
                "tags_forged_total",
                "Accepted connections with a forged tag.",
            ),
        };

        let count = counters.counted.get(&kind).copied().unwrap_or(0);
        counter(registry, name, help, count)?;
    }
    Ok(())
}

fn register_limits(
    registry: &Registry,
    exceeded: &BTreeMap<AgentLimit, u64>,
) -> prometheus::Result<()> {
    let opts = Opts::new(
        "limits_exceeded_total",
        "Seconds in which the agent ignored something because of a limit.",
    );
    let family = IntCounterVec::new(opts, &["limit"])?;

    for (limit, count) in exceeded {
        let label: &str = limit.into();
        family.with_label_values(&[label]).inc_by(*count);
    }
    registry.register(Box::new(family))
}

fn register_totals(registry: &Registry, status: &AgentStatus) -> prometheus::Result<()> {
    counter(
        registry,
        "pods_evicted_total",
        "Pods dropped from the agent's full cache.",
        status.evicted,
    )?;
    counter(
        registry,
        "redirected_total",
        "Connections that the kernel sent to a gateway.",
        status.redirected_connections,
    )?;
    counter(
        registry,
        "refusals_total",
        "Updates that the kernel rejected.",
        status.failed_updates,
    )
}

/// Registers the gauges of `status`, each given by its name, help text and value.
fn register_gauges(registry: &Registry, status: &AgentStatus) -> prometheus::Result<()> {
    let gauges = [
        (
            "pods_awaited",
            "Pods without a known cgroup.",
            status.pods_without_cgroup,
        ),
        (
            "pods_unclassified",
            "New pods that are open because the API server has not reported them in time.",
            status.released_pods,
        ),
        (
            "pinned",
            "1 if the programs are pinned in a bpffs, 0 if the guards end with the agent.",
            usize::from(status.is_pinned),
        ),
        (
            "guarded_pods",
            "Guarded pods of this node.",
            status.guarded_pods,
        ),
        (
            "redirects",
            "Addresses of Services and pods that lead to a gateway.",
            status.redirected_addresses,
        ),
        (
            "installations",
            "ServiceAccounts of gateways.",
            status.installations,
        ),
        (
            "contested_workloads",
            "Workloads without an identity because of a collision.",
            status.contested_workloads,
        ),
        (
            "key_generation",
            "Changes of the tag keys.",
            status.key_generation as usize,
        ),
    ];

    for (name, help, value) in gauges {
        let gauge = Gauge::new(name, help)?;
        gauge.set(value as f64);
        registry.register(Box::new(gauge))?;
    }
    Ok(())
}

fn counter(registry: &Registry, name: &str, help: &str, value: u64) -> prometheus::Result<()> {
    let counter = IntCounter::new(name, help)?;
    counter.inc_by(value);
    registry.register(Box::new(counter))
}

#[cfg(test)]
mod tests {
    use slimfaas_ebpf::policy::GuardOutcome;

    use super::*;

    #[test]
    fn is_ready_when_nothing_is_pending() {
        let mut status = AgentStatus::default();
        assert_eq!(answer("/ready", &status).0, StatusCode::OK);

        status.pending = vec!["the tag keys"];
        assert_eq!(answer("/ready", &status).0, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(answer("/health", &status).0, StatusCode::OK);
        assert_eq!(answer("/metrics", &status).0, StatusCode::OK);
        assert_eq!(answer("/", &status).0, StatusCode::NOT_FOUND);
    }

    #[test]
    fn metrics_have_names_and_labels() {
        let mut status = AgentStatus {
            guarded_pods: 3,
            exceeded_limits: [(AgentLimit::AccessReviews, 4)].into(),
            ..AgentStatus::default()
        };
        status
            .counters
            .outcomes
            .insert(GuardOutcome::OtherNamespace, 7);
        status.counters.counted.insert(Counter::TagForged, 2);
        status.forgers.push(Forger {
            address: "10.0.0.7".parse().expect("an address"),
            count: 2,
        });

        let text = metrics(&status).unwrap();

        for line in [
            "slimfaas_agent_guarded_connections_total\
             {allowed=\"false\",outcome=\"other_namespace\"} 7",
            "slimfaas_agent_tags_forged_total 2",
            "slimfaas_agent_forged_tags{address=\"10.0.0.7\"} 2",
            "slimfaas_agent_guarded_pods 3",
            "slimfaas_agent_pinned 0",
            "slimfaas_agent_limits_exceeded_total{limit=\"access_reviews\"} 4",
            "# TYPE slimfaas_agent_tags_written_total counter",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} in {text}");
        }
    }
}
