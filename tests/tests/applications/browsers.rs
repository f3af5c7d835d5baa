//! Applications whose client is Chromium, and the waiting page.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use slimfaas_tests::external::browser::{self, Browser, Screen};
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::wait::eventually;

use super::site::{Application, Site, source};

pub(super) fn chromium() -> Result<Option<Browser>> {
    let found =
        browser::find().map_err(|missing| skip_or_fail("applications", "chromium", missing));
    found.ok().map(|tools| Browser::start(&tools)).transpose()
}

#[test]
fn django_admin_accepts_a_login() -> Result<()> {
    let (Some(app), Some(mut browser)) = (Application::new()?, chromium()?) else {
        return Ok(());
    };
    let python = app.python();
    app.run(&[python, "-m", "django", "startproject", "mysite", "."])?;
    app.run(&[python, "manage.py", "migrate"])?;
    let user = ["--noinput", "--username=ada", "--email=ada@example.com"];
    app.run(
        &[
            &[
                "DJANGO_SUPERUSER_PASSWORD=secret",
                python,
                "manage.py",
                "createsuperuser",
            ],
            &user[..],
        ]
        .concat(),
    )?;
    app.check(&[python, "manage.py", "runserver", "--noreload", "{port}"], |site| {
        browser.call("Network.clearBrowserCookies", &json!({}))?;
        browser.open(&site.url("/admin"))?;
        browser.see("#login-form", "Password")?;
        browser.enter("#id_username", "ada")?;
        browser.enter("#id_password", "secret")?;
        browser.evaluate("document.querySelector('[type=submit]').click()")?;
        browser.see("h1", "Site administration")?;
        ensure!(browser.evaluate("location.href")? == site.url("/admin/"));
        let style = "fetch(document.querySelector('[rel=stylesheet]').href).then((response) => response.status)";
        ensure!(browser.evaluate(style)? == 200);
        Ok(())
    })
}

#[test]
fn fastapi_keeps_its_documentation_redirects_and_cors_policy() -> Result<()> {
    let (Some(mut app), Some(mut browser)) = (Application::new()?, chromium()?) else {
        return Ok(());
    };
    app.annotations =
        json!({"SlimFaas/Cors": "Function", "SlimFaas/Hosts": "shop.localhost, blog.localhost"});
    // The page would load Swagger UI from a CDN.
    let bundle = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../slimfaas-gateway/swagger-ui/swagger-ui-bundle.js.gz"
    );
    let script = format!(
        "if (location.pathname == '/docs') {{ {} }}",
        app.run(&["gzip", "-dc", bundle])?
    );
    browser.call(
        "Page.addScriptToEvaluateOnNewDocument",
        &json!({ "source": script }),
    )?;
    browser.call("Network.setBlockedURLs", &json!({"urls": ["https://*"]}))?;
    app.check(&[app.python(), &source("api.py"), "{port}"], |site| {
        browser.open(&site.url("/docs"))?;
        browser.see(".info .title", "Inventory")?;
        browser.see(".opblock-summary", "List Items")?;
        let mut roots = vec![site.url("")];
        roots.extend(
            site.has_gateway
                .then(|| format!("http://localhost:{}/function/app", site.port)),
        );
        for root in roots {
            browser.open(&format!("{root}/items"))?;
            browser.see("body", "anvil")?;
            ensure!(browser.evaluate("location.href")? == format!("{root}/items/"));
            ensure!(post_from(&mut browser, site, "shop", &root)? == "200");
            ensure!(post_from(&mut browser, site, "blog", &root)? == "blocked");
        }
        Ok(())
    })
}

/// Posts JSON with credentials from a page of `NAME.localhost`, and returns the status or
/// `blocked`.
fn post_from(
    browser: &mut Browser,
    site: Site,
    name: &str,
    root: &str,
) -> Result<serde_json::Value> {
    browser.open(&format!("http://{name}.localhost:{}/items/", site.port))?;
    browser.evaluate(format!(
        "fetch('{root}/items/', {{ method: 'POST', credentials: 'include', body: '{{}}', \
         headers: {{ 'content-type': 'application/json' }} }}).then((r) => String(r.status), () => 'blocked')"
    ))
}

/// `SLIMFAAS_PICTURES=1` updates the screenshots in `docs/images`.
#[test]
fn the_waiting_page_gives_way_to_the_application() -> Result<()> {
    let Some(mut browser) = chromium()? else {
        return Ok(());
    };
    let dir = Scratch::new("waiting")?;
    let gate = dir.path().join("gate");
    let annotations = json!({"SlimFaas/Function": "true", "SlimFaas/WaitingPage": "true", "SlimFaas/TimeoutSecondBeforeSetReplicasMin": "5"});
    let script = "until [ -e \"$1\" ]; do /bin/sleep 0.1; done; /bin/rm \"$1\"; exec \"$0\" example-function";
    let slow = json!({"command": ["/bin/sh", "-c", script, "${SLIMFAAS_EXE}", gate], "annotations": annotations});
    let broken = json!({"command": ["/bin/sh", "-c", "exit 1"], "annotations": annotations});
    let gateway = Gateway::local(&format!("  slow: {slow}\n  broken: {broken}\n"))?;
    let url = |name: &str| {
        format!(
            "http://{name}.localhost:{}/hello/ada?a=b#c",
            gateway.address.port()
        )
    };

    browser.open(&url("slow"))?;
    browser.see("h1", "Starting the application")?;
    browser.see("main:has(progress:indeterminate)", "")?;
    // Gives the second start a duration to show its progress against.
    std::thread::sleep(Duration::from_secs(10));
    std::fs::write(&gate, "")?;
    browser.see("body", "Hello ada")?;
    ensure!(browser.evaluate("location.href")? == url("slow"));

    browser.open("about:blank")?;
    eventually("the function is asleep", Duration::from_secs(120), || {
        Ok(gateway
            .get("/status-function/slow")?
            .text()
            .contains("\"NumberRequested\":0")
            .then_some(()))
    })?;
    browser.open(&url("slow"))?;
    for (name, is_dark) in [("waiting-page-light", false), ("waiting-page-dark", true)] {
        // On a busy machine, the estimate may have passed.
        eventually("an estimate", Duration::from_secs(120), || {
            let text = browser.see("p", "by itself")?;
            Ok(["7 seconds", "6 seconds", "ready", "longer"]
                .iter()
                .any(|part| text.contains(part))
                .then_some(()))
        })?;
        picture(&mut browser, name, is_dark)?;
    }
    browser.open(&url("broken"))?;
    browser.see("h1", "could not start")?;
    picture(&mut browser, "waiting-page-failed", false)
}

pub(super) fn picture(browser: &mut Browser, name: &str, is_dark: bool) -> Result<()> {
    if std::env::var_os("SLIMFAAS_PICTURES").is_some() {
        browser.set_screen(Screen {
            width: 560,
            height: 300,
            is_dark,
        })?;
        let file =
            Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../docs/images/{name}.webp"));
        std::fs::write(file, browser.screenshot()?)?;
    }
    Ok(())
}
