//! Many wakes at once on a throttled API server, compared with the same patches by a plain client.
//!
//! The plain client scales Deployments that differ from the functions only in their annotation. It
//! has the gateway's token, and the gateway watches in both runs, so the API server has the same
//! work around each patch.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Barrier;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;
use slimfaas_test_cluster::layout::api_address;
use xtask::packages::output;
use xtask::terminal::failure;

use super::charts;
use super::etcd::{self, EtcdWatch};
use super::gateway::{ClusterGateway, GATEWAY_PORT, PROBED_FUNCTION};
use super::objects::{PodPlacement, WorkloadShape, text};
use super::pacing::step;
use super::plane::ControlPlane;
use crate::process::exchange;

/// The API server's part of a CPU.
pub(super) const API_SERVER_CORES: f64 = 0.15;
pub(super) const PLAIN_CONNECTIONS: usize = 16;

const NAMESPACE: &str = "wakes";
/// Prefixes of the names of the Deployments. Number 0 of each warms up the API server.
const FUNCTION: &str = "function";
const PLAIN: &str = "plain";
/// Pods on each node.
const NODE_PODS: usize = 100;
/// Longer than the gateway lets a call wait for its function.
const CALL_TIMEOUT: Duration = Duration::from_secs(180);

/// The patch that the gateway sends for a wake.
const PATCH: &str = r#"[
    {"op": "test", "path": "/spec/replicas", "value": null},
    {"op": "add", "path": "/spec/replicas", "value": 1}
]"#;

pub(super) struct WakeFigures {
    pub(super) calls: usize,
    /// The number of calls for each status or error other than 200.
    pub(super) failures: BTreeMap<String, usize>,
    /// Time until the last call is answered.
    pub(super) gateway: Duration,
    /// Time until the last patch is answered.
    pub(super) plain_client: Duration,
}

pub(super) fn measure(binary: &Path, count: u16) -> Result<WakeFigures> {
    let mut plane = ControlPlane::start()?;
    let namespaces = [NAMESPACE.to_owned()];
    let numbers: Vec<u16> = (1..=count).collect();

    step(&format!("creating {count} sleeping functions"));
    let watch = EtcdWatch::start("deployments")?;
    std::thread::spawn(move || {
        if let Err(error) = start_pods(watch) {
            failure(&format!("cannot start pods: {error:#}"));
        }
    });
    create_deployments(&mut plane, count)?;
    charts::install_gateway(&mut plane)?;

    let mut gateway = ClusterGateway::start(&plane, binary, &namespaces)?;
    let warm_up_failures = call_at_once(&[0]);
    ensure!(
        warm_up_failures.is_empty(),
        "a single wake failed: {warm_up_failures:?}"
    );
    patch_plainly(&plane, &gateway.access.token, &[0])?;
    gateway.wait_until_settled(&plane)?;

    step(&format!("sending {count} patches with a plain client"));
    plane.cpu.limit_cpu(Some(API_SERVER_CORES))?;
    let start = Instant::now();
    patch_plainly(&plane, &gateway.access.token, &numbers)?;
    let plain_client = start.elapsed();
    plane.cpu.limit_cpu(None)?;
    gateway.wait_until_settled(&plane)?;

    step(&format!("calling {count} functions at once"));
    plane.cpu.limit_cpu(Some(API_SERVER_CORES))?;
    let start = Instant::now();
    let failures = call_at_once(&numbers);
    let duration = start.elapsed();
    plane.cpu.limit_cpu(None)?;

    step(&format!(
        "the patches took {plain_client:.1?}, and the calls {duration:.1?}"
    ));
    Ok(WakeFigures {
        calls: numbers.len(),
        failures,
        gateway: duration,
        plain_client,
    })
}

fn function_shape(replicas: usize) -> WorkloadShape {
    WorkloadShape::new(replicas, &json!({ "SlimFaas/Function": "true" }))
}

fn plain_shape() -> WorkloadShape {
    WorkloadShape::new(0, &json!({ "example.com/Plain": "true" }))
}

fn create_deployments(plane: &mut ControlPlane, count: u16) -> Result<()> {
    let function = function_shape(0);
    let plain = plain_shape();

    let mut objects = vec![
        charts::served_namespace(NAMESPACE),
        function_shape(1).deployment(NAMESPACE, PROBED_FUNCTION),
    ];
    for number in 0..=count {
        objects.push(function.deployment(NAMESPACE, &format!("{FUNCTION}-{number}")));
        objects.push(plain.deployment(NAMESPACE, &format!("{PLAIN}-{number}")));
    }
    plane.store(&objects)
}

/// Stands in for the controllers and the kubelets until etcd ends: a Deployment with a replica gets
/// a ready pod at once. It bypasses the API server, which only has to deliver the pod to watchers.
fn start_pods(mut watch: EtcdWatch) -> Result<()> {
    let function = function_shape(0);
    let plain = plain_shape();
    let mut started = BTreeSet::new();

    while let Some(deployments) = watch.next_objects()? {
        let mut pods = Vec::new();
        for deployment in &deployments {
            let name = text(&deployment["metadata"]["name"]);
            if deployment["spec"]["replicas"] == 0 || !started.insert(name.to_owned()) {
                continue;
            }

            let at = PodPlacement {
                node: started.len() / NODE_PODS,
                host: 2 + (started.len() % NODE_PODS) as u8,
            };
            let shape = if name.starts_with(PLAIN) {
                &plain
            } else {
                &function
            };
            pods.push(shape.pod(NAMESPACE, name, &at));
        }
        etcd::put(&pods)?;
    }
    Ok(())
}

/// Scales Deployments to one replica with curl, on connections that it keeps.
fn patch_plainly(plane: &ControlPlane, token: &str, numbers: &[u16]) -> Result<()> {
    let mut config = format!("header = \"authorization: Bearer {token}\"\n");
    for number in numbers {
        let path = format!("namespaces/{NAMESPACE}/deployments/{PLAIN}-{number}/scale");
        let server = api_address();
        config += &format!("url = https://{server}/apis/apps/v1/{path}\noutput = /dev/null\n");
    }
    let config_file = plane.dir.access("curl.config");
    fs::write(&config_file, config)?;

    let mut curl = Command::new("curl");
    curl.args(["--no-progress-meter", "--http1.1", "--noproxy", "*"])
        .args(["--parallel", "--parallel-immediate", "--parallel-max"])
        .arg(PLAIN_CONNECTIONS.to_string())
        .args(["--request", "PATCH", "--data", PATCH])
        .args(["--header", "content-type: application/json-patch+json"])
        .args(["--write-out", "%{response_code} %{num_connects}\n"])
        .arg("--cacert")
        .arg(plane.dir.access("ca.crt"))
        .arg("--config")
        .arg(config_file);
    let results = output(&mut curl)?;

    let succeeded = results
        .lines()
        .filter(|line| line.starts_with("200 "))
        .count();
    let connections = results.lines().filter(|line| !line.ends_with(" 0")).count();
    ensure!(
        succeeded == numbers.len() && connections <= PLAIN_CONNECTIONS,
        "{succeeded} of {} plain patches succeeded, on {connections} connections",
        numbers.len()
    );
    Ok(())
}

/// Calls each function once, all at the same moment. Returns the number of each kind of failure.
fn call_at_once(numbers: &[u16]) -> BTreeMap<String, usize> {
    let barrier = &Barrier::new(numbers.len());
    let mut failures = BTreeMap::new();

    std::thread::scope(|scope| {
        let mut callers = Vec::new();
        for number in numbers {
            callers.push(scope.spawn(move || {
                barrier.wait();
                call(*number)
            }));
        }

        for caller in callers {
            if let Err(error) = caller.join().expect("a caller does not panic") {
                *failures.entry(error.to_string()).or_default() += 1;
            }
        }
    });
    failures
}

fn call(number: u16) -> Result<()> {
    let head = format!(
        "GET /function/{FUNCTION}-{number}.{NAMESPACE}/ HTTP/1.1\r\n\
         host: localhost\r\nconnection: close\r\n\r\n"
    );
    let status = exchange(GATEWAY_PORT, &head, CALL_TIMEOUT)?.status;
    ensure!(status == 200, "status {status}");
    Ok(())
}
