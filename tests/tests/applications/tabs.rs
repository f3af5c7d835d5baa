//! Forgotten tabs in Chromium: one keeps a WebSocket, and one polls.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::tools;
use slimfaas_tests::wait::Wait;

use super::browsers::{chromium, picture};
use super::site::{Application, source};

const TIMEOUT: Duration = Duration::from_secs(120);
const BUTTON: &str = "Start for one hour";

/// Starts a gateway with the group `shop`, which always has `mode`. Its members are named after the
/// `behaviours` of their pages.
fn start(app: &Application, mode: &str, behaviours: &[&str]) -> Result<Gateway> {
    let schedule = json!({"TimeZoneID": "UTC", "Periods": [{"Mode": mode}]});
    // In local mode, the longest timeout is the grace period of an open WebSocket.
    let policy = json!({"HttpTimeout": 30});
    let timeouts = json!({"DefaultSync": policy, "DefaultAsync": policy, "DefaultPublish": policy});

    let mut functions = Vec::new();
    for name in behaviours {
        let function = json!({
            "command": [app.python(), source("tabs.py"), name, "{port}"],
            "environment": {"PATH": "/usr/bin:/bin"},
            "annotations": {
                "SlimFaas/Function": "true",
                "SlimFaas/Group": "shop",
                "SlimFaas/Schedule": schedule.to_string(),
                "SlimFaas/Configuration": timeouts.to_string(),
                "SlimFaas/TimeoutSecondBeforeSetReplicasMin": "10",
            },
        });
        functions.push(format!("  {name}: {function}\n"));
    }

    let gateway = Gateway::local(&functions.concat())?;
    wait_explained(&gateway, &["Members"])?;
    Ok(gateway)
}

fn home_page(gateway: &Gateway, name: &str) -> String {
    format!("http://{name}.localhost:{}/", gateway.address.port())
}

/// Runs a command, and returns its output as one line.
fn slimfaas(gateway: &Gateway, arguments: &[&str]) -> Result<String> {
    let output = Command::new(tools::gateway_binary()?)
        .env_clear()
        .args(arguments)
        .current_dir(gateway.directory())
        .output()?;
    ensure!(output.status.success(), "{arguments:?}: {output:?}");

    let text = String::from_utf8(output.stdout)?;
    Ok(text.split_whitespace().collect::<Vec<_>>().join(" "))
}

fn wait_explained(gateway: &Gateway, parts: &[&str]) -> Result<String> {
    Wait::new(&format!("why says {parts:?}"), TIMEOUT)
        .retrying_errors()
        .for_value(|| {
            let why = slimfaas(gateway, &["why", "shop", "--verbose"])?;
            ensure!(parts.iter().all(|part| why.contains(part)), "{why}");
            Ok(Some(why))
        })
}

fn ensure_asleep(gateway: &Gateway) -> Result<()> {
    for name in ["socket", "poll"] {
        let answer = gateway.get(format!("/status-function/{name}"))?;
        let status: Value = serde_json::from_slice(&answer.body)?;
        ensure!(status["NumberRequested"] == 0, "{status}");
    }
    Ok(())
}

/// `SLIMFAAS_PICTURES=1` updates the screenshot in `docs/images`.
#[test]
fn a_group_sleeps_under_open_tabs_until_the_button_is_pressed() -> Result<()> {
    let (Some(app), Some(mut socket), Some(mut poll)) =
        (Application::new()?, chromium()?, chromium()?)
    else {
        return Ok(());
    };
    let gateway = start(&app, "OnClick", &["socket", "poll"])?;
    let prefixed = format!("http://localhost:{}/function/poll/", gateway.address.port());

    socket.open(&home_page(&gateway, "socket"))?;
    socket.see("h1", "asleep")?;
    picture(&mut socket, "waiting-page-button", false)?;
    socket.click("button", BUTTON)?;
    socket.see("output", "online")?;
    poll.open(&prefixed)?;
    poll.see("output", "online")?;

    // The hour ends early, and both tabs keep trying.
    slimfaas(&gateway, &["wake", "shop", "--for=2s", "--no-wait"])?;
    poll.see("output", &"failed ".repeat(5))?;
    socket.see("output", &"failed ".repeat(5))?;
    ensure_asleep(&gateway)?;

    // A page of another origin cannot press the button, although CORS lets it send the request.
    let forged = socket.evaluate(format!(
        "fetch('{prefixed}', {{ method: 'HEAD', headers: {{ 'SlimFaas-Wake': '1', \
         Accept: 'text/html' }} }}).then((response) => response.status)"
    ))?;
    ensure!(forged == 503, "{forged}");

    // The heading returns when the page has reloaded itself.
    poll.open(&prefixed)?;
    poll.see("h1", "asleep")?;
    poll.evaluate("document.querySelector('h1').remove()")?;
    poll.see("h1", "asleep")?;
    ensure_asleep(&gateway)?;

    poll.click("button", BUTTON)?;
    poll.see("output", "online")?;
    socket.see("output", "online")?;
    wait_explained(&gateway, &["Held awake"]).map(drop)
}

#[test]
fn why_names_the_path_of_an_open_tab() -> Result<()> {
    let (Some(app), Some(mut browser)) = (Application::new()?, chromium()?) else {
        return Ok(());
    };

    for name in ["socket", "poll"] {
        let gateway = start(&app, "OnDemand", &[name])?;
        browser.open(&home_page(&gateway, name))?;
        browser.see("output", "online")?;

        let why = wait_explained(&gateway, &[&format!(" /{name}")])?;
        ensure!(!why.contains("secret"), "{why}");
        browser.open("about:blank")?;
    }
    Ok(())
}
