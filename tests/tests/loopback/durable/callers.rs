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
            for extra in [BOTH_PATHS[0], BOTH_PATHS[1], ORIGIN] {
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
fn the_id_of_a_202_does_not_complete_its_call() -> Result<()> {
    let backend = Backend::start(sized)?;
    let receiver = Backend::start(|_| ok(""))?;

    for (prefixes, callback) in [
        ("", ""),
        ("/function/ship", "X-Callback-Url: /function/ship\r\n"),
    ] {
        let dir = Scratch::new("store")?;
        let annotations =
            json!({"SlimFaas/ResultTtlSeconds": "0", "SlimFaas/CallbackUrls": prefixes});
        let gateway = configured(&backend, &dir, annotations)?
            .function("ship", format!("http://{}", receiver.address), &json!({}))
            .start_ready()?;
        let report = |client, answer: &Answer, headers: &str| {
            let target = format!("/async-function-callback/f/{}/success", element_id(answer)?);
            let headers = format!("Host: h\r\n{headers}");
            anyhow::Ok(post_from(&gateway, client, &target, &headers)?.status)
        };

        // The function is at 127.0.0.1, which the first caller uses too.
        let headers = format!("Host: h\r\n{callback}");
        let nearby = post_from(&gateway, 1, "/async-function/f/202", &headers)?;
        let remote = post_from(&gateway, 2, "/async-function/f/202", &headers)?;
        eventually("both 202s", LIMIT, || {
            Ok((queue(&gateway, "f")?["Accepted"] == 2).then_some(()))
        })?;

        assert_eq!(report(1, &nearby, "")?, 404);
        assert_eq!(report(2, &remote, "")?, 404);
        assert_eq!(report(3, &remote, "")?, 404);
        assert_eq!(report(1, &remote, "X-Forwarded-For: 127.0.0.1\r\n")?, 404);
        assert_eq!(report(1, &remote, ORIGIN)?, 404);
        assert_eq!(queue(&gateway, "f")?["Accepted"], 2);

        assert_eq!(report(1, &remote, "")?, 200);
        assert_eq!(queue(&gateway, "f")?["Accepted"], 1);
    }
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
        let gateway =
            configured(&backend, &dir, json!({"SlimFaas/Cors": policy}))?.start_ready()?;
        let from_page = |method: &str, target: &str| {
            let headers = format!("{ORIGIN}Prefer: wait=50\r\n");
            send(gateway.address, method, target, &headers, "")
        };

        for path in BOTH_PATHS {
            let accepted = post(&gateway, "/data", &format!("{path}{ORIGIN}"))?;
            assert_eq!(accepted.header(ALLOW_ORIGIN), by_gateway, "{policy}");

            let call = location(&accepted)?;
            for target in [format!("{call}/result"), call.clone()] {
                let answer = from_page("GET", &target)?;
                assert_eq!(answer.status, 200);
                assert_eq!(answer.header(ALLOW_ORIGIN), by_gateway, "{policy} {target}");
            }
            let expected = if by_gateway.is_some() { 409 } else { 403 };
            assert_eq!(from_page("DELETE", &call)?.status, expected);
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
    for path in ["/admin/a?b", "/open?/admin"] {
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
        assert_eq!(queue(&gateway, "f")?["Delayed"], 2);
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
fn a_key_with_another_host_or_content_type_is_another_request() -> Result<()> {
    let backend = Backend::start(sized)?;
    let dir = Scratch::new("store")?;
    let annotations = json!({"SlimFaas/PreserveHost": "true"});
    let gateway = configured(&backend, &dir, annotations)?.start_ready()?;
    let call = |headers: &str| {
        let headers = format!("{headers}Authorization: Bearer t\r\nIdempotency-Key: order-7\r\n");
        post_from(&gateway, 1, "/async-function/f", &headers)
    };

    let first = location(&call("Host: a.example\r\n")?)?;
    for path in BOTH_PATHS {
        for other in [
            "Host: b.example\r\n",
            "Host: a.example\r\nX-Forwarded-Host: b.example\r\n",
            "Host: a.example\r\nContent-Type: text/csv\r\n",
        ] {
            assert_eq!(call(&format!("{other}{path}"))?.status, 422, "{other}");
        }
        let retry = call(&format!("Host: a.example\r\nX-Request-Id: 2\r\n{path}"))?;
        assert_eq!(location(&retry)?, first);
    }
    Ok(())
}

#[test]
fn a_guessable_key_neither_reveals_nor_suppresses_the_call_of_another() -> Result<()> {
    let backend = Backend::start(sized)?;
    let dir = Scratch::new("store")?;
    let gateway = configured(&backend, &dir, json!({}))?.start_ready()?;

    for (number, path) in BOTH_PATHS.iter().enumerate() {
        let call = |client, target: &str, headers: &str| {
            let headers = format!(
                "Host: h\r\nX-Tenant: acme\r\nIdempotency-Key: order-{number}\r\n{path}{headers}"
            );
            post_from(
                &gateway,
                client,
                &format!("/async-function/f{target}"),
                &headers,
            )
        };
        let first = call(2, "/a", "")?;

        // Other addresses, also behind a proxy, have keys of their own.
        let mut locations = vec![location(&first)?];
        for (client, target, headers) in [
            (3, "/a", ""),
            (4, "/other", ""),
            (2, "/a", "X-Forwarded-For: 192.0.2.1\r\n"),
            (2, "/a", "X-Forwarded-For: 192.0.2.2\r\n"),
            (5, "/a", "X-Forwarded-For: 127.0.0.2\r\n"),
        ] {
            let own = location(&call(client, target, headers)?)?;
            assert!(!locations.contains(&own), "{client} {headers}");
            locations.push(own);
        }

        // The same address may be a retry, or a stranger behind the same NAT.
        let again = call(2, "/a", "")?;
        assert_eq!(element_id(&again)?, element_id(&first)?);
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
            "backend",
        ),
        ("Idempotency-Key: 7\r\n", "sessionid=s; AWSALB"),
        (
            "Idempotency-Key: 8e03978e-40d5-43e8-bc93-6894a57f9324\r\n",
            "AWSALB",
        ),
    ] {
        let call = |client: u8, path: &str| {
            let headers = format!("Host: h\r\n{proof}{path}Cookie: {cookies}={client}\r\n");
            location(&post_from(&gateway, client, "/async-function/f", &headers)?)
        };

        let first = call(2, "")?;
        for path in BOTH_PATHS {
            assert_eq!(call(3, path)?, first, "{proof} {cookies}");
        }
    }
    Ok(())
}
