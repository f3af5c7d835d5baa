//! The function that benchmarks call. A path that ends in a number is answered with as many bytes,
//! whatever the method and the body; in chunks below `/chunked`. One thread for each connection,
//! and next to no work.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Instant;

use anyhow::{Context, Result};
use xtask::terminal::failure;

use crate::process::{head_length, loopback};

/// Buffer size in bytes; it fits a 64 KiB body with its head.
const BUFFER_BYTES: usize = 80 * 1024;

/// Serves until the process ends. `on_call` gets the time at which each request was complete.
pub(crate) fn serve(port: u16, on_call: impl Fn(Instant) + Clone + Send + 'static) -> Result<()> {
    let listener = TcpListener::bind(loopback(port)).context("cannot bind the function's port")?;
    for stream in listener.incoming() {
        let (stream, on_call) = (stream?, on_call.clone());
        std::thread::spawn(move || {
            if let Err(error) = serve_connection(stream, on_call) {
                failure(&format!("function: {error:#}"));
            }
        });
    }
    Ok(())
}

fn serve_connection(mut stream: TcpStream, on_call: impl Fn(Instant)) -> Result<()> {
    stream.set_nodelay(true)?;
    let (mut buffer, mut filled) = (vec![0; BUFFER_BYTES], 0);
    let (mut response, mut response_body) = (response(0, false), (0, false));
    loop {
        match stream.read(&mut buffer[filled..]) {
            // Clients and proxies may reset connections when they end.
            Ok(0) | Err(_) => return Ok(()),
            Ok(read) => filled += read,
        }
        let mut headers = [httparse::EMPTY_HEADER; 32];
        let mut request = httparse::Request::new(&mut headers);
        let httparse::Status::Complete(head) = request.parse(&buffer[..filled])? else {
            continue;
        };
        let end = head + head_length(request.headers)?.unwrap_or(0);
        if filled < end {
            // Telemetry comes in larger messages.
            buffer.resize(buffer.len().max(end), 0);
            continue;
        }
        let path = request.path.unwrap_or_default();
        let bytes = path
            .rsplit('/')
            .next()
            .unwrap_or_default()
            .parse()
            .unwrap_or(0);
        let is_chunked = path.starts_with("/chunked/");
        on_call(Instant::now());
        filled = 0;
        if (bytes, is_chunked) != response_body {
            (response, response_body) = (self::response(bytes, is_chunked), (bytes, is_chunked));
        }
        if stream.write_all(&response).is_err() {
            return Ok(());
        }
    }
}

fn response(bytes: usize, is_chunked: bool) -> Vec<u8> {
    const START: &str = "HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\n";
    let body = "x".repeat(bytes);
    match is_chunked {
        true => {
            format!("{START}transfer-encoding: chunked\r\n\r\n{bytes:x}\r\n{body}\r\n0\r\n\r\n")
                .into_bytes()
        }
        false => format!("{START}content-length: {bytes}\r\n\r\n{body}").into_bytes(),
    }
}
