//! People and unfinished requests keep a group awake, but monitors and idle connections do not.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use slimfaas_tests::http1::Connection;
use slimfaas_tests::process::{Scratch, Server, free_address};
use slimfaas_tests::tools;
use slimfaas_tests::wait::Wait;

use super::application::{Application, IDLE};
use crate::e2e::cluster::{TIMEOUT, wait};

pub(super) const WEB: &str = include_str!("manifests/sessions.yaml");
const SCRAPE: &str =
    "GET /metrics HTTP/1.1\r\nhost: web\r\nx-prometheus-scrape-timeout-seconds: 9\r\n\r\n";
const CHECK_INTERVAL: Duration = Duration::from_millis(1500);

/// One connection stands in for Envoy, which keeps it for an hour, and another for Prometheus.
pub(super) fn monitors_and_idle_connections_let_the_group_sleep(
    app: &Application<'_>,
) -> Result<()> {
    app.deploy(&[WEB])?;
    app.wait_serving("/")?;
    let mut proxy = request(app, "/")?;
    proxy.answer()?;
    let mut collector = request(app, "/")?;
    collector.answer()?;

    app.annotate(&["SlimFaas/NoWake=Path:/health,Path:/metrics"])?;
    app.form_group(IDLE)?;
    Wait::new("the group sleeps in spite of its monitors", TIMEOUT)
        .pausing(CHECK_INTERVAL..=CHECK_INTERVAL)
        .for_value(|| {
            app.get("/health")?;
            let scrape = collector.send(SCRAPE).and_then(|()| collector.answer());
            if app.replicas()?["web"] == 0 {
                return Ok(Some(()));
            }
            scrape.map(|_| None)
        })?;
    app.wait_asleep()?;

    let mut collector = connect(app)?;
    collector.send(SCRAPE)?;
    let metrics = collector.answer()?;
    ensure!(
        metrics.status == 200 && metrics.text() == "# asleep\n",
        "{}",
        metrics.text()
    );

    ensure!(request(app, "/cart?secret")?.answer()?.text() == "ok");
    wait_explained(app, "Woken by a request: GET /cart (visitor)")
}

pub(super) fn silent_sessions_are_not_cut(app: &Application<'_>) -> Result<()> {
    app.deploy(&[WEB])?;

    let mut silent = request(app, "/silent")?;
    outlasts_three_timeouts(app, "an unidentified client")?;
    finish(&mut silent)?;

    let mut socket = request(app, "/socket")?;
    socket.head()?;
    outlasts_three_timeouts(app, "an unidentified client")?;
    finish(&mut socket)?;
    drop(socket);

    a_forwarded_port_is_not_cut(app)?;
    a_command_is_not_cut(app)?;

    app.form_group(IDLE)?;
    app.wait_asleep()
}

fn a_forwarded_port_is_not_cut(app: &Application<'_>) -> Result<()> {
    let address = free_address()?;
    let scratch = Scratch::new("port-forward")?;
    let mut command = kubectl(app, "port-forward")?;
    command
        .arg(format!("--address={}", address.ip()))
        .arg(format!("{}:8000", address.port()));
    let _forwarder = Server::start("kubectl", &mut command, address, scratch.path())?;

    let mut connection = Connection::open_within(address, TIMEOUT)?;
    connection.send(get("/"))?;
    connection.answer()?;
    outlasts_three_timeouts(app, "kubectl port-forward")?;

    connection.send(get("/"))?;
    connection.answer().map(drop)
}

fn a_command_is_not_cut(app: &Application<'_>) -> Result<()> {
    let mut command = kubectl(app, "exec")?;
    let mut shell = command
        .args(["--stdin", "--", "cat"])
        .stdin(Stdio::piped())
        .spawn()?;
    let result = outlasts_three_timeouts(app, "kubectl exec");

    // This closes the command's input.
    let status = shell.wait()?;
    result?;
    ensure!(status.success(), "kubectl exec: {status}");
    Ok(())
}

/// Shortens the timeout while `caller` is the only user, and fails if the pod is stopped.
fn outlasts_three_timeouts(app: &Application<'_>, caller: &str) -> Result<()> {
    app.form_group(TIMEOUT)?;
    wait_explained(app, &format!("1 direct connection open, from {caller}"))?;

    app.form_group(IDLE)?;
    std::thread::sleep(3 * IDLE);
    ensure!(app.replicas()?["web"] == 1, "stopped under {caller}");
    app.form_group(TIMEOUT)
}

pub(super) fn wait_explained(app: &Application<'_>, text: &str) -> Result<()> {
    let member = format!("web.{}", app.fixture.namespace);
    wait(&format!("why says {text:?}"), TIMEOUT, || {
        let why = app.installation.slimfaas(&["why", "--verbose", &member])?;
        let words: Vec<_> = why.split_whitespace().collect();
        ensure!(words.join(" ").contains(text), "{why}");
        Ok(Some(()))
    })
}

fn kubectl(app: &Application<'_>, verb: &str) -> Result<Command> {
    let mut command = Command::new(tools::find("kubectl")?);
    command.args([
        "--namespace",
        &app.fixture.namespace,
        verb,
        "deployment/web",
    ]);
    Ok(command)
}

fn connect(app: &Application<'_>) -> Result<Connection> {
    let address = app.fixture.service_address("web", 80)?;
    wait("the Service works", TIMEOUT, || {
        Connection::open_within(address, TIMEOUT).map(Some)
    })
}

/// Sends a request on a new connection to the Service.
fn request(app: &Application<'_>, path: &str) -> Result<Connection> {
    let mut connection = connect(app)?;
    connection.send(get(path))?;
    Ok(connection)
}

fn get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nhost: web\r\nuser-agent: visitor\r\n\r\n")
}

fn finish(connection: &mut Connection) -> Result<()> {
    connection.send("\n")?;
    ensure!(connection.answer()?.text() == "ok");
    Ok(())
}
