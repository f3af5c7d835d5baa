//! Creates, observes and deletes the objects of a run.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, bail};
use futures::future::join_all;
use http::Method;
use k8s_openapi::api::core::v1::{Event, Namespace, Pod, Secret};
use kube::api::{DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt};
use serde_json::Value;
use slimfaas_api::history::FunctionHistory;
use slimfaas_api::queue::ChangedCount;
use slimfaas_api::status::FunctionStatus;
use slimfaas_kube_objects::client::RequestError;
use slimfaas_kube_objects::collection::ApiExt as _;
use slimfaas_kube_objects::decode::Decode;
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_model::status::ProtectionState;
use slimfaas_platform::clock;
use tokio::time::{sleep, timeout};

use super::diagnosis::FailureEvidence;
use super::environment::TestEnvironment;
use super::objects;
use super::plan::{TestPlan, TestWorkload, WorkloadRole};
use super::symptom::Symptom;
use super::tunnel::{CallTarget, ClientTunnel};
use crate::cluster::{AGENTS, resource};
use crate::connection::{GatewayConnection, NotFound, RequestedResource};
use crate::output::{note, printable};

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Allows for a cloud disk that is slow to detach.
const CLEANUP_TIMEOUT_MIN: Duration = Duration::from_secs(300);

/// The result of one step of a check.
pub(super) type StepResult<T = ()> = Result<T, Symptom>;

pub(super) struct Testbed {
    pub(super) environment: TestEnvironment,
    pub(super) plan: TestPlan,
    client: Client,
    gateway: GatewayConnection,
    step_timeout: Duration,
    /// The gateway's store may hold a call of this run.
    has_queue: Cell<bool>,
}

impl Testbed {
    pub(super) fn new(
        client: Client,
        gateway: GatewayConnection,
        environment: TestEnvironment,
        plan: TestPlan,
        step_timeout: Duration,
    ) -> Self {
        Self {
            environment,
            plan,
            client,
            gateway,
            step_timeout,
            has_queue: Cell::new(false),
        }
    }

    /// Repeats `attempt` until it succeeds. Returns its last symptom after the step's timeout.
    pub(super) async fn eventually<T>(
        &self,
        mut attempt: impl AsyncFnMut() -> StepResult<T>,
    ) -> StepResult<T> {
        let deadline = clock::now() + self.step_timeout;
        loop {
            match Box::pin(attempt()).await {
                Err(symptom) if !symptom.is_final() && clock::now() < deadline => {}
                result => return result,
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn create_namespaces(&self) -> anyhow::Result<()> {
        let api = Api::all_with(self.client.clone(), &resource("", "v1", "Namespace"));
        for namespace in objects::namespaces(&self.plan, &self.environment) {
            self.create(&api, &namespace)
                .await
                .context("cannot create a namespace")?;
        }

        // The nodes may have the image, or the cluster may add the Secret to new namespaces.
        for name in &self.environment.gateway.pull_secret_names {
            if let Err(symptom) = self.copy_pull_secret(name).await {
                note(&printable(&format!(
                    "Continuing without a copy of the pull Secret {name}: {symptom}"
                )));
            }
        }
        Ok(())
    }

    /// Copies a pull Secret of the gateway into the namespaces of this run.
    async fn copy_pull_secret(&self, name: &str) -> StepResult {
        let home = &self.environment.gateway.namespace;
        let secrets = Api::<Secret>::namespaced(self.client.clone(), home);
        let Some(copy) = objects::pull_secret_copy(&self.send(secrets.get(name)).await?) else {
            return Ok(());
        };

        for namespace in objects::namespaces(&self.plan, &self.environment) {
            let namespace = namespace["metadata"]["name"].as_str().unwrap_or_default();
            let resource = resource("", "v1", "Secret");
            let api = Api::namespaced_with(self.client.clone(), namespace, &resource);
            self.create(&api, &copy).await?;
        }
        Ok(())
    }

    pub(super) async fn deploy(&self, workload: &TestWorkload) -> StepResult {
        if workload.role == WorkloadRole::QueuedFunction {
            self.has_queue.set(true);
        }

        for object in objects::of_workload(workload, &self.environment, self.step_timeout) {
            let api_version = object["apiVersion"].as_str().unwrap_or_default();
            let kind = object["kind"].as_str().unwrap_or_default();
            self.create(&self.api(workload, api_version, kind), &object)
                .await?;
        }
        Ok(())
    }

    /// Annotates the namespace of an application, as a user does to let it sleep.
    pub(super) async fn form_group(&self, workload: &TestWorkload, mode: &str) -> StepResult {
        let api = Api::<Namespace>::all(self.client.clone());
        let patch = Patch::Merge(objects::group_patch(mode));
        self.send(api.patch(&workload.namespace, &PatchParams::default(), &patch))
            .await?;
        Ok(())
    }

    pub(super) async fn connect(
        &self,
        client: &TestWorkload,
        target: &CallTarget,
    ) -> StepResult<ClientTunnel> {
        let pod = match self.ready_pod(client).await {
            Err(Symptom::NoReadyPod) => return Err(Symptom::ClientNotReady),
            pod => pod?,
        };
        let pods = Api::namespaced(self.client.clone(), &client.namespace);
        Box::pin(ClientTunnel::open(
            &pods,
            &pod.name,
            target,
            self.step_timeout,
        ))
        .await
    }

    pub(super) async fn replicas(&self, workload: &TestWorkload) -> StepResult<u64> {
        let api = self.api(workload, "apps/v1", workload.kind());
        let object = self.send(api.get(&workload.name)).await?;
        Ok(object.data["spec"]["replicas"].as_u64().unwrap_or(0))
    }

    pub(super) async fn pods(&self, workload: &TestWorkload) -> StepResult<Vec<PodFacts>> {
        let api = Api::<Pod>::namespaced(self.client.clone(), &workload.namespace);
        let selection = ListParams::default().labels(&format!("app={}", workload.name));
        let pods = self.send(api.collection().list(&selection)).await?;
        Ok(pods.iter().filter_map(PodFacts::of).collect())
    }

    pub(super) async fn ready_pod(&self, workload: &TestWorkload) -> StepResult<PodFacts> {
        let mut pods = self.pods(workload).await?.into_iter();
        pods.find(PodFacts::is_routable).ok_or(Symptom::NoReadyPod)
    }

    pub(super) async fn agent_pod(&self, node: &str) -> StepResult<PodFacts> {
        let api = Api::<Pod>::all(self.client.clone());
        let selection = ListParams::default()
            .labels(AGENTS)
            .fields(&format!("spec.nodeName={node}"));
        let pods = self.send(api.collection().list(&selection)).await?;

        let agents = pods.iter().filter_map(PodFacts::of);
        agents
            .max_by_key(PodFacts::is_routable)
            .ok_or(Symptom::NoAgent)
    }

    /// Returns the IP address or the host name that the controller has published for an Ingress.
    pub(super) async fn ingress_address(&self, workload: &TestWorkload) -> StepResult<String> {
        let api = self.api(workload, "networking.k8s.io/v1", "Ingress");
        let ingress = self.send(api.get(&workload.name)).await?;

        let published = &ingress.data["status"]["loadBalancer"]["ingress"][0];
        let address = published["ip"].as_str().or(published["hostname"].as_str());
        address.map(str::to_owned).ok_or(Symptom::NoIngressAddress)
    }

    pub(super) async fn status(&self, workload: &TestWorkload) -> StepResult<FunctionStatus> {
        let name = workload.qualified_name();
        let path = format!("/status-function/{name}");
        let resource = RequestedResource::new(name, None);
        self.gateway.get(&path, &resource).await.map_err(no_status)
    }

    pub(super) async fn history(&self, workload: &TestWorkload) -> StepResult<FunctionHistory> {
        let name = workload.qualified_name();
        let path = format!("/status-function/{name}/history");
        let resource = RequestedResource::new(name, None);
        self.gateway.get(&path, &resource).await.map_err(no_status)
    }

    /// Collects as much evidence about a workload as can be read.
    pub(super) async fn evidence(&self, workload: &TestWorkload) -> FailureEvidence {
        let replicas = self.replicas(workload).await.ok();
        let pod_problem = match replicas {
            Some(1..) => self.pod_problem(workload).await,
            _ => None,
        };
        FailureEvidence {
            replicas,
            pod_problem,
            gateway_reason: self.gateway_reason(workload).await,
        }
    }

    async fn gateway_reason(&self, workload: &TestWorkload) -> Option<String> {
        let history = self.history(workload).await.ok()?;
        match history.protection {
            Some(protection) if protection.state == ProtectionState::Unprotected => {
                Some(format!("{} {}", history.reason, protection.message))
            }
            _ => Some(history.reason),
        }
    }

    async fn pod_problem(&self, workload: &TestWorkload) -> Option<String> {
        let pod = self.pods(workload).await.ok()?.pop();
        match pod {
            Some(pod) if pod.is_routable() => None,
            Some(PodFacts {
                failure: Some(failure),
                ..
            }) => Some(failure.to_string()),
            // Only Events tell of a rejected pod, or of a volume that cannot be provisioned.
            _ => match self.last_warning(workload).await {
                Some(warning) => Some(warning),
                None => Some(pod?.step.explain().to_string()),
            },
        }
    }

    async fn last_warning(&self, workload: &TestWorkload) -> Option<String> {
        let api = Api::<Event>::namespaced(self.client.clone(), &workload.namespace);
        let selection = ListParams::default().fields("type=Warning");
        let warnings = self.send(api.collection().list(&selection)).await.ok()?;

        // The name of an Event starts with that of its object.
        warnings
            .into_iter()
            .filter(|event| event.name_any().starts_with(&workload.name))
            .max_by_key(ResourceExt::creation_timestamp)?
            .message
    }

    /// Deletes the namespaces and the queue of this run, and waits until the namespaces are gone.
    pub(super) async fn clean_up(&self) -> anyhow::Result<()> {
        let (deleted, purged) = tokio::join!(self.delete_namespaces(), self.purge_queue());
        deleted.and(purged)
    }

    async fn delete_namespaces(&self) -> anyhow::Result<()> {
        let deadline = clock::now() + self.step_timeout.max(CLEANUP_TIMEOUT_MIN);
        loop {
            match self.request_deletions().await {
                Ok(0) => return Ok(()),
                _ if clock::now() < deadline => sleep(POLL_INTERVAL).await,
                Ok(_) => bail!("the test's namespaces are still terminating"),
                Err(symptom) => bail!(symptom),
            }
        }
    }

    /// Starts to delete the namespaces with this run's label, and returns how many still exist.
    async fn request_deletions(&self) -> StepResult<usize> {
        let api = Api::<Namespace>::all(self.client.clone());
        let selection = ListParams::default().labels(&self.plan.selector());
        let namespaces = self.send(api.collection().list(&selection)).await?;

        let options = DeleteParams::default();
        let deletions = namespaces
            .iter()
            .filter(|namespace| namespace.metadata.deletion_timestamp.is_none())
            .filter_map(|namespace| namespace.metadata.name.as_deref())
            .map(|name| self.send(api.delete(name, &options)));
        for deleted in join_all(deletions).await {
            deleted?;
        }
        Ok(namespaces.len())
    }

    /// An undelivered call would outlive its namespace, and become a dead letter.
    async fn purge_queue(&self) -> anyhow::Result<()> {
        if !self.has_queue.get() {
            return Ok(());
        }

        let name = self
            .plan
            .first(WorkloadRole::QueuedFunction)
            .qualified_name();
        let path = format!("/async-functions/{name}/clients");
        match self
            .gateway
            .send::<ChangedCount>(Method::DELETE, &path, &RequestedResource::new(&name, None))
            .await
        {
            Err(error) if !error.is::<NotFound>() => Err(error.context(format!(
                "a queued call may be left; run `slimfaas queue purge {name} --all --yes`"
            ))),
            _ => Ok(()),
        }
    }

    /// Addresses the objects of one kind in the namespace of `workload`.
    fn api(&self, workload: &TestWorkload, api_version: &str, kind: &str) -> Api<DynamicObject> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let resource = resource(group, version, kind);
        Api::namespaced_with(self.client.clone(), &workload.namespace, &resource)
    }

    async fn create(&self, api: &Api<DynamicObject>, manifest: &Value) -> StepResult {
        let object = DynamicObject::from_value(manifest).expect("the test's manifests are valid");
        self.send(api.create(&PostParams::default(), &object))
            .await?;
        Ok(())
    }

    async fn send<T>(&self, request: impl Future<Output = kube::Result<T>>) -> StepResult<T> {
        match timeout(self.step_timeout, Box::pin(request)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(Symptom::ApiServer(RequestError::Failed(error).message())),
            Err(elapsed) => Err(Symptom::ApiServer(elapsed.to_string())),
        }
    }
}

fn no_status(error: anyhow::Error) -> Symptom {
    Symptom::NoStatus(format!("{error:#}"))
}
