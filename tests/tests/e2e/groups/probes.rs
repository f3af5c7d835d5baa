//! A wake follows the gateway's probes, and does not wait for the kubelet's.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::http1::{self, Connection};
use slimfaas_tests::wait::Wait;

use super::application::{Application, IDLE};
use super::policies::gateway_port;
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::pods::PodInfo;

/// The port of `chain.py`.
const PORT: u16 = 8000;
/// Environment variable with the number of wakes for each row of the benchmark.
const ROUNDS: &str = "SLIMFAAS_TIMED_WAKES";
const ROUNDS_DEFAULT: usize = 5;

/// The way in which the pods of a chain start.
#[derive(Clone, Copy, Debug)]
enum StartShape {
    Unprobed,
    /// The program listens after 2 s, and its probe has the default period.
    SlowProgram,
    /// The probe has these `initialDelaySeconds`.
    Delayed(u32),
}

/// The kubelet's first probe is an hour away, and `web` starts only once `api` counts as ready.
pub(super) fn a_chain_answers_before_its_pods_are_ready(app: &Application<'_>) -> Result<()> {
    let shape = StartShape::Delayed(3600);
    let api = json!({"SlimFaas/ReplicasAtStart": "1"});
    let web = json!({"SlimFaas/ReplicasAtStart": "1", "SlimFaas/DependsOn": "api"});
    create_tier(app, &["api"], shape, &api)?;
    create_tier(app, &["web", "api"], shape, &web)?;
    app.annotate(&["SlimFaas/SkipInitialDelay=true"])?;
    app.form_group(TIMEOUT)?;

    wait_for_gateways(app, &["web", "api"])?;
    call_chain(app, &["web", "api"])?;
    for tier in ["web", "api"] {
        ensure!(app.ready_pods(tier)?.is_empty(), "{tier} is ready");
    }

    let member = format!("web.{}", app.fixture.namespace);
    wait("why explains the wake", TIMEOUT, || {
        let why = app.installation.slimfaas(&["why", "--verbose", &member])?;
        ensure!(
            why.contains("web after") && why.contains("api after"),
            "{why}"
        );
        Ok(Some(()))
    })
}

/// Reports the median wake of a function, a group and a chain in each shape, beside the floor.
pub(super) fn compare_with_the_floor(app: &Application<'_>) -> Result<()> {
    let shapes = [
        StartShape::Unprobed,
        StartShape::SlowProgram,
        StartShape::Delayed(10),
    ];

    app.report("| shape | subject | floor | wake | limit |");
    for (number, shape) in shapes.into_iter().enumerate() {
        for (subject, length) in [("function", 1), ("group", 1), ("chain", 3)] {
            let name = format!("{subject}-{number}");
            let mut annotations = json!({
                "SlimFaas/ReplicasAtStart": "1",
                "SlimFaas/SkipInitialDelay": "true",
                "SlimFaas/TimeoutSecondBeforeSetReplicasMin": IDLE.as_secs().to_string(),
                "SlimFaas/WakeOnService": "true",
            });
            if subject == "function" {
                annotations["SlimFaas/Function"] = json!("true");
            } else {
                annotations["SlimFaas/Group"] = json!(name);
            }

            let woken = create_chain(app, &name, length, shape, &annotations)?;
            let plain = create_chain(app, &format!("plain-{name}"), length, shape, &json!({}))?;
            let columns = measure(app, &as_strs(&plain), &as_strs(&woken))?;
            app.report(format_args!("| {shape:?} | {subject} | {columns} |"));
        }
    }
    Ok(())
}

/// Starts both chains in turns. Returns their medians, and the limit for the wake.
fn measure(app: &Application<'_>, plain: &[&str], woken: &[&str]) -> Result<String> {
    let rounds = std::env::var(ROUNDS).map_or(Ok(ROUNDS_DEFAULT), |text| text.parse())?;
    wait_for_gateways(app, woken)?;

    let mut floors = Vec::new();
    let mut wakes = Vec::new();
    for _ in 0..rounds {
        floors.push(time_floor(app, plain)?);
        app.wait_asleep()?;
        wakes.push(call_chain(app, woken)?);
        app.wait_asleep()?;
    }

    floors.sort_unstable();
    wakes.sort_unstable();
    let floor = floors[rounds / 2];
    let wake = wakes[rounds / 2];
    let limit = floor.mul_f64(1.15) + Duration::from_millis(300);
    Ok(format!("{floor:.2?} | {wake:.2?} | {limit:.2?}"))
}

/// Scales by hand, and returns the time until all pods answer. It excludes the run of kubectl.
fn time_floor(app: &Application<'_>, tiers: &[&str]) -> Result<Duration> {
    const PAUSE: Duration = Duration::from_millis(20);

    let scale = |replicas| {
        app.fixture
            .kubectl(&[&["scale", "deployment", replicas], tiers].concat())
    };
    scale("--replicas=1")?;
    let began = Instant::now();
    for tier in tiers {
        Wait::new("the pod answers", TIMEOUT)
            .pausing(PAUSE..=PAUSE)
            .retrying_errors()
            .for_value(|| {
                let pods = app.fixture.list("pods", &format!("app={tier}"))?;
                let pod = pods.iter().find_map(PodInfo::of).context("no pod runs")?;
                http1::get(pod.at(PORT), "/health").map(Some)
            })?;
    }

    let floor = began.elapsed();
    scale("--replicas=0")?;
    Ok(floor)
}

/// Waits until the Services lead to the gateways. A connection that sends nothing wakes nothing.
fn wait_for_gateways(app: &Application<'_>, tiers: &[&str]) -> Result<()> {
    for tier in tiers {
        wait("the Service leads to the gateways", TIMEOUT, || {
            gateway_port(app, tier)?;
            Connection::open(app.fixture.service_address(tier, 80)?)?;
            Ok(Some(()))
        })?;
    }
    Ok(())
}

/// Sends one request through all tiers, without a retry, and returns its duration.
fn call_chain(app: &Application<'_>, tiers: &[&str]) -> Result<Duration> {
    let address = app.fixture.service_address(tiers[0], 80)?;
    let began = Instant::now();
    let mut connection = Connection::open_within(address, TIMEOUT)?;
    connection.send("GET / HTTP/1.1\r\nhost: chain\r\n\r\n")?;

    let answer = connection.answer()?.text();
    ensure!(answer == tiers.join(" "), "{answer}");
    Ok(began.elapsed())
}

/// Creates tiers of which each calls the next, and returns their names.
fn create_chain(
    app: &Application<'_>,
    name: &str,
    length: usize,
    shape: StartShape,
    annotations: &Value,
) -> Result<Vec<String>> {
    let tiers: Vec<_> = (0..length).map(|tier| format!("{name}-{tier}")).collect();
    for first in 0..length {
        create_tier(app, &as_strs(&tiers[first..]), shape, annotations)?;
    }
    Ok(tiers)
}

/// Creates the first of `tiers`, with a Service and without replicas.
fn create_tier(
    app: &Application<'_>,
    tiers: &[&str],
    shape: StartShape,
    annotations: &Value,
) -> Result<()> {
    let name = tiers[0];
    let get = json!({"path": "/health", "port": PORT});
    let (seconds, probe) = match shape {
        StartShape::Unprobed => ("0", Value::Null),
        StartShape::SlowProgram => ("2", json!({"httpGet": get})),
        StartShape::Delayed(delay) => ("0", json!({"httpGet": get, "initialDelaySeconds": delay})),
    };
    let mut command = vec!["python-groups", "chain.py", seconds, name];
    command.extend(tiers.get(1));

    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"selector": {"app": name}, "ports": [{"port": 80, "targetPort": PORT}]},
    });
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"replicas": 0, "selector": {"matchLabels": {"app": name}}, "template": {
            "metadata": {"labels": {"app": name}, "annotations": annotations},
            "spec": {"terminationGracePeriodSeconds": 1, "containers": [{
                "name": "main", "image": "host", "command": command,
                "ports": [{"containerPort": PORT}], "readinessProbe": probe,
            }]},
        }},
    });
    let manifests = format!("{service}\n---\n{deployment}");
    app.installation.programs.apply(app.fixture, &manifests)
}

fn as_strs(names: &[String]) -> Vec<&str> {
    names.iter().map(String::as_str).collect()
}
