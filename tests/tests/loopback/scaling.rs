//! Scaling from zero and back under load loses no call.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::scope;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Value, json};
use slimfaas_tests::process::Signal;
use slimfaas_tests::wait::eventually;

use super::backend::Backend;
use super::client::{self, Answer};
use super::gateway::{Gateway, loopback};

const LIMIT: Duration = Duration::from_secs(60);
const CALLS: usize = 50;

/// One example function; `annotations` are lines of YAML.
fn example(annotations: &[&str]) -> Result<Gateway> {
    let lines: String = annotations
        .iter()
        .map(|line| format!("      {line}\n"))
        .collect();
    Gateway::local(&format!(
        "  fun:\n    command: [\"${{SLIMFAAS_EXE}}\", example-function]\n    environment: {{ FUNCTION_NAME: fun }}\n    \
         annotations:\n      SlimFaas/Function: \"true\"\n{lines}"
    ))
}

/// Makes `count` concurrent calls, each on its own connection.
fn call_at_once(gateway: &Gateway, count: usize, target: &str) -> Vec<Result<Answer>> {
    scope(|scope| {
        let calls: Vec<_> = (0..count)
            .map(|_| scope.spawn(|| gateway.get(target)))
            .collect();
        calls
            .into_iter()
            .map(|call| {
                call.join()
                    .unwrap_or_else(|_panic| Err(anyhow!("a call panicked")))
            })
            .collect()
    })
}

fn scalings(gateway: &Gateway, direction: &str) -> Result<u64> {
    gateway.metric(
        "slimfaas_scale_decisions_total",
        &[&format!("direction=\"{direction}\"")],
    )
}

#[test]
fn fifty_first_calls_start_one_process() -> Result<()> {
    let gateway = example(&["SlimFaas/TimeoutSecondBeforeSetReplicasMin: \"60\""])?;
    for answer in call_at_once(&gateway, CALLS, "/function/fun/hello/all") {
        let answer = answer?;
        assert_eq!(
            (answer.status, answer.text().as_str()),
            (200, "Hello all from fun-0\n")
        );
    }
    gateway.wait_for_metric("slimfaas_scale_decisions_total", &["direction=\"up\""], 1)?;
    assert_eq!(scalings(&gateway, "down")?, 0);
    assert_eq!(
        gateway.log().matches("started pod=").count(),
        1,
        "{}",
        gateway.log()
    );
    gateway.wait_for_metric(
        "slimfaas_function_requests_total",
        &["code=\"2xx\""],
        CALLS as u64,
    )?;
    Ok(())
}

#[test]
fn calls_longer_than_the_inactivity_timeout_finish() -> Result<()> {
    let gateway = example(&[
        "SlimFaas/TimeoutSecondBeforeSetReplicasMin: \"1\"",
        "SlimFaas/ReplicasAtStart: \"2\"",
    ])?;
    let longest = gateway.keep_awake("fun")?;
    for answer in call_at_once(&gateway, CALLS, "/function/fun/slow?ms=3000") {
        let answer = answer?;
        assert_eq!(
            (answer.status, answer.text().as_str()),
            (200, "waited 3000 ms\n")
        );
    }
    assert_eq!(
        scalings(&gateway, "down")?,
        0,
        "scaled down with calls in flight"
    );
    drop(longest);
    eventually("back at zero", LIMIT, || {
        Ok((scalings(&gateway, "down")? == 1).then_some(()))
    })
}

#[test]
fn calls_at_the_moment_of_scaling_down_are_answered() -> Result<()> {
    let gateway = example(&["SlimFaas/TimeoutSecondBeforeSetReplicasMin: \"1\""])?;
    // The gaps sweep across the idle timeout, and keep growing if a busy machine delays the scaler.
    for step in 0..100 {
        let answer = gateway.get("/function/fun/hello/there")?;
        let text = answer.text();
        // The next replica may start while the last one still ends, and then has another name.
        let greets = text.starts_with("Hello there from fun-");
        assert!(
            answer.status == 200 && greets,
            "{} {text}: {}",
            answer.status,
            gateway.log()
        );
        if step >= 14 && scalings(&gateway, "down")? >= 3 {
            break;
        }
        std::thread::sleep(Duration::from_millis(980 + step * 5));
    }
    let downs = scalings(&gateway, "down")?;
    assert!(downs >= 3, "the function went down only {downs} times");
    Ok(())
}

#[test]
fn a_burst_at_the_moment_of_scaling_down_is_answered() -> Result<()> {
    let gateway = example(&["SlimFaas/TimeoutSecondBeforeSetReplicasMin: \"1\""])?;
    for round in 0..8_u64 {
        for answer in call_at_once(&gateway, 8, "/function/fun/slow?ms=20") {
            let answer = answer?;
            assert_eq!(
                (answer.status, answer.text().as_str()),
                (200, "waited 20 ms\n"),
                "{}",
                gateway.log()
            );
        }
        std::thread::sleep(Duration::from_millis(985 + round * 5));
    }
    Ok(())
}

#[test]
fn running_calls_finish_when_the_gateway_ends() -> Result<()> {
    let mut gateway = example(&["SlimFaas/TimeoutSecondBeforeSetReplicasMin: \"60\""])?;
    assert_eq!(gateway.get("/function/fun/hello/first")?.status, 200);
    let address = gateway.address;
    let (backend, latch) = Backend::blocked()?;
    let answers: Result<Vec<Answer>> = scope(|scope| {
        let call = || {
            client::get(
                address,
                format!("/function/fun/call?url=http://{}/", backend.address),
            )
        };
        let calls: Vec<_> = (0..CALLS).map(|_| scope.spawn(call)).collect();
        backend.wait_for_requests(CALLS)?;
        gateway.signal(Signal::TERM)?;
        gateway.wait_until_draining()?;
        latch.open();
        assert_eq!(gateway.wait()?.code(), Some(0), "{}", gateway.log());
        calls
            .into_iter()
            .map(|call| {
                call.join()
                    .unwrap_or_else(|_panic| Err(anyhow!("a call panicked")))
            })
            .collect()
    });
    for answer in answers? {
        assert_eq!((answer.status, answer.text().as_str()), (200, "done"));
    }
    assert!(
        std::net::TcpStream::connect(address).is_err(),
        "something still listens"
    );
    Ok(())
}

#[test]
fn a_replica_that_dies_takes_no_other_calls_with_it() -> Result<()> {
    let gateway = example(&[
        "SlimFaas/TimeoutSecondBeforeSetReplicasMin: \"60\"",
        "SlimFaas/ReplicasAtStart: \"2\"",
    ])?;
    let names = || -> Result<Option<()>> {
        let ready = gateway.metric("slimfaas_autoscaler_ready_replicas", &[])?;
        Ok((ready == 2).then_some(()))
    };
    assert_eq!(gateway.get("/function/fun/hello/first")?.status, 200);
    eventually("two replicas", LIMIT, names)?;
    assert_eq!(gateway.get("/function/fun/crash")?.status, 503);
    eventually("the end known", LIMIT, || {
        let ready = gateway.metric("slimfaas_autoscaler_ready_replicas", &[])?;
        let is_started_again = gateway.log().matches("started pod=").count() == 3;
        Ok((ready == 1 || is_started_again).then_some(()))
    })?;
    for _ in 0..50 {
        assert_eq!(gateway.get("/function/fun/hello/again")?.status, 200);
    }
    Ok(())
}

#[test]
fn an_idle_gateway_does_not_spin() -> Result<()> {
    let gateway = example(&["SlimFaas/TimeoutSecondBeforeSetReplicasMin: \"3600\""])?;
    gateway.wait_for_metric("slimfaas_function_requests_in_flight", &[], 0)?;
    // Startup and contention only add CPU time, so one quiet second shows that the gateway does not
    // spin. Its timers fire about 40 times a second in any build. A loop that never sleeps shows in
    // the CPU time instead.
    eventually(
        "a second with less than 60 timeslices and 20 ms of CPU time",
        LIMIT,
        || {
            let (timeslices, cpu) = (gateway.timeslices()?, gateway.cpu_time()?);
            std::thread::sleep(Duration::from_secs(1));
            // The sums fall when a thread exits.
            let used = gateway
                .timeslices()?
                .checked_sub(timeslices)
                .zip(gateway.cpu_time()?.checked_sub(cpu));
            Ok(used
                .filter(|(timeslices, cpu)| *timeslices < 60 && *cpu < Duration::from_millis(20))
                .map(drop))
        },
    )
}

/// Covers slot counting, the scaling rule and the local cluster together. `tests/sim` covers
/// scaling down.
#[test]
fn calls_over_the_concurrency_target_get_more_replicas() -> Result<()> {
    let gateway = example(&[
        "SlimFaas/Scale: '{\"ReplicaMax\": 3}'",
        "SlimFaas/NumberParallelRequestPerPod: \"1\"",
    ])?;
    let stop = AtomicBool::new(false);
    let call = || -> Result<()> {
        while !stop.load(Ordering::Relaxed) {
            let answer = gateway.get("/function/fun/slow?ms=200")?;
            ensure!(answer.status == 200, "{} {}", answer.status, answer.text());
        }
        Ok(())
    };
    let served = scope(|scope| -> Result<()> {
        // Four times the target of one replica.
        let callers = [0; 4].map(|_| scope.spawn(call));
        let grown = gateway.wait_for_metric("slimfaas_autoscaler_ready_replicas", &[], 3);
        stop.store(true, Ordering::Relaxed);
        for caller in callers {
            caller
                .join()
                .map_err(|_panic| anyhow!("a caller panicked"))??;
        }
        grown
    });
    served.with_context(|| gateway.log())?;
    gateway.wait_for_metric("slimfaas_function_wanted_replicas", &[], 3)?;
    let status: Value = serde_json::from_str(&gateway.get("/status-function/fun")?.text())?;
    assert_eq!(status["WantedReplicas"], 3);
    gateway.wait_for_log("reason=demand")?;
    Ok(())
}

/// The leader scrapes the pods' metrics, evaluates the trigger, and scales up and down.
#[test]
fn triggers_follow_the_metrics_of_pods() -> Result<()> {
    let scale = json!({
        "ReplicaMax": 3, "ScrapeIntervalMilliseconds": 1000,
        "Triggers": [{ "MetricName": "load", "Query": "max(example_load)", "Threshold": 10 }],
        "Behavior": { "ScaleDown": { "StabilizationWindowSeconds": 0 } },
    });
    let gateway = example(&[
        &format!("SlimFaas/Scale: '{scale}'"),
        "prometheus.io/scrape: \"true\"",
    ])?;
    let load = |value: u32| -> Result<()> {
        let answer = gateway.get(format!("/function/fun/load?value={value}"))?;
        ensure!(answer.status == 200, "{} {}", answer.status, answer.text());
        Ok(())
    };
    let replicas = |expected: u64| {
        gateway
            .wait_for_metric("slimfaas_autoscaler_ready_replicas", &[], expected)
            .with_context(|| gateway.log())
    };
    load(25)?;
    replicas(3)?;
    gateway.wait_for_metric("slimfaas_scaler_trigger_value", &["metric=\"load\""], 25)?;
    // Each call reaches one of the replicas, and the largest load counts.
    eventually("one replica", LIMIT, || {
        load(5)?;
        Ok((gateway.metric("slimfaas_autoscaler_ready_replicas", &[])? == 1).then_some(()))
    })
    .with_context(|| gateway.log())
}

/// Three gateways, and a function with `ReplicasMin` 1 that serves one call per replica.
fn worker_on_three_nodes(scale: &Value) -> Result<Gateway> {
    let manifest = json!({
        "schemaVersion": 1, "name": "three", "cluster": {"nodes": 3},
        "functions": {"fun": {
            "command": ["${SLIMFAAS_EXE}", "example-function"],
            "annotations": {
                "SlimFaas/Function": "true",
                "SlimFaas/ReplicasMin": "1",
                "SlimFaas/NumberParallelRequestPerPod": "1",
                "SlimFaas/Scale": scale.to_string(),
                "SlimFaas/Configuration": json!({"DefaultAsync": {"HttpTimeout": 600}}).to_string(),
            },
        }},
    });
    let Value::Object(fields) = manifest else {
        unreachable!("the manifest is an object");
    };
    // JSON values are YAML values.
    let lines = fields
        .iter()
        .map(|(key, value)| format!("{key}: {value}\n"));
    let gateway = Gateway::local_manifest(&lines.collect::<String>(), &[])?;

    super::nodes::wait_voters(&gateway, 3)?;
    gateway.wait_for_metric("slimfaas_autoscaler_ready_replicas", &[], 1)?;
    Ok(gateway)
}

/// Queues `count` calls that run until `backend` answers.
fn enqueue_blocked(gateway: &Gateway, backend: &Backend, count: usize) -> Result<()> {
    let target = format!("/async-function/fun/call?url=http://{}/", backend.address);
    for _ in 0..count {
        let answer = gateway.get(&target)?;
        ensure!(answer.status == 202, "{} {}", answer.status, answer.text());
    }
    Ok(())
}

#[test]
fn calls_to_a_follower_add_replicas() -> Result<()> {
    let gateway = worker_on_three_nodes(&json!({"ReplicaMax": 4}))?;
    let follower = loopback(gateway.address.port() + 2);
    let (backend, latch) = Backend::blocked()?;
    let target = format!("/function/fun/call?url=http://{}/", backend.address);

    let grown = scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| client::get(follower, &target));
        }
        let grown = gateway.wait_for_metric("slimfaas_autoscaler_ready_replicas", &[], 4);
        latch.open();
        grown
    });
    grown.with_context(|| gateway.log())
}

#[test]
fn every_replica_works_beyond_the_default_concurrency_limit() -> Result<()> {
    let gateway = worker_on_three_nodes(&json!({"ReplicaMax": 12}))?;
    let (backend, latch) = Backend::blocked()?;

    enqueue_blocked(&gateway, &backend, 20)?;

    backend
        .wait_for_requests(12)
        .with_context(|| gateway.log())?;
    latch.open();
    gateway.wait_for_metric("slimfaas_async_succeeded_total", &[], 20)
}

#[test]
fn a_scale_down_stops_the_idle_replicas() -> Result<()> {
    let at_once = json!({
        "StabilizationWindowSeconds": 0,
        "Policies": [{"Type": "Pods", "Value": 4, "PeriodSeconds": 1}],
    });
    let query = "sum(slimfaas_function_queue_ready_items) \
                 + sum(slimfaas_function_queue_in_flight_items)";
    let gateway = worker_on_three_nodes(&json!({
        "ReplicaMax": 3, "ScrapeIntervalMilliseconds": 1000,
        "Triggers": [{"MetricName": "unfinished", "Query": query, "Threshold": 1}],
        "Behavior": {"ScaleUp": at_once, "ScaleDown": at_once},
    }))?;

    // The long call runs on the newest replica.
    let (short, end_short) = Backend::blocked()?;
    enqueue_blocked(&gateway, &short, 2)?;
    short.wait_for_requests(2).with_context(|| gateway.log())?;
    let (long, end_long) = Backend::blocked()?;
    enqueue_blocked(&gateway, &long, 1)?;
    long.wait_for_requests(1)?;

    end_short.open();
    eventually("two replicas have stopped", LIMIT, || {
        Ok((gateway.log().matches("process stopped").count() == 2).then_some(()))
    })
    .with_context(|| gateway.log())?;

    end_long.open();
    gateway.wait_for_metric("slimfaas_async_succeeded_total", &[], 3)?;
    assert_eq!(
        gateway.metric("slimfaas_async_failed_attempts_total", &[])?,
        0
    );
    Ok(())
}
