//! A function that appends the partition, offset, key and request id of each Kafka record to a
//! file. Usage: `recorder FILE [MILLISECONDS]`, with the duration of each call.
#![expect(
    clippy::disallowed_methods,
    reason = "the suites own their environment and clock"
)]

use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result};
use slimfaas_tests::backend::{Backend, Request, ok};
use slimfaas_tests::gateway::loopback;

fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let path = arguments.next().context("no file")?;
    let pause = Duration::from_millis(arguments.next().map_or(Ok(0), |text| text.parse())?);
    let port = std::env::var("PORT")?.parse()?;
    let file = Mutex::new(OpenOptions::new().create(true).append(true).open(path)?);

    let backend = Backend::start_at(loopback(port), move |request| {
        if let Some(offset) = request.header("kafka-offset") {
            record(&file, request, offset);
            std::thread::sleep(pause);
        }
        ok("")
    })?;

    // The backend would otherwise keep every request in memory.
    loop {
        std::thread::sleep(Duration::from_millis(100));
        backend.forget();
    }
}

fn record(file: &Mutex<File>, request: &Request, offset: &str) {
    let partition = request.header("kafka-partition").unwrap_or("-");
    let key = request.header("kafka-key").unwrap_or("-");
    let id = request.header("slimfaas-element-id").unwrap_or("-");
    let line = format!("{partition} {offset} {key} {id}\n");

    let mut file = file.lock().expect("no thread panics");
    file.write_all(line.as_bytes())
        .expect("the test's directory has room");
}
