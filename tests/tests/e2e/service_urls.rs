//! The settings in the README of SlimFaas (.NET): calls go through each function's Service, and
//! events to its pods.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use slimfaas_tests::http1;

use super::cluster::{TIMEOUT, wait};
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};

const SETTINGS: &[(&str, &str)] = &[
    (
        "BASE_FUNCTION_URL",
        "http://{function_name}.{namespace}.svc.cluster.local:5000",
    ),
    ("BASE_FUNCTION_POD_URL", "http://{pod_ip}:5000"),
];

/// Overrides the number of cold starts, which is one per function by default.
const COLD_STARTS: &str = "SLIMFAAS_SERVICE_COLD_STARTS";
const EVENTS: u32 = 20;

/// Functions that start concurrently: name, `clusterIP` of the Service, and period of the readiness
/// probe in seconds.
const SLEEPERS: [(&str, &str, Option<u32>); 4] = [
    ("probed", "", Some(10)),
    ("unprobed", "", None),
    ("headless", "None", Some(10)),
    ("bare", "None", None),
];

#[test]
fn cold_starts_succeed_and_events_reach_every_replica() -> Result<()> {
    let install = Install {
        env: SETTINGS,
        ..Install::default()
    };
    let Some(fixture) = Fixture::install("service_urls", &install)? else {
        return Ok(());
    };
    let subscribes = [
        FUNCTION,
        ("SlimFaas/ReplicasMin", "3"),
        ("SlimFaas/SubscribeEvents", "Public:reload"),
    ];
    let sleeps = [
        FUNCTION,
        ("SlimFaas/TimeoutSecondBeforeSetReplicasMin", "10"),
    ];
    let base = Workload {
        probe_period: Some(10),
        start_delay: 2000,
        ..Workload::default()
    };
    let mut yaml = with_service(
        &Workload {
            name: "listener",
            replicas: 3,
            annotations: &subscribes,
            ..base
        },
        "",
    );
    yaml += &with_service(
        &Workload {
            name: "queued",
            ..base
        },
        "",
    );
    for (name, cluster_ip, probe_period) in SLEEPERS {
        yaml += &with_service(
            &Workload {
                name,
                probe_period,
                annotations: &sleeps,
                ..base
            },
            cluster_ip,
        );
    }
    fixture.apply(&yaml)?;
    fixture.wait_known("queued")?;
    let queued = wait("the store accepts a request", TIMEOUT, || {
        Ok((fixture.call("/async-function/queued/load?value=7")?.status == 202).then_some(()))
    });

    let starts = std::env::var(COLD_STARTS).map_or(Ok(SLEEPERS.len()), |text| text.parse())?;
    let fixture = &fixture;
    let failures: Vec<anyhow::Error> = std::thread::scope(|scope| {
        let rounds = starts.div_ceil(SLEEPERS.len());
        let threads = SLEEPERS
            .map(|(name, ..)| scope.spawn(move || start_cold(fixture, name, rounds).context(name)));
        let others = [
            publish(fixture),
            queued.and_then(|()| wait_for_load(fixture, "queued", 1, 7)),
        ];
        let started = threads.map(|thread| thread.join().expect("the thread does not panic"));
        started
            .into_iter()
            .chain(others)
            .filter_map(Result::err)
            .collect()
    });
    ensure!(
        failures.is_empty(),
        "{failures:#?}\n{}",
        fixture.gateway_logs()
    );
    Ok(())
}

/// Returns the manifests of a workload and its Service, on the README's port.
fn with_service(workload: &Workload<'_>, cluster_ip: &str) -> String {
    let (name, workload) = (workload.name, workload.yaml().replace("8080", "5000"));
    format!(
        "{workload}apiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\n\
         spec: {{clusterIP: {cluster_ip:?}, selector: {{app: {name}}}, ports: [{{port: 5000}}]}}\n---\n"
    )
}

fn start_cold(fixture: &Fixture, name: &str, rounds: usize) -> Result<()> {
    fixture.wait_known(name)?;
    for round in 1..=rounds {
        wait("no pod is left", TIMEOUT, || {
            Ok(fixture
                .list("pods", &format!("app={name}"))?
                .is_empty()
                .then_some(()))
        })?;
        let answer = fixture.request("POST", &format!("/function/{name}/echo"), "x")?;
        ensure!(
            answer.status == 200,
            "cold start {round}: {}{}",
            answer.head,
            answer.text()
        );
    }
    Ok(())
}

/// Publishes events that each set a gauge, and reads it from the pods themselves.
fn publish(fixture: &Fixture) -> Result<()> {
    wait("three listeners", TIMEOUT, || {
        Ok((fixture.status("listener")?["NumberReady"] == 3).then_some(()))
    })?;
    for event in 1..=EVENTS {
        let answer = fixture.call(&format!("/publish-event/reload/load?value={event}"))?;
        ensure!(
            answer.status == 204,
            "event {event}: {}{}",
            answer.head,
            answer.text()
        );
        wait_for_load(fixture, "listener", 3, event)?;
    }
    Ok(())
}

fn wait_for_load(fixture: &Fixture, name: &str, replicas: usize, load: u32) -> Result<()> {
    wait(
        &format!("{replicas} pods of {name} have received the value {load}"),
        TIMEOUT,
        || {
            let mut reached = 0;
            for pod in fixture.list("pods", &format!("app={name}"))? {
                let ip = pod["status"]["podIP"]
                    .as_str()
                    .context("a pod has no address")?;
                let metrics = http1::get(SocketAddr::new(ip.parse()?, 5000), "/metrics")?.text();
                reached += usize::from(metrics.contains(&format!("example_load {load}\n")));
            }
            Ok((reached == replicas).then_some(()))
        },
    )
}
