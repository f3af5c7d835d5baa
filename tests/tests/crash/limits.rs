//! A concurrency limit holds across all gateways, for synchronous and asynchronous calls together,
//! while gateways are killed or links are cut.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use slimfaas_tests::random::Random;
use slimfaas_tests::report::line;
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::wait::eventually;

use super::client::{Connection, header};
use super::cluster::{Cluster, NODES, on_loopback};
use super::namespaces::{Namespaces, unavailable_reason};
use super::scenario::{PROGRESS_TIMEOUT, SEED, SUITE, seconds};

const LIMIT: usize = 5;
const CALLERS: usize = 200;
const WORK: Duration = Duration::from_millis(10);
/// Timeout of a call, far longer than its wait for a permit.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A function that counts its calls. A call ends with its connection.
#[derive(Default)]
struct Counter {
    in_flight: AtomicUsize,
    most: AtomicUsize,
    served: AtomicUsize,
}

impl Counter {
    fn start(address: SocketAddr) -> Result<(SocketAddr, Arc<Self>)> {
        let listener = TcpListener::bind(address)?;
        let (address, counter) = (listener.local_addr()?, Arc::new(Self::default()));
        let counts = Arc::clone(&counter);
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let counts = Arc::clone(&counts);
                // Connections of killed gateways break.
                std::thread::spawn(move || counts.serve(&stream).is_ok());
            }
        });
        Ok((address, counter))
    }

    fn serve(&self, mut stream: &TcpStream) -> Result<()> {
        stream.set_nodelay(true)?;
        let mut reader = BufReader::new(stream);
        loop {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                ensure!(
                    reader.read_until(b'\n', &mut head)? > 0,
                    "the connection ended"
                );
            }
            let now = self.in_flight.fetch_add(1, Ordering::SeqCst) + 1;
            self.most.fetch_max(now, Ordering::SeqCst);
            let worked = work(stream, &mut reader, &String::from_utf8_lossy(&head));
            self.in_flight.fetch_sub(1, Ordering::SeqCst);
            worked?;
            self.served.fetch_add(1, Ordering::Relaxed);
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")?;
        }
    }
}

/// Takes [`WORK`], or fails as soon as the caller is gone.
fn work(stream: &TcpStream, reader: &mut impl BufRead, head: &str) -> Result<()> {
    let length = header(head, "content-length").map_or(Ok(0), str::parse)?;
    std::io::copy(&mut reader.take(length), &mut std::io::sink())?;
    stream.set_read_timeout(Some(WORK))?;
    let seen = stream.peek(&mut [0]);
    stream.set_read_timeout(None)?;
    match seen {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => Ok(()),
        seen => anyhow::bail!("the caller is gone: {seen:?}"),
    }
}

/// Calls until `stop`, at another node after each failure. Returns how many calls were answered.
fn call(nodes: &[SocketAddr], number: usize, stop: &AtomicBool) -> usize {
    let request = if number.is_multiple_of(2) {
        "GET /function/f/ HTTP/1.1\r\nHost: f\r\n\r\n"
    } else {
        "POST /async-function/f/ HTTP/1.1\r\nHost: f\r\nContent-Length: 0\r\n\r\n"
    };
    let (mut node, mut answered, mut connection) = (number, 0, None);
    while !stop.load(Ordering::Relaxed) {
        let called = (|| -> Result<()> {
            let mut open = match connection.take() {
                Some(open) => open,
                None => Connection::open_within(nodes[node % NODES], TIMEOUT)?,
            };
            open.send(request)?;
            let status = open.answer()?.status;
            ensure!(status < 300, "{status}");
            connection = Some(open);
            Ok(())
        })();
        match called {
            Ok(()) => answered += 1,
            Err(_of_a_killed_node) => {
                node += 1;
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        if number % 2 == 1 {
            // Paced, since the gateways queue requests faster than the function serves them.
            std::thread::sleep(Duration::from_millis(500));
        }
    }
    answered
}

fn empty_directory(name: &str) -> Result<PathBuf> {
    let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR"))
        .join("crash")
        .join(name);
    match std::fs::remove_dir_all(&dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
        _ => std::fs::create_dir_all(&dir)?,
    }
    Ok(dir)
}

#[test]
fn function_never_has_more_calls_than_its_limit() -> Result<()> {
    let dir = empty_directory("limits")?;
    let (function, counter) = Counter::start(([127, 0, 0, 1], 0).into())?;
    let mut cluster = Cluster::new(&on_loopback()?, function, &dir, LIMIT, true)?;
    cluster.start_all()?;
    let mut random = Random::from_environment(SEED)?;
    line(format_args!("crash/limits: seed {}", random.seed));
    let (nodes, stop) = (cluster.addresses(), AtomicBool::new(false));
    let (mut kills, began, duration) = (0, Instant::now(), seconds()?);
    let answered = std::thread::scope(|scope| -> Result<usize> {
        let callers: Vec<_> = (0..CALLERS)
            .map(|number| {
                let (nodes, stop) = (&nodes, &stop);
                scope.spawn(move || call(nodes, number, stop))
            })
            .collect();
        let mut inject_faults = || -> Result<()> {
            while began.elapsed() < duration {
                std::thread::sleep(random.millis(200, 1500));
                let served = || counter.served.load(Ordering::Relaxed);
                let enough = served() + 10 * LIMIT;
                eventually("calls between two kills", PROGRESS_TIMEOUT, || {
                    Ok((served() >= enough).then_some(()))
                })?;
                let node = random.below(NODES);
                cluster.kill(node)?;
                kills += 1;
                std::thread::sleep(random.millis(0, 500));
                cluster.start(node)?;
            }
            // No permit was leaked: the function reaches its limit again after the last kill.
            let most = counter.most.swap(0, Ordering::SeqCst);
            ensure!(
                most <= LIMIT,
                "the function had {most} calls at once; its limit is {LIMIT}"
            );
            eventually("all permits in use", PROGRESS_TIMEOUT, || {
                Ok((counter.most.load(Ordering::SeqCst) >= LIMIT).then_some(()))
            })
        };
        let disturbed = inject_faults();
        stop.store(true, Ordering::Relaxed);
        let answered = callers
            .into_iter()
            .map(|caller| caller.join().expect("a caller returns"))
            .sum();
        disturbed.map(|()| answered)
    })?;
    let (most, served) = (
        counter.most.load(Ordering::SeqCst),
        counter.served.load(Ordering::Relaxed),
    );
    line(format_args!(
        "crash/limits: {served} calls served and {answered} answered in {:?} with {kills} kills; at most {most} at once",
        began.elapsed()
    ));
    ensure!(
        most == LIMIT,
        "the function had {most} calls at once; its limit is {LIMIT}"
    );
    drop(cluster);
    std::fs::remove_dir_all(&dir).context("cannot remove the stores")
}

#[test]
fn all_gateways_serve_a_limit_of_one_while_a_link_is_cut() -> Result<()> {
    if let Some(reason) = unavailable_reason() {
        skip_or_fail(
            SUITE,
            "all_gateways_serve_a_limit_of_one_while_a_link_is_cut",
            reason,
        );
        return Ok(());
    }
    // Entering a namespace affects the calling thread, so the harness's thread must not do it.
    std::thread::spawn(cut_each_link)
        .join()
        .expect("errors are returned")
}

/// Cuts each link for a third of the scenario. The first is the leader's, and the last fails in one
/// direction only.
fn cut_each_link() -> Result<()> {
    let (dir, namespaces) = (empty_directory("limits-cut")?, Namespaces::new()?);
    namespaces.enter()?;
    let (function, counter) = Counter::start(Namespaces::function())?;
    let mut cluster = Cluster::new(&namespaces.node_addresses(), function, &dir, 1, true)?;
    for (number, node) in cluster.nodes.iter_mut().enumerate() {
        node.prefix = namespaces.prefix(number);
    }
    cluster.start_all()?;
    let (leader, nodes, duration) = (cluster.leader()?, cluster.addresses(), seconds()? / 3);
    for step in 0..NODES {
        let (one, other) = ((leader + step) % NODES, (leader + step + 1) % NODES);
        namespaces.drop_packets(one, other)?;
        if step < NODES - 1 {
            namespaces.drop_packets(other, one)?;
        }
        let (began, mut rounds) = (Instant::now(), 0);
        while rounds < 10 || began.elapsed() < duration {
            call_all(&nodes).with_context(|| {
                format!("link {one}-{other}, round {rounds}; see {}", dir.display())
            })?;
            rounds += 1;
        }
        let most = counter.most.load(Ordering::SeqCst);
        ensure!(
            most == 1,
            "the function had {most} calls at once while link {one}-{other} was cut"
        );
        line(format_args!(
            "crash/limits: link {one}-{other} cut for {duration:?}: {rounds} calls on each node"
        ));
        namespaces.heal()?;
    }
    drop(cluster);
    std::fs::remove_dir_all(&dir).context("cannot remove the stores")
}

/// Calls the function on all nodes at once; each call must succeed.
fn call_all(nodes: &[SocketAddr]) -> Result<()> {
    let mut connections = Vec::new();
    for node in nodes {
        let mut connection = Connection::open_within(*node, PROGRESS_TIMEOUT)?;
        connection.send("GET /function/f/ HTTP/1.1\r\nHost: f\r\n\r\n")?;
        connections.push(connection);
    }
    for (node, mut connection) in connections.into_iter().enumerate() {
        let answer = connection.answer()?;
        ensure!(
            answer.status == 200,
            "node-{node} answered {}: {}",
            answer.status,
            answer.text()
        );
    }
    Ok(())
}
