//! The agent as a process, between an API server, a gateway and the kernel.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use slimfaas_ebpf::contract::{GuardFlags, Identity, IdentityEntry, IdentityFlags, Key, Verdict};
use slimfaas_ebpf::identity::{identity_of, namespace_of};
use slimfaas_model::freeze::PodReport;
use slimfaas_model::identity::table::IdentityPolicy;
use slimfaas_model::identity::{digest, encode};
use slimfaas_peer::key::KeySource;
use slimfaas_peer::{CallKind, PeerNetwork, PeerNetworkOptions, PeerService, ServiceFuture};
use slimfaas_tests::api_server::ApiServer;
use slimfaas_tests::process::{Scratch, Server, free_address};
use slimfaas_tests::tools::agent_binary;

use super::actor::Actor;
use super::fixture::with_fixture;
use super::lifetime::Bpffs;

const ORDERS: &str = "11111111-aaaa-4444-8888-000000000001";
const WEB: &str = "11111111-aaaa-4444-8888-000000000002";
const THIEF: &str = "11111111-aaaa-4444-8888-000000000003";
const SALT: &str = "000102030405060708090a0b0c0d0e0f";
const FIRST_KEY: &str = "0f0e0d0c0b0a09080706050403020100";
const SECOND_KEY: &str = "ffeeddccbbaa99887766554433221100";
/// Timeout for a change to be in force; the agent polls for keys every 5 seconds.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Serves the policy as a gateway does.
struct PolicyServer(Arc<Mutex<IdentityPolicy>>);

impl PeerService for PolicyServer {
    fn serve(&self, _from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        Box::pin(async move {
            loop {
                let policy = encode(&self.0.lock().expect("lock is not poisoned"));
                if digest(&policy) != *request {
                    return Ok(Bytes::from(policy));
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
    }
}

/// Serves a gateway's peer port on a separate thread, until the test process ends.
fn start_gateway(
    key_file: &Path,
    policy: &Arc<Mutex<IdentityPolicy>>,
    freezing: &Arc<FreezeServer>,
) -> Result<SocketAddr> {
    let keys = KeySource::File(key_file.to_owned());
    let node = PeerNetwork::bind(PeerNetworkOptions {
        listen: (Ipv4Addr::LOCALHOST, 0).into(),
        name: "gateway".into(),
        keys,
    })?;
    let address = node.address();
    node.register(CallKind::Agent, Arc::new(PolicyServer(Arc::clone(policy))));
    node.register(CallKind::Freeze, Arc::<FreezeServer>::clone(freezing));
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let (_trigger, drain) = slimfaas_runtime::drain::channel();
        let membership = tokio::sync::watch::channel(Arc::from([])).1;
        runtime.block_on(node.run(membership, drain)).expect("the port serves");
    });
    Ok(address)
}

fn identity(namespace: &str, kind: &str, name: &str) -> Identity {
    identity_of(salt(), namespace, kind, name)
}

fn salt() -> Key {
    Key::from_secret(std::array::from_fn(|at| u8::try_from(at).expect("small")))
}

pub(super) fn policy(port: u16) -> IdentityPolicy {
    let known = |namespace: &str, name: &str| {
        let entry = IdentityEntry { namespace: namespace_of(salt(), namespace), flags: IdentityFlags(0) };
        (identity(namespace, "Deployment", name), entry)
    };
    IdentityPolicy {
        known: [known("shop", "orders"), known("shop", "web"), known("bank", "thief")].into(),
        guarded: [((identity("shop", "Deployment", "orders"), port), GuardFlags(0))].into(),
        ..IdentityPolicy::default()
    }
}

/// Creates the cgroup of a pod's container, as a kubelet does.
pub(super) fn container(node: &Path, uid: &str) -> Result<PathBuf> {
    let cgroup = node.join(format!("kubepods/burstable/pod{uid}/container"));
    fs::create_dir_all(&cgroup)?;
    Ok(cgroup)
}

/// Connects repeatedly until the result is `expected`.
fn wait_for(from: &mut Actor, address: &str, expected: &str) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let answer = from.send(&format!("connect {address}"))?;
        if answer == expected {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "{address} is {answer}, not {expected}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Connects until the kernel reports this caller.
fn wait_for_caller(
    from: &mut Actor,
    to: &mut Actor,
    address: &str,
    identity: Identity,
    verdict: Verdict,
) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        ensure!(from.send(&format!("connect {address}"))? == "connected");
        let answer = to.send("accept")?;
        if answer.starts_with(&format!("caller {} {} ", identity.0, verdict.as_u32())) {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "the caller is {answer}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

pub(super) struct AgentSetup {
    pub(super) dir: Scratch,
    bpffs: Bpffs,
    pub(super) node: PathBuf,
    pub(super) api: ApiServer,
    gateway: SocketAddr,
    pub(super) policy: Arc<Mutex<IdentityPolicy>>,
    pub(super) freezing: Arc<FreezeServer>,
}

/// The gateway's side of freezing: records the agent's reports, and allows or forbids freezing.
#[derive(Default)]
pub(super) struct FreezeServer {
    pub(super) is_allowed: AtomicBool,
    pub(super) reports: Mutex<Vec<PodReport>>,
}

impl PeerService for FreezeServer {
    fn serve(&self, _from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        let reports: Vec<PodReport> = serde_json::from_slice(&request).expect("the agent's report");
        let answer = vec![self.is_allowed.load(Ordering::SeqCst); reports.len()];
        *self.reports.lock().expect("lock is not poisoned") = reports;
        Box::pin(async move { Ok(Bytes::from(serde_json::to_vec(&answer).expect("serializes"))) })
    }
}

impl AgentSetup {
    pub(super) fn new(node: PathBuf) -> Result<Self> {
        let dir = Scratch::new("agent")?;
        let at = |name: &str| dir.path().join(name);
        fs::create_dir(at("identity"))?;
        fs::write(at("identity/salt"), SALT)?;
        fs::write(at("identity/current"), FIRST_KEY)?;
        fs::write(at("peer-key"), "a peer key that is longer than the required minimum length")?;
        let api = ApiServer::start()?;
        fs::write(at("kubeconfig"), api.kubeconfig())?;
        let policy = Arc::new(Mutex::new(IdentityPolicy::default()));
        let freezing = Arc::<FreezeServer>::default();
        let gateway = start_gateway(&at("peer-key"), &policy, &freezing)?;
        Ok(Self { bpffs: Bpffs::mount()?, dir, node, api, gateway, policy, freezing })
    }

    fn start_agent(&self) -> Result<Server> {
        self.start_agent_with("SLIMFAAS_PROGRAMS", &[])
    }

    /// Starts an agent with the eBPF object file that the environment variable `programs` names.
    pub(super) fn start_agent_with(&self, programs: &str, options: &[&str]) -> Result<Server> {
        let at = |name: &str| self.dir.path().join(name);
        let status = free_address()?;
        let mut command = Command::new(agent_binary()?);
        command.args(["run", "--node", "n1", "--programs"]).arg(std::env::var_os(programs).context("set")?);
        command.arg("--secrets").arg(at("identity")).arg("--peer-key").arg(at("peer-key"));
        command.arg("--gateways").arg(self.gateway.to_string()).arg("--listen").arg(status.to_string());
        command.arg("--cgroup").arg(&self.node).arg("--pins").arg(self.bpffs.pins());
        command.args(options).env("KUBECONFIG", at("kubeconfig"));
        Server::start("agent", &mut command, status, self.dir.path())
    }
}

/// Two pods of one namespace, of which one calls the other and is known to it.
struct Shop {
    orders: Actor,
    web: Actor,
    /// Address on which `orders` listens.
    address: String,
    web_identity: Identity,
}

impl Shop {
    fn open(setup: &AgentSetup, network: &str) -> Result<Self> {
        let mut orders = Actor::start(network, &container(&setup.node, ORDERS)?)?;
        let mut web = Actor::start(network, &container(&setup.node, WEB)?)?;
        setup.api.add(ORDERS, "shop", "ReplicaSet", "orders-5d4f8");
        setup.api.add(WEB, "shop", "ReplicaSet", "web-77c9d");
        let address = format!("127.0.0.1:{}", orders.send("listen 127.0.0.1:0")?);
        let web_identity = identity("shop", "Deployment", "web");
        wait_for_caller(&mut web, &mut orders, &address, web_identity, Verdict::Known)?;
        Ok(Self { orders, web, address, web_identity })
    }
}

#[test]
fn an_agent_enforces_the_policy_across_restarts() {
    with_fixture("an_agent_enforces_the_policy", |fixture| {
        let setup = AgentSetup::new(fixture.cgroup("node")?)?;
        let network = fixture.network("n")?;
        let at = |uid: &str| container(&setup.node, uid);
        let start = |uid: &str| Actor::start(&network.name, &at(uid)?);
        // One pod is there before the agent, two come later.
        let mut orders = start(ORDERS)?;
        let port: u16 = orders.send("listen 127.0.0.1:0")?.parse()?;
        let address = format!("127.0.0.1:{port}");
        setup.api.add(ORDERS, "shop", "ReplicaSet", "orders-5d4f8");
        let mut agent = setup.start_agent()?;
        let mut web = start(WEB)?;
        // The API server has not reported the pod yet, so the caller has no identity.
        wait_for_caller(&mut web, &mut orders, &address, Identity::NONE, Verdict::Untagged)?;
        setup.api.add(WEB, "shop", "ReplicaSet", "web-77c9d");
        let web_identity = identity("shop", "Deployment", "web");
        wait_for_caller(&mut web, &mut orders, &address, web_identity, Verdict::Foreign)?;
        *setup.policy.lock().expect("lock is not poisoned") = policy(port);
        wait_for_caller(&mut web, &mut orders, &address, web_identity, Verdict::Known)?;
        let mut thief = start(THIEF)?;
        setup.api.add(THIEF, "bank", "ReplicaSet", "thief-1a2b3");
        wait_for(&mut thief, &address, "ignored")?;
        let selects = |request: &String| request.contains("fieldSelector=spec.nodeName%3Dn1");
        ensure!(setup.api.requests().iter().all(selects), "{:?}", setup.api.requests());
        // Killed, so the agent cannot clean up.
        drop(agent);
        for _ in 0..3 {
            ensure!(web.send(&format!("connect {address}"))? == "connected");
            ensure!(orders.accept()?.identity == web_identity.0);
            ensure!(thief.send(&format!("connect {address}"))? == "ignored");
        }
        // The next agent reaches no gateway yet: the former policy stays in force.
        agent = setup.start_agent()?;
        // Six seconds of connection attempts include the agent's first reload of its keys.
        let attempts = thief.send(&format!("knock {address} 6000"))?;
        ensure!(attempts.ends_with(" 0"), "attempted and accepted connections: {attempts}");
        ensure!(web.send(&format!("connect {address}"))? == "connected");
        ensure!(orders.accept()?.verdict == Verdict::Known.as_u32());
        // The running agent receives a policy that revokes access.
        setup.policy.lock().expect("lock is not poisoned").known.remove(&web_identity);
        wait_for(&mut web, &address, "ignored")?;
        *setup.policy.lock().expect("lock is not poisoned") = policy(port);
        wait_for(&mut web, &address, "connected")?;
        orders.accept()?;
        agent.terminate(TIMEOUT)?;
        ensure!(thief.send(&format!("connect {address}"))? == "ignored", "a graceful end leaves it in force");
        let mut detach = Command::new(agent_binary()?);
        let ended = detach.arg("detach").arg("--pins").arg(setup.bpffs.pins()).status()?;
        ensure!(ended.success());
        ensure!(thief.send(&format!("connect {address}"))? == "connected");
        Ok(())
    });
}

#[test]
fn logging_build_logs_dropped_connections() {
    with_fixture("logging_build_logs_dropped_connections", |fixture| {
        let setup = AgentSetup::new(fixture.cgroup("node")?)?;
        let network = fixture.network("n")?;
        let start = |uid: &str| Actor::start(&network.name, &container(&setup.node, uid)?);
        let mut orders = start(ORDERS)?;
        let port: u16 = orders.send("listen 127.0.0.1:0")?.parse()?;
        setup.api.add(ORDERS, "shop", "ReplicaSet", "orders-5d4f8");
        setup.api.add(THIEF, "bank", "ReplicaSet", "thief-1a2b3");
        *setup.policy.lock().expect("lock is not poisoned") = policy(port);
        let agent = setup.start_agent_with("SLIMFAAS_LOGGING_PROGRAMS", &[])?;
        let mut thief = start(THIEF)?;
        wait_for(&mut thief, &format!("127.0.0.1:{port}"), "ignored")?;
        let line = format!("dropped a connection to port {port}: ");
        let deadline = Instant::now() + TIMEOUT;
        while !agent.output().contains(&line) {
            ensure!(Instant::now() < deadline, "the drop is not logged: {}", agent.output());
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    });
}

/// Every change of the gateway's policy reaches the kernel and applies to a connection that is already open.
#[test]
fn policy_changes_reach_the_kernel() {
    with_fixture("policy_changes_reach_the_kernel", |fixture| {
        const CHANGES: u32 = 200;
        let setup = AgentSetup::new(fixture.cgroup("node")?)?;
        let network = fixture.network("n")?;
        *setup.policy.lock().expect("lock is not poisoned") = policy(1);
        let _agent = setup.start_agent()?;
        let Shop { mut orders, web: _web, web_identity, .. } = Shop::open(&setup, &network.name)?;
        // The deadline is shared, so an agent that only polled for the policy would miss it.
        let deadline = Instant::now() + TIMEOUT * 2;
        for round in 0..CHANGES {
            let flags = if round % 2 == 0 { IdentityFlags::UNTRUSTED } else { IdentityFlags(0) };
            let mut policy = setup.policy.lock().expect("lock is not poisoned");
            policy.known.get_mut(&web_identity).context("the policy lacks the caller")?.flags = flags;
            drop(policy);
            while orders.ask()?.flags != flags.0 {
                ensure!(Instant::now() < deadline, "change {round} is not in force");
                std::thread::sleep(Duration::from_millis(2));
            }
        }
        Ok(())
    });
}

/// Callers stay authenticated during each step of a key rotation.
#[test]
fn rotating_key_files_leaves_no_gap() {
    with_fixture("rotating_key_files_leaves_no_gap", |fixture| {
        let setup = AgentSetup::new(fixture.cgroup("node")?)?;
        let network = fixture.network("n")?;
        let file = |name: &str| setup.dir.path().join("identity").join(name);
        *setup.policy.lock().expect("lock is not poisoned") = policy(1);
        let _agent = setup.start_agent()?;
        let Shop { mut orders, mut web, address, .. } = Shop::open(&setup, &network.name)?;
        let known = |web: &mut Actor, orders: &mut Actor| -> Result<bool> {
            ensure!(web.send(&format!("connect {address}"))? == "connected");
            Ok(orders.accept()?.verdict == Verdict::Known.as_u32())
        };
        // While the key file is invalid, the former keys stay in use.
        for (name, text) in
            [("next", "rubbish"), ("next", SECOND_KEY), ("previous", FIRST_KEY), ("current", SECOND_KEY)]
        {
            fs::write(file(name), text)?;
            let deadline = Instant::now() + Duration::from_secs(6);
            while Instant::now() < deadline {
                ensure!(known(&mut web, &mut orders)?, "a gap after {name}");
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        Ok(())
    });
}

#[test]
fn an_agent_without_its_secrets_exits_with_an_error() {
    with_fixture("an_agent_without_its_secrets", |fixture| {
        let setup = AgentSetup::new(fixture.cgroup("node")?)?;
        fs::remove_file(setup.dir.path().join("identity/salt"))?;
        let error = setup.start_agent().map(drop).expect_err("it cannot run");
        ensure!(format!("{error:#}").contains("identity/salt"), "{error:#}");
        Ok(())
    });
}
