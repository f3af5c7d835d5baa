//! A client that asks the gateway about itself without end.

use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use slimfaas_tests::gateway::Fixed;
use slimfaas_tests::http1::{self as client, eventually};
use slimfaas_tests::process::Scratch;

/// Each has a request that is being delivered and one that waits, which a scrape reads from the disk.
const FUNCTIONS: usize = 100;

const SCRAPERS: usize = 4;

const READY: Duration = Duration::from_secs(30);

#[test]
fn metrics_in_a_loop_do_not_hold_up_other_requests() -> Result<()> {
    // The kernel accepts connections; nothing answers.
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}", silent.local_addr()?);
    let dir = Scratch::new("scrapes")?;
    let one_at_a_time = json!({"SlimFaas/NumberParallelRequest": "1"});
    let names = || (0..FUNCTIONS).map(|number| format!("f{number}"));
    let gateway = names().fold(Fixed::new(), |gateway, name| gateway.function(&name, &url, &one_at_a_time));
    let gateway =
        gateway.set("SlimFaas__TrafficThreads", 1).set("SlimFaas__Store__Directory", dir.path().display()).start()?;
    let address = gateway.address;
    eventually("ready", READY, || Ok((gateway.get("/ready")?.status == 200).then_some(())))?;
    for target in names().chain(names()).map(|name| format!("/async-function/{name}/x")) {
        let answer = client::get(address, &target)?;
        ensure!(answer.status == 202, "{target} is not stored: {}{}", answer.head, gateway.log());
    }
    let (ends, scrapes) = (AtomicBool::new(false), AtomicUsize::new(0));
    let mut others = 0;
    std::thread::scope(|scope| -> Result<()> {
        for _ in 0..SCRAPERS {
            scope.spawn(|| {
                while !ends.load(Ordering::Relaxed) {
                    let answer = client::get(address, "/metrics").expect("metrics");
                    assert!(answer.text().contains("slimfaas_function_queue_oldest_ready_seconds"));
                    scrapes.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let asked = || -> Result<()> {
            while scrapes.load(Ordering::Relaxed) < 10 * SCRAPERS {
                ensure!(client::get(address, "/health")?.status == 200, "not healthy");
                others += 1;
            }
            Ok(())
        }();
        ends.store(true, Ordering::Relaxed);
        asked
    })?;
    // On a thread that renders metrics, each of them would have waited for some scrapes.
    let scrapes = scrapes.load(Ordering::Relaxed);
    ensure!(others > 2 * scrapes, "{others} requests were answered during {scrapes} scrapes");
    Ok(())
}
