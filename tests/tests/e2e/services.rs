//! Functions that are called by their own Services, asleep or awake.

mod application;
mod broken_agent;
mod cycles;
mod failures;
mod metrics_port;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::http1;
use slimfaas_tests::manifests::Renderer;

use super::actor::Actor;
use super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::fixture::Fixture;
use super::functions::{FUNCTION, Workload};
use super::pods::PodInfo;

const WAKE: (&str, &str) = ("SlimFaas/WakeOnService", "true");
const IDLE: &str = "SlimFaas/TimeoutSecondBeforeSetReplicasMin";

/// Installs agents, and the chart with Services. Returns `None` if the test is skipped.
fn install(test: &str, access: ClusterAccess, replicas: u32) -> Result<Option<Fixture>> {
    let fixture = Fixture::with_agents_and(access, test, &[])?;
    fixture
        .map(|fixture| fixture.with_chart(replicas, "services.enabled=true"))
        .transpose()
}

/// Deploys a workload with a Service of its name, and returns the address of that. `spec` amends
/// the Service.
fn deploy(fixture: &Fixture, workload: &Workload<'_>, mut spec: Value) -> Result<SocketAddr> {
    (spec["selector"], spec["ports"]) = (
        json!({"app": workload.name}),
        json!([{"port": 80, "targetPort": 8080}]),
    );
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": workload.name}, "spec": spec});
    fixture.apply(&format!("{}{service}", workload.yaml()))?;
    fixture.service_address(workload.name, 80)
}

/// Deploys a pod that is no function on each node, and returns them when they run.
fn deploy_callers(fixture: &Fixture) -> Result<Vec<PodInfo>> {
    let nodes = fixture.cluster.two_nodes()?;
    for (name, node) in ["caller", "other-caller"].into_iter().zip(&nodes) {
        let caller = Workload {
            name,
            replicas: 1,
            annotations: &[],
            cpu_request: 200,
            ..Workload::default()
        }
        .yaml();
        fixture.apply(&caller.replace(
            "      containers:",
            &format!("      nodeName: {node}\n      containers:"),
        ))?;
    }
    let ready = |name: &str| {
        wait("a caller is ready", TIMEOUT, || {
            Ok(fixture
                .list("pods", &format!("app={name}"))?
                .iter()
                .filter_map(PodInfo::of)
                .find(|pod| pod.ready))
        })
    };
    ["caller", "other-caller"].into_iter().map(ready).collect()
}

fn enter(fixture: &Fixture, pod: &PodInfo) -> Result<Actor> {
    let (cgroup, network) = pod.container(&fixture.agents().cgroup)?;
    Actor::start_at(&network, &cgroup)
}

/// Requests a path of the gateway as an internal caller.
fn ask(fixture: &Fixture, caller: &PodInfo, path: &str) -> Result<String> {
    Ok(http1::get(
        caller.at(8080),
        format!("/call?url=http://{}{path}", fixture.address),
    )?
    .text())
}

fn status(fixture: &Fixture, caller: &PodInfo, name: &str) -> Result<Value> {
    let text = ask(fixture, caller, &format!("/status-function/{name}"))?;
    serde_json::from_str(&text).context(text)
}

/// Waits until the function's first Service is in `state`.
fn wait_state(fixture: &Fixture, caller: &PodInfo, name: &str, state: &str) -> Result<()> {
    wait(
        &format!("the Service of {name} is {state}"),
        TIMEOUT,
        || {
            let status = status(fixture, caller, name)?;
            ensure!(status["Services"][0]["State"] == state, "{status}");
            Ok(Some(()))
        },
    )
}

/// Sums the series of a metric whose labels contain `label`.
fn metric(address: SocketAddr, name: &str, label: &str) -> Result<f64> {
    let text = http1::get(address, "/metrics")?.text();
    let series = text
        .lines()
        .filter(|line| line.starts_with(name) && line.contains(label));
    Ok(series
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .sum())
}

#[test]
fn services_wake_functions_and_bypass_the_gateway_while_they_are_awake() -> Result<()> {
    let Some(fixture) = install("services", ClusterAccess::Agents, 1)? else {
        return Ok(());
    };
    let scenario = || {
        let callers = deploy_callers(&fixture)?;
        std::thread::scope(|scope| {
            let in_use = scope.spawn(|| direct_use_keeps_any_function_up(&fixture, &callers[0]));
            let ineligible = scope.spawn(|| {
                an_ineligible_function_says_why_and_can_be_proxied(&fixture, &callers[0])
            });
            let ports =
                scope.spawn(|| any_port_and_protocol_wakes_but_no_own_call(&fixture, &callers[1]));
            let loki =
                scope.spawn(|| metrics_port::calls_keep_the_function_up(&fixture, &callers[1]));
            let balanced = scope.spawn(|| {
                a_function_stays_up_while_an_ingress_targets_its_pods(&fixture, &callers[0])
            });
            let application = application::sleeps_and_wakes(&fixture, &callers[0]);
            [in_use, ineligible, ports, loki, balanced]
                .into_iter()
                .try_for_each(|part| part.join().expect("errors are returned"))
                .and(application)
        })?;
        an_awake_function_needs_no_gateway(&fixture, &callers[1])
    };
    scenario().with_context(|| fixture.logs())
}

/// Without `SlimFaas/WakeOnService`.
fn direct_use_keeps_any_function_up(fixture: &Fixture, pod: &PodInfo) -> Result<()> {
    let orders = Workload {
        name: "orders",
        annotations: &[FUNCTION, (IDLE, "15")],
        ..Workload::default()
    };
    let (address, mut caller) = (deploy(fixture, &orders, json!({}))?, enter(fixture, pod)?);
    wait("its Service works", TIMEOUT, || {
        fixture.call("/function/orders/")?;
        caller.send(&format!("post {address} 1")).map(Some)
    })?;
    let end = Instant::now() + Duration::from_secs(35);
    while Instant::now() < end {
        caller.send(&format!("post {address} 1"))?;
        std::thread::sleep(Duration::from_secs(1));
    }
    ensure!(caller.send(&format!("connect {address}"))? == "connected");
    wait("the caller is named", TIMEOUT, || {
        let why = ask(fixture, pod, "/status-function/orders/history")?;
        ensure!(
            why.contains(&format!(
                "1 direct connection open, from {}/caller",
                fixture.namespace
            )),
            "{why}"
        );
        Ok(Some(()))
    })?;
    caller.send("close")?;
    // The kubelet probes it every second.
    fixture.wait_replicas("deployment", "orders", 0, TIMEOUT)
}

fn an_ineligible_function_says_why_and_can_be_proxied(
    fixture: &Fixture,
    pod: &PodInfo,
) -> Result<()> {
    let annotations = &[
        FUNCTION,
        WAKE,
        (IDLE, "1"),
        ("SlimFaas/PathsStartWithVisibility", "Private:/headers"),
    ];
    deploy(
        fixture,
        &Workload {
            name: "mixed",
            replicas: 1,
            annotations,
            ..Workload::default()
        },
        json!({}),
    )?;
    wait("it stays up, and says why", TIMEOUT, || {
        let why = ask(fixture, pod, "/status-function/mixed/history")?;
        ensure!(
            why.contains("It cannot sleep when idle")
                && why.contains("the visibility of its paths"),
            "{why}"
        );
        Ok(Some(()))
    })?;
    let annotations = &[FUNCTION, (IDLE, "1"), annotations[3]];
    fixture.apply(
        &Workload {
            name: "proxied",
            annotations,
            ..Workload::default()
        }
        .yaml(),
    )?;
    let metadata = json!({"name": "proxied", "annotations": {"SlimFaas/Service": "proxied"}});
    fixture.apply(
        &json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"ports": [{"port": 80}]}})
            .to_string(),
    )?;
    wait_state(fixture, pod, "proxied", "Proxied")?;
    let address = fixture.service_address("proxied", 80)?;
    let scrape =
        "GET /metrics HTTP/1.1\r\nhost: a\r\nx-prometheus-scrape-timeout-seconds: 9\r\n\r\n";
    wait("a scrape is declined", TIMEOUT, || {
        Ok((http1::request(address, scrape)?.status == 503).then_some(()))
    })?;
    ensure!(
        http1::get(address, "/headers")?.status == 404,
        "a private path is open"
    );
    ensure!(
        fixture.replicas("deployment", "proxied")? == 0,
        "a scrape or a denied call has woken it"
    );
    let inside = http1::get(pod.at(8080), "/call?url=http://proxied/headers")?;
    ensure!(
        inside.status == 200 && inside.text().contains("proxied"),
        "{}",
        inside.text()
    );
    fixture.wait_replicas("deployment", "proxied", 0, TIMEOUT)
}

fn any_port_and_protocol_wakes_but_no_own_call(fixture: &Fixture, pod: &PodInfo) -> Result<()> {
    let workload = Workload {
        name: "ports",
        annotations: &[FUNCTION, WAKE, (IDLE, "3")],
        ..Workload::default()
    };
    let ports = [(80, 8080), (81, 8080), (82, 9000)]
        .map(|(port, to)| json!({"name": format!("p{port}"), "port": port, "targetPort": to}));
    let spec = json!({"selector": {"app": "ports"}, "ports": ports});
    let service =
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "ports"}, "spec": spec});
    fixture.apply(&format!("{}{service}", workload.yaml()))?;
    wait_state(fixture, pod, "ports", "Held")?;
    let own_slices = "endpointslice.kubernetes.io/managed-by=slimfaas,\
                      kubernetes.io/service-name=ports";
    let slices = fixture.list("endpointslices", own_slices)?;
    let [first, same, other] = [0, 1, 2].map(|port| &slices[0]["ports"][port]["port"]);
    ensure!(
        first == same && other.is_u64() && other != first,
        "each port of the pods needs one port of the gateway: {slices:?}"
    );

    // A method in lower case does not look like HTTP, so the gateway relays it and adds no header.
    let (second, relayed) = (
        fixture.service_address("ports", 81)?,
        "get /headers HTTP/1.1\r\nhost: a\r\n\r\n",
    );
    let answer = wait("the second port wakes it", TIMEOUT, || {
        http1::request(second, relayed).map(Some)
    })?;
    ensure!(
        !answer.text().contains("x-forwarded-for") && fixture.replicas("deployment", "ports")? == 1,
        "{}",
        answer.text()
    );
    wait(
        "it sleeps although it calls its own Service",
        TIMEOUT,
        || {
            for own in fixture
                .list("pods", "app=ports")?
                .iter()
                .filter_map(PodInfo::of)
            {
                let _may_be_gone =
                    enter(fixture, &own).and_then(|mut own| own.send(&format!("post {second} 1")));
            }
            Ok((fixture.replicas("deployment", "ports")? == 0).then_some(()))
        },
    )
}

fn an_awake_function_needs_no_gateway(fixture: &Fixture, pod: &PodInfo) -> Result<()> {
    let function = |name| Workload {
        name,
        annotations: &[FUNCTION, WAKE],
        ..Workload::default()
    };
    let (address, mut caller) = (
        deploy(fixture, &function("awake"), json!({}))?,
        enter(fixture, pod)?,
    );
    deploy(fixture, &function("asleep"), json!({}))?;
    wait_state(fixture, pod, "awake", "Held")?;
    wait("it is woken", TIMEOUT, || {
        caller.send(&format!("post {address} 1")).map(Some)
    })?;
    wait_state(fixture, pod, "awake", "Direct")?;
    wait("connections bypass the gateway", TIMEOUT, || {
        let calls = || metric(fixture.address, "slimfaas_service_calls_total", "awake");
        let before = calls()?;
        (0..200)
            .try_for_each(|_| caller.send(&format!("post {address} 1")).map(drop))
            .expect("no call is lost");
        Ok((before > 0.0 && calls()? == before).then_some(()))
    })?;
    let redirects = || -> Result<f64> {
        let agents: Vec<_> = fixture
            .agents()
            .pods()?
            .iter()
            .filter_map(PodInfo::of)
            .collect();
        agents
            .iter()
            .map(|agent| metric(agent.at(3263), "slimfaas_agent_redirects", ""))
            .sum()
    };
    ensure!(
        redirects()? > 0.0,
        "the sleeping functions have no redirects"
    );
    fixture.kubectl(&["scale", "statefulset/slimfaas", "--replicas=0"])?;
    wait("the gateway is gone", TIMEOUT, || {
        caller
            .send(&format!("post {address} 1"))
            .expect("no call is lost");
        Ok(fixture
            .list("pods", "app.kubernetes.io/name=slimfaas")?
            .is_empty()
            .then_some(()))
    })?;
    Renderer::find()?.uninstall(&fixture.namespace)?;
    wait("no slice or redirect is left", TIMEOUT, || {
        caller
            .send(&format!("post {address} 1"))
            .expect("no call is lost");
        let slices = fixture.list(
            "endpointslices",
            "endpointslice.kubernetes.io/managed-by=slimfaas",
        )?;
        Ok((slices.is_empty() && redirects()? == 0.0).then_some(()))
    })
}

/// No controller serves the Ingress, so only its annotation stands in for a load balancer.
fn a_function_stays_up_while_an_ingress_targets_its_pods(
    fixture: &Fixture,
    pod: &PodInfo,
) -> Result<()> {
    let function = Workload {
        name: "balanced",
        replicas: 1,
        annotations: &[FUNCTION, WAKE, (IDLE, "1")],
        ..Workload::default()
    };
    let annotations = json!({"alb.ingress.kubernetes.io/target-type": "ip"});
    let backend = json!({"service": {"name": "balanced", "port": {"number": 80}}});
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"name": "edge", "annotations": annotations},
        "spec": {"ingressClassName": "cloud", "defaultBackend": backend},
    });

    deploy(fixture, &function, json!({}))?;
    fixture.wait_replicas("deployment", "balanced", 0, TIMEOUT)?;

    fixture.apply(&ingress.to_string())?;
    fixture.wait_replicas("deployment", "balanced", 1, TIMEOUT)?;
    wait("the status names the load balancer", TIMEOUT, || {
        let status = status(fixture, pod, "balanced")?.to_string();
        ensure!(status.contains("targets its pods directly"), "{status}");
        Ok(Some(()))
    })?;

    fixture.kubectl(&["delete", "ingress", "edge"])?;
    fixture.wait_replicas("deployment", "balanced", 0, TIMEOUT)
}
