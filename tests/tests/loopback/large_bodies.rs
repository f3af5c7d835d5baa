//! Asynchronous calls with bodies that are too large for the log: streamed to files before 202, and
//! from them.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

use super::backend::{Backend, Request, keep, ok};
use super::client::{self, Connection};
use super::gateway::{Fixed, Gateway, loopback, reserve_ports};
use super::nodes::{Nodes, wait_voters};

const LIMIT: Duration = Duration::from_secs(60);
const MIB: usize = 1 << 20;

fn gateway<'a>(function: SocketAddr, dir: &Scratch) -> Fixed<'a> {
    let configuration = json!({"DefaultAsync": {"HttpTimeout": 30, "TimeoutRetries": [1], "HttpStatusRetries": [500]}});
    let annotations = json!({"SlimFaas/Configuration": configuration.to_string()});
    let function = format!("http://{function}");
    Fixed::new()
        .function("f", function, &annotations)
        .set("SlimFaas__Store__Directory", dir.path().display())
}

/// Bytes that differ everywhere.
fn content(bytes: usize) -> Vec<u8> {
    (0..bytes as u64)
        .map(|at| (at.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8)
        .collect()
}

fn files(dir: &Scratch) -> Result<usize> {
    match std::fs::read_dir(dir.path().join("bodies")) {
        Ok(entries) => Ok(entries.count()),
        // The gateway listens a moment before it opens its store.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(error.into()),
    }
}

fn until_no_files(dir: &Scratch) -> Result<()> {
    eventually("the body is removed", LIMIT, || {
        Ok((files(dir)? == 0).then_some(()))
    })
}

fn requests(backend: &Backend, count: usize) -> Result<Vec<Request>> {
    eventually(&format!("{count} deliveries"), LIMIT, || {
        let all = backend.requests();
        Ok((all.iter().filter(|request| request.is_whole).count() >= count).then_some(all))
    })
}

/// The head of a call whose body has a length.
fn head(length: usize) -> String {
    format!("POST /async-function/f/x HTTP/1.1\r\nHost: h\r\nContent-Length: {length}\r\n\r\n")
}

/// Starts a chunked request and sends `bytes` without ending the body.
fn begin_chunks(gateway: &Gateway, bytes: &[u8]) -> Result<Connection> {
    let mut connection = Connection::open(gateway.address)?;
    connection.send(
        "POST /async-function/f/x HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n",
    )?;
    for chunk in bytes.chunks(50_000) {
        connection.send([format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat())?;
    }
    Ok(connection)
}

#[test]
fn a_large_body_is_streamed_both_ways() -> Result<()> {
    let (backend, dir) = (Backend::start(|_| ok("done"))?, Scratch::new("store")?);
    let gateway = gateway(backend.address, &dir).start_ready()?;
    let before = gateway.peak_memory()?;
    let body = content(48 * MIB);
    let answer = client::post(gateway.address, "/async-function/f/x", &body)?;
    assert_eq!(answer.status, 202, "{}", answer.text());
    let delivered = &requests(&backend, 1)?[0];
    assert_eq!(
        delivered.header("content-length"),
        Some(&*body.len().to_string())
    );
    assert_eq!(
        delivered.header("slimfaas-element-id"),
        answer.header("slimfaas-element-id")
    );
    assert!(delivered.body == body, "another body");
    until_no_files(&dir)?;
    gateway.ensure_little_memory_growth(before)?;
    // Another task updates the counter.
    gateway.wait_for_metric("slimfaas_bodies_uploaded_total", &[], 1)?;
    gateway.wait_for_metric("slimfaas_bodies_bytes", &[], 0)?;

    // A chunked body has no announced length.
    let mut connection = begin_chunks(&gateway, &body[..3 * MIB + 1])?;
    connection.send("0\r\nX-Trailer: t\r\n\r\n")?;
    assert_eq!(connection.answer()?.status, 202);
    let delivered = &requests(&backend, 2)?[1];
    assert_eq!(
        delivered.header("content-length"),
        Some(&*(3 * MIB + 1).to_string())
    );
    assert_eq!(delivered.header("transfer-encoding"), None);
    assert!(delivered.body == body[..3 * MIB + 1], "another body");
    until_no_files(&dir)
}

#[test]
fn an_accepted_large_body_survives_a_kill() -> Result<()> {
    let (function, dir) = (loopback(reserve_ports(1)?), Scratch::new("store")?);
    let first = gateway(function, &dir).start_ready()?;
    let body = content(8 * MIB + 7);
    for path in ["/async-function/f/1", "/async-function/f/2"] {
        assert_eq!(client::post(first.address, path, &body)?.status, 202);
    }
    // One upload is in progress when the gateway is killed.
    let mut begun = Connection::open(first.address)?;
    begun.send(head(8 * MIB))?;
    begun.send(&body[..4 * MIB])?;
    eventually("it is being written", LIMIT, || {
        Ok((files(&dir)? == 3).then_some(()))
    })?;
    // Dropping a gateway sends SIGKILL.
    drop(first);
    let backend = Backend::start_at(function, |_| ok("done"))?;
    let _second = gateway(function, &dir).start()?;
    for delivered in requests(&backend, 2)? {
        assert!(delivered.body == body, "another body");
    }
    until_no_files(&dir)
}

#[test]
fn every_attempt_gets_the_whole_body() -> Result<()> {
    let dir = Scratch::new("store")?;
    let backend = Backend::start(|request| match request.header("slimfaas-try-number") {
        Some("1") => keep("HTTP/1.1 500 Oops\r\ncontent-length: 0\r\n\r\n"),
        _ => ok("done"),
    })?;
    let gateway = gateway(backend.address, &dir).start_ready()?;
    let body = content(2 * MIB);
    assert_eq!(
        client::post(gateway.address, "/async-function/f/x", &body)?.status,
        202
    );
    let attempts = requests(&backend, 2)?;
    assert!(
        attempts.iter().all(|request| request.body == body),
        "another body"
    );
    until_no_files(&dir)
}

#[test]
fn limits_hold_before_the_body_is_read() -> Result<()> {
    let (function, dir) = (loopback(reserve_ports(1)?), Scratch::new("store")?);
    let gateway = gateway(function, &dir)
        .set("SlimFaas__Queue__BodyBytes", "2MiB")
        .set("SlimFaas__Queue__BytesPerFunction", "3MiB")
        .start_ready()?;
    let too_large = client::request(gateway.address, &head(2 * MIB + 1))?;
    assert_eq!(too_large.status, 413, "{}", too_large.text());
    let exact = content(2 * MIB);
    assert_eq!(
        client::post(gateway.address, "/async-function/f/x", &exact)?.status,
        202
    );
    // There is room for less than a MiB.
    let full = client::request(gateway.address, &head(MIB))?;
    assert_eq!(
        (full.status, full.header("retry-after")),
        (429, Some("5")),
        "{}",
        full.text()
    );
    let mut chunks = begin_chunks(&gateway, &exact[..1_100_000])?;
    assert_eq!(chunks.answer()?.status, 429);
    assert_eq!(
        client::post(gateway.address, "/async-function/f/x", &exact[..300_000])?.status,
        202
    );
    eventually("nothing of the refused ones is left", LIMIT, || {
        Ok((files(&dir)? == 2).then_some(()))
    })?;

    let limited = Scratch::new("store")?;
    let small = Fixed::at(function)
        .set("SlimFaas__Store__Directory", limited.path().display())
        .set("SlimFaas__Limits__BodyBytes", "1MiB")
        .start()?;
    assert_eq!(client::request(small.address, &head(MIB + 1))?.status, 413);
    let mut chunks = begin_chunks(&small, &exact[..MIB + 1])?;
    assert_eq!(chunks.answer()?.status, 413);
    until_no_files(&limited)
}

#[test]
fn a_disk_that_is_nearly_full_keeps_what_was_accepted() -> Result<()> {
    let (function, dir) = (loopback(reserve_ports(1)?), Scratch::new("store")?);
    let body = content(MIB);
    let first = gateway(function, &dir).start_ready()?;
    assert_eq!(
        client::post(first.address, "/async-function/f/x", &body)?.status,
        202
    );
    drop(first);
    let full = gateway(function, &dir)
        .set("SlimFaas__Queue__DiskReserveBytes", "1000TiB")
        .start()?;
    full.wait_for_metric("slimfaas_store_problem", &["disk_full"], 1)?;
    for length in [1, 2 * MIB] {
        let answer = client::request(full.address, &head(length))?;
        assert_eq!(
            (answer.status, answer.header("retry-after")),
            (507, Some("30")),
            "{}",
            answer.text()
        );
    }
    full.wait_for_metric("slimfaas_rejections_total", &["storage-full"], 2)?;
    let backend = Backend::start_at(function, |_| ok("done"))?;
    assert!(requests(&backend, 1)?[0].body == body, "another body");
    until_no_files(&dir)
}

#[test]
fn an_aborted_upload_leaves_no_file() -> Result<()> {
    let (backend, dir) = (Backend::start(|_| ok("done"))?, Scratch::new("store")?);
    let gateway = gateway(backend.address, &dir).start_ready()?;
    let mut connection = Connection::open(gateway.address)?;
    connection.send(head(2 * MIB))?;
    connection.send(content(MIB))?;
    eventually("it is being written", LIMIT, || {
        Ok((files(&dir)? == 1).then_some(()))
    })?;
    drop(connection);
    until_no_files(&dir)?;
    eventually("it is counted", LIMIT, || {
        let count = gateway.metric("slimfaas_bodies_refused_total", &["abandoned"])?;
        Ok((count == 1).then_some(()))
    })?;
    assert_eq!(backend.requests(), []);
    Ok(())
}

#[test]
fn delivers_a_body_accepted_by_a_killed_peer() -> Result<()> {
    let (function, scratch) = (loopback(reserve_ports(1)?), Scratch::new("nodes")?);
    let nodes = Nodes::new(function, &scratch)?;
    let (receiver, others) = (nodes.start(0)?, [nodes.start(1)?, nodes.start(2)?]);
    for gateway in others.iter().chain([&receiver]) {
        wait_voters(gateway, 3)?;
    }
    let before = [others[0].peak_memory()?, others[1].peak_memory()?];
    let body = content(16 * MIB + 3);
    let answer = client::post(receiver.address, "/async-function/f/x", &body)?;
    assert_eq!(answer.status, 202, "{}", answer.text());
    // Dropping a gateway sends SIGKILL.
    drop(receiver);
    let backend = Backend::start_at(function, |_| ok("done"))?;
    assert!(requests(&backend, 1)?[0].body == body, "another body");
    for (gateway, before) in others.iter().zip(before) {
        gateway.wait_for_metric("slimfaas_bodies", &[], 0)?;
        gateway.ensure_little_memory_growth(before)?;
    }
    Ok(())
}

#[derive(Clone, Copy, Debug)]
enum Framing {
    ContentLength,
    Chunked,
}

/// Sends a body of 2 MB in four seconds, unless the gateway reads it more slowly.
fn upload_slowly(gateway: SocketAddr, user: u8, framing: Framing) -> Result<u16> {
    const PIECES: usize = 40;
    let piece = content(50_000);

    let mut connection = Connection::open_from([127, 0, 1, user].into(), gateway)?;
    connection.stream().set_write_timeout(Some(LIMIT))?;
    connection.stream().set_read_timeout(Some(LIMIT))?;
    connection.send(match framing {
        Framing::ContentLength => head(PIECES * piece.len()),
        Framing::Chunked => head(0).replace("Content-Length: 0", "Transfer-Encoding: chunked"),
    })?;

    for _ in 0..PIECES {
        std::thread::sleep(Duration::from_millis(100));
        match framing {
            Framing::ContentLength => connection.send(&piece)?,
            Framing::Chunked => {
                let size = format!("{:x}\r\n", piece.len());
                connection.send([size.as_bytes(), &piece, b"\r\n"].concat())?;
            }
        }
    }
    if matches!(framing, Framing::Chunked) {
        connection.send("0\r\n\r\n")?;
    }
    Ok(connection.answer()?.status)
}

#[test]
fn forty_uploads_wait_for_the_memory_of_twelve() -> Result<()> {
    let function = Backend::start(|_| ok("done"))?;
    let dir = Scratch::new("uploads")?;
    // With the chart's limit, half of the memory is for the objects of tenants.
    let gateway = gateway(function.address, &dir)
        .set("SlimFaas__Limits__MemoryBytes", "256MiB")
        .start_ready()?;

    for framing in [Framing::ContentLength, Framing::Chunked] {
        let address = gateway.address;
        let users: Vec<_> = (1..=40)
            .map(|user| std::thread::spawn(move || upload_slowly(address, user, framing)))
            .collect();

        for user in users {
            let status = user.join().expect("an upload returns its errors")?;
            assert_eq!(status, 202, "{framing:?}");
        }
        until_no_files(&dir)?;
        function.forget();
    }
    Ok(())
}
