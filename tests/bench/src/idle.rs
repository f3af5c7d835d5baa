//! `bench idle`: memory that the gateway needs for client connections between two requests.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use xtask::binaries::{Build, gateway_binary};
use xtask::terminal::line;

use crate::measure::memory;
use crate::process::{BenchProcess, free_port, loopback, request, start_function};
use crate::sync::gateway_settings;

const PATH: &str = "/function/bench/64";

#[derive(Args)]
pub(crate) struct IdleOptions {
    /// Connections; this process and the gateway need a file for each
    #[arg(long, default_value_t = 7000)]
    connections: usize,
}

pub(crate) fn run(options: &IdleOptions) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let (_function, function_port) = start_function(scratch.path())?;
    let port = free_port()?;
    let mut command = BenchProcess::command(gateway_binary(Build::Dist)?);
    gateway_settings(&mut command, port, function_port, 2);
    let mut gateway = BenchProcess::start("gateway", scratch.path(), &mut command)?;
    gateway.wait_until(|| Ok(request(port, "GET", PATH, "")?.status == 200))?;

    let before = memory(&gateway)?;
    let mut connections = Vec::with_capacity(options.connections);
    for _ in 0..options.connections {
        connections.push(connect_and_call(port)?);
    }
    std::thread::sleep(Duration::from_secs(1));
    let after = memory(&gateway)?;

    let each = (after - before) * 1024.0 / options.connections as f64;
    line(&format!(
        "{} idle connections: {after:.0} MiB, {before:.0} without, {each:.1} KiB each",
        connections.len()
    ));
    Ok(())
}

fn connect_and_call(port: u16) -> Result<TcpStream> {
    let mut connection = TcpStream::connect(loopback(port))?;
    write!(connection, "GET {PATH} HTTP/1.1\r\nhost: localhost\r\n\r\n")?;

    let mut buffer = [0; 1024];
    let length = connection.read(&mut buffer)?;
    let response = String::from_utf8_lossy(&buffer[..length]);
    ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
    Ok(connection)
}
