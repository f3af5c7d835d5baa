//! Measures the peer port over loopback: call rate, bulk throughput, and the latency of short calls
//! during a transfer.
//!
//! Run it with `cargo bench -p slimfaas-peer`.
#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]

#[expect(dead_code, reason = "the tests use more of the fixture")]
#[path = "../tests/peer/fixture.rs"]
mod fixture;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use slimfaas_peer::{CallKind, PeerClient};
use slimfaas_platform::clock;
use tokio::task::JoinSet;

use crate::fixture::{KEY, Size, bind, echo, fixed, run, soon};

const CALL_RATE_SECS: u32 = 3;
const TRANSFER_MIB: u32 = 2048;

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let caller = echo("caller", KEY);
    let server = spawn_server();

    for concurrency in [1, 16, 256] {
        measure_call_rate(&caller.client, server, concurrency).await;
    }

    let began = clock::now();
    transfer(caller.client.clone(), server).await;
    println!(
        "bulk: {:.0} MiB/s",
        f64::from(TRANSFER_MIB) / began.elapsed().as_secs_f64()
    );

    measure_latency_during_transfer(&caller.client, server).await;
}

/// Starts a peer on a thread of its own, like another process. It runs until this process ends.
fn spawn_server() -> SocketAddr {
    let network = bind("server", fixed(KEY));
    network.register(CallKind::Raft, Arc::new(Size));
    network.register(CallKind::Snapshot, Arc::new(Size));
    let address = network.address();

    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("starts");
        runtime.block_on(async { run(network).tasks.join_all().await })
    });
    address
}

async fn measure_call_rate(client: &PeerClient, server: SocketAddr, concurrency: u32) {
    let end = clock::now() + Duration::from_secs(CALL_RATE_SECS.into());
    let mut callers = JoinSet::new();
    for _ in 0..concurrency {
        let client = client.clone();
        callers.spawn(async move {
            let mut calls = 0;
            while clock::now() < end {
                short_call(&client, server).await;
                calls += 1;
            }
            calls
        });
    }

    let rate = callers.join_all().await.into_iter().sum::<u32>() / CALL_RATE_SECS;
    let micros = 1e6 * f64::from(concurrency) / f64::from(rate);
    println!("1 KiB, concurrency {concurrency}: {rate} calls/s, mean {micros:.0} µs");
}

async fn measure_latency_during_transfer(client: &PeerClient, server: SocketAddr) {
    let mut bulk = JoinSet::new();
    bulk.spawn(transfer(client.clone(), server));

    let mut latencies = Vec::new();
    while bulk.try_join_next().is_none() {
        let began = clock::now();
        short_call(client, server).await;
        latencies.push(began.elapsed());
    }

    latencies.sort();
    let calls = latencies.len();
    let p50 = latencies[calls / 2];
    let p99 = latencies[calls * 99 / 100];
    println!("1 KiB during a transfer: p50 {p50:?}, p99 {p99:?}, {calls} calls");
}

async fn short_call(client: &PeerClient, server: SocketAddr) {
    client
        .call(
            server,
            CallKind::Raft,
            Bytes::from_static(&[0; 1024]),
            soon(),
        )
        .await
        .expect("the server replies");
}

async fn transfer(client: PeerClient, server: SocketAddr) {
    // The last four zeros request an empty reply.
    let part = Bytes::from(vec![0; 1 << 20]);
    let mut parts = JoinSet::new();
    for _ in 0..TRANSFER_MIB {
        let client = client.clone();
        let part = part.clone();
        parts.spawn(async move {
            client
                .call(server, CallKind::Snapshot, part, soon())
                .await
                .expect("arrives")
        });
    }
    parts.join_all().await;
}
