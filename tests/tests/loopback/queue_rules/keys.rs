//! One client fills its share of a queue with idempotency keys.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::report;
use slimfaas_tests::wait::{eventually, wait_until};

use super::super::backend::{Backend, ok};
use super::super::client::Answer;
use super::super::gateway::Gateway;
use super::{LIMIT, Producer, QueueCounts, assert_full, fixed, is_full_scale, is_repeat};

const CONNECTIONS: usize = 64;

/// The keys of one client that fit into a queue of 128 MiB, which the chart's volume has.
const KEYS_PROMISED: usize = 1_000_000;
const DEFAULT_QUEUE_MIB: usize = 128;

/// The keys that one connection has stored: `{connection}/0` to `{connection}/{count - 1}`.
struct KeySeries {
    connection: usize,
    count: usize,
}

impl KeySeries {
    fn key(&self, number: usize) -> String {
        format!("{}/{number}", self.connection)
    }

    /// Sends the call with a key. As a client should, it repeats the call after a 503.
    fn send(&self, producer: &mut Producer, number: usize) -> Result<Answer> {
        eventually("an available store", LIMIT, || {
            let answer = producer.send_keyed(&self.key(number), 0)?;
            Ok((answer.status != 503).then_some(answer))
        })
    }

    /// Stores further keys until one gets 429.
    fn extend(&mut self, producer: &mut Producer) -> Result<()> {
        loop {
            let answer = self.send(producer, self.count)?;
            if answer.status == 429 {
                return Ok(());
            }
            ensure!(answer.status == 202, "{}", answer.text());
            self.count += 1;
        }
    }

    fn repeat(&mut self, producer: &mut Producer) -> Result<()> {
        for number in 0..self.count {
            let answer = self.send(producer, number)?;
            ensure!(is_repeat(&answer)?, "{} is lost", self.key(number));
        }
        Ok(())
    }
}

/// Runs `step` for all series at once, each on its own connection of the same client.
fn in_parallel(
    gateway: &Gateway,
    all_series: &mut [KeySeries],
    step: fn(&mut KeySeries, &mut Producer) -> Result<()>,
) -> Result<()> {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for series in all_series {
            let mut producer = Producer::connect(gateway, 1)?;
            threads.push(scope.spawn(move || step(series, &mut producer)));
        }

        for thread in threads {
            thread.join().expect("no producer panics")?;
        }
        Ok(())
    })
}

/// Stores keys until the client's share is full of them, and returns their number. A call is larger
/// than the key that it leaves, so the deliveries of each round make room for another.
fn fill(gateway: &Gateway, backend: &Backend, all_series: &mut [KeySeries]) -> Result<usize> {
    let drain_timeout = LIMIT + Duration::from_secs(if is_full_scale() { 3600 } else { 0 });
    let mut stored = 0;
    loop {
        in_parallel(gateway, all_series, KeySeries::extend)?;
        wait_until("an empty queue", drain_timeout, || {
            backend.forget();
            Ok(QueueCounts::read(gateway)?.unfinished == 0)
        })?;

        let total = all_series.iter().map(|series| series.count).sum();
        if total == stored {
            return Ok(total);
        }
        stored = total;
    }
}

fn size_of_directory(directory: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        // The gateway may have deleted the file since.
        bytes += match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => size_of_directory(&entry.path())?,
            Ok(metadata) => metadata.len(),
            Err(_) => 0,
        };
    }
    Ok(bytes)
}

fn report_usage(step: &str, began: Instant, gateway: &Gateway, dir: &Scratch) -> Result<()> {
    report::line(format!(
        "{step} in {:.0?}: peak RSS {} MiB, directory {} MiB",
        began.elapsed(),
        gateway.peak_memory()? >> 10,
        size_of_directory(dir.path())? >> 20,
    ));
    Ok(())
}

#[test]
fn a_share_full_of_keys_survives_a_kill_and_rejects_only_its_client() -> Result<()> {
    let deliveries = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&deliveries);
    let backend = Backend::start(move |_| {
        counter.fetch_add(1, Ordering::SeqCst);
        ok("done")
    })?;

    let dir = Scratch::new("store")?;
    let slots = json!({
        "SlimFaas/NumberParallelRequest": CONNECTIONS.to_string(),
        "SlimFaas/NumberParallelRequestPerPod": CONNECTIONS.to_string(),
    });
    let mut gateway = fixed(&backend, &dir, &slots)?
        .set("SlimFaas__Store__VolumeBytes", "2GiB")
        .set("SlimFaas__Limits__MemoryBytes", "256MiB");
    let mut promised = KEYS_PROMISED;
    if !is_full_scale() {
        gateway = gateway.set("SlimFaas__Queue__BytesPerFunction", "1MiB");
        promised /= DEFAULT_QUEUE_MIB;
    }
    let mut gateway = gateway.start_ready()?;

    let began = Instant::now();
    let mut all_series: Vec<_> = (0..CONNECTIONS)
        .map(|connection| KeySeries {
            connection,
            count: 0,
        })
        .collect();
    let stored = fill(&gateway, &backend, &mut all_series)?;
    report_usage(&format!("stored {stored} keys"), began, &gateway, &dir)?;
    assert!(stored >= promised, "only {stored} keys fit");

    let began = Instant::now();
    gateway.restart()?;
    in_parallel(&gateway, &mut all_series, KeySeries::repeat)?;
    report_usage("recognized all after a kill", began, &gateway, &dir)?;
    assert_eq!(deliveries.load(Ordering::SeqCst), stored);

    assert_full(
        &Producer::connect(&gateway, 1)?.send_keyed("one-more", 100)?,
        &[
            "this client's share",
            "idempotency keys",
            "SlimFaas-Idempotency-Ttl",
        ],
    );
    let other = Producer::connect(&gateway, 2)?.send_keyed("one-more", 100)?;
    assert!(!is_repeat(&other)?);
    Ok(())
}
