//! A Helm release with three functions, and the operations on it. Each operation returns once it is
//! complete.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::manifests::Renderer;

use super::clients::{EVENT, Entries};
use super::ledger::{CallLedger, TestFunction};
use crate::e2e::agents::{Agents, NO_HOLD};
use crate::e2e::cluster::{ClusterAccess, TIMEOUT, wait};
use crate::e2e::fixture::Fixture;
use crate::e2e::helm::helm;
use crate::e2e::host::HostPrograms;
use crate::e2e::labelled_release::LabelledRelease;
use crate::e2e::release::{GATEWAYS, address_for_pods};

const FUNCTIONS: [TestFunction; 3] = [
    TestFunction::Api,
    TestFunction::Batch,
    TestFunction::Sleeper,
];

/// Label of all pods of an installation, whose value is its namespace.
const INSTALLATION: &str = "example.com/installation";

/// Maximum time for replacing all gateways, each of which waits for its long calls.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(900);

/// Further pause between two polls, so that six installations do not overload the API server.
const POLL_PAUSE: Duration = Duration::from_secs(2);

/// The parts that all installations use.
pub(super) struct SharedCluster<'a> {
    pub(super) agents: Mutex<&'a Agents>,
    /// Held during a drain, so that one node always accepts pods.
    pub(super) drain: Mutex<()>,
    pub(super) host: HostPrograms,
    pub(super) ingress: SocketAddr,
}

pub(super) struct Installation<'a> {
    pub(super) ledger: Arc<CallLedger>,
    pub(super) entries: Entries,
    shared: &'a SharedCluster<'a>,
    /// Helm's latest revision. Each upgrade gives the pods an annotation with its number.
    revision: Mutex<u32>,
    drains: AtomicU32,
    _ledger_server: Backend,
    // The release must be dropped before its namespace.
    release: LabelledRelease,
    pub(super) fixture: Fixture,
}

impl<'a> Installation<'a> {
    /// Installs the gateways and the functions, and waits until both entries lead to them.
    pub(super) fn create(shared: &'a SharedCluster<'a>, seed: u64) -> Result<Self> {
        let fixture = Fixture::empty(&format!("seed-{seed}"), ClusterAccess::Held)?;
        let fixture = fixture.context("the cluster does not respond")?;

        let ledger = Arc::<CallLedger>::default();
        let reported_to = Arc::clone(&ledger);
        let ledger_server = Backend::start_at(address_for_pods(&fixture)?, move |request| {
            reported_to.run(request.target());
            ok("")
        })?;
        for function in FUNCTIONS {
            let manifest = include_str!("functions.yaml")
                .replace("${NAME}", function.name())
                .replace("${ANNOTATIONS}", &annotations(function).to_string())
                .replace("${LEDGER}", &ledger_server.address.to_string());
            shared.host.apply(&fixture, &manifest)?;
        }

        let release = LabelledRelease::of(&fixture);
        install(&fixture, &release, seed, 1)?;
        let entries = Entries {
            ingress: shared.ingress,
            node_port: node_port(&fixture)?,
            seed,
        };

        wait("the entries lead to the functions", TIMEOUT, || {
            for function in FUNCTIONS {
                entries.check_known(function)?;
            }
            let api = fixture.get("deployment", "api")?;
            Ok((api["status"]["readyReplicas"] == 2).then_some(()))
        })?;

        Ok(Self {
            ledger,
            entries,
            shared,
            revision: Mutex::new(1),
            drains: AtomicU32::new(0),
            _ledger_server: ledger_server,
            release,
            fixture,
        })
    }

    pub(super) fn upgrade(&self) -> Result<()> {
        let mut revision = self.revision.lock().expect("no thread has panicked");
        *revision += 1;
        install(&self.fixture, &self.release, self.entries.seed, *revision)?;
        drop(revision);

        self.wait_for_gateways()
    }

    /// Returns to the previous revision, which has other pods than the present one.
    pub(super) fn roll_back(&self) -> Result<()> {
        if *self.revision.lock().expect("no thread has panicked") == 1 {
            self.upgrade()?;
        }

        let mut revision = self.revision.lock().expect("no thread has panicked");
        *revision += 1;
        helm(
            &self.fixture,
            &["rollback", "slimfaas", "--force-conflicts"],
        )?;
        drop(revision);

        self.wait_for_gateways()
    }

    pub(super) fn scale_up_and_down(&self) -> Result<()> {
        for replicas in ["--replicas=5", "--replicas=3"] {
            self.fixture
                .kubectl(&["scale", "statefulset/slimfaas", replicas])?;
            self.wait_for_gateways()?;
        }
        Ok(())
    }

    /// Drains a node, and waits until the gateways are replaced.
    pub(super) fn drain_a_node(&self) -> Result<()> {
        let only_drain = self.shared.drain.lock();
        thread::scope(|scope| {
            let drain = scope.spawn(|| self.evict_from_a_node());
            self.watch_api_during(&drain)?;
            drain.join().expect("a drain returns its errors")
        })?;
        drop(only_drain);

        self.wait_for_gateways()
    }

    /// Tells the ledger for how long `api` has no ready replica, until `drain` has ended and there is
    /// one. Its calls then wait for the kubelet, whose speed depends on the load of the machine.
    fn watch_api_during(&self, drain: &ScopedJoinHandle<'_, Result<()>>) -> Result<()> {
        let mut deadline = Instant::now() + TIMEOUT;
        loop {
            let start = Instant::now();
            thread::sleep(POLL_PAUSE);
            let api = match self.fixture.get("deployment", TestFunction::Api.name()) {
                Ok(api) => api,
                // A busy API server may fail a read. The time until then excuses no outage.
                Err(_) if Instant::now() < deadline => continue,
                Err(error) => return Err(error),
            };
            let ready = api["status"]["readyReplicas"].as_u64().unwrap_or(0);

            // Too few requested replicas would be the gateways' fault.
            if ready == 0 && api["spec"]["replicas"] == 2 {
                self.ledger.record_no_ready_replica(start.elapsed());
            }

            if ready > 0 {
                if drain.is_finished() {
                    return Ok(());
                }
                deadline = Instant::now() + TIMEOUT;
            }
            ensure!(Instant::now() < deadline, "api has no ready replica: {api}");
        }
    }

    /// Drains the node of one gateway, but only of that gateway and this installation's functions. The
    /// volumes here are local, so the disruption budget would block a second gateway for ever.
    fn evict_from_a_node(&self) -> Result<()> {
        let ordinal = self.drains.fetch_add(1, Ordering::Relaxed) % 3;
        let node = wait("the gateway has a node", TIMEOUT, || {
            let pod = self.fixture.get("pod", &format!("slimfaas-{ordinal}"))?;
            Ok(pod["spec"]["nodeName"].as_str().map(str::to_owned))
        })?;

        let others = (0..5).filter(|other| *other != ordinal);
        let others: Vec<_> = others.map(|other| format!("slimfaas-{other}")).collect();
        let selector = format!(
            "--pod-selector={INSTALLATION}={},statefulset.kubernetes.io/pod-name notin ({})",
            self.fixture.namespace,
            others.join(",")
        );

        // The disruption budget makes the eviction wait while another gateway is being replaced, which
        // may need this node.
        let cluster = &self.fixture.cluster;
        wait("the node is drained", ROLLOUT_TIMEOUT, || {
            let drained = cluster.kubectl(&["drain", &node, &selector, "--timeout=100s"]);
            cluster.kubectl(&["uncordon", &node])?;
            if drained.is_err() {
                self.wait_for_gateways()?;
            }
            drained.map(Some)
        })?;
        Ok(())
    }

    pub(super) fn upgrade_agents(&self) -> Result<()> {
        let agents = self.shared.agents.lock().expect("no thread has panicked");
        let generation = agents.kubectl(&[
            "get",
            "daemonset/slimfaas-agent",
            "--output=jsonpath={.metadata.generation}",
        ])?;

        let annotations = json!({"example.com/generation": generation});
        agents.upgrade(&[NO_HOLD, &format!("podAnnotations={annotations}")])?;
        agents.wait_ready()
    }

    pub(super) fn release_functions(&self) -> Result<()> {
        self.fixture
            .kubectl(&["rollout", "restart", "deployments"])?;

        wait("the old pods are gone", TIMEOUT, || {
            thread::sleep(POLL_PAUSE);
            for function in FUNCTIONS {
                let deployment = self.fixture.get("deployment", function.name())?;
                let annotations = &deployment["spec"]["template"]["metadata"]["annotations"];
                let release = &annotations["kubectl.kubernetes.io/restartedAt"];

                for pod in self
                    .fixture
                    .list("pods", &format!("app={}", function.name()))?
                {
                    let of_pod =
                        &pod["metadata"]["annotations"]["kubectl.kubernetes.io/restartedAt"];
                    ensure!(of_pod == release, "{} is old", pod["metadata"]["name"]);
                }
            }
            Ok(Some(()))
        })
    }

    /// Returns as soon as the sleeper is stopping, so that the next calls meet its terminating pod.
    pub(super) fn wait_for_sleep(&self) -> Result<()> {
        let sleeper = TestFunction::Sleeper.name();
        self.fixture
            .wait_replicas("deployment", sleeper, 0, TIMEOUT)
    }

    /// Waits until exactly the requested gateways exist, and all are ready and up to date.
    fn wait_for_gateways(&self) -> Result<()> {
        wait("the gateways are replaced", ROLLOUT_TIMEOUT, || {
            thread::sleep(POLL_PAUSE);
            let set = self.fixture.get("statefulset", "slimfaas")?;
            let status = &set["status"];
            ensure!(status["observedGeneration"] == set["metadata"]["generation"]);

            let pods = self.fixture.list("pods", GATEWAYS)?;
            ensure!(set["spec"]["replicas"] == pods.len(), "{status}");
            for pod in &pods {
                let metadata = &pod["metadata"];
                let is_current =
                    metadata["labels"]["controller-revision-hash"] == status["updateRevision"];
                let is_ready = pod["status"]["containerStatuses"][0]["ready"] == true;
                let stays = metadata["deletionTimestamp"].is_null();
                ensure!(
                    is_current && is_ready && stays,
                    "{} is not done",
                    metadata["name"]
                );
            }
            Ok(Some(()))
        })
    }
}

fn annotations(function: TestFunction) -> Value {
    match function {
        TestFunction::Api => json!({
            "SlimFaas/Function": "true",
            "SlimFaas/ReplicasMin": "2",
            "SlimFaas/ReplicasAtStart": "2",
            "SlimFaas/SubscribeEvents": format!("Public:{EVENT}"),
            // A drain may evict both replicas. Only this makes a broadcast wait for their successors.
            "SlimFaas/WakeOnEvent": "true",
        }),
        TestFunction::Batch => json!({
            "SlimFaas/Function": "true",
            "SlimFaas/NumberParallelRequest": "3",
        }),
        TestFunction::Sleeper => json!({
            "SlimFaas/Function": "true",
            "SlimFaas/NumberParallelRequest": "1",
            "SlimFaas/LimitSynchronousCalls": "true",
            "SlimFaas/TimeoutSecondBeforeSetReplicasMin": "5",
        }),
    }
}

/// Installs or upgrades the release. Only an installation waits for its pods.
fn install(fixture: &Fixture, release: &LabelledRelease, seed: u64, revision: u32) -> Result<()> {
    let namespace = &fixture.namespace;
    let host = Entries::host(seed);
    let label = INSTALLATION.replace('.', "\\.");
    let values = format!(
        "image.tag=dev,replicas=3,service.type=NodePort,ingress.enabled=true,ingress.host={host},\
         ingress.controllerNamespace=kube-system,podLabels.{label}={namespace},\
         podAnnotations.revision=r{revision}"
    );

    let arguments = [
        "upgrade",
        "--install",
        "slimfaas",
        "--force-conflicts",
        "--namespace",
        namespace,
    ];
    Renderer::find()?.helm(&arguments, &[&release.values(), &values])?;
    Ok(())
}

/// Returns the NodePort on the first node, which is this machine.
fn node_port(fixture: &Fixture) -> Result<SocketAddr> {
    let service = fixture.get("service", "slimfaas")?;
    let port = service["spec"]["ports"][0]["nodePort"].as_u64();
    let port = port.context("the Service has no NodePort")?;
    Ok(SocketAddr::new(
        address_for_pods(fixture)?.ip(),
        port.try_into()?,
    ))
}
