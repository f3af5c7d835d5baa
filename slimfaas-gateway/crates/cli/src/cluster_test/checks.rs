//! The steps of each check.
//!
//! Preparations are repeated until they succeed. The call that must wake or thaw a workload is sent
//! only once, since an application's client may not retry either.

use std::time::Duration;

use http::Method;
use slimfaas_model::service::ServiceState;
use slimfaas_model::status::ProtectionState;
use slimfaas_platform::clock;
use tokio::time::sleep;

use super::plan::{CheckKind, HTTP_PORT, IDLE_TIMEOUT, TCP_PORT, TestWorkload, WorkloadRole};
use super::pod::{HEARTBEAT_INTERVAL, TestServerState};
use super::report::CheckOutcome;
use super::symptom::{CallFailure, CallPath, SkipReason, Symptom};
use super::testbed::{POLL_INTERVAL, StepResult, Testbed};
use super::tunnel::{CallTarget, ClientTunnel};

const GATEWAY_PORT: u16 = 5000;
const INGRESS_PORT: u16 = 80;

/// Time for which a connection must keep its workload up.
const BUSY_TIME: Duration = IDLE_TIMEOUT.saturating_mul(3);

/// Time in which the gateway would have scaled up for a call that it has wrongly accepted.
const WAKE_DELAY_MAX: Duration = Duration::from_secs(3);

/// Time for which a frozen pod is left alone. Its process must miss at least half of it.
const FROZEN_TIME: Duration = HEARTBEAT_INTERVAL.saturating_mul(6);

/// The checks of one workload.
pub(super) struct WorkloadChecks<'a> {
    testbed: &'a Testbed,
    workload: &'a TestWorkload,
    /// A client in another namespace, and on another node if there is one.
    external: &'a TestWorkload,
    /// A client in the namespace of the functions.
    internal: &'a TestWorkload,
}

impl<'a> WorkloadChecks<'a> {
    pub(super) fn new(testbed: &'a Testbed, workload: &'a TestWorkload) -> Self {
        Self {
            testbed,
            workload,
            external: testbed.plan.caller_of(workload),
            internal: testbed.plan.first(WorkloadRole::InternalClient),
        }
    }

    pub(super) async fn run(&self, check: CheckKind) -> CheckOutcome {
        let environment = &self.testbed.environment;
        if let Some(reason) = self.workload.skip_reason(environment) {
            return CheckOutcome::skipped(reason);
        }

        match Box::pin(self.run_steps(check)).await {
            Ok(outcome) => outcome,
            Err(symptom) => {
                let evidence = self.testbed.evidence(self.workload).await;
                CheckOutcome::failed(&symptom, evidence, &environment.gateway)
            }
        }
    }

    async fn run_steps(&self, check: CheckKind) -> StepResult<CheckOutcome> {
        match check {
            CheckKind::Agent => self.agent_is_ready().await?,
            CheckKind::ExternalClient | CheckKind::InternalClient => self.reaches_gateway().await?,
            CheckKind::Schedule => self.follows_schedule().await?,
            CheckKind::BusyConnection => self.stays_up_while_busy().await?,
            CheckKind::Sleep => self.wait_asleep().await?,
            CheckKind::WakeByHttp => self.wakes_by_http().await.map(drop)?,
            CheckKind::WakeByTcp => self.wakes_by_tcp(&self.workload.service_host()).await?,
            CheckKind::WakeByPodName => self.wakes_by_tcp(&self.workload.pod_host()).await?,
            CheckKind::Storage => self.keeps_data().await?,
            CheckKind::Freezing => self.freezes_and_thaws().await?,
            CheckKind::PrivateAsleep | CheckKind::PolicyAsleep => self.denies_asleep().await?,
            CheckKind::PrivateAwake => self.guard_denies_awake().await?,
            CheckKind::Queue => self.receives_queued_call().await?,

            // These two find out only by trying whether the cluster supports them.
            CheckKind::WakeByIngress => return self.wakes_by_ingress().await,
            CheckKind::PolicyAwake => return self.policy_denies_awake().await,
        }
        Ok(CheckOutcome::Passed)
    }

    async fn agent_is_ready(&self) -> StepResult {
        let node = self
            .workload
            .node
            .as_deref()
            .expect("an external client has a node");
        self.eventually(async || {
            let pod = self.testbed.agent_pod(node).await?;
            if pod.is_routable() {
                return Ok(());
            }
            let failure = pod
                .failure
                .map_or_else(|| pod.step.explain(), |failure| *failure);
            Err(Symptom::AgentNotReady(failure.to_string()))
        })
        .await
    }

    async fn reaches_gateway(&self) -> StepResult {
        self.testbed.deploy(self.workload).await?;
        self.wait_ready().await?;

        let health = self.gateway(CallPath::GatewayHealth, "/health".to_owned());
        self.eventually(async || {
            let tunnel = self.testbed.connect(self.workload, &health).await?;
            tunnel.request(Method::GET).await.map(drop)
        })
        .await
    }

    async fn follows_schedule(&self) -> StepResult {
        self.start_application().await?;
        self.testbed.form_group(self.workload, "Off").await?;
        self.wait_asleep().await?;

        self.testbed.form_group(self.workload, "Awake").await?;
        self.wait_ready().await.map(drop)
    }

    /// The next check is the control: without the connection, the same workload sleeps.
    async fn stays_up_while_busy(&self) -> StepResult {
        self.start_application().await?;
        let target = CallTarget::new(
            CallPath::RunningPod,
            &self.workload.service_host(),
            TCP_PORT,
        );
        let mut session = self.testbed.connect(self.external, &target).await?;
        self.testbed.form_group(self.workload, "OnDemand").await?;

        self.eventually(async || {
            self.keep_busy(&mut session).await?;
            let status = self.testbed.status(self.workload).await?;
            require(status.connections > Some(0), Symptom::ConnectionNotSeen)
        })
        .await?;

        let end = clock::now() + BUSY_TIME;
        while clock::now() < end {
            sleep(POLL_INTERVAL).await;
            self.keep_busy(&mut session).await?;
        }
        Ok(())
    }

    async fn keep_busy(&self, session: &mut ClientTunnel) -> StepResult {
        let answered = session.ping().await;
        let replicas = self.testbed.replicas(self.workload).await?;
        require(replicas > 0, Symptom::StoppedWhileBusy)?;
        answered.map(drop)
    }

    async fn wakes_by_http(&self) -> StepResult<TestServerState> {
        self.wait_asleep().await?;
        self.get(self.external, &self.service(CallPath::SleepingService))
            .await
    }

    async fn wakes_by_tcp(&self, host: &str) -> StepResult {
        self.wait_asleep().await?;
        self.ping(CallPath::SleepingService, host).await
    }

    async fn wakes_by_ingress(&self) -> StepResult<CheckOutcome> {
        self.start_application().await?;
        let address = self
            .eventually(async || self.testbed.ingress_address(self.workload).await)
            .await?;

        let running = self.ingress(CallPath::RunningIngress, &address);
        let redirects = self.eventually(async || match self.get(self.external, &running).await {
            Ok(_) => Ok(false),
            Err(symptom) => match symptom.call_failure() {
                Some(CallFailure::Status(300..400)) => Ok(true),
                _ => Err(symptom),
            },
        });
        if redirects.await? {
            return Ok(CheckOutcome::skipped(SkipReason::IngressRedirects));
        }

        self.testbed.form_group(self.workload, "OnDemand").await?;
        self.wait_asleep().await?;
        let sleeping = self.ingress(CallPath::SleepingIngress, &address);
        self.get(self.external, &sleeping).await?;
        Ok(CheckOutcome::Passed)
    }

    async fn keeps_data(&self) -> StepResult {
        let before = self.start_application().await?;
        self.testbed.form_group(self.workload, "OnDemand").await?;

        let after = self.wakes_by_http().await?;
        let is_kept =
            after.volume_creator.is_some() && after.volume_creator == before.volume_creator;
        require(is_kept, Symptom::DataLost)
    }

    async fn freezes_and_thaws(&self) -> StepResult {
        self.testbed.deploy(self.workload).await?;
        let started = self.eventually(async || {
            // These calls wake the function, and keep it up until its Service leads to the pod.
            self.get(self.external, &self.route("function")).await?;
            self.get(self.external, &self.service(CallPath::RunningPod))
                .await
        });
        let before = started.await?;

        let quiet_time = self.workload.quiet_time(&self.testbed.environment);
        sleep(quiet_time.unwrap_or_default()).await;
        self.eventually(async || {
            let status = self.testbed.status(self.workload).await?;
            require(status.number_frozen > Some(0), Symptom::NotFrozen)
        })
        .await?;
        sleep(FROZEN_TIME).await;

        let after = self
            .get(self.external, &self.service(CallPath::FrozenPod))
            .await?;
        require(after.instance == before.instance, Symptom::NotPaused)?;
        require(after.longest_pause >= FROZEN_TIME / 2, Symptom::NotPaused)
    }

    async fn denies_asleep(&self) -> StepResult {
        self.testbed.deploy(self.workload).await?;
        self.wait_service(ServiceState::Held).await?;

        // A connection that does not reach a gateway proves nothing.
        let service = self.service(CallPath::SleepingService);
        self.expect_denied(&service, |failure| *failure == CallFailure::Closed)
            .await?;
        if self.workload.role == WorkloadRole::PrivateFunction {
            self.expect_hidden_route().await?;
        }

        sleep(WAKE_DELAY_MAX).await;
        let replicas = self.testbed.replicas(self.workload).await?;
        require(replicas == 0, Symptom::UnauthorizedWake)?;

        // The control: the same call wakes the function for an authorized caller.
        self.wait_response(self.internal, &service).await.map(drop)
    }

    async fn guard_denies_awake(&self) -> StepResult {
        self.eventually(async || {
            let history = self.testbed.history(self.workload).await?;
            let state = history.protection.map(|protection| protection.state);
            require(state == Some(ProtectionState::Guarded), Symptom::NotGuarded)
        })
        .await?;

        self.wait_response(self.internal, &self.route("function"))
            .await?;
        self.expect_hidden_route().await?;

        let pod = self.reachable_pod().await?;
        let service = self.service(CallPath::RunningPod);
        tokio::try_join!(self.expect_blocked(&pod), self.expect_blocked(&service))?;
        Ok(())
    }

    async fn policy_denies_awake(&self) -> StepResult<CheckOutcome> {
        // Only the network plugin is in the path to the pod's address.
        let pod = self.reachable_pod().await?;
        match self.expect_blocked(&pod).await {
            Err(Symptom::UnauthorizedResponse(_)) => {
                return Ok(CheckOutcome::skipped(SkipReason::PoliciesNotEnforced));
            }
            blocked => blocked?,
        }

        self.expect_blocked(&self.service(CallPath::RunningPod))
            .await?;
        Ok(CheckOutcome::Passed)
    }

    /// Returns the protected port of the pod, after two controls: the internal client reaches that
    /// port, also by the Service, and the external client reaches the open one.
    async fn reachable_pod(&self) -> StepResult<CallTarget> {
        self.wait_service(ServiceState::Direct).await?;
        let ip = self.wait_ready().await?;

        let protected = CallTarget::new(CallPath::RunningPod, &ip, HTTP_PORT);
        self.wait_response(self.internal, &protected).await?;
        self.wait_response(self.internal, &self.service(CallPath::RunningPod))
            .await?;
        self.eventually(async || self.ping(CallPath::RunningPod, &ip).await)
            .await?;
        Ok(protected)
    }

    async fn receives_queued_call(&self) -> StepResult {
        self.testbed.deploy(self.workload).await?;
        self.eventually(async || self.testbed.status(self.workload).await)
            .await?;

        let queue = self.route("async-function");
        self.eventually(async || {
            let tunnel = self.testbed.connect(self.external, &queue).await?;
            let response = tunnel.request(Method::POST).await;
            response.map_err(|symptom| match symptom.call_failure() {
                Some(CallFailure::Status(status)) => Symptom::NotQueued(*status),
                _ => symptom,
            })
        })
        .await?;

        // No other call is sent until the queued one has woken the function.
        self.wait_ready().await?;
        self.eventually(async || {
            let server = self.get(self.external, &self.route("function")).await?;
            require(server.posts > 0, Symptom::NotDelivered)
        })
        .await
    }
}

/// The steps that several checks share.
impl WorkloadChecks<'_> {
    async fn eventually<T>(&self, attempt: impl AsyncFnMut() -> StepResult<T>) -> StepResult<T> {
        self.testbed.eventually(attempt).await
    }

    /// Calls an application before it is in a group, which tells faults of the cluster from those of
    /// SlimFaas.
    async fn start_application(&self) -> StepResult<TestServerState> {
        self.testbed.deploy(self.workload).await?;
        self.wait_ready().await?;
        self.wait_response(self.external, &self.service(CallPath::RunningPod))
            .await
    }

    /// Waits for a ready pod, and returns its IP address.
    async fn wait_ready(&self) -> StepResult<String> {
        let pod = self
            .eventually(async || self.testbed.ready_pod(self.workload).await)
            .await?;
        Ok(pod.ip.expect("a routable pod has an address").to_string())
    }

    /// Waits until Kubernetes has neither a replica nor a pod. The test never requests a sleep.
    async fn wait_asleep(&self) -> StepResult {
        self.eventually(async || {
            let replicas = self.testbed.replicas(self.workload).await?;
            require(replicas == 0, Symptom::NotScaledDown)?;
            let pods = self.testbed.pods(self.workload).await?;
            require(pods.is_empty(), Symptom::PodRemains)
        })
        .await
    }

    async fn wait_service(&self, state: ServiceState) -> StepResult {
        self.eventually(async || {
            let services = self.testbed.status(self.workload).await?.services;
            let is_reached = services.iter().any(|service| service.state == state);
            require(is_reached, Symptom::ServiceNotSwitched)
        })
        .await
    }

    async fn wait_response(
        &self,
        client: &TestWorkload,
        target: &CallTarget,
    ) -> StepResult<TestServerState> {
        self.eventually(async || self.get(client, target).await)
            .await
    }

    async fn expect_hidden_route(&self) -> StepResult {
        let route = self.route("function");
        self.expect_denied(&route, |failure| *failure == CallFailure::Status(404))
            .await
    }

    async fn expect_blocked(&self, target: &CallTarget) -> StepResult {
        self.expect_denied(target, |failure| {
            matches!(failure, CallFailure::NotConnected(_))
        })
        .await
    }

    /// Calls as the external client until it is denied. A single response fails the check.
    async fn expect_denied(
        &self,
        target: &CallTarget,
        is_denial: fn(&CallFailure) -> bool,
    ) -> StepResult {
        self.eventually(async || match self.get(self.external, target).await {
            Ok(_) => Err(Symptom::UnauthorizedResponse(target.address.clone())),
            Err(symptom) if symptom.call_failure().is_some_and(is_denial) => Ok(()),
            Err(symptom) => Err(symptom),
        })
        .await
    }

    async fn get(&self, client: &TestWorkload, target: &CallTarget) -> StepResult<TestServerState> {
        let tunnel = self.testbed.connect(client, target).await?;
        let body = tunnel.request(Method::GET).await?;
        serde_json::from_slice(&body)
            .map_err(|_invalid| target.symptom(CallFailure::ForeignResponse))
    }

    async fn ping(&self, path: CallPath, host: &str) -> StepResult {
        let target = CallTarget::new(path, host, TCP_PORT);
        let mut tunnel = self.testbed.connect(self.external, &target).await?;
        tunnel.ping().await.map(drop)
    }

    fn service(&self, path: CallPath) -> CallTarget {
        CallTarget::new(path, &self.workload.service_host(), HTTP_PORT)
    }

    fn ingress(&self, path: CallPath, address: &str) -> CallTarget {
        let mut target = CallTarget::new(path, address, INGRESS_PORT);
        target.host_header = self.workload.ingress_host();
        target
    }

    fn route(&self, prefix: &str) -> CallTarget {
        let uri = format!("/{prefix}/{}/", self.workload.qualified_name());
        self.gateway(CallPath::GatewayRoute, uri)
    }

    fn gateway(&self, path: CallPath, uri: String) -> CallTarget {
        let host = format!(
            "slimfaas.{}.svc",
            self.testbed.environment.gateway.namespace
        );
        let mut target = CallTarget::new(path, &host, GATEWAY_PORT);
        target.uri = uri;
        target
    }
}

fn require(condition: bool, otherwise: Symptom) -> StepResult {
    if condition { Ok(()) } else { Err(otherwise) }
}
