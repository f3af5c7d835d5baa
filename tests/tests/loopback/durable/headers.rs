//! Each route applies, rejects or names each header that is meant for the gateway.

use super::*;

const IGNORED: &str = "slimfaas-ignored-headers";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Treatment {
    Applied,
    Named,
    Rejected,
}

fn start(backend: &Backend, dir: &Scratch) -> Result<Gateway> {
    let url = format!("http://{}", backend.address);
    let full = json!({
        "SlimFaas/ExternalOptions": "Delay:3600,OrderingKey",
        "SlimFaas/CallbackUrls": "/function/plain",
        "SlimFaas/SubscribeEvents": "Public:Stored:stored,Public:Stored:mixed",
    });
    let plain = json!({
        "SlimFaas/Configuration": r#"{"DefaultAsync": {"IdempotencyKeyScope": "None"}}"#,
        "SlimFaas/SubscribeEvents": "Public:broadcast,Public:mixed",
    });
    configured(backend, dir, full)?
        .function("plain", url, &plain)
        .start_ready()
}

#[test]
fn no_route_ignores_a_header_in_silence() -> Result<()> {
    use Treatment::{Applied, Named, Rejected};

    let dir = Scratch::new("store")?;
    let gateway = start(&Backend::start(sized)?, &dir)?;

    for (target, [key, delay, ordering, callback]) in [
        ("/async-function/f", [Applied; 4]),
        ("/async-function/plain", [Named, Rejected, Rejected, Named]),
        ("/function/f/", [Named; 4]),
        ("/publish-event/stored", [Applied, Applied, Applied, Named]),
        ("/publish-event/mixed", [Named; 4]),
        ("/publish-event/broadcast", [Named, Rejected, Named, Named]),
        ("/async-function-callback/f/7/success", [Named; 4]),
        ("/wake-function/f", [Named; 4]),
    ] {
        for (name, value, expected) in [
            ("idempotency-key", "k", key),
            ("slimfaas-delay", "1", delay),
            ("slimfaas-not-before", "2020-01-01T00:00:00Z", delay),
            ("slimfaas-ordering-key", "k", ordering),
            ("x-callback-url", "/function/plain", callback),
            ("slimfaas-dealy", "1", Named),
            ("slimfaas-try-number", "1", Named),
        ] {
            let headers = format!("{name}: {value}\r\n");
            let answer = send(gateway.address, "POST", target, &headers, "")?;

            let actual = match (answer.status, answer.header(IGNORED)) {
                (200..300, None) => Applied,
                (200..300, Some(ignored)) if ignored == name => Named,
                (400 | 403, None) => Rejected,
                _ => panic!("{target} {headers}{}", answer.head),
            };
            assert_eq!(actual, expected, "{target} {headers}");
        }
    }
    Ok(())
}

#[test]
fn a_function_receives_the_headers_that_the_gateway_ignores() -> Result<()> {
    let backend = Backend::start(sized)?;
    let dir = Scratch::new("store")?;
    let gateway = start(&backend, &dir)?;

    for target in ["/function/plain/", "/async-function/plain/"] {
        let headers = "Idempotency-Key: k\r\nX-Callback-Url: app://done\r\n";
        let answer = send(gateway.address, "POST", target, headers, "")?;
        assert_eq!(
            answer.header(IGNORED),
            Some("idempotency-key, x-callback-url")
        );
    }

    for request in backend.wait_for_requests(2)? {
        assert_eq!(request.header("idempotency-key"), Some("k"));
        assert_eq!(request.header("x-callback-url"), Some("app://done"));
    }
    Ok(())
}

#[test]
fn only_a_caller_that_can_fetch_a_result_keeps_one() -> Result<()> {
    let dir = Scratch::new("store")?;
    let gateway = start(&Backend::start(sized)?, &dir)?;

    let answer = post(&gateway, "/", "SlimFaas-Discard-Result: true\r\n")?;
    assert_eq!((answer.status, answer.header("location")), (202, None));
    send(gateway.address, "POST", "/publish-event/stored", "", "")?;
    store(&gateway, "/", "SlimFaas-Discard-Result: false\r\n")?;

    gateway.wait_for_metric("slimfaas_async_succeeded_total", &[], 3)?;
    assert_eq!(gateway.metric("slimfaas_function_results", &[])?, 1);
    Ok(())
}
