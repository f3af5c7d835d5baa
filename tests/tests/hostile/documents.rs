//! API documents that are small to send and expensive to process must harm neither the gateway nor
//! other functions.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::backend::{Backend, keep, ok};
use slimfaas_tests::gateway::{Fixed, Gateway};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

/// Long enough for several retries of a fetch that timed out on a busy machine.
const LIMIT: Duration = Duration::from_secs(150);

/// Returns an object with `count` numbered members.
fn members(count: usize, value: &Value) -> Value {
    (0..count)
        .map(|number| (format!("/{number}"), value.clone()))
        .collect()
}

/// Returns a document for each kind of amplification, with a name for its function.
pub(super) fn hostile_documents() -> Vec<(&'static str, String)> {
    let (zeros, long) = (vec![0; 20_000], "x".repeat(400_000));
    let types: Vec<String> = (0..1000).map(|number| number.to_string()).collect();
    let (responses, operations) = (
        members(800, &json!({"schema": {}})),
        members(800, &json!({"get": {}})),
    );
    let bases: Value = (0..1000)
        .map(|number| json!({"$ref": format!("#/components/schemas/{number}")}))
        .collect();
    let bodies = json!({"/": {"post": {"parameters": vec![json!({"in": "body"}); 2000]}}});
    let shared = members(
        800,
        &json!({"get": {"parameters": [{"$ref": "#/parameters/a"}]}}),
    );
    let items = members(390, &json!({"$ref": "#/components/pathItems/a"}));
    let item = |value: Value| json!({"pathItems": {"a": {"get": {"x": value}}}});
    let documents = [
        (
            "media-types",
            json!({"swagger": "2.0", "produces": types, "responses": responses}),
        ),
        (
            "long-media-type",
            json!({"swagger": "2.0", "produces": [long], "responses": responses}),
        ),
        (
            "invalid-media-types",
            json!({"swagger": "2.0", "produces": zeros, "responses": responses}),
        ),
        (
            "bodies",
            json!({"swagger": "2.0", "consumes": types, "paths": bodies}),
        ),
        (
            "parameters",
            json!({"swagger": "2.0", "parameters": {"a": {"enum": zeros}}, "paths": shared}),
        ),
        (
            "inlined-numbers",
            json!({"openapi": "3.1.0", "paths": items, "components": item(json!(zeros))}),
        ),
        (
            "inlined-text",
            json!({"openapi": "3.1.0", "paths": items, "components": item(json!(long[..6000]))}),
        ),
        (
            "security",
            json!({"openapi": "3.1.0", "security": zeros, "paths": operations}),
        ),
        (
            "subtypes",
            json!({"openapi": "3.1.0", "components": {"schemas": {long: {"allOf": bases}}}}),
        ),
        (
            "numbers",
            json!({"openapi": "3.1.0", "x": vec![0; 600_000]}),
        ),
        (
            "defaults",
            json!({"openapi": "3.1.0", "paths": members(6000, &json!({"get": {}}))}),
        ),
    ];
    documents
        .into_iter()
        .map(|(name, document)| (name, document.to_string()))
        .collect()
}

/// Returns a valid document of about `bytes`.
fn document(bytes: usize) -> String {
    json!({"openapi": "3.0.3", "paths": {"/x": {"get": {"summary": "x".repeat(bytes)}}}})
        .to_string()
}

fn start(backends: &[(&str, Backend)], dir: &Scratch) -> Result<Gateway> {
    let mut functions = Fixed::new().set("SlimFaas__Limits__MemoryBytes", "256MiB");
    for (name, backend) in backends {
        functions = functions.function(name, format!("http://{}", backend.address), &json!({}));
    }
    functions
        .set("SlimFaas__Store__Directory", dir.path().display())
        .start_ready()
}

/// Waits until the merged document meets a condition.
fn await_document(gateway: &Gateway, is_expected: impl Fn(&Value) -> bool) -> Result<()> {
    let mut merged = Value::Null;
    let awaited = eventually("the merged document", LIMIT, || {
        merged = serde_json::from_slice(&gateway.get("/openapi.json")?.body).unwrap_or_default();
        Ok(is_expected(&merged).then_some(()))
    });
    awaited.with_context(|| {
        format!(
            "present: {}, missing: {:#}",
            merged["tags"], merged["x-slimfaas-missing"]
        )
    })
}

#[test]
fn amplifying_documents_are_rejected_within_the_budget() -> Result<()> {
    let chunks: String = document(20_000)
        .chars()
        .flat_map(|one| ['1', '\r', '\n', one, '\r', '\n'])
        .collect();
    let chunked = format!("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n{chunks}0\r\n\r\n");
    let mut backends = vec![("valid", Backend::start(move |_| keep(&chunked))?)];
    for (name, text) in hostile_documents() {
        backends.push((name, Backend::start(move |_| ok(&text))?));
    }
    let dir = Scratch::new("documents")?;
    let gateway = start(&backends, &dir)?;
    let before = gateway.peak_memory()?;
    await_document(&gateway, |merged| {
        let is_rejected = |name: &str| {
            merged["x-slimfaas-missing"][name]
                .to_string()
                .contains("too complex")
        };
        merged["paths"]["/function/valid/x"].is_object()
            && backends[1..].iter().all(|(name, _)| is_rejected(name))
    })?;
    let growth = gateway.peak_memory()?.saturating_sub(before);
    ensure!(growth < 80 << 10, "the documents took {growth} KiB");
    Ok(())
}

/// Two of the large documents fill the budget of 2,978,611 bytes. The small one is fetched last.
#[test]
fn large_documents_make_room_for_smaller_ones() -> Result<()> {
    let mut backends = Vec::new();
    for name in ["a", "b", "c", "d", "e", "f"] {
        backends.push((name, Backend::start(|_| ok(&document(1_480_000)))?));
    }
    backends.push(("small", Backend::start(|_| ok(&document(100_000)))?));
    let dir = Scratch::new("documents")?;
    let gateway = start(&backends, &dir)?;
    await_document(&gateway, |merged| {
        merged["paths"]["/function/small/x"].is_object()
            && merged["x-slimfaas-missing"]
                .to_string()
                .matches("their budget")
                .count()
                == 5
    })
}
