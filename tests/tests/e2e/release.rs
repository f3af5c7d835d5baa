//! A Helm release for tests of durability. Its function has real pods, but
//! `SlimFaas__BaseFunctionUrl` directs the deliveries to the test's process, which compares them
//! with the acknowledged calls.

use std::collections::BTreeSet;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, ensure};
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::http1::{self, Answer};
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::require::skip_or_fail;

use super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::fixture::Fixture;
use super::functions::{FUNCTION, Workload};

/// Label selector of the gateways' pods and claims.
pub(super) const GATEWAYS: &str = "app.kubernetes.io/name=slimfaas";

pub(super) const CALL: &str = "/async-function/fibonacci/work";

const ELEMENT_ID: &str = "slimfaas-element-id";

/// Asynchronous calls, each with its id and the length of its body.
pub(super) type Calls = BTreeSet<(String, usize)>;

pub(super) struct HelmRelease {
    pub(super) fixture: Fixture,
    pub(super) function: Backend,
    delivered: Arc<Mutex<Calls>>,
    renderer: Renderer,
    replicas: u32,
}

impl HelmRelease {
    /// Runs `scenario` against a ready release whose function cannot start yet. Adds the gateways'
    /// logs to a failure.
    pub(super) fn test(
        name: &str,
        replicas: u32,
        values: &[&str],
        scenario: impl FnOnce(&Self) -> Result<()>,
    ) -> Result<()> {
        let Some(fixture) = Fixture::empty(name, ClusterAccess::Shared)? else {
            return Ok(());
        };
        let Ok(renderer) = Renderer::find().inspect_err(|error| skip_or_fail("e2e", name, error))
        else {
            return Ok(());
        };
        let delivered = Arc::new(Mutex::new(Calls::new()));
        let recorded = Arc::clone(&delivered);
        let function = Backend::start_at(address_for_pods(&fixture)?, move |request| {
            let call = request
                .header(ELEMENT_ID)
                .map(|id| (id.to_owned(), request.body.len()));
            recorded.lock().expect("no thread panicked").extend(call);
            ok("done")
        })?;
        let annotations = &[FUNCTION, ("SlimFaas/DependsOn", "database")];
        fixture.apply(
            &Workload {
                annotations,
                ..Workload::default()
            }
            .yaml(),
        )?;
        fixture.apply(
            &Workload {
                name: "database",
                annotations: &[],
                ..Workload::default()
            }
            .yaml(),
        )?;
        let release = Self {
            fixture,
            function,
            delivered,
            renderer,
            replicas,
        };
        let outcome = release
            .upgrade(values)
            .and_then(|()| release.wait_ready())
            .and_then(|()| scenario(&release));
        outcome.with_context(|| release.fixture.gateway_logs())
    }

    /// Runs `helm upgrade --install`, and waits for nothing.
    pub(super) fn upgrade(&self, values: &[&str]) -> Result<()> {
        let own = format!(
            "image.tag=dev,image.pullPolicy=Never,ignoreAgent=true,replicas={},\
             extraEnv[0].name=SlimFaas__BaseFunctionUrl,extraEnv[0].value=http://{}",
            self.replicas, self.function.address
        );
        self.renderer
            .install(&self.fixture.namespace, &[&[own.as_str()], values].concat())
    }

    /// Waits until all gateways are ready, and are voters of the recorded store.
    pub(super) fn wait_ready(&self) -> Result<()> {
        self.fixture.wait_ready("slimfaas", self.replicas)?;
        wait("all voters are recorded", TIMEOUT, || {
            Ok(
                (self.recorded("voters")?.split(',').count() == self.replicas as usize)
                    .then_some(()),
            )
        })
    }

    /// Returns a field of the store's record in Kubernetes.
    pub(super) fn recorded(&self, field: &str) -> Result<String> {
        let lease = self.fixture.get("lease", "slimfaas-store")?;
        let value = lease["metadata"]["annotations"][format!("slimfaas/{field}")].as_str();
        value
            .map(str::to_owned)
            .with_context(|| format!("no {field} in {lease}"))
    }

    pub(super) fn gateway(&self, ordinal: usize) -> Result<SocketAddr> {
        let pod = self.fixture.get("pod", &format!("slimfaas-{ordinal}"))?;
        Ok(SocketAddr::new(
            pod["status"]["podIP"]
                .as_str()
                .context("the pod has no address")?
                .parse()?,
            5000,
        ))
    }

    /// Queues calls on the first gateway. Every tenth body is large enough to be stored as a file.
    pub(super) fn enqueue(&self, count: usize) -> Result<Calls> {
        let call = |number: usize| {
            let bytes = if number % 10 == 9 { 300_000 } else { number };
            // An election may be under way.
            wait("a 202", TIMEOUT, || {
                let answer = http1::post(self.gateway(0)?, CALL, &vec![b'x'; bytes])?;
                Ok(Some((accepted_id(&answer)?, bytes)))
            })
        };
        (0..count).map(call).collect()
    }

    /// Starts the function's dependency, so that the gateways can wake the function.
    pub(super) fn allow_deliveries(&self) -> Result<()> {
        ensure!(
            self.delivered
                .lock()
                .expect("no thread panicked")
                .is_empty(),
            "calls were delivered too early"
        );
        self.fixture
            .kubectl(&["scale", "deployment/database", "--replicas=1"])
            .map(drop)
    }

    pub(super) fn wait_delivered(&self, calls: &Calls) -> Result<()> {
        wait("every acknowledged call is delivered", TIMEOUT, || {
            let missing = calls
                .difference(&self.delivered.lock().expect("no thread panicked"))
                .count();
            ensure!(missing == 0, "{missing} of {} are missing", calls.len());
            Ok(Some(()))
        })
    }

    pub(super) fn wait_log(&self, pod: &str, text: &str) -> Result<()> {
        let has_logged = || {
            Ok(self
                .fixture
                .kubectl(&["logs", pod])?
                .contains(text)
                .then_some(()))
        };
        wait(&format!("{pod} logs {text:?}"), TIMEOUT, has_logged)
    }

    pub(super) fn wait_no_gateway(&self) -> Result<()> {
        wait("no gateway is left", TIMEOUT, || {
            Ok(self
                .fixture
                .list("pods", GATEWAYS)?
                .is_empty()
                .then_some(()))
        })
    }

    /// Deletes the StatefulSet, kills its pods, and deletes the volumes of `ordinals`.
    pub(super) fn destroy(&self, ordinals: &[usize]) -> Result<()> {
        self.fixture
            .kubectl(&["delete", "statefulset", "slimfaas"])?;
        self.fixture.kubectl(&[
            "delete",
            "pods",
            "--selector",
            GATEWAYS,
            "--now",
            "--ignore-not-found",
        ])?;
        for ordinal in ordinals {
            self.fixture
                .kubectl(&["delete", "pvc", &format!("data-slimfaas-{ordinal}")])?;
        }
        Ok(())
    }
}

/// Returns the id of a queued request; fails for any other response.
pub(super) fn accepted_id(answer: &Answer) -> Result<String> {
    ensure!(answer.status == 202, "{} {}", answer.status, answer.text());
    answer
        .header(ELEMENT_ID)
        .map(str::to_owned)
        .context("a 202 has an id")
}

/// Returns this machine's address on the route to the nodes, with port 0.
pub(super) fn address_for_pods(fixture: &Fixture) -> Result<SocketAddr> {
    let nodes = fixture.cluster.nodes()?;
    let node = nodes["items"][0]["status"]["addresses"][0]["address"]
        .as_str()
        .context("a node has an address")?;
    // Connecting a UDP socket sends nothing.
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect((node, 9))?;
    Ok(SocketAddr::new(socket.local_addr()?.ip(), 0))
}
