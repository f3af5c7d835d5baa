//! Operator questions that the dashboard alone must answer.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::http1::{self, Connection};
use slimfaas_tests::process::free_address;
use slimfaas_tests::wait::eventually;

use super::{MANIFEST, open};

#[test]
fn explains_the_state_of_functions() -> Result<()> {
    let Some(mut dashboard) = open("explains_the_state_of_functions", MANIFEST)? else {
        return Ok(());
    };
    let address = dashboard.gateway.address;
    let browser = &mut dashboard.browser;
    browser.see("tr.is-Asleep", "catalog")?;
    // A request that waits for a function which cannot start.
    let mut waiting = Connection::open_within(address, Duration::from_secs(60))?;
    waiting.send("GET /function/reports/ HTTP/1.1\r\nhost: h\r\n\r\n")?;
    browser.click("tr button", "Wake catalog")?;
    browser.see("tr.is-Awake", "catalog")?;
    http1::get(address, "/function/catalog/hello/x")?;
    // Why is it still up?
    browser.see("tr.is-Awake .why", "Sleeps in")?;
    // Why is it not up?
    browser.see("tr.is-Attention .why", "Cannot start")?;
    // What has changed?
    dashboard.go("functions/default/catalog")?;
    dashboard.browser.see("aside .log", "Scaled from 0 to 1")?;
    // Which caller was denied?
    http1::get(address, "/function/prices/hello/x")?;
    dashboard.go("functions/default/prices")?;
    dashboard
        .browser
        .see("aside .plain", "rejected by the gateway: external")?;
    Ok(())
}

#[test]
fn shows_wakes_and_stops_a_group() -> Result<()> {
    let Some(mut dashboard) = open("shows_wakes_and_stops_a_group", MANIFEST)? else {
        return Ok(());
    };
    let browser = &mut dashboard.browser;
    browser.click("nav a", "Groups")?;
    browser.see(".groups tr.is-Asleep", "intranet")?;
    browser.click("tr button", "Wake group intranet")?;
    browser.see("tr.is-Awake", "intranet")?;

    let long_call = dashboard.gateway.keep_awake("wiki")?;
    browser.see(".why", "wiki is busy")?;
    browser.click("tr a span", "intranet")?;
    browser.click("aside a", "indexer")?;
    browser.see("aside section", "wiki is busy")?;

    drop(long_call);
    browser.evaluate("history.back()")?;
    browser.see("aside h3", "Members")?;
    browser.click("aside button", "Keep awake…")?;
    browser.click("dialog button", "Keep awake")?;
    browser.see(".why", "Held awake for another")?;

    browser.click("aside button", "Sleep group intranet")?;
    browser.see("tr.is-Asleep", "intranet")?;
    Ok(())
}

#[test]
fn shows_cold_start_phases() -> Result<()> {
    let Some(mut dashboard) = open("shows_cold_start_phases", MANIFEST)? else {
        return Ok(());
    };
    http1::get(dashboard.gateway.address, "/function/catalog/hello/x")?;
    dashboard.go("functions/default/catalog")?;
    let start = dashboard.browser.see("aside .waterfall", "Startup")?;
    ensure!(start.contains("gateway") && start.contains("ms"), "{start}");
    Ok(())
}

#[test]
fn shows_traffic_and_the_leader() -> Result<()> {
    let Some(mut dashboard) = open("shows_traffic_and_the_leader", MANIFEST)? else {
        return Ok(());
    };
    let url = format!(
        "http://{}/function/prices/hello/x",
        dashboard.gateway.entrypoint()
    );
    let answer = http1::get(
        dashboard.gateway.address,
        format!("/function/catalog/call?url={url}"),
    )?;
    ensure!(answer.status == 200, "{}", answer.text());
    dashboard.go("traffic")?;
    dashboard.browser.see("tbody tr", "catalogprices")?;
    dashboard.browser.see("tbody tr", "outsidecatalog")?;
    dashboard.go("gateways")?;
    dashboard.browser.see("tbody tr", "leads")?;
    Ok(())
}

/// A queued request is found by its id, fails twice, and succeeds when it is replayed.
#[test]
fn finds_and_replays_a_dead_letter() -> Result<()> {
    let Some(mut dashboard) = open("finds_and_replays_a_dead_letter", MANIFEST)? else {
        return Ok(());
    };
    let database = free_address()?;
    let target = format!("/async-function/invoices/call?url=http://{database}/order");
    let answer = http1::get(dashboard.gateway.address, &target)?;
    let id = answer
        .header("slimfaas-element-id")
        .context("an id")?
        .to_owned();
    let browser = &mut dashboard.browser;
    browser.enter("#search", &id)?;
    browser.see("aside .verdict", "Failed permanently")?;
    let attempts = browser.see("aside .plain", "502")?;
    ensure!(attempts.matches("502").count() == 2, "{attempts}");
    browser.see("aside .output", "/call?url=")?;
    browser.see("nav .count", "1")?;
    let repaired = Backend::start_at(database, |_| ok("stored"))?;
    browser.click("aside button", "Replay")?;
    browser.see("aside .verdict", "Done")?;
    ensure!(repaired.requests().len() == 1);
    eventually("no dead letter badge", Duration::from_secs(60), || {
        Ok(browser
            .evaluate("document.querySelector('nav .count')")?
            .is_null()
            .then_some(()))
    })
}

#[test]
fn runs_a_job_and_shows_its_output() -> Result<()> {
    let Some(mut dashboard) = open("runs_a_job_and_shows_its_output", MANIFEST)? else {
        return Ok(());
    };
    dashboard.go("jobs")?;
    let browser = &mut dashboard.browser;
    browser.click("tr button", "Run… import")?;
    browser.see("dialog[open]", "Arguments")?;
    browser.enter("dialog textarea", "first word\nsecond")?;
    browser.click("dialog button", "Run")?;
    browser.see("aside .output", "first word second")?;
    browser.see("aside .verdict", "Succeeded")?;
    Ok(())
}
