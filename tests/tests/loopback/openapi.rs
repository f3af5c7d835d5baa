//! `/openapi.json`: the operations of all functions that a caller may use, also of those that
//! sleep.

use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

use super::backend::{Backend, Reply, keep, ok};
use super::client::{self, Answer};
use super::gateway::{Fixed, Gateway};

const TOKEN: &str = "loopback-loopback-loopback-loopback";

const LIMIT: Duration = Duration::from_secs(60);

/// Public and private operations, each with a schema of its own.
fn document() -> String {
    let operation = |name: &str| {
        let schema = json!({"$ref": format!("#/components/schemas/{name}")});
        let content = json!({"application/json": {"schema": schema}});
        json!({"get": {"operationId": format!("get{name}"), "responses": {"200": {"description": "", "content": content}}}})
    };
    let document = json!({
        "openapi": "3.0.3",
        "info": {"title": "Shop", "version": "1"},
        "paths": {"/orders": operation("Order"), "/admin/users": operation("Secret")},
        "components": {"schemas": {"Order": {"type": "object"}, "Secret": {"type": "object"}}},
    });
    document.to_string()
}

fn serve(document: &str) -> Result<Backend> {
    let document = document.to_owned();
    let missing = "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n";
    Backend::start(move |request| {
        if request.target() == "/v3/api-docs" {
            ok(&document)
        } else {
            keep(missing)
        }
    })
}

fn at(backend: &Backend) -> String {
    format!("http://{}", backend.address)
}

fn start(functions: Fixed<'_>, dir: &Scratch) -> Result<Gateway> {
    std::fs::write(dir.path().join("token"), TOKEN)?;
    functions
        .set(
            "SlimFaas__Store__Directory",
            dir.path().join("store").display(),
        )
        .set(
            "SlimFaas__AdminTokenFile",
            dir.path().join("token").display(),
        )
        .start()
}

fn as_admin(gateway: &Gateway, target: &str, header: &str) -> Result<Answer> {
    let head = format!(
        "GET {target} HTTP/1.1\r\nHost: gateway\r\nAuthorization: Bearer {TOKEN}\r\n{header}\r\n"
    );
    client::request(gateway.address, &head)
}

fn paths(answer: &Answer) -> Result<Vec<String>> {
    assert_eq!(
        (answer.status, answer.header("content-type")),
        (200, Some("application/json")),
        "{}",
        answer.text()
    );
    let document: Value = serde_json::from_slice(&answer.body)?;
    Ok(document["paths"]
        .as_object()
        .into_iter()
        .flat_map(|paths| paths.keys().cloned())
        .collect())
}

/// Waits until the description of all functions has these paths: on a busy machine they may answer
/// late.
fn await_paths(gateway: &Gateway, expected: &[&str]) -> Result<()> {
    eventually("all documents", LIMIT, || {
        Ok((paths(&gateway.get("/openapi.json")?)? == expected).then_some(()))
    })
}

#[test]
fn each_caller_gets_the_operations_that_it_may_use() -> Result<()> {
    let (backend, dir) = (serve(&document())?, Scratch::new("openapi")?);
    let rules = json!({ "SlimFaas/PathsStartWithVisibility": "Private:/admin" });
    let functions = Fixed::new()
        .function("shop", at(&backend), &rules)
        .function(
            "vault",
            at(&backend),
            &json!({ "SlimFaas/DefaultVisibility": "Private" }),
        )
        .function(
            "quiet",
            at(&backend),
            &json!({ "SlimFaas/OpenApi": "none" }),
        );
    let gateway = start(functions, &dir)?;

    let all = [
        "/function/shop/admin/users",
        "/function/shop/orders",
        "/function/vault/admin/users",
        "/function/vault/orders",
    ];
    let inside = eventually("all documents", LIMIT, || {
        let inside = as_admin(&gateway, "/openapi.json", "")?;
        Ok((paths(&inside)? == all).then_some(inside))
    })?;

    let outside = gateway.get("/openapi.json")?;
    assert_eq!(paths(&outside)?, ["/function/shop/orders"]);
    for private in ["vault", "Secret", "admin", "quiet"] {
        assert!(
            !outside.text().contains(private),
            "{private} in {}",
            outside.text()
        );
    }
    // Like functions that do not exist.
    for name in ["vault", "absent", "shop,vault"] {
        assert_eq!(
            gateway
                .get(format!("/openapi.json?function={name}"))?
                .status,
            404,
            "{name}"
        );
    }

    assert_eq!(
        paths(&as_admin(&gateway, "/openapi.json?function=vault", "")?)?,
        all[2..]
    );
    assert_eq!(
        paths(&gateway.get("/openapi.json?function=shop.default")?)?,
        ["/function/shop.default/orders"]
    );

    let etag = inside.header("etag").unwrap_or_default();
    let again = as_admin(
        &gateway,
        "/openapi.json",
        &format!("If-None-Match: \"x\", {etag}\r\n"),
    )?;
    assert_eq!(
        (again.status, again.body.len(), again.header("etag")),
        (304, 0, Some(etag))
    );
    let outside = client::request(
        gateway.address,
        &format!(
            "GET /openapi.json HTTP/1.1\r\nHost: gateway\r\nIf-None-Match: {etag}\r\nOrigin: https://a.example\r\n\r\n"
        ),
    )?;
    assert_eq!(
        (
            outside.status,
            outside.header("access-control-allow-origin")
        ),
        (200, Some("*"))
    );
    Ok(())
}

#[test]
fn functions_without_a_usable_document_are_named_with_the_reason() -> Result<()> {
    let dir = Scratch::new("openapi")?;
    let page = Backend::start(|_| ok("<!doctype html>"))?;
    let large = Backend::start(|_| {
        ok(&format!(
            "{{\"openapi\": \"3.0.0\", \"x\": \"{}\"}}",
            "x".repeat(2 << 20)
        ))
    })?;
    let silent = Backend::start(|_| {
        std::thread::sleep(LIMIT);
        Reply::Close(Vec::new())
    })?;
    let good = serve(&document())?;
    let functions = Fixed::new()
        .function(
            "good",
            at(&good),
            &json!({ "SlimFaas/OpenApi": "/v3/api-docs" }),
        )
        .function("large", at(&large), &json!({}))
        .function(
            "misnamed",
            at(&good),
            &json!({ "SlimFaas/OpenApi": "/openapi" }),
        )
        .function("page", at(&page), &json!({}))
        .function("silent", at(&silent), &json!({}));
    let gateway = start(functions, &dir)?;
    await_paths(
        &gateway,
        &["/function/good/admin/users", "/function/good/orders"],
    )?;
    let missing = eventually("all reasons", LIMIT, || {
        let document: Value = serde_json::from_slice(&gateway.get("/openapi.json")?.body)?;
        let missing = document["x-slimfaas-missing"].clone();
        Ok(missing["silent"]
            .as_str()
            .is_some_and(|reason| reason.contains("within"))
            .then_some(missing))
    })?;
    for (name, reason) in [
        ("large", "2048 KiB"),
        ("misnamed", "status 404"),
        ("page", "not JSON"),
        ("silent", "within 5 s"),
    ] {
        assert!(
            missing[name]
                .as_str()
                .is_some_and(|text| text.contains(reason)),
            "{name}: {missing}"
        );
    }
    assert_eq!(missing.as_object().map(serde_json::Map::len), Some(4));
    Ok(())
}

/// The budget of 64 MiB holds 33 documents of 2,000,000 bytes.
#[test]
fn documents_are_kept_up_to_their_limit() -> Result<()> {
    const FUNCTIONS: usize = 36;
    let dir = Scratch::new("openapi")?;
    // Already in the normal form, in which documents are stored.
    let mut document =
        r#"{"openapi":"3.0.3","info":{"title":""},"components":{},"paths":{"/x":{"get":{"#
            .to_owned();
    document.push_str(r#""responses":{"200":{"description":""}},"summary":""#);
    document.push_str(&"x".repeat(2_000_000 - document.len() - 5));
    document.push_str("\"}}}}");
    let backend = Backend::start(move |_| ok(&document))?;
    let names: Vec<String> = (10..10 + FUNCTIONS)
        .map(|number| format!("f{number}"))
        .collect();
    let functions = names.iter().fold(Fixed::new(), |all, name| {
        all.function(name, at(&backend), &json!({}))
    });
    let gateway = start(functions, &dir)?;
    // A function that answers too late on a busy machine is asked again with a later request.
    eventually("33 stored documents", LIMIT * 6, || {
        gateway.get("/openapi.json?function=f10")?;
        Ok(
            (gateway.metric("slimfaas_budget_used", &["budget=\"api_documents\""])? == 66_000_000)
                .then_some(()),
        )
    })?;
    eventually("8 documents, and reasons for the others", LIMIT * 6, || {
        let document: Value = serde_json::from_slice(&gateway.get("/openapi.json")?.body)?;
        let reasons: Vec<String> = document["x-slimfaas-missing"]
            .as_object()
            .into_iter()
            .flatten()
            .map(|(_, reason)| reason.to_string())
            .collect();
        let count = |part: &str| {
            reasons
                .iter()
                .filter(|reason| reason.contains(part))
                .count()
        };
        Ok(
            (count("their budget") == FUNCTIONS - 33 && count("?function=") == 33 - 8)
                .then_some(()),
        )
    })?;
    Ok(())
}

/// An example function that sleeps after two seconds without a call.
const EXAMPLE: &str = "  fun:
    command: [\"${SLIMFAAS_EXE}\", example-function]
    environment: { FUNCTION_NAME: fun }
    annotations: { SlimFaas/Function: \"true\", SlimFaas/TimeoutSecondBeforeSetReplicasMin: \"2\" }
";

#[test]
fn sleeping_functions_keep_their_document() -> Result<()> {
    let mut gateway = Gateway::local(EXAMPLE)?;
    let is_asleep = |gateway: &Gateway| {
        Ok::<_, anyhow::Error>(
            gateway
                .get("/status-functions")?
                .text()
                .contains("\"NumberReady\":0"),
        )
    };
    // Nothing is woken for a document.
    assert_eq!(paths(&gateway.get("/openapi.json")?)?, Vec::<String>::new());
    assert!(is_asleep(&gateway)?);

    let in_flight = gateway.keep_awake("fun")?;
    let expected = [
        "/function/fun/fibonacci",
        "/function/fun/headers",
        "/function/fun/hello/{name}",
        "/function/fun/slow",
    ];
    await_paths(&gateway, &expected)?;
    drop(in_flight);
    // Requests for documents do not keep it awake.
    eventually("sleep", LIMIT, || {
        gateway.get("/openapi.json")?;
        Ok(is_asleep(&gateway)?.then_some(()))
    })?;
    assert_eq!(paths(&gateway.get("/openapi.json")?)?, expected);

    gateway.restart()?;
    assert_eq!(paths(&gateway.get("/openapi.json")?)?, expected);
    assert!(is_asleep(&gateway)?);
    Ok(())
}
