//! Clients that scrape `/metrics` in a loop must not block the traffic thread.

use std::net::TcpListener;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use slimfaas_tests::gateway::Fixed;
use slimfaas_tests::http1::{self as client};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

/// Number of functions. Each has one request in flight and one waiting, which a scrape reads from
/// the disk.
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
    let gateway = names().fold(Fixed::new(), |gateway, name| {
        gateway.function(&name, &url, &one_at_a_time)
    });
    let gateway = gateway
        .set("SlimFaas__TrafficThreads", 1)
        .set("SlimFaas__Store__Directory", dir.path().display())
        .start()?;
    let address = gateway.address;
    eventually("ready", READY, || {
        Ok((gateway.get("/ready")?.status == 200).then_some(()))
    })?;
    for target in names()
        .chain(names())
        .map(|name| format!("/async-function/{name}/x"))
    {
        let answer = client::get(address, &target)?;
        ensure!(
            answer.status == 202,
            "{target} is not stored: {}{}",
            answer.head,
            gateway.log()
        );
    }
    let (traffic_before, total_before) =
        (gateway.thread_cpu_time("traffic-0")?, gateway.cpu_time()?);
    std::thread::scope(|scope| {
        for _ in 0..SCRAPERS {
            scope.spawn(|| {
                for _ in 0..10 {
                    let answer = client::get(address, "/metrics").expect("metrics");
                    assert!(
                        answer
                            .text()
                            .contains("slimfaas_function_queue_oldest_ready_seconds")
                    );
                    assert_eq!(client::get(address, "/health").expect("health").status, 200);
                }
            });
        }
    });
    // A traffic thread that rendered the metrics would account for nearly all of the CPU time.
    let traffic = gateway.thread_cpu_time("traffic-0")? - traffic_before;
    let total = gateway.cpu_time()?.saturating_sub(total_before);
    ensure!(
        traffic < total / 2,
        "the traffic thread used {traffic:?} of {total:?} of CPU time"
    );
    Ok(())
}
