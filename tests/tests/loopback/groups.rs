//! Groups in local mode: one start, one clock, and the commands that show and control them.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::{eventually, wait_until};

use super::client::{self, Connection};
use super::commands::{run, wait_for};
use super::gateway::Gateway;

const LIMIT: Duration = Duration::from_secs(60);

const GROUP: &str = "SlimFaas/Group: shop,";

/// Returns the manifest of an example function that first runs the shell command `before`.
fn function(name: &str, before: &str, annotations: &str) -> String {
    format!(
        r#"  {name}:
    command: [sh, -c, '{before}; exec "$0" example-function', "${{SLIMFAAS_EXE}}"]
    annotations: {{ {annotations} SlimFaas/Function: "true" }}
"#
    )
}

fn member(name: &str, annotations: &str) -> String {
    function(name, "true", &format!("{GROUP} {annotations}"))
}

fn timeout(secs: u32) -> String {
    format!(r#"SlimFaas/TimeoutSecondBeforeSetReplicasMin: "{secs}","#)
}

fn start(functions: &[String]) -> Result<Gateway> {
    let gateway = Gateway::local(&functions.concat())?;
    gateway.wait_until_ready()?;
    wait_for(&gateway, "why group/shop --verbose", "Members")?;
    Ok(gateway)
}

fn get_json(gateway: &Gateway, path: &str) -> Result<Value> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    let answer = client::request(gateway.address, &request)?;
    serde_json::from_str(&answer.text()).with_context(|| path.to_owned())
}

fn status(gateway: &Gateway, name: &str) -> Result<Value> {
    get_json(gateway, &format!("/status-function/{name}"))
}

fn wait_for_group(gateway: &Gateway, field: &str, expected: &Value) -> Result<()> {
    let group = || get_json(gateway, "/status-group/shop");
    wait_until(&format!("{field} is {expected}"), LIMIT, || {
        Ok(group()?[field] == *expected)
    })
    .with_context(|| format!("{:?}\n{}", group(), gateway.log()))
}

fn wait_for_replicas(gateway: &Gateway, name: &str, replicas: u32) -> Result<()> {
    wait_until(&format!("{name} has {replicas} replicas"), LIMIT, || {
        let status = status(gateway, name)?;
        Ok(status["NumberRequested"] == replicas && status["NumberReady"] == replicas)
    })
    .with_context(|| gateway.log())
}

fn send_call(gateway: &Gateway, name: &str) -> Result<Connection> {
    let mut connection = Connection::open_within(gateway.address, LIMIT)?;
    connection.send(format!(
        "GET /function/{name}/hello/you HTTP/1.1\r\nHost: h\r\n\r\n"
    ))?;
    Ok(connection)
}

fn call(gateway: &Gateway, name: &str) -> Result<u16> {
    Ok(send_call(gateway, name)?.answer()?.status)
}

fn ensure_fails(gateway: &Gateway, arguments: &str, expected: &str) -> Result<()> {
    let result = run(gateway, arguments);
    ensure!(
        result
            .as_ref()
            .is_err_and(|error| error.to_string().contains(expected)),
        "{arguments}: {result:?}"
    );
    Ok(())
}

#[test]
fn a_call_starts_all_members_and_waits_for_the_slowest() -> Result<()> {
    let dir = Scratch::new("group-start")?;
    let gate = dir.path().join("gate");
    let until_opened = format!("until [ -e {} ]; do sleep 0.1; done", gate.display());
    let gateway = start(&[
        member("web", ""),
        function("ledger", &until_opened, GROUP),
        function("other", "true", ""),
    ])?;

    let mut waiting = send_call(&gateway, "web")?;
    wait_for_group(&gateway, "Awaited", &json!(["ledger"]))?;
    wait_for(&gateway, "status", "Waits for ledger.")?;

    // `web` is ready, but neither a browser nor the first call gets through.
    let navigation = "GET /function/web/ HTTP/1.1\r\nHost: h\r\nAccept: text/html\r\n\
                      Upgrade-Insecure-Requests: 1\r\n\r\n";
    let page = client::request(gateway.address, navigation)?.text();
    ensure!(page.contains("1 component is still starting."), "{page}");
    ensure!(!page.contains("ledger") && !page.contains("shop"), "{page}");
    gateway.wait_for_metric("slimfaas_function_requests_waiting", &[], 1)?;

    std::fs::write(gate, "")?;
    ensure!(waiting.answer()?.status == 200);
    ensure!(status(&gateway, "ledger")?["NumberReady"] == 1);
    ensure!(status(&gateway, "other")?["NumberRequested"] == 0);
    Ok(())
}

#[test]
fn browsers_get_the_waiting_page_of_the_installation() -> Result<()> {
    let template = "<h1 class={{state}}>Acme: {{title}}</h1><progress {{progress}}>";
    let gateway = Gateway::local_with(
        &function("web", "exec sleep 600", GROUP),
        &[("SlimFaas__WaitingPageTemplate", template)],
    )?;
    gateway.wait_until_ready()?;

    let navigation = "GET /function/web/ HTTP/1.1\r\nHost: h\r\nAccept: text/html\r\n\
                      Upgrade-Insecure-Requests: 1\r\n\r\n";
    let page = client::request(gateway.address, navigation)?.text();

    let expected = "<h1 class=starting>Acme: Starting the application</h1><progress >";
    ensure!(page.starts_with(expected), "{page}");
    ensure!(page.contains("location.reload()"), "{page}");
    Ok(())
}

#[test]
fn why_names_the_path_of_a_poll_or_a_stream() -> Result<()> {
    let gateway = start(&[member("web", "")])?;

    ensure!(gateway.get("/function/web/hello/you?key=secret")?.status == 200);
    wait_for(&gateway, "why", ": GET /hello/you to web")?;
    let why = run(&gateway, "why web")?;
    ensure!(why.lines().count() <= 6 && !why.contains("secret"), "{why}");

    let mut stream = Connection::open_within(gateway.address, LIMIT)?;
    stream.send("GET /function/web/stream?chunks=900&delay_ms=1000 HTTP/1.1\r\nHost: h\r\n\r\n")?;
    ensure!(call(&gateway, "web")? == 200);
    wait_for(
        &gateway,
        "why group/shop",
        "web is busy: 1 request in flight",
    )?;
    wait_for(&gateway, "why group/shop", "GET /stream")?;

    drop(stream);
    wait_for(&gateway, "why web", ": GET /stream to web")
}

/// Polls `path` of a group with a short timeout, until the report has advice.
fn poll_for_advice(path: &str) -> Result<String> {
    let gateway = start(&[member("web", &timeout(3))])?;
    let request = format!("GET /function/web{path} HTTP/1.1\r\nHost: h\r\n\r\n");
    wait_for_advice(&gateway, &request)
}

/// Repeats `request` until the report has advice, and returns that.
fn wait_for_advice(gateway: &Gateway, request: &str) -> Result<String> {
    eventually("the report has advice", LIMIT, || {
        ensure!(client::request(gateway.address, request)?.status == 200);
        let report: Value = serde_json::from_str(&run(gateway, "report -ojson")?)?;
        let remedy = &report["Groups"][0]["KeptAwakeBy"][0]["Remedy"];
        Ok(remedy.as_str().map(str::to_owned))
    })
}

#[test]
fn the_advice_for_a_health_check_lets_the_group_sleep_and_other_paths_wake_it() -> Result<()> {
    let advice = poll_for_advice("/health")?;
    let entry = advice.split(' ').find(|word| word.starts_with("Path:"));
    let no_wake = format!("SlimFaas/NoWake: '{}',", entry.context(advice.clone())?);

    let gateway = start(&[member("web", &(timeout(3) + &no_wake))])?;
    ensure!(call(&gateway, "web")? == 200);
    wait_until("the monitor gets the announced answer", LIMIT, || {
        Ok(gateway.get("/function/web/health")?.text() == "asleep\n")
    })?;
    let answer = send_call(&gateway, "web")?.answer()?.text();
    ensure!(answer.starts_with("Hello you"), "{answer}");
    Ok(())
}

#[test]
fn the_advice_for_a_monitor_of_a_page_lets_the_group_sleep_and_visitors_wake_it() -> Result<()> {
    const POLL: &str =
        "GET /function/web/hello/you HTTP/1.1\r\nHost: h\r\nUser-Agent: Uptime-Kuma/1.23\r\n\r\n";

    let polled = start(&[member("web", &timeout(3))])?;
    let advice = wait_for_advice(&polled, POLL)?;
    let entry = advice
        .split(' ')
        .find(|word| word.starts_with("UserAgent:"));
    let no_wake = format!("SlimFaas/NoWake: '{}',", entry.context(advice.clone())?);

    let gateway = start(&[member("web", &(timeout(3) + &no_wake))])?;
    ensure!(call(&gateway, "web")? == 200);
    wait_until("the monitor gets the announced answer", LIMIT, || {
        Ok(client::request(gateway.address, POLL)?.status == 503)
    })?;
    let answer = send_call(&gateway, "web")?.answer()?.text();
    ensure!(answer.starts_with("Hello you"), "{answer}");
    Ok(())
}

#[test]
fn why_advises_on_a_health_check_of_a_function_without_a_group() -> Result<()> {
    let gateway = start(&[member("web", ""), function("api", "true", &timeout(3))])?;

    wait_until("why has advice", LIMIT, || {
        ensure!(gateway.get("/function/api/health")?.status == 200);
        Ok(run(&gateway, "why api")?.contains("Path:/health"))
    })
}

/// With an entry in `SlimFaas/NoWake`, each caller of the API would get `200 asleep`.
#[test]
fn the_advice_for_a_polled_api_is_on_click() -> Result<()> {
    let advice = poll_for_advice("/hello/orders")?;
    ensure!(
        advice.contains("OnClick") && !advice.contains("NoWake"),
        "{advice}"
    );
    Ok(())
}

#[test]
fn why_promises_no_wake_that_a_request_would_not_get() -> Result<()> {
    let gateway = start(&[
        member("web", "SlimFaas/NoWake: 'Path:/health',"),
        function("crash", "exit 3", &timeout(2)),
    ])?;
    wait_for(&gateway, "status", "that SlimFaas/NoWake does not list")?;

    ensure!(call(&gateway, "crash")? == 503);
    wait_for(&gateway, "status", "Its last start failed")?;
    wait_for(&gateway, "status", "The cause was: its process ended")
}

#[test]
fn a_sleeping_group_points_to_the_cause_of_its_failed_start() -> Result<()> {
    let annotations = format!("{GROUP} {}", timeout(8));
    let gateway = start(&[function("crash", "exit 3", &annotations)])?;
    ensure!(call(&gateway, "crash")? == 503);

    wait_for(&gateway, "status", "`slimfaas why group/shop --verbose`")?;
    wait_for(&gateway, "why group/shop -v -ojson", "exit code 3")?;
    wait_for(&gateway, "report", "crash: its last start has failed")
}

#[test]
fn the_report_knows_of_the_first_call_at_once() -> Result<()> {
    let gateway = start(&[member("web", "")])?;
    ensure!(call(&gateway, "web")? == 200);

    let report = run(&gateway, "report")?;
    ensure!(!report.contains("Nobody has called"), "{report}");
    Ok(())
}

#[test]
fn why_names_a_wake_by_hand() -> Result<()> {
    let gateway = start(&[member("web", "")])?;
    run(&gateway, "wake shop")?;
    wait_for(&gateway, "why shop", "web got a wake-up")
}

#[test]
fn why_names_the_path_of_a_waking_request_as_no_wake_needs_it() -> Result<()> {
    let gateway = start(&[member("web", "")])?;

    gateway.get("/function/web/health")?;

    wait_for(&gateway, "why shop --verbose", "web: GET /health")
}

#[test]
fn commands_say_what_they_do_not_cover() -> Result<()> {
    let gateway = start(&[member("web", ""), function("single", "true", "")])?;

    wait_for(&gateway, "report", "Not covered: 1 function")?;
    ensure_fails(&gateway, "logs shop", "one of its members that runs: web")
}

#[test]
fn why_says_that_a_scraper_keeps_a_single_function_awake() -> Result<()> {
    let gateway = start(&[member("web", ""), function("single", "true", &timeout(2))])?;

    eventually("the advice", LIMIT, || {
        gateway.get("/function/single/metrics")?;
        let why = run(&gateway, "why single -ojson")?;
        Ok(why.contains("add Path:/metrics to").then_some(()))
    })
}

#[test]
fn a_broken_member_does_not_block_the_others() -> Result<()> {
    let gateway = start(&[member("web", ""), function("mailer", "exit 3", GROUP)])?;

    ensure!(call(&gateway, "web")? == 200, "{}", gateway.log());

    wait_for(&gateway, "status", "Failing: mailer.")?;
    ensure_fails(&gateway, "wake shop", "mailer: ")
}

#[test]
fn wake_waits_for_a_slow_member_until_the_command_times_out() -> Result<()> {
    // A start counts as slow once its callers time out.
    let configuration = json!({"DefaultSync": {"HttpTimeout": 2}});
    let annotations = format!("{GROUP} SlimFaas/Configuration: '{configuration}',");
    let ledger = function("ledger", "exec sleep 600", &annotations)
        + "    health: { startupTimeoutSeconds: 600 }\n";
    let gateway = start(&[member("web", ""), ledger])?;
    run(&gateway, "wake shop --no-wait")?;

    wait_for(&gateway, "status", "Slow to start: ledger.")?;
    let group = get_json(&gateway, "/status-group/shop")?;
    ensure!(group["State"] == "Attention", "{group}");

    // These fields keep `wake` waiting after a minute too, when the group counts as awake.
    let ledger = &group["Members"][0];
    ensure!(ledger["Failing"] == false, "{group}");
    ensure!(ledger["NumberRequested"] == 1, "{group}");
    ensure!(ledger["NumberReady"] == 0, "{group}");

    ensure_fails(&gateway, "wake shop --timeout 1", "timed out waiting")
}

#[test]
fn callers_wait_through_the_crashes_of_a_member_that_has_been_ready() -> Result<()> {
    let dir = Scratch::new("group-crashes")?;
    let outage = dir.path().join("outage");
    let crash = format!("[ ! -e {} ] || exit 3", outage.display());
    let annotations = format!(r#"{GROUP} SlimFaas/NoWake: "Path:/health","#);
    let slow_start = format!("while [ -e {} ]; do sleep 0.1; done", outage.display());
    let gateway = start(&[
        function("web", &crash, &annotations),
        function("database", &slow_start, GROUP),
    ])?;
    ensure!(call(&gateway, "web")? == 200);
    run(&gateway, "sleep shop --timeout 60")?;

    std::fs::write(&outage, "")?;
    let mut waiting = send_call(&gateway, "web")?;
    wait_until("monitors learn of the failure", LIMIT, || {
        Ok(gateway.get("/function/web/health")?.status == 503)
    })?;

    std::fs::remove_file(outage)?;
    ensure!(waiting.answer()?.status == 200, "{}", gateway.log());
    Ok(())
}

#[test]
fn members_that_call_each_other_while_they_start_are_refused() -> Result<()> {
    let dir = Scratch::new("group-cycle")?;
    let address = dir.path().join("address");
    let ask = |names| {
        let url = format!("http://$(cat {})/function/$name/", address.display());
        format!("for name in {names}; do curl --silent {url}; done")
    };
    let gateway = start(&[
        function("left", &ask("left right web"), GROUP),
        function("right", &ask("left"), GROUP),
        member("web", "SlimFaas/DependsOn: left,"),
    ])?;
    std::fs::write(&address, gateway.address.to_string())?;

    ensure!(call(&gateway, "web")? == 200, "{}", gateway.log());
    let refused = gateway.metric("slimfaas_rejections_total", &["circular-wait"])?;
    ensure!(refused >= 3, "{refused} calls were refused");
    Ok(())
}

#[test]
fn a_member_with_a_stopped_dependency_fails_and_does_not_block_the_others() -> Result<()> {
    let gateway = start(&[
        member("web", ""),
        member("reports", "SlimFaas/DependsOn: ledger,"),
        member("ledger", "SlimFaas/Paused: Stopped,"),
    ])?;

    let rejection = send_call(&gateway, "reports")?.answer()?.text();
    ensure!(rejection.contains("start-failed"), "{rejection}");
    wait_for(&gateway, "why reports", "ledger is paused")?;

    wait_for_group(&gateway, "Awaited", &json!([]))?;
    ensure!(call(&gateway, "web")? == 200, "{}", gateway.log());
    Ok(())
}

#[test]
fn a_call_to_one_member_keeps_all_up() -> Result<()> {
    let gateway = start(&[
        member("web", &timeout(1)),
        member("worker", &timeout(1)),
        function("witness", "true", &timeout(4)),
    ])?;
    let long_call = gateway.keep_awake("web")?;

    // When the witness stops, the group's timeout has passed several times.
    ensure!(call(&gateway, "witness")? == 200);
    wait_for_replicas(&gateway, "witness", 0)?;
    let why = run(&gateway, "why worker")?;
    ensure!(why.contains("web"), "{why}");
    ensure!(!why.contains("Scaled from 1 to 0"), "{why}");
    ensure!(status(&gateway, "worker")?["NumberReady"] == 1);

    drop(long_call);
    wait_for_replicas(&gateway, "worker", 0)?;
    wait_for_replicas(&gateway, "web", 0)
}

#[test]
fn all_members_stop_after_the_longest_timeout_that_one_sets() -> Result<()> {
    // The default timeout of `cache` is longer than this test waits.
    let gateway = start(&[
        member("web", &timeout(1)),
        member("worker", &timeout(6)),
        member("cache", ""),
    ])?;

    let called_at = Instant::now();
    ensure!(call(&gateway, "web")? == 200);
    wait_for_replicas(&gateway, "web", 0)?;

    ensure!(called_at.elapsed() >= Duration::from_secs(6));
    wait_for_replicas(&gateway, "worker", 0)?;
    wait_for_replicas(&gateway, "cache", 0)?;

    // Local processes request nothing.
    let savings = r#"slimfaas_group_saved_cpu_core_seconds_total{group="shop""#;
    ensure!(gateway.get("/metrics")?.text().contains(savings));
    gateway.wait_for_metric("slimfaas_group_phase", &[r#"phase="Asleep""#], 1)
}

#[test]
fn queued_work_wakes_the_group() -> Result<()> {
    let gateway = start(&[member("web", ""), member("worker", "")])?;

    let queued = client::post(gateway.address, "/async-function/worker/hello/you", b"")?;

    ensure!(queued.status == 202);
    wait_for_replicas(&gateway, "web", 1)?;
    wait_for_replicas(&gateway, "worker", 1)
}

#[test]
fn commands_show_wake_and_stop_a_group() -> Result<()> {
    let kubernetes_only = r#"SlimFaas/SafeToStop: "true", SlimFaas/DrainSeconds: "60","#;
    let gateway = start(&[member("web", ""), member("worker", kubernetes_only)])?;
    wait_for(&gateway, "status", "shop.default   Asleep   0/2")?;
    wait_for(&gateway, "status", "1 of 1 group asleep")?;
    ensure!(!run(&gateway, "status")?.contains("REQUESTS/S"));
    wait_for(
        &gateway,
        "report --period 7d",
        "shop.default   no CPU or memory",
    )?;
    ensure!(status(&gateway, "worker")?["Problems"].is_null());

    ensure!(run(&gateway, "wake shop")? == "group/shop is awake\n");
    let short = run(&gateway, "why shop")?;
    ensure!(short.lines().count() <= 6, "{short}");
    let why = run(&gateway, "why shop --verbose")?;
    ensure!(why.contains("worker awake, 1/1 ready"), "{why}");

    // A sleep interrupts no call, and a wake withdraws it.
    let long_call = gateway.keep_awake("worker")?;
    ensure_fails(&gateway, "sleep shop --timeout 4", "worker is")?;
    ensure!(run(&gateway, "why shop")?.contains("An operator has asked"));
    run(&gateway, "wake web")?;
    ensure!(!run(&gateway, "why shop")?.contains("An operator has asked"));

    drop(long_call);
    run(&gateway, "sleep web --timeout 60")?;
    ensure!(status(&gateway, "worker")?["NumberRequested"] == 0);

    // The request does not outlast the sleep.
    ensure!(call(&gateway, "web")? == 200);
    wait_for(&gateway, "status", "unless called")?;
    ensure!(!run(&gateway, "why shop")?.contains("An operator has asked"));
    Ok(())
}

#[test]
fn a_function_takes_precedence_over_a_group_of_its_name() -> Result<()> {
    let gateway = start(&[member("web", ""), function("shop", "true", "")])?;

    ensure!(run(&gateway, "wake shop")? == "shop is awake\n");
    ensure!(status(&gateway, "web")?["NumberRequested"] == 0);

    run(&gateway, "wake group/shop")?;
    run(&gateway, "sleep shop --timeout 60")?;
    wait_for_replicas(&gateway, "shop", 0)?;
    ensure!(status(&gateway, "web")?["NumberReady"] == 1);
    ensure_fails(&gateway, "sleep shpo", "\"shpo\" does not exist")
}

#[test]
fn only_operators_see_and_control_groups() -> Result<()> {
    let gateway = start(&[member("web", "")])?;

    for path in [
        "/sleep-group/shop",
        "/sleep-function/web",
        "/wake-group/shop",
    ] {
        ensure!(
            client::post(gateway.address, path, b"")?.status == 404,
            "{path}"
        );
    }
    let forwarded = "GET /status-group/shop HTTP/1.1\r\nHost: localhost\r\n\
                     X-Forwarded-For: 192.0.2.1\r\n\r\n";
    ensure!(client::request(gateway.address, forwarded)?.status == 404);
    Ok(())
}

#[test]
fn a_pause_overrides_calls_and_the_timeout() -> Result<()> {
    let gateway = start(&[
        member("web", &timeout(3)),
        member("mailer", "SlimFaas/Paused: Stopped,"),
        function("pinned", "true", &(timeout(1) + " SlimFaas/Paused: Up,")),
        function("parked", "true", "SlimFaas/Paused: Stopped,"),
    ])?;
    wait_for_replicas(&gateway, "pinned", 1)?;

    ensure!(call(&gateway, "parked")? == 503);
    ensure!(call(&gateway, "web")? == 200);
    ensure!(status(&gateway, "mailer")?["NumberRequested"] == 0);
    wait_for(&gateway, "status", "Paused: mailer.")?;
    ensure!(run(&gateway, "why mailer")?.contains("SlimFaas/Paused is Stopped"));
    ensure_fails(&gateway, "wake mailer", "SlimFaas/Paused is Stopped")?;

    wait_for_replicas(&gateway, "web", 0)?;
    ensure!(status(&gateway, "pinned")?["NumberReady"] == 1);
    ensure!(status(&gateway, "parked")?["NumberRequested"] == 0);
    ensure_fails(&gateway, "sleep pinned", "SlimFaas/Paused is Up")?;
    ensure_fails(&gateway, "wake parked", "SlimFaas/Paused is Stopped")
}

/// Returns a schedule that has this mode at all times.
fn always(mode: &str) -> String {
    let schedule = json!({"TimeZoneID": "UTC", "Periods": [{"Mode": mode}]});
    format!("SlimFaas/Schedule: '{schedule}',")
}

fn post(gateway: &Gateway, path: &str) -> Result<u16> {
    let request = format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n");
    Ok(client::request(gateway.address, &request)?.status)
}

#[test]
fn only_a_person_wakes_a_group_that_is_off() -> Result<()> {
    let gateway = start(&[member("web", ""), member("ledger", &always("Off"))])?;

    let rejection = send_call(&gateway, "web")?.answer()?;
    ensure!(rejection.status == 503 && rejection.text().contains("scheduled-off"));
    ensure!(rejection.header("retry-after") == Some("3600"));
    ensure!(post(&gateway, "/wake-function/web?holdSeconds=60")? == 404);
    ensure!(post(&gateway, "/wake-function/web")? == 204);
    ensure!(post(&gateway, "/async-function/web/hello/you")? == 202);
    wait_for(
        &gateway,
        "why web -ojson",
        "run `slimfaas wake web`. 1 request waits.",
    )?;

    run(&gateway, "wake shop")?;
    wait_for(&gateway, "why shop", "Held awake for another")?;
    ensure!(call(&gateway, "web")? == 200);

    // A shorter hold replaces the first, and calls do not prolong it.
    run(&gateway, "wake shop --for 2s --no-wait")?;
    wait_until("the hold expires", LIMIT, || {
        Ok(call(&gateway, "web")? == 503)
    })?;
    wait_for_replicas(&gateway, "web", 0)?;
    wait_for_replicas(&gateway, "ledger", 0)
}

#[test]
fn a_function_wakes_a_group_during_on_click_only_while_it_is_held() -> Result<()> {
    let dir = Scratch::new("group-chain")?;
    let address = dir.path().join("address");
    let answers = dir.path().join("answers");
    let keep_calling = format!(
        "(while sleep 0.2; do curl --silent http://$(cat {})/function/web/hello/front; done >{} &)",
        address.display(),
        answers.display()
    );
    let gateway = start(&[
        function("front", &keep_calling, ""),
        member("web", &always("OnClick")),
    ])?;
    std::fs::write(&address, gateway.address.to_string())?;
    let wait_for_answer = |words: &str| {
        wait_until(&format!("front gets {words:?}"), LIMIT, || {
            Ok(std::fs::read_to_string(&answers)?.contains(words))
        })
    };

    ensure!(call(&gateway, "front")? == 200);
    wait_for_answer("scheduled-off")?;
    ensure!(status(&gateway, "web")?["NumberRequested"] == 0);

    run(&gateway, "wake front --for 1h")?;
    wait_for_answer("Hello front")?;

    run(&gateway, "wake front --for 1s --no-wait")?;
    wait_for_replicas(&gateway, "web", 0)
}

#[test]
fn a_chain_of_calls_leads_through_a_function_that_is_awake_and_busy() -> Result<()> {
    for route in ["function", "async-function"] {
        let dir = Scratch::new("busy-chain")?;
        let [address, gate, answers] =
            ["address", "gate", "answers"].map(|name| dir.path().join(name).display().to_string());
        let curl = format!("curl --silent http://$(cat {address})");
        let call_once = format!(
            "( (until [ -e {gate} ]; do sleep 0.1; done; {curl}/{route}/middle/hello/front) &)"
        );
        let keep_calling =
            format!("(while sleep 0.2; do {curl}/function/web/hello/middle; done >{answers} &)");
        let gateway = start(&[
            function("front", &call_once, ""),
            function("middle", &keep_calling, ""),
            member("web", &always("OnClick")),
        ])?;
        std::fs::write(&address, gateway.address.to_string())?;
        run(&gateway, "wake front --for 1h")?;

        // These calls use up the samples of `middle`, so that none is left for that of `front`.
        let has_answer = |words: &str| {
            for _ in 0..50 {
                ensure!(call(&gateway, "middle")? == 200);
            }
            Ok(std::fs::read_to_string(&answers)?.contains(words))
        };
        wait_until("web is off", LIMIT, || has_answer("scheduled-off"))?;

        std::fs::write(&gate, "")?;
        wait_until(route, LIMIT, || has_answer("Hello middle"))?;
    }
    Ok(())
}

#[test]
fn an_event_wakes_a_group_during_on_click_only_while_its_publisher_is_held() -> Result<()> {
    for subscription in ["paid, SlimFaas/WakeOnEvent: 'true'", "'Stored:paid'"] {
        let dir = Scratch::new("group-event")?;
        let address = dir.path().join("address");
        let answers = dir.path().join("answers");
        let keep_publishing = format!(
            "(while sleep 0.2; do curl --silent --include --header Prefer:wait=4 --data 1 \
             http://$(cat {})/publish-event/paid/echo; done >{} &)",
            address.display(),
            answers.display()
        );
        let subscriber = format!(
            "{} SlimFaas/SubscribeEvents: {subscription},",
            always("OnClick")
        );
        let gateway = start(&[
            function("front", &keep_publishing, ""),
            member("web", &subscriber),
        ])?;
        std::fs::write(&address, gateway.address.to_string())?;

        ensure!(call(&gateway, "front")? == 200);
        wait_until("front has published", LIMIT, || {
            Ok(std::fs::read_to_string(&answers)?.contains("HTTP/1.1 20"))
        })?;
        // A 202 would mean that the subscriber holds up the publisher.
        ensure!(std::fs::read_to_string(&answers)?.starts_with("HTTP/1.1 204"));
        ensure!(status(&gateway, "web")?["NumberRequested"] == 0);

        run(&gateway, "wake front --for 1h")?;
        wait_for_replicas(&gateway, "web", 1)?;

        run(&gateway, "wake front --for 1s --no-wait")?;
        wait_for_replicas(&gateway, "web", 0)?;
    }
    Ok(())
}

#[test]
fn the_only_broadcast_of_a_job_is_delivered_during_on_click() -> Result<()> {
    let dir = Scratch::new("group-job")?;
    let address = dir.path().join("address");
    let report = dir.path().join("report");
    let subscriber = format!(
        "{} SlimFaas/SubscribeEvents: paid, SlimFaas/WakeOnEvent: 'true',",
        always("OnClick")
    );
    let job = format!(
        r#"jobs:
  import:
    command: [sh, -c, 'curl --silent --header "Prefer: return=representation" --data 1 http://$(cat {})/publish-event/paid/echo >{}']
    annotations: {{ SlimFaas/Job: "true", SlimFaas/DefaultVisibility: Public }}
"#,
        address.display(),
        report.display()
    );
    let gateway = start(&[member("web", &subscriber), job])?;
    std::fs::write(&address, gateway.address.to_string())?;
    wait_for(&gateway, "why shop", "OnClick by its schedule")?;

    ensure!(client::post(gateway.address, "/job/import", br#"{"Args":[]}"#)?.status == 202);

    let report: Value = eventually("the job has its report", LIMIT, || {
        let text = std::fs::read(&report).unwrap_or_default();
        Ok(serde_json::from_slice(&text).ok())
    })?;
    ensure!(report["Deliveries"][0]["Status"] == 200, "{report}");
    wait_for_replicas(&gateway, "web", 0)
}

/// The header that the button of the waiting page sends.
const PRESS: &str = "SlimFaas-Wake: 1\r\n";

fn browse(gateway: &Gateway, method: &str, name: &str, headers: &str) -> Result<Connection> {
    let mut connection = Connection::open_within(gateway.address, LIMIT)?;
    connection.send(format!(
        "{method} /function/{name}/ HTTP/1.1\r\nHost: localhost\r\nAccept: text/html\r\n{headers}\r\n"
    ))?;
    Ok(connection)
}

fn head(gateway: &Gateway, name: &str, headers: &str) -> Result<u16> {
    client::status_of(&browse(gateway, "HEAD", name, headers)?.head()?)
}

/// Returns whether the gateway takes a HEAD request with these headers for a press of the button.
fn press(gateway: &Gateway, name: &str, headers: &str) -> Result<bool> {
    let head = browse(gateway, "HEAD", name, headers)?.head()?;
    // A proxy that asks a login service would take any 2xx for a login.
    ensure!(client::status_of(&head)? == 503, "{head}");
    Ok(head.contains("slimfaas-state: starting"))
}

fn load_page(gateway: &Gateway, name: &str) -> Result<String> {
    let mut connection = browse(gateway, "GET", name, "Sec-Fetch-Mode: navigate\r\n")?;
    Ok(connection.answer()?.text())
}

#[test]
fn only_the_button_of_its_own_page_wakes_a_group_on_click() -> Result<()> {
    let gateway = start(&[
        member("web", &always("OnClick")),
        member("ledger", "SlimFaas/DefaultVisibility: Private,"),
        member("parked", "SlimFaas/Paused: Stopped,"),
    ])?;
    wait_for(&gateway, "why shop", "OnClick by its schedule")?;

    ensure!(load_page(&gateway, "web")?.contains("<button onclick="));
    let rejection = send_call(&gateway, "web")?.answer()?;
    ensure!(rejection.status == 503 && rejection.text().contains("a page with a button"));
    ensure!(!press(&gateway, "web", "")?);
    // CORS allows this origin.
    let cross_origin = format!("{PRESS}Origin: http://blog.localhost\r\n");
    ensure!(!press(&gateway, "web", &cross_origin)?);
    ensure!(head(&gateway, "ledger", PRESS)? == 404);
    ensure!(!press(&gateway, "parked", PRESS)?);
    ensure!(run(&gateway, "why shop")?.contains("OnClick by its schedule"));

    ensure!(press(&gateway, "web", PRESS)?);
    wait_for(&gateway, "why shop", "Held awake for another 1 h")?;
    ensure!(call(&gateway, "web")? == 200);

    run(&gateway, "sleep shop --timeout 60")?;
    ensure!(call(&gateway, "web")? == 503);
    Ok(())
}

#[test]
fn a_page_that_waits_when_its_group_is_stopped_gets_the_button() -> Result<()> {
    let annotations = format!("{GROUP} {}", always("OnClick"));
    let gateway = start(&[function("web", "exec sleep 600", &annotations)])?;
    wait_for(&gateway, "why shop", "OnClick by its schedule")?;

    // A request waits for only a second before it gets the page of a start. On a busy machine the
    // stop can come later, and such a round shows nothing.
    for _ in 0..20 {
        let page = stop_while_a_page_waits(&gateway)?;
        if !page.contains("<main class=starting>") {
            ensure!(page.contains("<button onclick="), "{page}");
            return Ok(());
        }
    }
    bail!("each request got the page of a start, although its group was stopped")
}

/// Starts `web` by its button, stops its group while a browser waits, and returns the response.
fn stop_while_a_page_waits(gateway: &Gateway) -> Result<String> {
    ensure!(press(gateway, "web", PRESS)?);
    wait_for(gateway, "status", "Starting")?;

    let mut waiting = browse(gateway, "GET", "web", "Sec-Fetch-Mode: navigate\r\n")?;
    wait_until("the request waits", LIMIT, || {
        Ok(gateway.metric("slimfaas_function_requests_waiting", &[])? == 1)
    })?;
    run(gateway, "sleep shop --no-wait")?;

    let page = waiting.answer()?.text();
    wait_for(gateway, "why shop", "OnClick by its schedule")?;
    Ok(page)
}

#[test]
fn a_press_neither_overrules_off_nor_replaces_a_hold() -> Result<()> {
    let dir = Scratch::new("press")?;
    let gate = dir.path().join("gate");
    let await_gate = format!("until test -e {}; do sleep 0.1; done", gate.display());
    let with_page = format!(r#"{} SlimFaas/WaitingPage: "true","#, always("OnClick"));
    let gateway = start(&[
        member("web", &always("Off")),
        function("slow", &await_gate, &with_page),
    ])?;
    wait_for(&gateway, "why shop", "Off by its schedule")?;

    ensure!(load_page(&gateway, "web")?.contains("<button hidden>"));
    ensure!(!press(&gateway, "web", PRESS)?);
    ensure!(call(&gateway, "web")? == 503);

    run(&gateway, "wake slow --for 210m --no-wait")?;
    ensure!(press(&gateway, "slow", PRESS)?);

    // `why` gives the end of a hold once the function is awake.
    std::fs::write(gate, "")?;
    wait_for(&gateway, "why slow -ojson", "Held awake for another 3 h")
}

#[test]
fn a_plain_function_has_one_button_with_any_template() -> Result<()> {
    for (template, label) in [
        ("<p>{{state}}<button {{button}}>Go</button>", "Go"),
        ("<p>{{state}}", "Start for one hour"),
    ] {
        let gateway = Gateway::local_with(
            &function("web", "true", &always("OnClick")),
            &[("SlimFaas__WaitingPageTemplate", template)],
        )?;
        wait_for(&gateway, "why web", "OnClick by its schedule")?;

        let page = load_page(&gateway, "web")?;
        let expected = format!("<p>on-click<button onclick=slimfaasWake(this)>{label}</button>");
        ensure!(page.starts_with(&expected), "{page}");
        ensure!(page.matches("<button").count() == 1, "{page}");

        ensure!(press(&gateway, "web", PRESS)?);
        ensure!(call(&gateway, "web")? == 200);
    }
    Ok(())
}

#[test]
fn a_hold_wakes_a_dependency_that_is_off() -> Result<()> {
    let dependent = format!("{} SlimFaas/DependsOn: ledger,", always("Off"));
    let gateway = start(&[
        function("web", "true", &dependent),
        member("ledger", &(always("Off") + &timeout(1))),
    ])?;

    run(&gateway, "wake web --for 1h")?;
    ensure!(call(&gateway, "web")? == 200);

    run(&gateway, "sleep web")?;
    wait_for_replicas(&gateway, "ledger", 0)
}

#[test]
fn sleep_ends_a_hold_but_not_a_period() -> Result<()> {
    let gateway = start(&[
        member("web", &always("Awake")),
        member("ledger", &timeout(0)),
        function("other", "true", &timeout(0)),
    ])?;

    wait_for_replicas(&gateway, "ledger", 1)?;
    wait_for(&gateway, "why shop", "Awake by its schedule")?;
    ensure_fails(&gateway, "sleep shop", "SlimFaas/Schedule keeps it awake")?;

    run(&gateway, "wake shop --for 3h --no-wait")?;
    wait_for(&gateway, "why shop", "Held awake for another")?;
    ensure_fails(&gateway, "sleep shop", "any hold has ended, but")?;
    wait_for(&gateway, "why shop", "Awake by its schedule")?;

    run(&gateway, "wake other --for 3h")?;
    wait_for(&gateway, "why other", "Held awake for another")?;
    run(&gateway, "sleep other")?;
    wait_for_replicas(&gateway, "other", 0)
}
