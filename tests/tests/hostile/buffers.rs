//! Clients that make the gateway buffer or store more than their share.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http_body_util::channel::{Channel, Sender};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use slimfaas_tests::backend::{Backend, keep, ok};
use slimfaas_tests::gateway::{Fixed, Gateway};
use slimfaas_tests::http1::{Answer, Connection};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

const LIMIT: Duration = Duration::from_secs(30);
const MIB: usize = 1 << 20;
/// Option that ends stalled bodies. The tests set it to an hour, so that no attack ends by a
/// timeout.
const BODY_GRACE: &str = "SlimFaas__Limits__BodyRateGraceSeconds";

const ATTACKER: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const OTHER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));

/// Configures a store and the functions `f` and `g`, which subscribe to `e`.
fn gateway<'a>(backend: &Backend, dir: &Scratch) -> Fixed<'a> {
    let once = json!({"HttpTimeout": 60, "TimeoutRetries": [], "HttpStatusRetries": []});
    let configuration = json!({"DefaultAsync": once, "DefaultPublish": once}).to_string();
    let annotations: Value =
        json!({"SlimFaas/Configuration": configuration, "SlimFaas/SubscribeEvents": "e"});
    let url = format!("http://{}", backend.address);
    Fixed::new()
        .function("f", &url, &annotations)
        .function("g", &url, &annotations)
        .set(BODY_GRACE, 3600)
        .set("SlimFaas__Store__Directory", dir.path().display())
}

/// Starts the gateway and waits for its store and directories, which are ready shortly after its
/// port.
fn start(fixed: Fixed<'_>) -> Result<Gateway> {
    let gateway = fixed.start()?;
    eventually("ready", LIMIT, || {
        Ok((gateway.get("/ready")?.status == 200).then_some(()))
    })?;
    Ok(gateway)
}

/// Begins a request that announces `announced` bytes, and sends fewer.
fn begin(
    client: IpAddr,
    gateway: &Gateway,
    target: &str,
    announced: usize,
    sent: usize,
) -> Result<Connection> {
    let mut connection = Connection::open_from(client, gateway.address)?;
    connection.send(format!(
        "POST {target} HTTP/1.1\r\nHost: h\r\nContent-Length: {announced}\r\n\r\n"
    ))?;
    // The rejection may arrive before the last byte is sent.
    let _sent = connection.send(vec![b'x'; sent]).is_ok();
    Ok(connection)
}

fn post(client: IpAddr, gateway: &Gateway, target: &str, bytes: usize) -> Result<Answer> {
    begin(client, gateway, target, bytes, bytes)?.answer()
}

#[track_caller]
fn check(answer: Result<Answer>, status: u16) {
    let answer = answer.expect("an answer");
    assert_eq!(answer.status, status, "{}{}", answer.head, answer.text());
}

fn body_files(dir: &Scratch) -> Result<usize> {
    Ok(std::fs::read_dir(dir.path().join("bodies"))?.count())
}

#[test]
fn announced_uploads_do_not_block_others() -> Result<()> {
    let (backend, dir) = (Backend::start(|_| ok("done"))?, Scratch::new("store")?);
    let limited = gateway(&backend, &dir)
        .set("SlimFaas__Queue__Bytes", "8MiB")
        .set("SlimFaas__Queue__BytesPerFunction", "4MiB");
    let gateway = start(limited)?;
    let attack: Vec<_> = (0..8)
        .map(|_| begin(ATTACKER, &gateway, "/async-function/f/x", MIB, 300))
        .collect();
    eventually("the uploads have begun", LIMIT, || {
        Ok((body_files(&dir)? >= 8).then_some(()))
    })?;
    for client in [OTHER, ATTACKER] {
        for (target, bytes) in [("/async-function/f/x", 100), ("/async-function/g/x", MIB)] {
            check(post(client, &gateway, target, bytes), 202);
        }
    }
    drop(attack);
    eventually("nothing is left", LIMIT, || {
        Ok((body_files(&dir)? == 0).then_some(()))
    })
}

#[test]
fn unfinished_uploads_are_evicted_and_deleted() -> Result<()> {
    let (backend, dir) = (Backend::start(|_| ok("done"))?, Scratch::new("store")?);
    let gateway = start(gateway(&backend, &dir).set("SlimFaas__Queue__Bytes", "4MiB"))?;
    let part = MIB + 100_000;
    let used = || gateway.metric("slimfaas_budget_used", &[r#"budget="uploads""#]);

    // Grants are rounded up, so their sum does not show that each is complete. One that still grows
    // would be refused instead of revoked.
    let mut attack = Vec::new();
    for _ in 0..3 {
        let used_before = used()?;
        attack.push(begin(
            ATTACKER,
            &gateway,
            "/async-function/f/x",
            part + 1,
            part,
        )?);
        eventually("the upload has its grant", LIMIT, || {
            Ok((used()? >= used_before + part as u64).then_some(()))
        })?;
    }

    check(post(OTHER, &gateway, "/async-function/g/x", MIB), 202);
    let revoked = || gateway.metric("slimfaas_budget_revoked_total", &[r#"budget="uploads""#]);
    assert_eq!(revoked()?, 1);
    // One of the clients got the rejection.
    let refused = eventually("a rejected upload", LIMIT, || {
        Ok(attack.iter_mut().find_map(|connection| {
            connection
                .stream()
                .set_read_timeout(Some(Duration::from_millis(200)))
                .ok()?;
            connection.answer().ok()
        }))
    })?;
    assert_eq!(
        (refused.status, refused.header("retry-after")),
        (429, Some("5")),
        "{}",
        refused.text()
    );
    eventually("its file is gone", LIMIT, || {
        Ok((body_files(&dir)? == 2).then_some(()))
    })?;
    drop(attack);
    eventually("nothing is left", LIMIT, || {
        Ok((body_files(&dir)? == 0).then_some(()))
    })
}

/// Unfinished requests of one HTTP/2 connection, which end on drop.
struct Unfinished {
    _connection: SendRequest<Channel<Bytes, !>>,
    _bodies: Vec<Sender<Bytes, !>>,
}

async fn unfinished(
    gateway: SocketAddr,
    target: &str,
    count: usize,
    bytes: usize,
) -> Result<Unfinished> {
    let stream = TokioIo::new(tokio::net::TcpStream::connect(gateway).await?);
    let (mut connection, driver) = http2::handshake(TokioExecutor::new(), stream).await?;
    tokio::spawn(driver);
    let mut bodies = Vec::new();
    for _ in 0..count {
        let (mut sender, body) = Channel::<Bytes, !>::new(1);
        let request = hyper::Request::post(format!("http://h{target}")).body(body)?;
        connection.ready().await?;
        let answer = connection.send_request(request);
        tokio::spawn(async move { answer.await.map(drop) });
        sender.send_data(vec![b'x'; bytes].into()).await?;
        bodies.push(sender);
    }
    Ok(Unfinished {
        _connection: connection,
        _bodies: bodies,
    })
}

#[test]
fn unfinished_requests_fit_the_memory_and_let_others_through() -> Result<()> {
    const BUFFERED: u64 = 8 << 20;
    let (backend, dir) = (Backend::start(|_| ok("done"))?, Scratch::new("store")?);
    let gateway = start(gateway(&backend, &dir).set("SlimFaas__Limits__BufferedBytes", BUFFERED))?;
    check(post(OTHER, &gateway, "/async-function/f/x", 100), 202);
    let before = gateway.peak_memory()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let mut attack = Vec::new();
    for _ in 0..4 {
        // 142 MiB in all.
        attack.push(runtime.block_on(unfinished(
            gateway.address,
            "/async-function/f/x",
            250,
            149_000,
        ))?);
    }
    let used = || gateway.metric("slimfaas_budget_used", &[r#"budget="body_memory""#]);
    eventually("the memory is in use", LIMIT, || {
        Ok((used()? > BUFFERED / 2).then_some(()))
    })?;
    for client in [OTHER, ATTACKER] {
        check(post(client, &gateway, "/async-function/g/x", 100_000), 202);
        check(post(client, &gateway, "/publish-event/e", 10_000), 204);
        // The call shares its address and function with the flood, so it may be rejected at first.
        eventually("a call of the flooded function is queued", LIMIT, || {
            let answer = post(client, &gateway, "/async-function/f/x", 100_000)?;
            ensure!(
                answer.status == 202 || client == ATTACKER && answer.status == 429,
                "{}",
                answer.text()
            );
            Ok((answer.status == 202).then_some(()))
        })?;
    }
    ensure!(used()? <= BUFFERED);
    let taken = gateway.peak_memory()? - before;
    ensure!(taken < 64 * 1024, "memory grew by {taken} KiB");
    drop(attack);
    eventually(
        "all is released",
        LIMIT,
        || Ok((used()? == 0).then_some(())),
    )
}

#[test]
fn no_body_is_read_for_a_job_that_the_caller_cannot_run() -> Result<()> {
    let job = |name: &str, visibility: &str| {
        let annotations =
            format!("{{ SlimFaas/Job: \"true\", SlimFaas/DefaultVisibility: {visibility} }}");
        format!("  {name}:\n    command: [/bin/true]\n    annotations: {annotations}\n")
    };
    let jobs = job("closed", "Private") + &job("open", "Public");
    let manifest = format!("schemaVersion: 1\nname: jobs\njobs:\n{jobs}");
    let gateway = Gateway::local_manifest(&manifest, &[(BODY_GRACE, "3600")])?;
    for target in [
        "/job/nothing",
        "/job/closed",
        "/job-schedules/nothing",
        "/job-schedules/closed",
    ] {
        check(begin(ATTACKER, &gateway, target, 60_000, 0)?.answer(), 404);
    }
    let mut unfinished = begin(ATTACKER, &gateway, "/job/open", 2, 1)?;
    let mut whole = begin(OTHER, &gateway, "/job/open", 2, 0)?;
    whole.send("{}")?;
    check(whole.answer(), 202);
    unfinished
        .stream()
        .set_read_timeout(Some(Duration::from_millis(100)))?;
    ensure!(
        unfinished.answer().is_err(),
        "an incomplete request was answered"
    );
    Ok(())
}

#[test]
fn slow_event_bodies_hold_no_permits() -> Result<()> {
    let (backend, dir) = (Backend::start(|_| ok("done"))?, Scratch::new("store")?);
    let gateway = start(gateway(&backend, &dir).set("SlimFaas__Events__AtOnce", 3))?;
    let attack = (0..5)
        .map(|_| begin(ATTACKER, &gateway, "/publish-event/e", 100, 1))
        .collect::<Result<Vec<_>>>()?;
    let used = || gateway.metric("slimfaas_budget_used", &[r#"budget="body_memory""#]);
    eventually("they are being read", LIMIT, || {
        Ok((used()? >= 5 * 16 * 1024).then_some(()))
    })?;
    for client in [OTHER, ATTACKER] {
        check(post(client, &gateway, "/publish-event/e", 100), 204);
    }
    drop(attack);
    Ok(())
}

/// A client may use half of the space for event bodies. `X-Forwarded-For` identifies it only behind
/// a trusted proxy.
#[test]
fn large_events_leave_room_for_those_of_others() -> Result<()> {
    for (trusted, status) in [("127.0.0.0/8", 204), ("10.0.0.1", 429)] {
        let (backend, dir) = (Backend::start(|_| ok("done"))?, Scratch::new("store")?);
        let limited = gateway(&backend, &dir)
            .set("SlimFaas__Events__FileBytes", 1_000_000)
            .set("SlimFaas__TrustedProxies", trusted);
        let gateway = start(limited)?;
        let begin = |client: &str, announced: usize, sent: usize| -> Result<Connection> {
            let mut connection = Connection::open(gateway.address)?;
            let head = format!(
                "Host: h\r\nX-Forwarded-For: 192.0.2.9, {client}\r\nContent-Length: {announced}\r\n"
            );
            connection.send(format!("POST /publish-event/e HTTP/1.1\r\n{head}\r\n"))?;
            let _sent = connection.send(vec![b'x'; sent]).is_ok();
            Ok(connection)
        };
        let _attack = begin("192.0.2.1", 400_001, 400_000)?;
        let until_it_is_all = || {
            let used = || gateway.metric("slimfaas_event_body_file_bytes", &[]);
            eventually("it is all in files", LIMIT, || {
                Ok((used()? == 400_000).then_some(()))
            })
        };
        until_it_is_all()?;
        check(begin("192.0.2.1", 200_000, 200_000)?.answer(), 429);
        until_it_is_all()?;
        check(begin("192.0.2.2", 200_000, 200_000)?.answer(), status);
    }
    Ok(())
}

#[test]
fn event_bodies_of_a_killed_gateway_are_removed() -> Result<()> {
    let (backend, temporary) = (Backend::start(|_| ok("done"))?, Scratch::new("temporary")?);
    let start = || {
        let annotations = json!({"SlimFaas/SubscribeEvents": "e"});
        let fixed = Fixed::new().function("f", format!("http://{}", backend.address), &annotations);
        start(fixed.set("TMPDIR", temporary.path().display()))
    };
    let dirs = || -> Result<Vec<_>> {
        let entries = std::fs::read_dir(temporary.path())?;
        Ok(entries
            .map(|entry| Ok(entry?.path()))
            .collect::<std::io::Result<_>>()?)
    };
    let first = start()?;
    let _unfinished = begin(ATTACKER, &first, "/publish-event/e", 100_001, 100_000)?;
    let dir = dirs()?.pop().context("no directory")?;
    eventually("it is in a file", LIMIT, || {
        Ok((std::fs::read_dir(&dir)?.count() == 1).then_some(()))
    })?;
    // Dropping a gateway is a kill -9.
    drop(first);
    ensure!(dir.exists());
    let second = start()?;
    let third = start()?;
    ensure!(!dir.exists(), "{} is still there", dir.display());
    assert_eq!(dirs()?.len(), 2, "those of running gateways stay");
    for gateway in [second, third] {
        check(post(OTHER, &gateway, "/publish-event/e", 100_000), 204);
    }
    Ok(())
}

/// A gateway with a queue of 4 MiB, whose functions answer `/fails` with `status`.
fn small_queue(status: u16, dir: &Scratch) -> Result<(Backend, Gateway)> {
    let backend = Backend::start(move |request| {
        if request.target() == "/fails" {
            keep(&format!(
                "HTTP/1.1 {status} No\r\ncontent-length: 0\r\n\r\n"
            ))
        } else {
            ok("done")
        }
    })?;
    let limited = gateway(&backend, dir)
        .set("SlimFaas__Queue__BytesPerFunction", "1MiB")
        .set("SlimFaas__Queue__Bytes", "4MiB");
    let gateway = start(limited)?;
    Ok((backend, gateway))
}

fn check_dead_letters_leave_room(status: u16) -> Result<()> {
    let dir = Scratch::new("store")?;
    let (_backend, gateway) = small_queue(status, &dir)?;
    gateway.wait_for_metric("slimfaas_store_leads", &[], 1)?;
    let fail = || post(ATTACKER, &gateway, "/async-function/f/fails", 100_000);

    // The client's share holds nine of its dead letters, which are not evicted.
    for number in 1..=9 {
        check(fail(), 202);
        gateway.wait_for_metric("slimfaas_function_dead_letters", &[], number)?;
    }
    check(fail(), 429);

    check(post(OTHER, &gateway, "/async-function/f/x", 100_000), 202);
    check(post(OTHER, &gateway, "/async-function/g/x", 700_000), 202);
    let evicted = gateway.metric("slimfaas_async_dead_letters_evicted_total", &[])?;
    assert_eq!(evicted, 0);
    Ok(())
}

#[test]
fn a_function_that_fails_leaves_room_for_others() -> Result<()> {
    check_dead_letters_leave_room(500)
}

#[test]
fn calls_that_a_function_rejects_leave_room_for_others() -> Result<()> {
    check_dead_letters_leave_room(400)
}
