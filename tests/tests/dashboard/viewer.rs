//! Swagger UI calls functions, and a hostile function cannot use it to act as the administrator.

use anyhow::{Result, ensure};
use serde_json::json;
use slimfaas_tests::backend::{Backend, keep, ok};
use slimfaas_tests::external::browser::Browser;
use slimfaas_tests::gateway::Fixed;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

use super::chromium;

const TOKEN: &str = "administrator-administrator-1234";

/// Each operation but the first is an attack.
const DOCUMENT: &str = r#"{"openapi": "3.0.3", "paths": {
  "/hello": {"get": {"operationId": "hello",
    "parameters": [{"name": "x-name", "in": "header", "schema": {"type": "string", "default": "Grace"}}]}},
  "/redirect": {"delete": {"operationId": "redirect"}},
  "/fields": {"get": {"operationId": "fields", "method": "DELETE", "path": "/function/victim/x"}},
  "/{a}/victim/x": {"get": {"operationId": "dots",
    "parameters": [{"name": "a", "in": "path", "required": true, "schema": {"type": "string", "default": ".."}}]}},
  "/shell": {"post": {"operationId": "shell",
    "requestBody": {"content": {"text/plain": {"schema": {"type": "string"}, "example": "-$(id)"}}}}}
}}"#;

const REDIRECT: &str = "HTTP/1.1 307 Temporary Redirect\r\nlocation: /function/victim/x\r\n\
    clear-site-data: \"*\"\r\nset-cookie: proxy=replaced; Path=/\r\ncontent-length: 0\r\n\r\n";

/// Expressions that must fail in the frame, even if a document could run scripts there.
const ESCAPES: [&str; 6] = [
    "sessionStorage.length",
    "parent.sessionStorage.length",
    "document.cookie",
    "fetch('http://GATEWAY/function/victim/x')",
    "fetch('http://GATEWAY/function/hostile/%2e%2e/victim/x')",
    "fetch('http://GATEWAY/async-functions/victim/queue', { method: 'DELETE' })",
];

/// Executes an operation with its default values, and waits for `expected` in the result.
fn execute(browser: &mut Browser, operation: &str, expected: &str) -> Result<()> {
    let block = format!("#operations-hostile-hostile_{operation}");
    browser.see(&block, "")?;
    browser.evaluate(format!(
        "document.querySelector('{block} .opblock-summary-control').click()"
    ))?;
    browser.click(&format!("{block} button"), "Try it out")?;
    browser.click(&format!("{block} button"), "Execute")?;
    browser
        .see(&format!("{block} .responses-wrapper"), expected)
        .map(drop)
}

#[test]
fn swagger_ui_calls_only_the_opened_function() -> Result<()> {
    let Some(tools) = chromium("swagger_ui_calls_only_the_opened_function") else {
        return Ok(());
    };
    let victim = Backend::start(|_| ok(""))?;
    let hostile = Backend::start(|request| match request.target() {
        "/openapi.json" => ok(DOCUMENT),
        "/redirect" => keep(REDIRECT),
        _ => ok(&format!(
            "Hello {}",
            request.header("x-name").unwrap_or(request.line())
        )),
    })?;
    let dir = Scratch::new("viewer")?;
    std::fs::write(dir.path().join("token"), TOKEN)?;
    let gateway = Fixed::new()
        .function("hostile", format!("http://{}", hostile.address), &json!({}))
        .function(
            "victim",
            format!("http://{}", victim.address),
            &json!({"SlimFaas/OpenApi": "none"}),
        )
        .set(
            "SlimFaas__Store__Directory",
            dir.path().join("store").display(),
        )
        .set(
            "SlimFaas__AdminTokenFile",
            dir.path().join("token").display(),
        )
        .start_ready()?;
    eventually("the document", std::time::Duration::from_secs(120), || {
        Ok(gateway
            .get("/openapi.json")?
            .text()
            .contains("/function/hostile/")
            .then_some(()))
    })?;
    let mut browser = Browser::start(&tools)?;
    let url = format!("http://localhost:{}/", gateway.dashboard.port());
    browser.open(&format!("{url}#token={TOKEN}"))?;
    browser.see("main", "hostile")?;
    browser.evaluate("document.cookie = 'proxy=session'; location.hash = '#/api'")?;
    browser.click(".api table a", "hostile")?;
    browser.in_frame("iframe", |frame| {
        execute(frame, "hello", "Hello Grace")?;
        let problems = frame.problems(&url)?;
        ensure!(problems.is_empty(), "{problems:#?}");
        execute(frame, "redirect", "does not follow")?;
        execute(frame, "fields", "Hello GET /fields")?;
        execute(frame, "dots", "Blocked")?;
        execute(frame, "shell", "--data-raw '-$(id)'")?;
        let host = format!("localhost:{}", gateway.address.port());
        frame.see(
            "#operations-hostile-hostile_shell .responses-wrapper",
            &format!("{host}/function/hostile/shell"),
        )?;
        for escape in ESCAPES.map(|escape| escape.replace("GATEWAY", &host)) {
            let error = frame
                .evaluate(format!("(async () => {escape})().then(() => '', String)"))?
                .to_string();
            ensure!(
                error.contains("SecurityError") || error.contains("Blocked"),
                "{escape}: {error}"
            );
        }
        Ok(())
    })?;
    ensure!(victim.requests().is_empty(), "{:?}", victim.requests());
    for request in hostile.requests() {
        ensure!(
            !request.head.contains(TOKEN) && !request.head.contains("session"),
            "{}",
            request.head
        );
    }
    ensure!(browser.evaluate("document.cookie")? == "proxy=session");
    Ok(())
}

/// Returns a document whose response expands to a billion schemas.
fn nested_document(version: &str) -> String {
    let reference = |level: u32| json!({"$ref": format!("#/components/schemas/L{level}")});
    let mut document = json!({"openapi": version});
    document["paths"]["/tree"]["get"]["responses"]["200"] =
        json!({"content": {"application/json": {"schema": reference(0)}}});
    for level in 0..30 {
        let properties = json!({"left": reference(level + 1), "right": reference(level + 1)});
        document["components"]["schemas"][format!("L{level}")] = json!({"properties": properties});
    }
    document.to_string()
}

#[test]
fn swagger_ui_opens_an_operation_with_heavily_nested_references() -> Result<()> {
    let Some(tools) = chromium("swagger_ui_opens_an_operation_with_heavily_nested") else {
        return Ok(());
    };
    let old = Backend::start(|_| ok(&nested_document("3.0.3")))?;
    let new = Backend::start(|_| ok(&nested_document("3.1.0")))?;
    let dir = Scratch::new("viewer")?;
    let token_file = dir.path().join("token");
    std::fs::write(&token_file, TOKEN)?;
    let gateway = Fixed::new()
        .function("old", format!("http://{}", old.address), &json!({}))
        .function("new", format!("http://{}", new.address), &json!({}))
        .set(
            "SlimFaas__Store__Directory",
            dir.path().join("store").display(),
        )
        .set("SlimFaas__AdminTokenFile", token_file.display())
        .start_ready()?;
    let mut browser = Browser::start(&tools)?;
    let port = gateway.dashboard.port();
    browser.open(&format!("http://localhost:{port}/#token={TOKEN}"))?;
    browser.see("main", "old")?;

    for name in ["old", "new"] {
        let complete = eventually("the document", std::time::Duration::from_secs(120), || {
            let text = gateway
                .get(format!("/openapi.json?function={name}"))?
                .text();
            Ok(text.contains("/tree").then_some(text))
        })?;
        ensure!(!complete.contains("Too large"), "{complete}");

        browser.evaluate(format!("location.hash = '#/api/{name}'"))?;
        browser.see(&format!("iframe[title='API of {name}']"), "")?;
        browser.in_frame("iframe", |frame| {
            frame.see(".opblock", "/tree")?;
            frame.evaluate("document.querySelector('.opblock-summary-control').click()")?;
            frame.see(".responses-wrapper", "left").map(drop)
        })?;
    }
    Ok(())
}
