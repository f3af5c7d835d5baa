//! A forgotten tab behind an ingress, and the button of an `OnClick` period. The suite
//! `applications` has the same with Chromium.

use anyhow::{Result, ensure};
use slimfaas_tests::http1::{Connection, status_of};

use super::application::{Application, IDLE};
use super::savings;
use super::usage::{WEB, wait_explained};
use crate::e2e::cluster::{TIMEOUT, wait};

pub(super) const ON_CLICK: &str =
    r#"SlimFaas/Schedule={"TimeZoneID":"UTC","Periods":[{"Mode":"OnClick"}]}"#;

pub(super) const UPGRADE: &str = "connection: upgrade\r\nupgrade: websocket\r\n";
pub(super) const NAVIGATION: &str = "accept: text/html\r\nupgrade-insecure-requests: 1\r\n";
pub(super) const PRESS: &str = "accept: text/html\r\nslimfaas-wake: 1\r\n";

pub(super) fn only_the_button_wakes_the_group(app: &Application<'_>) -> Result<()> {
    let replicas = app.deploy(&[WEB])?;
    app.wait_serving("/")?;
    app.annotate(&["SlimFaas/NoWake=Monitor:/ Uptime-Kuma"])?;
    app.form_group(TIMEOUT)?;

    // An agent sees the path only if it knew the member before the request.
    let _socket = wait("why names the WebSocket", TIMEOUT, || {
        let mut socket = send(app, "GET /socket", UPGRADE)?;
        ensure!(status_of(&socket.head()?)? == 101);
        std::thread::sleep(IDLE);

        let member = format!("web.{}", app.fixture.namespace);
        let why = app.installation.slimfaas(&["why", "--verbose", &member])?;
        ensure!(why.contains("/socket"), "{why}");
        Ok(Some(socket))
    })?;
    app.form_group(IDLE)?;
    wait("the report advises OnClick", TIMEOUT, || {
        let causes = savings::report(app)?["KeptAwakeBy"].take();
        ensure!(
            causes[0]["Remedy"].to_string().contains("OnClick"),
            "{causes}"
        );
        Ok(Some(()))
    })?;

    app.annotate(&[ON_CLICK])?;
    app.wait_asleep()?;

    let page = send(app, "GET /shop/cart", NAVIGATION)?.answer()?.text();
    ensure!(page.contains("<button onclick="), "{page}");
    let cross_site = format!("{PRESS}origin: http://evil.example\r\n");
    check(app, "HEAD /shop/cart", &cross_site, 503)?;
    check(app, "GET /socket", UPGRADE, 503)?;
    check(app, "GET /poll", "", 503)?;
    check(app, "GET /", "user-agent: Uptime-Kuma/2.0\r\n", 200)?;
    ensure!(app.replicas()?["web"] == 0, "woken without the button");

    ensure_pressed(&send(app, "HEAD /shop/cart", PRESS)?.head()?)?;
    app.wait_awake(&replicas)?;
    app.wait_serving("/shop/cart")?;
    wait_explained(app, "Held awake")
}

/// Fails unless this is the head of the response to a successful press of the button.
pub(super) fn ensure_pressed(head: &str) -> Result<()> {
    let is_starting = head.to_lowercase().contains("slimfaas-state: starting");
    ensure!(is_starting && status_of(head)? == 503, "{head}");
    Ok(())
}

/// Sends a request through Traefik.
pub(super) fn send(app: &Application<'_>, line: &str, headers: &str) -> Result<Connection> {
    let namespace = &app.fixture.namespace;
    let mut connection = Connection::open_within(app.installation.ingress, TIMEOUT)?;
    connection.send(format!(
        "{line} HTTP/1.1\r\nhost: {namespace}.example\r\n{headers}\r\n"
    ))?;
    Ok(connection)
}

fn check(app: &Application<'_>, line: &str, headers: &str, expected: u16) -> Result<()> {
    let head = send(app, line, headers)?.head()?;
    ensure!(status_of(&head)? == expected, "{line}: {head}");
    Ok(())
}
