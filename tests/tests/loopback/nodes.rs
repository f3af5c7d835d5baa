//! Several gateways that replicate asynchronous calls among each other.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;
use slimfaas_tests::nodes::PeerGroup;
use slimfaas_tests::process::{Scratch, Signal};
use slimfaas_tests::wait::eventually;

use super::backend::{Backend, ok};
use super::client;
use super::gateway::{Fixed, Gateway, loopback};

const LIMIT: Duration = Duration::from_secs(60);

const CALL: &str = "/async-function/f/x";

/// Three gateways in front of `function`, each with a directory in `scratch`.
pub(super) struct Nodes<'a> {
    function: SocketAddr,
    scratch: &'a Scratch,
    peers: PeerGroup,
    /// Creates the settings to which those of a node are added.
    base: Box<dyn Fn() -> Fixed<'static>>,
}

impl<'a> Nodes<'a> {
    pub(super) fn new(function: SocketAddr, scratch: &'a Scratch) -> Result<Self> {
        Ok(Self {
            function,
            scratch,
            peers: PeerGroup::new(scratch)?,
            base: Box::new(Fixed::new),
        })
    }

    pub(super) fn with_base(mut self, base: impl Fn() -> Fixed<'static> + 'static) -> Self {
        self.base = Box::new(base);
        self
    }

    pub(super) fn start(&self, node: u16) -> Result<Gateway> {
        let retries =
            json!({"DefaultAsync": {"HttpTimeout": 5, "TimeoutRetries": [1, 1, 1]}}).to_string();
        self.peers
            .member(node, (self.base)())
            .function(
                "f",
                format!("http://{}", self.function),
                &json!({"SlimFaas/Configuration": retries, "SlimFaas/ExternalOptions": "Delay:3600"}),
            )
            .set(
                "SlimFaas__AdminTokenFile",
                self.scratch.path().join("token").display(),
            )
            .start()
    }
}

pub(super) fn wait_voters(gateway: &Gateway, voters: u64) -> Result<()> {
    let seen = gateway.wait_for_metric("slimfaas_store_voters", &[], voters);
    seen.with_context(|| gateway.log())
}

/// Retries a request until it is queued, and returns its id.
fn enqueue(address: SocketAddr, target: &str) -> Result<String> {
    eventually("accepted", LIMIT, || {
        let answer = client::get(address, target)?;
        match answer.status {
            202 => Ok(answer.header("slimfaas-element-id").map(str::to_owned)),
            503 => Ok(None),
            _ => anyhow::bail!("{}", answer.head),
        }
    })
}

fn delivered(backend: &Backend) -> BTreeSet<String> {
    let requests = backend.requests();
    requests
        .iter()
        .filter_map(|request| request.header("slimfaas-element-id").map(str::to_owned))
        .collect()
}

#[test]
fn delivers_requests_accepted_by_a_killed_peer() -> Result<()> {
    let (backend, scratch) = (Backend::start(|_| ok("done"))?, Scratch::new("nodes")?);
    let nodes = Nodes::new(backend.address, &scratch)?;
    let mut gateways = [0, 1, 2].map(|node| nodes.start(node).map(Some));
    let running = |gateways: &[Result<Option<Gateway>>; 3]| -> Vec<SocketAddr> {
        gateways
            .iter()
            .flatten()
            .flatten()
            .map(|gateway| gateway.address)
            .collect()
    };
    for gateway in gateways.iter().flatten().flatten() {
        gateway.wait_until_ready()?;
        wait_voters(gateway, 3)?;
    }
    let mut accepted = BTreeSet::new();
    for number in 0..60 {
        let addresses = running(&gateways);
        accepted.insert(enqueue(addresses[number % addresses.len()], CALL)?);
        if number == 30 {
            // Dropping a gateway sends SIGKILL. It may or may not be the leader.
            drop(std::mem::replace(&mut gateways[0], Ok(None)));
        }
    }
    let seen = eventually("every accepted call is delivered", LIMIT, || {
        Ok(accepted.is_subset(&delivered(&backend)).then_some(()))
    });
    let log = || {
        gateways
            .iter()
            .flatten()
            .flatten()
            .map(Gateway::log)
            .collect::<String>()
    };
    seen.with_context(log)?;

    // It comes back with nothing on its disk, and becomes one of three again.
    std::fs::remove_dir_all(scratch.path().join("0"))?;
    let back = nodes.start(0)?;
    back.wait_until_ready()?;
    wait_voters(&back, 3)?;
    let id = enqueue(back.address, CALL)?;
    eventually("its call is delivered", LIMIT, || {
        Ok(delivered(&backend).contains(&id).then_some(()))
    })
}

#[test]
fn each_gateway_evaluates_queries_over_the_samples_of_the_leader() -> Result<()> {
    const GAUGE: &str = "slimfaas_function_queue_ready_items";

    let scale = json!({"ReplicaMax": 2, "Triggers": [{"Query": GAUGE, "Threshold": 9}]});
    let function = json!({
        "command": ["${SLIMFAAS_EXE}", "example-function"],
        "annotations": {
            "SlimFaas/Function": "true",
            "SlimFaas/ReplicasMin": "1",
            "SlimFaas/Scale": scale.to_string(),
        },
    });
    let manifest = json!({"cluster": {"nodes": 3}, "functions": {"scaled": function}});
    let gateway = Gateway::local_manifest(&manifest.to_string(), &[])?;
    wait_voters(&gateway, 3)?;

    let query = json!({"query": GAUGE, "deployment": "scaled"}).to_string();
    for number in 0..3 {
        let node = loopback(gateway.address.port() + number);
        eventually("the query has a value", LIMIT, || {
            let answer = client::post(node, "/debug/promql/eval", query.as_bytes())?;
            Ok((answer.text() == r#"{"value":0}"#).then_some(()))
        })?;
        eventually("the samples are counted", LIMIT, || {
            let counts = client::get(node, "/debug/store")?.text();
            Ok(counts.contains(GAUGE).then_some(()))
        })?;
    }
    Ok(())
}

#[test]
fn a_local_manifest_runs_three_nodes() -> Result<()> {
    let manifest = "schemaVersion: 1\nname: three\ncluster: { nodes: 3 }\nfunctions:\n  fib:\n    command: \
                    [\"${SLIMFAAS_EXE}\", example-function]\n    environment: { FUNCTION_NAME: fib }\n    annotations:\n      \
                    SlimFaas/Function: \"true\"\n      SlimFaas/ReplicasMin: \"0\"\n";
    let mut gateway = Gateway::local_manifest(manifest, &[])?;
    wait_voters(&gateway, 3)?;
    let node = |number: u16| loopback(gateway.address.port() + number);
    for number in [0, 1, 2, 0, 1, 2] {
        enqueue(node(number), "/async-function/fib/hello/you")?;
    }
    // The deliveries wake the function.
    gateway.wait_for_metric("slimfaas_async_succeeded_total", &[], 6)?;
    for number in 0..3 {
        let answer = client::get(node(number), "/function/fib/hello/node")?;
        assert_eq!(
            (answer.status, answer.text().as_str()),
            (200, "Hello node from fib-0\n")
        );
    }
    assert!(gateway.terminate()?.success(), "{}", gateway.log());
    Ok(())
}

#[test]
fn local_nodes_drain_at_once_and_keep_their_majority_meanwhile() -> Result<()> {
    let manifest = "schemaVersion: 1\nname: three\ncluster: { nodes: 3 }\nfunctions:\n  fib:\n    \
                    command: [\"${SLIMFAAS_EXE}\", example-function]\n    annotations:\n      SlimFaas/Function: \"true\"\n";
    let mut gateway = Gateway::local_manifest(manifest, &[])?;
    wait_voters(&gateway, 3)?;
    let nodes = [0, 1, 2].map(|number| loopback(gateway.address.port() + number));

    let mut unfinished_calls = Vec::new();
    for node in nodes {
        // A follower rejects calls until it has caught up.
        enqueue(node, "/async-function/fib/hello/you")?;

        let mut connection = client::Connection::open(node)?;
        connection.send(
            "POST /async-function/fib/hello/you HTTP/1.1\r\nHost: h\r\n\
             Content-Length: 4\r\nExpect: 100-continue\r\n\r\n",
        )?;
        assert_eq!(connection.answer()?.status, 100);
        unfinished_calls.push(connection);
    }

    gateway.signal(Signal::TERM)?;
    eventually("all ports are closed", LIMIT, || {
        let is_any_open = nodes.iter().any(|node| TcpStream::connect(node).is_ok());
        Ok((!is_any_open).then_some(()))
    })?;

    // Gateway 0 finishes last, when the others have nothing left to wait for.
    for mut connection in unfinished_calls.into_iter().rev() {
        connection.send("body")?;
        let answer = connection.answer()?;
        assert_eq!(answer.status, 202, "{}", answer.text());
    }
    assert!(gateway.wait()?.success(), "{}", gateway.log());
    Ok(())
}

#[test]
fn healthy_local_nodes_log_no_error_under_load_or_when_they_stop() -> Result<()> {
    let manifest = "schemaVersion: 1\nname: three\ncluster: { nodes: 3, nodeLogLevel: Error }\nfunctions:\n  fib:\n    \
                    command: [\"${SLIMFAAS_EXE}\", example-function]\n    annotations:\n      SlimFaas/Function: \"true\"\n";
    let mut gateway = Gateway::local_manifest(manifest, &[])?;
    wait_voters(&gateway, 3)?;

    let address = gateway.address;
    let body = vec![b'x'; 2 << 20];
    let enqueue_body = || {
        eventually("accepted", LIMIT, || {
            let answer = client::post(address, "/async-function/fib/hello/you", &body)?;
            Ok((answer.status == 202).then_some(()))
        })
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..16).map(|_| scope.spawn(enqueue_body)).collect();
        clients
            .into_iter()
            .try_for_each(|client| client.join().expect("no panic"))
    })?;

    assert!(gateway.terminate()?.success(), "{}", gateway.log());
    assert!(!gateway.log().contains("ERROR"), "{}", gateway.log());
    Ok(())
}
