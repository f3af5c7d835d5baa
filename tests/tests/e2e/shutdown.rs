//! Gateways that stop, or that lose the API server, beside peers that go on.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::backend::{Backend, Reply, keep, ok};
use slimfaas_tests::http1::{self, Connection, status_of};
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::report;

use super::agents::cluster_cgroup;
use super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::fixture::Fixture;
use super::functions::Workload;
use super::pods::PodInfo;
use super::release::{GATEWAYS, address_for_pods};

const GATEWAY_PORT: u16 = 5000;

/// Two gateways without a store, to which the Services of functions may lead.
const TWO_GATEWAYS: &str = "ignoreAgent=true,services.enabled=true,persistence.enabled=false";

/// nftables rules that cut a pod off from the API server, and that reconnect it.
const CUT_OFF: &str =
    "table inet test { chain out { type filter hook output priority 0; tcp dport 443 drop; }; }";
const RECONNECT: &str = "delete table inet test";

/// A Service that always leads to the gateways.
const SERVICE: &str = "\
apiVersion: v1
kind: Service
metadata: {name: app, annotations: {SlimFaas/Service: app}}
spec: {ports: [{port: 80}]}
";

#[test]
fn an_upgrade_waits_neither_for_streams_nor_for_monitors() -> Result<()> {
    let Some(fixture) = Fixture::empty("streams", ClusterAccess::Shared)? else {
        return Ok(());
    };
    let (fixture, function) = with_scripted_function(fixture, "")?;

    let mut streams = Vec::new();
    for ordinal in 0..3 {
        let address = gateway(&fixture, ordinal)?.at(GATEWAY_PORT);
        let upgrade = "Connection: upgrade\r\nUpgrade: websocket\r\n";
        streams.push(open_stream(address, "/socket", upgrade, 101)?);
        streams.push(open_stream(address, "/events", "", 200)?);
    }

    // Helm fails unless all three gateways are replaced within its five minutes.
    let began = Instant::now();
    let namespace = &fixture.namespace;
    let arguments = ["upgrade", "slimfaas", "--wait", "--namespace", namespace];
    let values = format!(
        "image.tag=dev,replicas=3,podAnnotations.revision=two,{}",
        values_for(&function)
    );
    let poll_monitored_path = || {
        for ordinal in 0..3 {
            // A gateway that is being replaced does not answer.
            let _ = gateway(&fixture, ordinal)
                .and_then(|pod| http1::get(pod.at(GATEWAY_PORT), "/function/app/health"));
        }
        Ok(())
    };
    while_repeating(poll_monitored_path, || {
        Renderer::find()?.helm(&arguments, &[&values])
    })?;

    report::line(format_args!("the upgrade took {:.0?}", began.elapsed()));
    Ok(())
}

#[test]
fn a_gateway_stops_when_it_is_idle_and_in_time_despite_a_hostile_client() -> Result<()> {
    const GRACE_PERIOD: Duration = Duration::from_secs(120);

    let Some(fixture) = Fixture::empty("stops", ClusterAccess::Shared)? else {
        return Ok(());
    };
    let grace_period = format!(",terminationGracePeriodSeconds={}", GRACE_PERIOD.as_secs());
    let (fixture, _function) = with_scripted_function(fixture, &grace_period)?;

    // Only a gateway that is not idle waits until its time is up, which takes over a minute.
    let idle_time = time_to_stop(&fixture, 2)?;
    ensure!(idle_time < Duration::from_secs(60), "{idle_time:?}");
    fixture.wait_ready("slimfaas", 3)?;

    let address = gateway(&fixture, 1)?.at(GATEWAY_PORT);
    let _endless_download = open_stream(address, "/endless", "", 200)?;
    let keep_calling = || {
        let _ = http1::get(address, "/function/app/hello");
        Ok(())
    };
    let hostile_time = while_repeating(keep_calling, || time_to_stop(&fixture, 1))?;
    report::line(format_args!(
        "idle: {idle_time:.1?}, hostile: {hostile_time:.1?}"
    ));

    // The kubelet would have killed it at the end of the grace period.
    let expected = Duration::from_secs(60)..GRACE_PERIOD;
    ensure!(expected.contains(&hostile_time), "{hostile_time:?}");
    Ok(())
}

#[test]
fn a_stopping_gateway_is_a_terminating_endpoint_and_finishes_its_calls() -> Result<()> {
    let Some(fixture) = Fixture::empty("terminating", ClusterAccess::Shared)? else {
        return Ok(());
    };
    let fixture = fixture.with_chart(2, TWO_GATEWAYS)?;
    let service = deploy_function(&fixture)?;
    let stopping = gateway(&fixture, 1)?;

    let mut long_call = Connection::open_within(stopping.at(GATEWAY_PORT), TIMEOUT)?;
    long_call.send("GET /function/app/slow?ms=70000 HTTP/1.1\r\nHost: h\r\n\r\n")?;

    let terminating = json!({"ready": false, "serving": false, "terminating": true});
    while_repeating(
        || call(service),
        || {
            fixture.kubectl(&["delete", "pod/slimfaas-1", "--wait=false"])?;
            wait_for_conditions(&fixture, stopping.address, &terminating)?;

            let answer = long_call.answer()?;
            ensure!(answer.status == 200, "{}", answer.head);
            wait_for_conditions(&fixture, stopping.address, &Value::Null)
        },
    )
    .with_context(|| fixture.gateway_logs())
}

#[test]
fn the_last_of_two_gateways_serves_through_an_update_during_an_eviction() -> Result<()> {
    let Some(fixture) = Fixture::empty("both-stop", ClusterAccess::Shared)? else {
        return Ok(());
    };
    let fixture = fixture.with_chart(2, TWO_GATEWAYS)?;
    let service = deploy_function(&fixture)?;

    let keep_calling = || call_both_services(&fixture, service);
    while_repeating(keep_calling, || {
        fixture.kubectl(&["delete", "pod/slimfaas-0", "--wait=false"])?;
        fixture.kubectl(&["rollout", "restart", "statefulset/slimfaas"])?;
        fixture.wait_ready("slimfaas", 2)
    })
    .with_context(|| fixture.gateway_logs())
}

#[test]
fn a_gateway_without_the_api_server_leaves_the_services_unless_it_is_the_last() -> Result<()> {
    let Some(cgroup) = cluster_cgroup("stale") else {
        return Ok(());
    };
    let Some(fixture) = Fixture::empty("stale", ClusterAccess::Shared)? else {
        return Ok(());
    };
    let fixture = fixture.with_chart(2, TWO_GATEWAYS)?;
    let service = deploy_function(&fixture)?;
    let pods = [gateway(&fixture, 0)?, gateway(&fixture, 1)?];

    // The first gateway is the leader, so the other has to take over before it can remove it.
    filter(&pods[0], &cgroup, CUT_OFF)?;
    wait_for_conditions(&fixture, pods[0].address, &Value::Null)?;
    let reason = http1::get(pods[0].at(GATEWAY_PORT), "/ready")?.text();
    ensure!(reason.contains("waiting for the API server"), "{reason}");

    // kube-proxy can lag behind the EndpointSlices. The stale gateway cannot find a new pod, so calls
    // fail until kube-proxy has removed that gateway.
    fixture.kubectl(&["delete", "pods", "--selector=app=app"])?;
    wait("kube-proxy has removed the gateway", TIMEOUT, || {
        call_each_gateway(&fixture, service).map(Some)
    })
    .with_context(|| fixture.gateway_logs())?;

    // That wait tolerated failures, but the other gateway must find a new pod without any.
    fixture.kubectl(&["delete", "pods", "--selector=app=app"])?;
    call_each_gateway(&fixture, service).with_context(|| fixture.gateway_logs())?;

    filter(&pods[1], &cgroup, CUT_OFF)?;
    wait_for_probe(&pods[0], 200)?;
    wait_for_probe(&pods[1], 200)?;

    filter(&pods[0], &cgroup, RECONNECT)?;
    wait_for_probe(&pods[1], 503)?;
    filter(&pods[1], &cgroup, RECONNECT)?;
    wait_for_probe(&pods[1], 200)
}

#[test]
fn a_gateway_without_the_api_server_leaves_queued_calls_to_its_peers() -> Result<()> {
    let Some(cgroup) = cluster_cgroup("stale-queue") else {
        return Ok(());
    };
    let Some(fixture) = Fixture::empty("stale-queue", ClusterAccess::Shared)? else {
        return Ok(());
    };
    let fixture = fixture.with_chart(3, "ignoreAgent=true")?;
    let function = Workload {
        name: "app",
        replicas: 1,
        annotations: &[
            super::functions::FUNCTION,
            ("SlimFaas/ReplicasMin", "1"),
            ("SlimFaas/ResultTtlSeconds", "600"),
        ],
        ..Workload::default()
    };
    fixture.apply(&function.yaml())?;
    fixture.wait_known("app")?;

    // The first gateway has bootstrapped the store, so it is likely to lead it.
    let stale = gateway(&fixture, 0)?;
    filter(&stale, &cgroup, CUT_OFF)?;
    wait_for_probe(&stale, 503)?;
    fixture.kubectl(&["delete", "pods", "--selector=app=app"])?;

    // The stale gateway would send its third of the calls to the deleted pod, or hold them.
    let peer = gateway(&fixture, 1)?.at(GATEWAY_PORT);
    for _ in 0..9 {
        let accepted = http1::get(peer, "/async-function/app/hello/you")?;
        let location = accepted.header("location").context("the call is kept")?;
        wait("the call has succeeded", TIMEOUT, || {
            let result = http1::get(peer, format!("{location}/result"))?;
            Ok((result.status == 200).then_some(()))
        })?;
    }

    filter(&stale, &cgroup, RECONNECT)?;
    wait_for_probe(&stale, 200)
}

/// Applies nftables `rules` in the network namespace of `pod`.
fn filter(pod: &PodInfo, cgroup: &Path, rules: &str) -> Result<()> {
    let (_, network) = pod.container(cgroup)?;
    let mut nft = Command::new("nsenter");
    nft.arg(format!("--net={}", network.display()));

    let output = nft.args(["nft", rules]).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

fn wait_for_probe(gateway: &PodInfo, status: u16) -> Result<()> {
    wait(&format!("/ready gives {status}"), TIMEOUT, || {
        let answer = http1::get(gateway.at(GATEWAY_PORT), "/ready")?;
        Ok((answer.status == status).then_some(()))
    })
}

/// Installs three gateways whose function `app` is answered by this process.
fn with_scripted_function(fixture: Fixture, more_values: &str) -> Result<(Fixture, Backend)> {
    let function = Backend::start_at(address_for_pods(&fixture)?, |request| {
        respond(request.target())
    })?;
    let workload = Workload {
        name: "app",
        replicas: 1,
        annotations: &[
            super::functions::FUNCTION,
            ("SlimFaas/ReplicasMin", "1"),
            ("SlimFaas/NoWake", "Path:/health"),
        ],
        ..Workload::default()
    };
    fixture.apply(&workload.yaml())?;

    let fixture = fixture.with_chart(3, &(values_for(&function) + more_values))?;
    fixture.wait_known("app")?;
    Ok((fixture, function))
}

fn values_for(function: &Backend) -> String {
    format!(
        "ignoreAgent=true,extraEnv[0].name=SlimFaas__BaseFunctionUrl,extraEnv[0].value=http://{}",
        function.address
    )
}

/// Responses without an end stay open until their client leaves.
fn respond(target: &str) -> Reply {
    match target {
        "/socket" => keep("HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n"),
        "/events" => keep("HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n:\n\n"),
        "/endless" => keep("HTTP/1.1 200 OK\r\ncontent-length: 1000\r\n\r\nx"),
        _ => ok("done"),
    }
}

fn open_stream(address: SocketAddr, path: &str, headers: &str, status: u16) -> Result<Connection> {
    let mut connection = Connection::open_within(address, TIMEOUT)?;
    connection.send(format!(
        "GET /function/app{path} HTTP/1.1\r\nHost: h\r\n{headers}\r\n"
    ))?;

    let head = connection.head()?;
    ensure!(status_of(&head)? == status, "{head}");
    Ok(connection)
}

/// Returns a gateway's pod, also if it is terminating.
fn gateway(fixture: &Fixture, ordinal: u32) -> Result<PodInfo> {
    let mut pod = fixture.get("pod", &format!("slimfaas-{ordinal}"))?;
    pod["metadata"]["deletionTimestamp"] = Value::Null;
    PodInfo::of(&pod).context("the gateway has not started")
}

/// Deletes a gateway, and returns the time until its pod is gone.
fn time_to_stop(fixture: &Fixture, ordinal: u32) -> Result<Duration> {
    let uid = gateway(fixture, ordinal)?.uid;
    fixture.kubectl(&[
        "delete",
        "pod",
        &format!("slimfaas-{ordinal}"),
        "--wait=false",
    ])?;

    let began = Instant::now();
    wait("the gateway is gone", TIMEOUT, || {
        let pods = fixture.list("pods", GATEWAYS)?;
        let is_gone = pods.iter().all(|pod| pod["metadata"]["uid"] != uid);
        Ok(is_gone.then(|| began.elapsed()))
    })
}

/// Runs `action`, and meanwhile `repeated` five times a second. Fails if either does.
fn while_repeating<T>(
    repeated: impl Fn() -> Result<()> + Sync,
    action: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let is_over = AtomicBool::new(false);
    let began = Instant::now();

    thread::scope(|scope| {
        let repeating = scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                repeated()
                    .with_context(|| format!("a call failed after {:.1?}", began.elapsed()))?;
                thread::sleep(Duration::from_millis(200));
            }
            anyhow::Ok(())
        });

        let result = action();
        is_over.store(true, Ordering::Relaxed);
        repeating.join().expect("the thread returns its errors")?;
        result
    })
}

/// Deploys a function whose Service always leads to the gateways, and returns the Service's address.
fn deploy_function(fixture: &Fixture) -> Result<SocketAddr> {
    let function = Workload {
        name: "app",
        replicas: 1,
        ..Workload::default()
    };
    fixture.apply(&format!("{}{SERVICE}", function.yaml()))?;

    let service = fixture.service_address("app", 80)?;
    wait("the Service works through each gateway", TIMEOUT, || {
        (0..10).try_for_each(|_| call(service)).map(Some)
    })?;
    Ok(service)
}

/// Waits until our slice gives a gateway these conditions. `Null` means that it does not list it.
fn wait_for_conditions(fixture: &Fixture, gateway: IpAddr, expected: &Value) -> Result<()> {
    wait(&format!("{gateway} is {expected}"), TIMEOUT, || {
        let slices = fixture.list(
            "endpointslices",
            "endpointslice.kubernetes.io/managed-by=slimfaas",
        )?;
        let endpoints = slices.first().context("there is no slice")?["endpoints"].as_array();

        let mut endpoints = endpoints.into_iter().flatten();
        let endpoint = endpoints.find(|endpoint| endpoint["addresses"][0] == gateway.to_string());
        let conditions = endpoint.map_or(&Value::Null, |endpoint| &endpoint["conditions"]);
        ensure!(conditions == expected, "{conditions}");
        Ok(Some(()))
    })
}

/// Calls both Services so often that each misses one of two gateways only with a chance of 2^-16.
fn call_each_gateway(fixture: &Fixture, service: SocketAddr) -> Result<()> {
    for _ in 0..16 {
        call_both_services(fixture, service)?;
    }
    Ok(())
}

/// Calls the function through its own Service, and then through that of the gateways.
fn call_both_services(fixture: &Fixture, service: SocketAddr) -> Result<()> {
    call(service)?;

    let answer = fixture.call("/function/app/hello/you")?;
    ensure!(answer.status == 200, "{}", answer.head);
    Ok(())
}

fn call(service: SocketAddr) -> Result<()> {
    let answer = http1::get(service, "/hello/you")?;
    ensure!(answer.status == 200, "{} {}", answer.status, answer.text());
    Ok(())
}
