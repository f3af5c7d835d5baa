//! Floods of gateways with little memory and a small volume. Nothing enforces these limits: the
//! tests sample the usage.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::gateway::{Fixed, Gateway};
use slimfaas_tests::http1::{self, Answer, Connection};
use slimfaas_tests::nodes::PeerGroup;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::random::Random;
use slimfaas_tests::report;
use slimfaas_tests::wait::eventually;

/// Deadline of every wait; longer than the sweep of orphaned body files takes.
const LIMIT: Duration = Duration::from_secs(200);
const MIB: u64 = 1 << 20;

/// Resident pages of the binary in bytes, which `RssAnon` excludes.
const CODE_BYTES: u64 = 21 * MIB;

/// Concurrent connections to all three gateways.
const CLIENTS: usize = 240;

/// Pause of a client after a rejection. It leaves the gateways some CPU, and the machine some
/// ephemeral ports.
const PAUSE: Duration = Duration::from_millis(250);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

const FUNCTIONS: [&str; 4] = ["a", "b", "c", "d"];
const ID: &str = "slimfaas-element-id";

static BODY: [u8; 1 << 20] = [b'x'; 1 << 20];

fn gateway<'a>(backend: &Backend, memory: u64, volume: u64) -> Fixed<'a> {
    let add = |fixed: Fixed<'a>, name| {
        fixed.function(name, format!("http://{}", backend.address), &json!({}))
    };
    let fixed = FUNCTIONS
        .into_iter()
        .fold(Fixed::new(), add)
        .set("SlimFaas__TrafficThreads", 1);
    fixed
        .set("SlimFaas__Limits__MemoryBytes", memory)
        .set("SlimFaas__Store__VolumeBytes", volume)
}

/// Sends the whole request before it reads, so that a reset is an error.
fn send(
    connection: &mut Connection,
    function: &str,
    bytes: usize,
    is_chunked: bool,
) -> Result<Answer> {
    let (framing, end) = match is_chunked {
        true => (
            format!("Transfer-Encoding: chunked\r\n\r\n{bytes:x}\r\n"),
            "\r\n0\r\n\r\n",
        ),
        false => (format!("Content-Length: {bytes}\r\n\r\n"), ""),
    };
    connection.send(format!(
        "POST /async-function/{function}/x HTTP/1.1\r\nHost: h\r\n{framing}"
    ))?;
    connection.send(&BODY[..bytes])?;
    connection.send(end)?;
    connection.answer()
}

fn until_accepted(gateway: &Gateway, function: &str, bytes: usize, is_chunked: bool) -> Result<()> {
    eventually(&format!("a 202 for {bytes} bytes"), LIMIT, || {
        let answer = send(
            &mut Connection::open(gateway.address)?,
            function,
            bytes,
            is_chunked,
        )?;
        ensure!(
            matches!(answer.status, 202 | 429),
            "{bytes} bytes: {}",
            answer.text()
        );
        Ok((answer.status == 202).then_some(()))
    })
}

/// Calls until `end`, and returns the status and the request id of each response.
fn run_client(
    gateway: SocketAddr,
    mut random: Random,
    end: Instant,
) -> Result<Vec<(u16, Option<String>)>> {
    let (mut connection, mut answers) = (Connection::open(gateway)?, Vec::new());
    while Instant::now() < end {
        let bytes_max = [1, 4 << 10, 64 << 10, 192 << 10, BODY.len()][random.below(5)];
        let answer = send(
            &mut connection,
            random.pick(&FUNCTIONS),
            1 + random.below(bytes_max),
            random.below(2) == 0,
        )?;
        ensure!(
            matches!(answer.status, 202 | 413 | 429),
            "{}{}",
            answer.head,
            answer.text()
        );
        answers.push((answer.status, answer.header(ID).map(str::to_owned)));
        if answer.header("connection") == Some("close") {
            // After a graceful close the kernel goes on sending the body. On a busy machine a
            // client would then hold several connections, and exhaust their budget, which makes the
            // gateway evict idle ones.
            socket2::SockRef::from(connection.stream()).set_linger(Some(Duration::ZERO))?;
            drop(connection);
            connection = Connection::open(gateway)?;
        }
        if answer.status != 202 {
            std::thread::sleep(PAUSE);
        }
    }
    Ok(answers)
}

/// Adds up allocated blocks, as the kubelet does. Files may disappear meanwhile.
fn disk_usage(path: &Path) -> u64 {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let below: u64 = entries.map(|entry| disk_usage(&entry.path())).sum();
    below
        + path
            .metadata()
            .map_or(0, |metadata| metadata.blocks() * 512)
}

fn anonymous_memory(gateway: &Gateway) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", gateway.pid()))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .with_context(|| gateway.log())?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? << 10)
}

fn check_flood(memory: u64, volume: u64) -> Result<()> {
    let seconds: u64 =
        std::env::var("SLIMFAAS_FLOOD_SECONDS").map_or(Ok(10), |text| text.parse())?;
    let (deliveries, delivered) = mpsc::channel();
    let backend = Backend::start(move |request| {
        deliveries
            .send(
                request
                    .header(ID)
                    .filter(|_| request.is_whole)
                    .map(str::to_owned),
            )
            .ok();
        ok("done")
    })?;
    let scratch = Scratch::new("flood")?;
    let group = PeerGroup::new(&scratch)?;
    let start = |node| {
        group
            .member(node, gateway(&backend, memory, volume))
            .start()
    };
    let gateways = [start(0)?, start(1)?, start(2)?];
    for gateway in &gateways {
        gateway.wait_until_ready()?;
        gateway.wait_for_metric("slimfaas_store_voters", &[], 3)?;
    }
    let logs = || gateways.iter().map(Gateway::log).collect::<String>();

    let end = Instant::now() + Duration::from_secs(seconds);
    let spawn = |number: usize| {
        let address = gateways[number % 3].address;
        std::thread::spawn(move || run_client(address, Random::new(number as u64), end))
    };
    let clients: Vec<_> = (0..CLIENTS).map(spawn).collect();
    let (mut disk_peak, mut memory_peak) = (0_u64, 0_u64);
    while clients.iter().any(|client| !client.is_finished()) {
        for (node, gateway) in (0..).zip(&gateways) {
            disk_peak = disk_peak.max(disk_usage(&group.store(node)));
            memory_peak = memory_peak.max(anonymous_memory(gateway)?);
        }
        backend.forget();
        std::thread::sleep(SAMPLE_INTERVAL);
    }
    report::line(format!(
        "peaks: {} KiB of disk, {} KiB of RssAnon",
        disk_peak >> 10,
        memory_peak >> 10
    ));
    let (mut statuses, mut pending) = (BTreeMap::<u16, u64>::new(), BTreeSet::<String>::new());
    for client in clients {
        for (status, id) in client
            .join()
            .expect("no client panics")
            .with_context(logs)?
        {
            *statuses.entry(status).or_default() += 1;
            pending.extend(id);
        }
    }
    report::line(format!("responses by status: {statuses:?}"));
    ensure!(!pending.is_empty(), "no call was accepted");
    ensure!(
        disk_peak <= volume && memory_peak + CODE_BYTES <= memory,
        "a peak exceeds its limit"
    );

    let all_delivered = eventually("every accepted call is delivered", LIMIT, || {
        for id in delivered.try_iter().flatten() {
            pending.remove(&id);
        }
        Ok(pending.is_empty().then_some(()))
    });
    all_delivered.with_context(logs)?;
    // A client may use eight ninths of its function's part of the volume.
    let largest = usize::try_from(volume / 16 / 9 * 8 - 1024)?.min(BODY.len());
    for gateway in &gateways {
        for (bytes, is_chunked) in [
            (1, false),
            (192 << 10, false),
            (largest, false),
            (largest, true),
        ] {
            until_accepted(gateway, "a", bytes, is_chunked).with_context(logs)?;
        }
    }
    Ok(())
}

#[test]
fn a_flood_fits_76_mib_of_memory_and_a_volume_of_10_mib() -> Result<()> {
    check_flood(76 * MIB, 10 * MIB)
}

#[test]
#[ignore = "a variant for --soak"]
fn a_flood_fits_less_memory_or_a_large_volume() -> Result<()> {
    check_flood(76 * MIB, 2048 * MIB)?;
    check_flood(60 * MIB, 2048 * MIB)?;
    check_flood(60 * MIB, 10 * MIB)
}

#[test]
fn the_space_of_delivered_calls_is_usable_again() -> Result<()> {
    // Just above a power of two, which wastes most of redb's pages.
    const BYTES: usize = 132_000;
    let ((backend, latch), dir) = (Backend::blocked()?, Scratch::new("store")?);
    let fixed = gateway(&backend, 76 * MIB, 16 * MIB);
    let mut gateway = fixed
        .set("SlimFaas__Store__Directory", dir.path().display())
        .start_ready()?;
    let mut accepted = 0;
    for function in FUNCTIONS {
        eventually("a full queue", LIMIT, || {
            let answer = send(
                &mut Connection::open(gateway.address)?,
                function,
                BYTES,
                false,
            )?;
            ensure!(matches!(answer.status, 202 | 429), "{}", answer.text());
            accepted += usize::from(answer.status == 202);
            Ok((answer.status == 429).then_some(()))
        })?;
    }
    latch.open();
    // Together more than the volume.
    (0..150).try_for_each(|_| until_accepted(&gateway, "d", BYTES, false))?;
    backend.wait_for_requests(accepted + 150)?;
    gateway.restart()?;
    ensure!(disk_usage(dir.path()) < 15 * MIB, "the reserve is in use");
    until_accepted(&gateway, "a", 900_000, false)
}

#[test]
fn no_429_of_a_small_queue_is_permanent() -> Result<()> {
    let backend = Backend::start(|_| ok("done"))?;
    let dir = Scratch::new("store")?;
    let fixed = gateway(&backend, 76 * MIB, 10 * MIB);
    let gateway = fixed
        .set("SlimFaas__Store__Directory", dir.path().display())
        .start_ready()?;
    // A client may store eight ninths of 640 KiB. These bodies fit, but not with their overhead and
    // their head.
    const SHARE: usize = (640 << 10) / 9 * 8;
    for bytes in [SHARE, SHARE - 260] {
        assert_eq!(
            http1::post(gateway.address, "/async-function/a/x", &BODY[..bytes])?.status,
            413
        );
    }
    // Each takes nearly half of the store until it is delivered.
    ["a", "a", "b", "c", "d"]
        .into_iter()
        .try_for_each(|function| until_accepted(&gateway, function, 560 << 10, false))
}

#[test]
fn large_heads_count_as_further_connections() -> Result<()> {
    let (backend, latch) = Backend::blocked()?;
    let gateway = Fixed::at(backend.address)
        .set("SlimFaas__Limits__Connections", 7)
        .start_ready()?;
    let request = format!(
        "GET /function/f/x HTTP/1.1\r\nHost: h\r\nCookie: {}\r\n\r\n",
        "x".repeat(60_000)
    );
    let mut waiting = [
        Connection::open(gateway.address)?,
        Connection::open(gateway.address)?,
    ];
    waiting
        .iter_mut()
        .try_for_each(|connection| connection.send(&request))?;
    backend.wait_for_requests(2)?;
    assert_eq!(http1::request(gateway.address, &request)?.status, 503);
    assert_eq!(
        http1::request(
            gateway.address,
            &request.replace("/function", "/async-function")
        )?
        .status,
        429
    );
    latch.open();
    for mut connection in waiting {
        assert_eq!(connection.answer()?.status, 200);
    }
    Ok(())
}
