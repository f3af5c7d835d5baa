//! Without an agent, a gateway identifies callers by address. Measures that lookup in the gateway's
//! view of a cluster, which comes from an API server.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::json;
use slimfaas_config::url_template::UrlTemplates;
use slimfaas_kubernetes::{KubeOptions, KubeOrchestrator};
use slimfaas_model::access::caller::Caller;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::drain;
use slimfaas_platform::readiness::Readiness;
use slimfaas_registry::{CallerIndex, Registry};
use slimfaas_tests::api_server::{self, ApiServer};
use slimfaas_tests::process::Scratch;

use super::median;

/// Command-line argument that selects only this measurement.
pub(crate) const SUBCOMMAND: &str = "by-address";

const NAMESPACE: &str = "shop";
const PODS_PER_DEPLOYMENT: u32 = 10;
const POD_COUNTS: [u32; 3] = [100, 1_000, 10_000];
const ROUNDS: usize = 40;
const LOOKUPS: u32 = 20_000;

/// Measures each cluster size in a separate process, since a client finds its API server through
/// the environment.
pub(crate) fn report() -> Result<()> {
    println!(
        "\nlookup by address, without an agent: {ROUNDS} rounds of {LOOKUPS} lookups; \
         medians of rounds\n"
    );
    println!("| pods | address of a pod | unknown address |");
    println!("|---|---|---|");

    for pod_count in POD_COUNTS {
        let api = cluster_of(pod_count)?;
        let dir = Scratch::new("by-address")?;
        let kubeconfig = dir.path().join("kubeconfig");
        std::fs::write(&kubeconfig, api.kubeconfig())?;

        let mut command = Command::new(std::env::current_exe()?);
        command
            .arg(SUBCOMMAND)
            .arg(pod_count.to_string())
            .env("KUBECONFIG", kubeconfig)
            .stderr(Stdio::inherit());
        let output = command.output()?;
        ensure!(
            output.status.success(),
            "the measurement with {pod_count} pods failed"
        );
        // The child process prints one row of the table.
        println!("{}", String::from_utf8(output.stdout)?.trim_end());
    }
    Ok(())
}

/// Deployments with their pods, each with an address of its own.
fn cluster_of(pods: u32) -> Result<ApiServer> {
    let api = ApiServer::start()?;
    for number in 0..pods / PODS_PER_DEPLOYMENT {
        let name = format!("web-{number}");
        let template = json!({"metadata": {}, "spec": {"containers": [{"name": "c"}]}});
        let deployment = json!({
            "metadata": {"name": name, "namespace": NAMESPACE, "uid": name},
            "spec": {"selector": {}, "template": template},
        });
        api.add_object("deployments", deployment);
    }

    for number in 0..pods {
        let replica_set = format!("web-{}-5d4f8", number / PODS_PER_DEPLOYMENT);
        let uid = format!("pod-{number}");
        let mut pod = api_server::pod(&uid, NAMESPACE, "ReplicaSet", &replica_set);
        pod["status"]["podIP"] = address(number).to_string().into();
        api.add_object("pods", pod);
    }
    Ok(api)
}

fn address(pod: u32) -> IpAddr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 0, 0, 0).to_bits() + pod).into()
}

/// Prints a row of the table.
pub(crate) fn measure(pods: u32) -> Result<()> {
    // One thread follows the API server, the other asks, as one of a gateway's cores does.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;

    runtime.block_on(async {
        let orchestrator = connect().await?;
        let (_trigger, end) = drain::channel();
        let mut listed = orchestrator.is_listed();
        let first_list = Readiness::default().block("the first list");
        tokio::spawn(Arc::clone(&orchestrator).run(first_list, end));
        listed.wait_for(|listed| *listed).await?;

        check_lookups(&orchestrator, pods).await?;
        time_lookups(&orchestrator, pods).await;
        Ok(())
    })
}

async fn connect() -> Result<Arc<KubeOrchestrator>> {
    let options = KubeOptions {
        namespace: NAMESPACE.to_owned(),
        namespace_label: None,
        namespace_policy: None,
        workload_kinds: Vec::new(),
        policy_kinds: &[],
        connect: slimfaas_kubernetes::connect_by_tcp,
        templates: UrlTemplates::parse("http://{pod_ip}:{pod_port}", None)?,
        pod_name: "slimfaas-0".to_owned(),
        peer_port: 1,
        service_ports: None,
        release_percent: 0,
        configured_jobs: Vec::new(),
        memory_limit: None,
    };
    Ok(KubeOrchestrator::connect(options, Registry::new(NAMESPACE)).await?)
}

/// Checks that the last pod's address is identified, and the next address is not.
async fn check_lookups(orchestrator: &KubeOrchestrator, pods: u32) -> Result<()> {
    let last = pods - 1;
    let Caller::Pod { workload, .. } = identify(orchestrator, address(last)).await else {
        anyhow::bail!("pods are unknown")
    };
    let expected = FunctionId::new(NAMESPACE, &format!("web-{}", last / PODS_PER_DEPLOYMENT));
    ensure!(workload == expected, "the caller is {workload}");

    let caller = identify(orchestrator, address(pods)).await;
    ensure!(caller == Caller::Outside, "no pod has this address");
    Ok(())
}

async fn time_lookups(orchestrator: &KubeOrchestrator, pods: u32) {
    let mut hits = Vec::new();
    let mut misses = Vec::new();
    for _ in 0..ROUNDS {
        hits.push(round(orchestrator, pods, 0).await);
        misses.push(round(orchestrator, pods, pods).await);
    }

    println!(
        "| {pods} | {:.0} ns | {:.0} ns |",
        median(&hits),
        median(&misses)
    );
}

/// Returns the mean time of a lookup in nanoseconds, over `pods` addresses starting at `first`.
async fn round(orchestrator: &KubeOrchestrator, pods: u32, first: u32) -> f64 {
    // A prime stride visits all addresses equally often, without locality.
    const STRIDE: u32 = 7_919;
    let start = Instant::now();
    for number in 0..LOOKUPS {
        let ip = address(first + number * STRIDE % pods);
        std::hint::black_box(identify(orchestrator, ip).await);
    }
    start.elapsed().as_nanos() as f64 / f64::from(LOOKUPS)
}

async fn identify(orchestrator: &KubeOrchestrator, ip: IpAddr) -> Caller {
    orchestrator
        .identify(SocketAddr::new(ip, 40_000), SocketAddr::new(ip, 5_000))
        .await
}
