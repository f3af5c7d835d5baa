//! The permissions of internal and external callers: options, completion reports, results and
//! idempotency keys.

use std::net::Ipv4Addr;
use std::time::SystemTime;

use super::*;

const EXTERNAL_OPTIONS: &str = "SlimFaas/ExternalOptions";
const ORIGIN: &str = "Origin: https://evil.example\r\n";
const ALLOW_ORIGIN: &str = "access-control-allow-origin";

/// Sends a POST from 127.0.0.`client`. The `headers` include `Host`.
fn post_from(gateway: &Gateway, client: u8, target: &str, headers: &str) -> Result<Answer> {
    let address = Ipv4Addr::new(127, 0, 0, client);
    let mut connection = Connection::open_from(address.into(), gateway.address)?;
    connection.send(format!(
        "POST {target} HTTP/1.1\r\n{headers}Content-Length: 0\r\n\r\n"
    ))?;
    connection.answer()
}

fn element_id(answer: &Answer) -> Result<&str> {
    assert_eq!(answer.status, 202, "{}", answer.text());
    answer.header("slimfaas-element-id").context("an id")
}

fn not_before(seconds: u64) -> String {
    let time =
        chrono::DateTime::<chrono::Utc>::from(SystemTime::now() + Duration::from_secs(seconds));
    format!("SlimFaas-Not-Before: {}\r\n", time.to_rfc3339())
}

#[track_caller]
fn assert_denied(answer: &Answer, case: &str) {
    assert_eq!(answer.status, 403, "{case}: {}", answer.text());
    assert!(answer.text().contains(EXTERNAL_OPTIONS), "{case}");
}

#[test]
fn external_callers_neither_delay_nor_order_by_default() -> Result<()> {
    let backend = Backend::start(sized)?;
    let dir = Scratch::new("store")?;
    let annotations = json!({"SlimFaas/SubscribeEvents": "Public:Stored:paid"});
    let gateway = configured(&backend, &dir, annotations)?.start_ready()?;

    let options = [
        "SlimFaas-Delay: 2500000\r\n",
        "SlimFaas-Ordering-Key: customer-3\r\n",
        &not_before(3600),
    ];
    for option in options {
        for target in ["/async-function/f", "/publish-event/paid"] {
            for extra in ["", ORIGIN] {
                let headers = format!("{extra}{option}");
                let answer = send(gateway.address, "POST", target, &headers, "body")?;
                assert_denied(&answer, &format!("{target} {headers}"));
            }
        }

        // A large body is not even asked for.
        let head = format!(
            "POST /async-function/f HTTP/1.1\r\nHost: h\r\n{option}Expect: 100-continue\r\n\
             Content-Length: 1000000\r\n\r\n"
        );
        assert_denied(&client::request(gateway.address, &head)?, option);
    }

    assert_eq!(gateway.metric("slimfaas_store_queued_bytes", &[])?, 0);
    assert_eq!(gateway.metric("slimfaas_bodies", &[])?, 0);
    assert_eq!(backend.requests(), []);
    Ok(())
}

#[test]
fn the_owner_allows_delays_up_to_a_maximum_and_never_with_an_ordering_key() -> Result<()> {
    let backend = Backend::start(sized)?;
    let dir = Scratch::new("store")?;
    let annotations = json!({
        EXTERNAL_OPTIONS: "Delay:3600,OrderingKey",
        "SlimFaas/SubscribeEvents": "Public:Stored:paid,Public:Stored:shared",
    });
    let strict = json!({"SlimFaas/SubscribeEvents": "Public:Stored:shared"});
    let gateway = configured(&backend, &dir, annotations)?
        .function("strict", format!("http://{}", backend.address), &strict)
        .start_ready()?;
    let delay = "SlimFaas-Delay: 3600\r\n";
    let ordering = "SlimFaas-Ordering-Key: customer-3\r\n";

    for (target, accepted) in [("/async-function/f", 202), ("/publish-event/paid", 204)] {
        let call = |headers: &str| send(gateway.address, "POST", target, headers, "");

        for denied in [
            "SlimFaas-Delay: 3601\r\n",
            &not_before(7200),
            &format!("{delay}{ordering}"),
        ] {
            assert_denied(&call(denied)?, denied);
        }
        for allowed in [delay, ordering, &not_before(3000)] {
            assert_eq!(call(allowed)?.status, accepted, "{target} {allowed}");
        }
    }
    let shared = send(gateway.address, "POST", "/publish-event/shared", delay, "")?;
    assert_denied(&shared, "one subscriber allows no delay");

    backend.wait_for_requests(2)?;
    assert_eq!(queue(&gateway, "f")?["Delayed"], 4);

    // `f` blocks the second event behind the first one's 202, and `strict` ignores the key.
    for _ in 0..2 {
        let target = "/publish-event/shared/202";
        let shared = send(gateway.address, "POST", target, ordering, "")?;
        assert_eq!(shared.status, 204, "{}", shared.text());
    }
    eventually("both events at `strict`", LIMIT, || {
        Ok((queue(&gateway, "strict")?["Accepted"] == 2).then_some(()))
    })?;
    assert_eq!(queue(&gateway, "f")?["Blocked"], 1);
    Ok(())
}

/// A local gateway, and a job that makes its calls as an internal caller.
struct WithInsider {
    gateway: Gateway,
    dir: Scratch,
}

impl WithInsider {
    /// Starts the example function `fun` with these further annotations, in YAML's flow style.
    fn start(annotations: &str) -> Result<Self> {
        let dir = Scratch::new("insider")?;
        let manifest = format!(
            r#"
schemaVersion: 1
name: test
functions:
  fun:
    command: ["${{SLIMFAAS_EXE}}", example-function]
    annotations: {{SlimFaas/Function: "true", SlimFaas/ResultTtlSeconds: "600", {annotations}}}
jobs:
  insider:
    command: [/bin/sh, "{}/script"]
    annotations: {{SlimFaas/Job: "true", SlimFaas/DefaultVisibility: Public}}
"#,
            dir.path().display()
        );
        let gateway = Gateway::local_manifest(&manifest, &[])?;
        Ok(Self { gateway, dir })
    }

    /// Sends a GET from the job, and returns the status code and the `Location` of the response.
    fn get(&self, target: &str, headers: &[&str]) -> Result<(u16, String)> {
        let dir = self.dir.path();
        let headers: Vec<_> = headers.iter().map(|line| format!("-H '{line}'")).collect();
        let script = format!(
            "cd {} && curl -s --noproxy '*' -o /dev/null -w '%{{http_code}} %header{{location}}' \
             {} 'http://{}{target}' > partial; mv partial answer",
            dir.display(),
            headers.join(" "),
            self.gateway.address,
        );
        std::fs::write(dir.join("script"), script)?;
        let run = send(self.gateway.address, "POST", "/job/insider", "", "{}")?;
        assert_eq!(run.status, 202, "{}", run.text());

        let answer = eventually("the job's call", LIMIT, || {
            Ok(std::fs::read_to_string(dir.join("answer")).ok())
        })?;
        std::fs::remove_file(dir.join("answer"))?;
        let (status, location) = answer.split_once(' ').context("a status code")?;
        Ok((status.parse()?, location.to_owned()))
    }
}

#[test]
fn internal_callers_keep_all_options_and_have_their_own_ordering_keys() -> Result<()> {
    let site = WithInsider::start("SlimFaas/ExternalOptions: OrderingKey")?;
    let gateway = &site.gateway;
    let ordering = "SlimFaas-Ordering-Key: customer-3";
    let delay = "SlimFaas-Delay: 2592000";
    let hello = "/async-function/fun/hello/x";

    // The function answers 202 and never reports, so the external call keeps its key.
    let headers = format!("{ordering}\r\n");
    let blocker = "/async-function/fun/status/202";
    location(&send(gateway.address, "GET", blocker, &headers, "")?)?;
    let (_, internal) = site.get(hello, &[ordering])?;
    assert_eq!(json(&wait(gateway, &internal)?)?["State"], "Succeeded");

    let (_, delayed) = site.get(hello, &[ordering, delay])?;
    assert_eq!(json(&gateway.get(&delayed)?)?["State"], "Delayed");

    // A proxy or a function that relays the headers of its client does not lend it its permissions.
    let (status, _) = site.get(hello, &[delay, "X-Forwarded-For: 192.0.2.1"])?;
    assert_eq!(status, 403);
    Ok(())
}

#[test]
fn an_anonymous_report_decides_neither_a_result_nor_a_callback() -> Result<()> {
    let backend = Backend::start(sized)?;

    for (result_ttl, callback, expected) in [
        ("600", "", 404),
        ("0", "X-Callback-Url: /function/ship\r\n", 404),
        ("0", "", 200),
    ] {
        let dir = Scratch::new("store")?;
        let annotations = json!({
            "SlimFaas/ResultTtlSeconds": result_ttl,
            "SlimFaas/CallbackUrls": "/function/ship",
        });
        let gateway = configured(&backend, &dir, annotations)?
            .function("ship", format!("http://{}", backend.address), &json!({}))
            .start_ready()?;

        let headers = format!("Host: h\r\n{callback}");
        let call = post_from(&gateway, 2, "/async-function/f/202", &headers)?;
        let target = format!("/async-function-callback/f/{}/success", element_id(&call)?);
        let report = |headers: &str| send(gateway.address, "POST", &target, headers, "");
        eventually("the 202", LIMIT, || {
            Ok((queue(&gateway, "f")?["Accepted"] == 1).then_some(()))
        })?;

        assert_eq!(report("X-Forwarded-For: 127.0.0.1\r\n")?.status, 404);
        assert_eq!(report(ORIGIN)?.status, 404);
        assert_eq!(report("")?.status, expected, "{result_ttl} {callback}");
        let remaining = u8::from(expected == 404);
        assert_eq!(queue(&gateway, "f")?["Accepted"], remaining);
    }
    Ok(())
}

#[test]
fn the_server_at_a_debug_url_can_report() -> Result<()> {
    let backend = Backend::start(sized)?;
    let gateway = Gateway::local(&format!(
        r#"
  fun:
    debugUrl: http://{}
    annotations: {{SlimFaas/Function: "true", SlimFaas/NumberParallelRequest: "1"}}
"#,
        backend.address
    ))?;
    let has_received = |path: &str| {
        eventually(path, LIMIT, || {
            Ok(targets(&backend).into_iter().find(|target| target == path))
        })
    };

    let accepted = gateway.get("/async-function/fun/202")?;
    gateway.get("/async-function/fun/next")?;
    has_received("/202")?;

    let id = element_id(&accepted)?;
    let report = format!("/async-function-callback/fun/{id}/success");
    assert_eq!(client::post(gateway.address, &report, b"")?.status, 200);
    has_received("/next")?;
    Ok(())
}

#[test]
fn a_local_function_reports_with_the_id_that_its_caller_cannot_use() -> Result<()> {
    let gateway = Gateway::local(
        r#"
  fun:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations: {SlimFaas/Function: "true"}
"#,
    )?;
    let accepted = gateway.get("/async-function/fun/status/202")?;
    let report = format!(
        "/async-function-callback/fun/{}/success",
        element_id(&accepted)?
    );
    let by_function = |method: &str, path: &str| {
        let url = format!("http://{}{path}", gateway.address);
        gateway.get(format!("/function/fun/call?method={method}&url={url}"))
    };
    let awaited_reports = || {
        anyhow::Ok(json(&by_function("GET", "/async-functions/fun/queue")?)?["Accepted"].clone())
    };
    eventually("the 202", LIMIT, || {
        Ok((awaited_reports()? == 1).then_some(()))
    })?;

    assert_eq!(send(gateway.address, "POST", &report, "", "")?.status, 404);
    assert_eq!(awaited_reports()?, 1);

    assert_eq!(by_function("POST", &report)?.status, 200);
    assert_eq!(awaited_reports()?, 0);
    Ok(())
}

#[test]
fn results_have_the_cors_policy_of_their_function() -> Result<()> {
    let backend = Backend::start(|request| match request.target() {
        "/shared" => keep(
            "HTTP/1.1 200 OK\r\naccess-control-allow-origin: https://shop.example\r\n\
             content-length: 0\r\n\r\n",
        ),
        _ => ok("data"),
    })?;

    for (policy, by_gateway) in [("Function", None), ("Gateway", Some("*"))] {
        let dir = Scratch::new("store")?;
        let annotations = json!({"SlimFaas/Cors": policy, EXTERNAL_OPTIONS: "Delay:3600"});
        let gateway = configured(&backend, &dir, annotations)?.start_ready()?;
        let from_page = |method: &str, target: &str| {
            let headers = format!("{ORIGIN}Prefer: wait=50\r\n");
            send(gateway.address, method, target, &headers, "")
        };

        let accepted = post(&gateway, "/data", ORIGIN)?;
        assert_eq!(accepted.header(ALLOW_ORIGIN), Some("*"), "{policy}");

        let call = location(&accepted)?;
        for target in [format!("{call}/result"), call.clone()] {
            let answer = from_page("GET", &target)?;
            assert_eq!(answer.status, 200);
            assert_eq!(answer.header(ALLOW_ORIGIN), by_gateway, "{policy} {target}");
        }

        // A call without a response has only the gateway's data.
        let call = store(&gateway, "/data", "SlimFaas-Delay: 3600\r\n")?;
        for (method, suffix, status) in [("GET", "/result", 202), ("DELETE", "", 200)] {
            let target = format!("{call}{suffix}");
            let answer = send(gateway.address, method, &target, ORIGIN, "")?;
            assert_eq!(answer.status, status);
            assert_eq!(answer.header(ALLOW_ORIGIN), Some("*"), "{policy} {method}");
        }

        let call = store(&gateway, "/shared", ORIGIN)?;
        let result = from_page("GET", &format!("{call}/result"))?;
        assert_eq!(result.header(ALLOW_ORIGIN), Some("https://shop.example"));
    }
    Ok(())
}

#[test]
fn calls_of_a_path_that_has_become_private_are_hidden() -> Result<()> {
    let backend = Backend::start(|_| ok("data"))?;
    let dir = Scratch::new("store")?;
    let start = |annotations| configured(&backend, &dir, annotations)?.start_ready();

    let mut gateway = start(json!({EXTERNAL_OPTIONS: "Delay:3600"}))?;
    let mut calls = Vec::new();
    let long_paths = ["/admin", "/open"].map(|start| format!("{start}/{}", "x".repeat(3000)));
    for path in ["/admin/a?b", "/open?/admin", &long_paths[0], &long_paths[1]] {
        let ended = store(&gateway, path, "")?;
        wait(&gateway, &ended)?;
        calls.push((path, ended));
        calls.push((path, store(&gateway, path, "SlimFaas-Delay: 3600\r\n")?));
    }

    for (annotations, hidden) in [
        (
            json!({"SlimFaas/PathsStartWithVisibility": "Private:/admin"}),
            "/admin",
        ),
        (json!({"SlimFaas/DefaultVisibility": "Private"}), "/"),
    ] {
        gateway.terminate()?;
        gateway = start(annotations)?;

        for (path, call) in &calls {
            let is_hidden = path.starts_with(hidden);
            for target in [call.clone(), format!("{call}/result")] {
                let status = gateway.get(target)?.status;
                assert_eq!(status == 404, is_hidden, "{path}: {status}");
            }
            if is_hidden {
                assert_eq!(client::call(gateway.address, "DELETE", call)?.status, 404);
            }
        }
        assert_eq!(queue(&gateway, "f")?["Delayed"], 4);
    }
    Ok(())
}

#[test]
fn only_internal_callers_read_the_result_of_a_private_function() -> Result<()> {
    let site = WithInsider::start("SlimFaas/DefaultVisibility: Private")?;

    let (_, call) = site.get("/async-function/fun/hello/x", &[])?;
    let result = format!("{call}/result");

    assert_eq!(site.get(&result, &["Prefer: wait=50"])?.0, 200);
    assert_eq!(site.gateway.get(&result)?.status, 404);
    Ok(())
}

#[test]
fn a_key_with_another_preserved_host_is_another_request() -> Result<()> {
    let backend = Backend::start(sized)?;
    let dir = Scratch::new("store")?;
    let annotations = json!({"SlimFaas/PreserveHost": "true"});
    let gateway = configured(&backend, &dir, annotations)?.start_ready()?;
    let call = |headers: &str| {
        let headers = format!("{headers}Authorization: Bearer t\r\nIdempotency-Key: order-7\r\n");
        post_from(&gateway, 1, "/async-function/f", &headers)
    };

    let first = location(&call("Host: a.example\r\n")?)?;
    for other in [
        "Host: b.example\r\n",
        "Host: a.example\r\nX-Forwarded-Host: b.example\r\n",
    ] {
        assert_eq!(call(other)?.status, 422, "{other}");
    }
    let retry = call("Host: A.example:80\r\nAccept: */*\r\n")?;
    assert_eq!(location(&retry)?, first);
    Ok(())
}

#[test]
fn a_guessable_key_stores_one_call_from_any_address_and_reveals_no_location() -> Result<()> {
    let backend = Backend::start(sized)?;
    let dir = Scratch::new("store")?;
    let gateway = configured(&backend, &dir, json!({}))?.start_ready()?;
    let call = |client, headers: &str| {
        let public = "X-Tenant: acme\r\nX-Client-Id: web\r\nCookie: user_lang=en\r\n";
        let headers = format!("{headers}{public}Idempotency-Key: order-7\r\n");
        post_from(&gateway, client, "/async-function/f", &headers)
    };

    let first = call(2, "Host: slimfaas-0.slimfaas\r\n")?;
    location(&first)?;

    for (client, headers) in [
        (2, "Host: slimfaas-1.slimfaas\r\n"),
        (3, "Host: h\r\nContent-Type: text/plain\r\n"),
        (2, "Host: h\r\nX-Forwarded-For: 192.0.2.1\r\n"),
    ] {
        let again = call(client, headers)?;
        assert_eq!(element_id(&again)?, element_id(&first)?, "{headers}");
        assert_eq!(again.header("location"), None);
    }
    Ok(())
}

#[test]
fn a_retry_from_another_address_with_a_new_balancer_cookie_gets_its_location() -> Result<()> {
    let backend = Backend::start(sized)?;
    let dir = Scratch::new("store")?;
    let gateway = configured(&backend, &dir, json!({}))?.start_ready()?;

    for (proof, cookies) in [
        (
            "Idempotency-Key: 7\r\nAuthorization: Bearer t\r\n",
            "AWSALB",
        ),
        (
            "Idempotency-Key: 7\r\nAuthorization: Bearer u\r\n",
            "INGRESSCOOKIE",
        ),
        (
            "Idempotency-Key: 7\r\n",
            "sessionid=k7g0qs1m9vx2lr4t; AWSALB",
        ),
        (
            "Idempotency-Key: 8e03978e-40d5-43e8-bc93-6894a57f9324\r\n",
            "AWSALB",
        ),
    ] {
        let call = |client: u8| {
            let headers = format!("Host: h\r\n{proof}Cookie: {cookies}={client}\r\n");
            location(&post_from(&gateway, client, "/async-function/f", &headers)?)
        };

        let first = call(2)?;
        assert_eq!(call(3)?, first, "{proof} {cookies}");
    }
    Ok(())
}
