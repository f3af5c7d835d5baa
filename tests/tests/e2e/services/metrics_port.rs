//! A function that serves its API on a port named like a metrics port, as Loki does. Only its
//! Service shows that this port receives calls, so the agents must choose the port as the gateway
//! does.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;

use super::super::cluster::{TIMEOUT, wait};
use super::super::fixture::Fixture;
use super::super::functions::{FUNCTION, Workload};
use super::super::pods::PodInfo;
use super::{IDLE, enter};

/// More than twice the function's idle timeout.
const LOAD_DURATION: Duration = Duration::from_secs(35);

pub(super) fn calls_keep_the_function_up(fixture: &Fixture, pod: &PodInfo) -> Result<()> {
    deploy_loki(fixture)?;
    let call = format!("post {} 1", fixture.service_address("loki", 3100)?);
    let mut caller = enter(fixture, pod)?;
    wait("the Service of loki works", TIMEOUT, || {
        fixture.call("/function/loki/")?;
        caller.send(&call).map(Some)
    })?;

    let end = Instant::now() + LOAD_DURATION;
    while Instant::now() < end {
        let replicas = fixture.replicas("deployment", "loki")?;
        ensure!(replicas == 1, "loki was stopped under load");
        caller.send(&call)?;
        thread::sleep(Duration::from_secs(1));
    }

    // The kubelet's probes of the same port are no calls.
    fixture.wait_replicas("deployment", "loki", 0, TIMEOUT)
}

fn deploy_loki(fixture: &Fixture) -> Result<()> {
    let workload = Workload {
        name: "loki",
        annotations: &[FUNCTION, (IDLE, "15")],
        ..Workload::default()
    };
    let deployment = workload.yaml().replace(
        "- {containerPort: 8080}",
        "  [{name: grpc, containerPort: 9095}, {name: http-metrics, containerPort: 8080}]",
    );
    ensure!(deployment.contains("http-metrics"), "{deployment}");

    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "loki"},
        "spec": {"selector": {"app": "loki"}, "ports": [
            {"name": "grpc", "port": 9095},
            {"name": "http-metrics", "port": 3100, "targetPort": "http-metrics"},
        ]},
    });
    fixture.apply(&format!("{deployment}{service}"))?;
    Ok(())
}
