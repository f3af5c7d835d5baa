//! HTTP/2 and WebSocket conformance of the gateway. Needs h2spec and Autobahn
//! (`cargo xtask tools`).

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

use anyhow::{Context, Result, ensure};
use slimfaas_tests::external::{http2, websocket};
use slimfaas_tests::gateway::Fixed;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::{require, tools};

const SUITE: &str = "protocol";

/// Autobahn cases: framing, pings, reserved bits, opcodes, fragmentation, UTF-8, closing, and sizes
/// up to 16 MiB. Compression, which is opaque to the gateway, has one message size of each kind.
const WEBSOCKET_CASES: &[&str] = &[
    "1.*", "2.*", "3.*", "4.*", "5.*", "6.*", "7.*", "9.*", "10.*", "12.1.1", "12.2.1", "13.1.1",
];
/// Minimum number of cases in a complete run.
const WEBSOCKET_CASES_MIN: usize = 290;
/// Maximum number of failed cases to print.
const SHOWN_MAX: usize = 10;
const HTTP2_CASES_MIN: u32 = 140;
/// Maximum number of reruns after a failure. Both tools have timeouts of a second or two, which a
/// busy machine can exceed; a protocol violation fails every time.
const RERUNS_MAX: usize = 3;

#[test]
fn h2spec() -> Result<()> {
    let h2spec = match tools::find("h2spec") {
        Ok(path) => path,
        Err(missing) => {
            require::skip_or_fail(SUITE, "h2spec", missing);
            return Ok(());
        }
    };
    let scratch = Scratch::new("h2spec")?;
    let mut gateway = Fixed::at(start_function()?).start_ready()?;
    let path = "/function/f/";
    let mut report = http2::check(&h2spec, gateway.address, path, scratch.path())?;
    // A case that sends more frames after its request also races with the end of the response.
    for _ in 0..RERUNS_MAX {
        if report.failed.is_empty() {
            break;
        }
        let again = http2::check(&h2spec, gateway.address, path, scratch.path())?;
        report.passed = report.passed.max(again.passed);
        report.failed.retain(|case| again.failed.contains(case));
    }
    assert!(
        report.failed.is_empty(),
        "{:?} failed: {}",
        report.failed,
        report.text
    );
    assert!(
        report.passed >= HTTP2_CASES_MIN,
        "only {} cases passed: {}",
        report.passed,
        report.text
    );
    gateway.check_alive()
}

#[test]
fn autobahn() -> Result<()> {
    let wstest = match tools::find("wstest") {
        Ok(path) => path,
        Err(missing) => {
            require::skip_or_fail(SUITE, "autobahn", missing);
            return Ok(());
        }
    };
    let scratch = Scratch::new("websocket")?;
    let echo = websocket::start_echo(&tools::find("wsecho")?, scratch.path())?;
    let mut gateway = Fixed::at(echo.address).start_ready()?;
    let servers = [
        ("direct", format!("ws://{}/", echo.address)),
        ("gateway", format!("ws://{}/function/f/", gateway.address)),
    ];
    let mut verdicts = websocket::check(&wstest, &servers, WEBSOCKET_CASES)?;
    for _ in 0..RERUNS_MAX {
        // A case that fails without the gateway has timed out, and whether one passes as "OK" or
        // "NON-STRICT" can depend on how many frames the function reads at once. A case that fails
        // only with the gateway is never rerun.
        let failed = verdicts["direct"].iter().filter(|(case, direct)| {
            let through = verdicts["gateway"].get(*case);
            !direct.is_pass()
                || through.is_some_and(|through| through.is_pass() && through != *direct)
        });
        let failed: Vec<&str> = failed.map(|(case, _)| case.as_str()).collect();
        if failed.is_empty() {
            break;
        }
        slimfaas_tests::report::line(format_args!("rerunning the Autobahn cases {failed:?}"));
        for (server, rerun) in websocket::check(&wstest, &servers, &failed)? {
            verdicts.entry(server).or_default().extend(rerun);
        }
    }
    let (direct, through) = (&verdicts["direct"], &verdicts["gateway"]);
    assert!(
        direct.len() >= WEBSOCKET_CASES_MIN,
        "only {} cases ran",
        direct.len()
    );
    assert!(
        direct.values().all(websocket::Verdict::is_pass),
        "the function itself does not conform: {direct:?}"
    );
    let changed = direct
        .iter()
        .filter(|(case, verdict)| through.get(*case) != Some(verdict));
    let changed: Vec<String> = changed
        .map(|(case, verdict)| format!("{case}: {verdict:?}, now {:?}", through.get(case)))
        .collect();
    let shown = changed
        .iter()
        .take(SHOWN_MAX)
        .cloned()
        .collect::<Vec<_>>()
        .join("\n");
    assert!(
        changed.is_empty(),
        "{} verdict(s) change through the gateway:\n{shown}",
        changed.len()
    );
    gateway.check_alive()
}

/// Starts a function that reads each request completely and responds with a few bytes.
fn start_function() -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").context("cannot bind a loopback port")?;
    let address = listener.local_addr()?;
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            // A connection that the gateway cuts, because its client broke the protocol, is no
            // fault of the function.
            std::thread::spawn(move || while answer(&stream).is_ok() {});
        }
    });
    Ok(address)
}

fn answer(mut stream: &TcpStream) -> Result<()> {
    let mut reader = BufReader::new(stream);
    let (mut length, mut chunked, mut whole) = (0, false, false);
    for line in reader.by_ref().lines() {
        let line = line?.to_ascii_lowercase();
        match line.split_once(": ") {
            Some(("content-length", value)) => length = value.parse()?,
            Some(("transfer-encoding", _)) => chunked = true,
            _ if line.is_empty() => {
                whole = true;
                break;
            }
            _ => {}
        }
    }
    ensure!(whole, "the connection ended");
    if chunked {
        read_chunks(&mut reader)?;
    } else {
        reader.read_exact(&mut vec![0; length])?;
    }
    stream.write_all(
        b"HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ncontent-length: 12\r\n\r\nHello, world",
    )?;
    Ok(())
}

fn read_chunks(reader: &mut impl BufRead) -> Result<()> {
    loop {
        let mut line = String::new();
        ensure!(reader.read_line(&mut line)? > 0, "the body has no end");
        let length = usize::from_str_radix(line.trim(), 16)?;
        reader.read_exact(&mut vec![0; length + 2])?;
        if length == 0 {
            return Ok(());
        }
    }
}
