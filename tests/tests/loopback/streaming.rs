//! Bodies pass piece by piece, in both directions, whatever their size.

use std::io::Write;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use serde_json::json;

use super::backend::{Backend, Latch};
use super::client::{Connection, header, status_of};
use super::gateway::{Fixed, Gateway, start_example};

/// Body size in bytes; it overflows a signed 32-bit length.
const BIG: u64 = 2 * 1024 * 1024 * 1024;

fn start_gateway(function: SocketAddr) -> Result<Gateway> {
    let annotations =
        json!({ "SlimFaas/Configuration": r#"{"DefaultSync":{"HttpTimeout":3600}}"# });
    Fixed::new()
        .function("f", format!("http://{function}"), &annotations)
        .start()
}

#[test]
fn chunks_arrive_as_they_are_sent() -> Result<()> {
    let received: [Latch; 5] = Default::default();
    let awaited = received.clone();
    // The function sends each chunk only after the client has received the previous one.
    let function = Backend::raw(move |mut stream, _| {
        stream
            .write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n")
            .expect("written");
        for (number, latch) in awaited.iter().enumerate() {
            stream
                .write_all(format!("1\r\n{number}\r\n").as_bytes())
                .expect("written");
            latch.wait();
        }
        stream.write_all(b"0\r\n\r\n").expect("written");
    })?;
    let gateway = start_gateway(function.address)?;
    let mut connection = Connection::open(gateway.address)?;
    connection.send("GET /function/f/ HTTP/1.1\r\nHost: h\r\n\r\n")?;
    let head = connection.head()?;
    assert_eq!(
        (status_of(&head)?, header(&head, "transfer-encoding")),
        (200, Some("chunked"))
    );
    for (number, latch) in received.iter().enumerate() {
        assert_eq!(connection.chunk()?, Some(number.to_string().into_bytes()));
        latch.open();
    }
    assert_eq!(connection.chunk()?, None);
    Ok(())
}

#[test]
fn a_request_body_streams_before_it_ends() -> Result<()> {
    let (function, _scratch) = start_example("f")?;
    let gateway = start_gateway(function.address)?;
    let mut connection = Connection::open(gateway.address)?;
    connection
        .send("POST /function/f/echo HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n")?;
    for round in 0..3 {
        // The next piece is sent only once the last one has come back.
        let piece = format!("piece {round}");
        connection.send(format!("{:x}\r\n{piece}\r\n", piece.len()))?;
        if round == 0 {
            assert_eq!(status_of(&connection.head()?)?, 200);
        }
        assert_eq!(connection.chunk()?, Some(piece.into_bytes()));
    }
    connection.send("0\r\n\r\n")?;
    assert_eq!(connection.chunk()?, None);
    Ok(())
}

#[test]
fn two_gibibytes_come_down_in_little_memory() -> Result<()> {
    let (function, _scratch) = start_example("f")?;
    let gateway = start_gateway(function.address)?;
    let before = gateway.peak_memory()?;
    let mut connection = Connection::open(gateway.address)?;
    connection.send(format!(
        "GET /function/f/download?bytes={BIG} HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n"
    ))?;
    let head = connection.head()?;
    assert_eq!(
        (status_of(&head)?, header(&head, "content-length")),
        (200, Some(BIG.to_string().as_str()))
    );
    connection.skip(BIG)?;
    assert_eq!(connection.rest()?, b"", "more than the whole body");
    gateway.ensure_little_memory_growth(before)
}

#[test]
fn two_gibibytes_go_up_in_little_memory() -> Result<()> {
    let (function, _scratch) = start_example("f")?;
    let gateway = start_gateway(function.address)?;
    let before = gateway.peak_memory()?;
    let mut connection = Connection::open(gateway.address)?;
    connection.send(format!(
        "POST /function/f/upload HTTP/1.1\r\nHost: h\r\nContent-Length: {BIG}\r\n\r\n"
    ))?;
    let piece = vec![0; 1024 * 1024];
    for _ in 0..BIG / piece.len() as u64 {
        connection.stream().write_all(&piece)?;
    }
    let answer = connection.answer()?;
    assert_eq!(
        (answer.status, answer.text()),
        (200, format!("{{\"bytes\":{BIG}}}"))
    );
    gateway.ensure_little_memory_growth(before)
}

#[test]
fn a_slow_reader_does_not_fill_the_memory() -> Result<()> {
    const BYTES: u64 = 512 * 1024 * 1024;
    let (function, _scratch) = start_example("f")?;
    let gateway = start_gateway(function.address)?;
    let before = gateway.peak_memory()?;
    let mut connection = Connection::open(gateway.address)?;
    connection.send(format!(
        "GET /function/f/download?bytes={BYTES} HTTP/1.1\r\nHost: h\r\n\r\n"
    ))?;
    assert_eq!(status_of(&connection.head()?)?, 200);
    std::thread::sleep(Duration::from_secs(2));
    gateway.ensure_little_memory_growth(before)?;
    connection.skip(BYTES)
}
