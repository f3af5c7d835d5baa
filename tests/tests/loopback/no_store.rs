//! The routes of a gateway without a store.

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;

use super::backend::{Backend, ok};
use super::client::{self, Answer};
use super::commands;
use super::gateway::{Fixed, Gateway};

/// The starts of the documented paths that work without a store. Every other one must say that it
/// needs it.
const WITHOUT_STORE: [&str; 8] = [
    "/health",
    "/ready",
    "/metrics",
    "/status-function",
    "/status-group/",
    "/status-report",
    "/wake-",
    "/sleep-",
];

/// The routes that need the store, and that the gateway's OpenAPI document omits.
const UNDOCUMENTED: [(&str, &str); 5] = [
    ("GET", "/openapi.json"),
    ("GET", "/status-jobs"),
    ("POST", "/async-function/{name}/x"),
    ("POST", "/async-function-callback/{name}/{id}/success"),
    ("POST", "/publish-event/stored"),
];

fn start(backend: &Backend) -> Result<Gateway> {
    let url = format!("http://{}", backend.address);
    let subscriber = json!({"SlimFaas/SubscribeEvents": "Stored:stored"});
    let private = json!({"SlimFaas/DefaultVisibility": "Private"});
    Fixed::new()
        .function("public", &url, &subscriber)
        .function("private", &url, &private)
        .set("SlimFaas__Store__Directory", "none")
        .start_ready()
}

/// Returns the method and the path template of each route.
fn routes(gateway: &Gateway) -> Result<Vec<(String, String)>> {
    let document: Value = serde_json::from_slice(&gateway.get("/openapi/gateway.json")?.body)?;

    let mut routes = Vec::new();
    for (method, path) in UNDOCUMENTED {
        routes.push((method.to_owned(), path.to_owned()));
    }
    for (path, item) in document["paths"].as_object().context("no paths")? {
        for method in item.as_object().context("no operations")?.keys() {
            routes.push((method.to_uppercase(), path.clone()));
        }
    }
    Ok(routes)
}

fn send(gateway: &Gateway, method: &str, template: &str, name: &str) -> Result<Answer> {
    // An address is valid for every other parameter.
    let segments = template.split('/').map(|segment| match segment {
        "{name}" => name,
        _ if segment.starts_with('{') => "10.0.0.1",
        _ => segment,
    });
    let path = segments.collect::<Vec<_>>().join("/");
    client::call(gateway.address, method, format!("{path}?client=10.0.0.1"))
}

#[test]
fn every_route_that_needs_the_store_says_how_to_add_it() -> Result<()> {
    let backend = Backend::start(|_| ok(""))?;
    let gateway = start(&backend)?;

    for (method, path) in routes(&gateway)? {
        let answer = send(&gateway, &method, &path, "public")?;
        let route = format!("{method} {path}: {}", answer.text());

        if WITHOUT_STORE.iter().any(|start| path.starts_with(start)) {
            assert!(answer.status < 500, "{route}");
            continue;
        }
        assert_eq!(answer.status, 503, "{route}");
        assert_eq!(answer.header("retry-after"), None, "{route}");
        assert!(answer.text().contains("problem:no-store"), "{route}");
        assert!(answer.text().contains("#change-the-storage"), "{route}");

        let private = send(&gateway, &method, &path, "private")?;
        let unknown = send(&gateway, &method, &path, "unknown")?;
        assert_eq!(private.without_date(), unknown.without_date(), "{route}");
    }

    assert_eq!(gateway.get("/function/public/")?.status, 200);
    Ok(())
}

#[test]
fn the_list_of_queues_says_how_to_add_the_store() -> Result<()> {
    let backend = Backend::start(|_| ok(""))?;
    let dir = Scratch::new("token")?;
    let token_file = dir.path().join("token");
    std::fs::write(&token_file, "0123456789abcdef0123456789abcdef")?;
    let gateway = Fixed::at(backend.address)
        .set("SlimFaas__Store__Directory", "none")
        .set("SlimFaas__AdminTokenFile", token_file.display())
        .start_ready()?;
    std::fs::copy(&token_file, gateway.directory().join("token"))?;

    let arguments = format!("queue --url http://{} --token-file token", gateway.address);
    let result = commands::run(&gateway, &arguments);

    let error = result.err().context("the command has succeeded")?;
    assert!(error.to_string().contains("#change-the-storage"), "{error}");
    Ok(())
}
