//! A function that appends the partition, offset, key and request id of each Kafka record to a
//! file. Usage: `recorder FILE [MILLISECONDS]`, with the duration of each call.
#![expect(
    clippy::disallowed_methods,
    reason = "the suites own their environment and clock"
)]

use std::fs::OpenOptions;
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
    let backend = Backend::start_at(loopback(port), move |request: &Request| {
        let names = [
            "kafka-partition",
            "kafka-offset",
            "kafka-key",
            "slimfaas-element-id",
        ];
        let [partition, offset, key, id] = names.map(|name| request.header(name).unwrap_or("-"));
        if offset != "-" {
            let line = format!("{partition} {offset} {key} {id}\n");
            let mut file = file.lock().expect("no thread panics");
            file.write_all(line.as_bytes())
                .expect("the test's directory has room");
            drop(file);
            std::thread::sleep(pause);
        }
        ok("")
    })?;
    loop {
        std::thread::sleep(Duration::from_millis(100));
        backend.forget();
    }
}
