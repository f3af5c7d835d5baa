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
use slimfaas_tests::report;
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
const TIMEOUT: Duration = Duration::from_secs(20);

/// Serves the policy as a gateway does.
struct Gateway(Arc<Mutex<IdentityPolicy>>);

impl PeerService for Gateway {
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
fn start_gateway(key_file: &Path, policy: &Arc<Mutex<IdentityPolicy>>, freezing: &Arc<Freezing>) -> Result<SocketAddr> {
    let keys = KeySource::File(key_file.to_owned());
    let node = PeerNetwork::bind(PeerNetworkOptions {
        listen: (Ipv4Addr::LOCALHOST, 0).into(),
        name: "gateway".into(),
        keys,
    })?;
    let address = node.address();
    node.register(CallKind::Agent, Arc::new(Gateway(Arc::clone(policy))));
    node.register(CallKind::Freeze, Arc::<Freezing>::clone(freezing));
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

/// A pod's container, as a kubelet makes it.
pub(super) fn container(node: &Path, uid: &str) -> Result<PathBuf> {
    let cgroup = node.join(format!("kubepods/burstable/pod{uid}/container"));
    fs::create_dir_all(&cgroup)?;
    Ok(cgroup)
}

/// Waits until a connection ends in this way, and says who it was.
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

pub(super) struct Scene {
    pub(super) dir: Scratch,
    bpffs: Bpffs,
    pub(super) node: PathBuf,
    pub(super) api: ApiServer,
    gateway: SocketAddr,
    pub(super) policy: Arc<Mutex<IdentityPolicy>>,
    pub(super) freezing: Arc<Freezing>,
}

/// What the gateway learns and says about pods that may be frozen.
#[derive(Default)]
pub(super) struct Freezing {
    pub(super) is_allowed: AtomicBool,
    pub(super) reports: Mutex<Vec<PodReport>>,
}

impl PeerService for Freezing {
    fn serve(&self, _from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        let reports: Vec<PodReport> = serde_json::from_slice(&request).expect("the agent's report");
        let answer = vec![self.is_allowed.load(Ordering::SeqCst); reports.len()];
        *self.reports.lock().expect("lock is not poisoned") = reports;
        Box::pin(async move { Ok(Bytes::from(serde_json::to_vec(&answer).expect("serializes"))) })
    }
}

impl Scene {
    pub(super) fn new(node: PathBuf) -> Result<Self> {
        let dir = Scratch::new("agent")?;
        let at = |name: &str| dir.path().join(name);
        fs::create_dir(at("identity"))?;
        fs::write(at("identity/salt"), SALT)?;
        fs::write(at("identity/current"), FIRST_KEY)?;
        fs::write(at("peer-key"), "a key that is long enough for everybody to be content")?;
        let api = ApiServer::start()?;
        fs::write(at("kubeconfig"), api.kubeconfig())?;
        let policy = Arc::new(Mutex::new(IdentityPolicy::default()));
        let freezing = Arc::<Freezing>::default();
        let gateway = start_gateway(&at("peer-key"), &policy, &freezing)?;
        Ok(Self { bpffs: Bpffs::mount()?, dir, node, api, gateway, policy, freezing })
    }

    fn start_agent(&self) -> Result<Server> {
        self.start_agent_with("SLIMFAAS_PROGRAMS", &[])
    }

    /// With the object that this variable names.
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
    /// Where the first listens.
    address: String,
    web_identity: Identity,
}

impl Shop {
    fn open(scene: &Scene, network: &str) -> Result<Self> {
        let mut orders = Actor::start(network, &container(&scene.node, ORDERS)?)?;
        let mut web = Actor::start(network, &container(&scene.node, WEB)?)?;
        scene.api.add(ORDERS, "shop", "ReplicaSet", "orders-5d4f8");
        scene.api.add(WEB, "shop", "ReplicaSet", "web-77c9d");
        let address = format!("127.0.0.1:{}", orders.send("listen 127.0.0.1:0")?);
        let web_identity = identity("shop", "Deployment", "web");
        wait_for_caller(&mut web, &mut orders, &address, web_identity, Verdict::Known)?;
        Ok(Self { orders, web, address, web_identity })
    }
}

#[test]
fn an_agent_enforces_the_policy_and_its_end_changes_nothing() {
    with_fixture("an_agent_enforces_the_policy", |fixture| {
        let scene = Scene::new(fixture.cgroup("node")?)?;
        let network = fixture.network("n")?;
        let at = |uid: &str| container(&scene.node, uid);
        let start = |uid: &str| Actor::start(&network.name, &at(uid)?);
        // One pod is there before the agent, two come later.
        let mut orders = start(ORDERS)?;
        let port: u16 = orders.send("listen 127.0.0.1:0")?.parse()?;
        let address = format!("127.0.0.1:{port}");
        scene.api.add(ORDERS, "shop", "ReplicaSet", "orders-5d4f8");
        let mut agent = scene.start_agent()?;
        let mut web = start(WEB)?;
        // The API server has not reported the pod yet, so the caller has no identity.
        wait_for_caller(&mut web, &mut orders, &address, Identity::NONE, Verdict::Untagged)?;
        scene.api.add(WEB, "shop", "ReplicaSet", "web-77c9d");
        let web_identity = identity("shop", "Deployment", "web");
        wait_for_caller(&mut web, &mut orders, &address, web_identity, Verdict::Foreign)?;
        *scene.policy.lock().expect("lock is not poisoned") = policy(port);
        wait_for_caller(&mut web, &mut orders, &address, web_identity, Verdict::Known)?;
        let mut thief = start(THIEF)?;
        scene.api.add(THIEF, "bank", "ReplicaSet", "thief-1a2b3");
        wait_for(&mut thief, &address, "ignored")?;
        let selects = |request: &String| request.contains("fieldSelector=spec.nodeName%3Dn1");
        ensure!(scene.api.requests().iter().all(selects), "{:?}", scene.api.requests());
        // Killed, so the agent cannot clean up.
        drop(agent);
        for _ in 0..3 {
            ensure!(web.send(&format!("connect {address}"))? == "connected");
            ensure!(orders.accept()?.identity == web_identity.0);
            ensure!(thief.send(&format!("connect {address}"))? == "ignored");
        }
        // The next agent reaches no gateway yet: the former policy stays in force.
        agent = scene.start_agent()?;
        for _ in 0..20 {
            ensure!(thief.send(&format!("connect {address}"))? == "ignored");
        }
        ensure!(web.send(&format!("connect {address}"))? == "connected");
        ensure!(orders.accept()?.verdict == Verdict::Known.as_u32());
        // The running agent receives a policy that revokes access.
        scene.policy.lock().expect("lock is not poisoned").known.remove(&web_identity);
        wait_for(&mut web, &address, "ignored")?;
        *scene.policy.lock().expect("lock is not poisoned") = policy(port);
        wait_for(&mut web, &address, "connected")?;
        orders.accept()?;
        agent.terminate(TIMEOUT)?;
        ensure!(thief.send(&format!("connect {address}"))? == "ignored", "a graceful end leaves it in force");
        let mut detach = Command::new(agent_binary()?);
        let ended = detach.arg("detach").arg("--pins").arg(scene.bpffs.pins()).status()?;
        ensure!(ended.success());
        ensure!(thief.send(&format!("connect {address}"))? == "connected");
        Ok(())
    });
}

#[test]
fn programs_that_are_built_to_say_what_they_drop() {
    with_fixture("programs_that_are_built_to_say", |fixture| {
        let scene = Scene::new(fixture.cgroup("node")?)?;
        let network = fixture.network("n")?;
        let start = |uid: &str| Actor::start(&network.name, &container(&scene.node, uid)?);
        let mut orders = start(ORDERS)?;
        let port: u16 = orders.send("listen 127.0.0.1:0")?.parse()?;
        scene.api.add(ORDERS, "shop", "ReplicaSet", "orders-5d4f8");
        scene.api.add(THIEF, "bank", "ReplicaSet", "thief-1a2b3");
        *scene.policy.lock().expect("lock is not poisoned") = policy(port);
        let agent = scene.start_agent_with("SLIMFAAS_LOGGING_PROGRAMS", &[])?;
        let mut thief = start(THIEF)?;
        wait_for(&mut thief, &format!("127.0.0.1:{port}"), "ignored")?;
        let line = format!("dropped a connection to port {port}: ");
        let deadline = Instant::now() + TIMEOUT;
        while !agent.output().contains(&line) {
            ensure!(Instant::now() < deadline, "it does not say so: {}", agent.output());
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    });
}

/// Measured from the change of the policy in the gateway, over a connection that is already open.
#[test]
fn a_policy_change_is_in_force_soon() {
    with_fixture("a_change_is_in_force_soon", |fixture| {
        const CHANGES: u32 = 200;
        const IN_FORCE_WITHIN: Duration = Duration::from_millis(50);
        let scene = Scene::new(fixture.cgroup("node")?)?;
        let network = fixture.network("n")?;
        *scene.policy.lock().expect("lock is not poisoned") = policy(1);
        let _agent = scene.start_agent()?;
        let Shop { mut orders, web: _web, web_identity, .. } = Shop::open(&scene, &network.name)?;
        // The best of three, since other load on the machine adds delays.
        let mut best = Duration::MAX;
        for _ in 0..3 {
            let mut times = Vec::new();
            for round in 0..CHANGES {
                let flags = if round % 2 == 0 { IdentityFlags::UNTRUSTED } else { IdentityFlags(0) };
                times.push(change_flags(&scene, &mut orders, web_identity, flags)?);
            }
            times.sort_unstable();
            let (median, p99) = (times[times.len() / 2], times[times.len() * 99 / 100]);
            report::line(format_args!("a change of policy is in force after {median:?}, p99 {p99:?}"));
            best = best.min(p99);
            if best < IN_FORCE_WITHIN {
                break;
            }
        }
        ensure!(best < IN_FORCE_WITHIN, "a change is in force after {best:?}");
        Ok(())
    });
}

/// Time from a change of the gateway's policy until the kernel reports it for an open connection.
fn change_flags(scene: &Scene, server: &mut Actor, caller: Identity, flags: IdentityFlags) -> Result<Duration> {
    let mut changed = scene.policy.lock().expect("lock is not poisoned").clone();
    changed.known.get_mut(&caller).context("it is known")?.flags = flags;
    let changed_at = Instant::now();
    *scene.policy.lock().expect("lock is not poisoned") = changed;
    while server.ask()?.flags != flags.0 {
        ensure!(changed_at.elapsed() < TIMEOUT, "it is not in force");
    }
    Ok(changed_at.elapsed())
}

/// Two agents on two nodes, of which one reads a new key before the other.
#[test]
fn a_key_is_changed_by_files() {
    with_fixture("a_key_is_changed_by_files", |fixture| {
        let scene = Scene::new(fixture.cgroup("node")?)?;
        let network = fixture.network("n")?;
        let file = |name: &str| scene.dir.path().join("identity").join(name);
        *scene.policy.lock().expect("lock is not poisoned") = policy(1);
        let _agent = scene.start_agent()?;
        let Shop { mut orders, mut web, address, .. } = Shop::open(&scene, &network.name)?;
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

/// Who cannot work says why, and does not pretend.
#[test]
fn an_agent_without_its_secrets_ends_and_says_so() {
    with_fixture("an_agent_without_its_secrets", |fixture| {
        let scene = Scene::new(fixture.cgroup("node")?)?;
        fs::remove_file(scene.dir.path().join("identity/salt"))?;
        let error = scene.start_agent().map(drop).expect_err("it cannot run");
        ensure!(format!("{error:#}").contains("identity/salt"), "{error:#}");
        Ok(())
    });
}
