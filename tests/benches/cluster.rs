//! Benchmarks on Kubernetes: `cargo xtask cluster compare`. They use the fixtures of the e2e suite.
#![expect(
    clippy::disallowed_methods,
    reason = "benchmarks use the environment, the clock and sockets directly"
)]
#![expect(dead_code, reason = "the e2e suite uses more of the shared modules")]

#[path = "../tests/kernel/actor.rs"]
mod actor;
#[path = "../tests/e2e/agents.rs"]
mod agents;
#[path = "../tests/e2e/autoscalers.rs"]
mod autoscalers;
#[path = "../tests/e2e/cluster.rs"]
mod cluster;
#[path = "../tests/e2e/fixture.rs"]
mod fixture;
#[path = "../tests/e2e/freezable.rs"]
mod freezable;
#[path = "../tests/e2e/functions.rs"]
mod functions;
#[path = "../tests/e2e/pods.rs"]
mod pods;

#[path = "cluster/applications.rs"]
mod applications;
#[path = "cluster/hpa.rs"]
mod hpa;
#[path = "cluster/services.rs"]
mod services;

fn main() -> anyhow::Result<()> {
    match std::env::args().nth(1).as_deref() {
        Some("hpa") => hpa::compare(),
        Some("cold-starts") => applications::compare(),
        Some("services") => services::compare(),
        _ => anyhow::bail!(
            "expected the argument hpa, cold-starts or services: run cargo xtask cluster compare"
        ),
    }
}
