//! The Kubernetes orchestrator as a source of functions.

use std::path::Path;
use std::sync::Arc;

use slimfaas_config::Config;
use slimfaas_config::url_template::UrlError;
use slimfaas_coordination::PeerDiscovery;
use slimfaas_kubernetes::{ConnectError, GatewaySecret, KubeOptions, KubeOrchestrator, OwnPod};
use slimfaas_peer::key::{self, KeySource, Keys};
use slimfaas_platform::resources::ProcessResources;
use slimfaas_registry::Registry;
use slimfaas_scaler::WakeHandle;
use tokio::sync::watch;

use super::{FunctionSource, OrchestratorWorker};

/// Connects to the Kubernetes API, whose workloads are the functions. Completes `config` with the
/// size and the lifetime of the store's volume, from the pod's own spec.
///
/// # Errors
///
/// Fails if the URL template is invalid, or no API client can be created.
pub async fn connect(config: &mut Config) -> Result<FunctionSource, KubernetesError> {
    let registry = Registry::with_hosts(&config.namespace, config.host_rules());
    let object_memory = reserve_object_memory(config);
    let options = kube_options(config, object_memory)?;
    let orchestrator = KubeOrchestrator::connect(options, Arc::clone(&registry)).await?;
    let pod = apply_pod_spec(&orchestrator, config).await;

    Ok(FunctionSource {
        wake: WakeHandle::default(),
        registry,
        callers: Arc::<KubeOrchestrator>::clone(&orchestrator),
        jobs: Some(Arc::<KubeOrchestrator>::clone(&orchestrator)),
        identities: Some(Arc::<KubeOrchestrator>::clone(&orchestrator)),
        dependency_changes: Some(orchestrator.dependency_changes()),
        process_origins: None,
        peers: Some(kubernetes_peers(&orchestrator, config)),
        store_record: Some(orchestrator.led_store()),
        admin_token: kubernetes_admin_token(&orchestrator, config),
        grace_period: pod.and_then(|pod| pod.grace_period),
        worker: kubernetes_worker(Arc::clone(&orchestrator)),
        orchestrator,
    })
}

/// Returns the bytes for the objects of tenants, and deducts them from the memory from which all
/// other budgets follow. A gateway that serves only its own namespace has no budget for objects.
fn reserve_object_memory(config: &mut Config) -> Option<u64> {
    let limit = config
        .limits
        .memory_bytes
        .or(ProcessResources::of_process().memory)?;
    if config.namespace_label.is_none() {
        return Some(limit);
    }

    let reserved = limit / 2;
    config.limits.memory_bytes = Some(limit - reserved);
    Some(reserved)
}

fn kube_options(config: &Config, memory_limit: Option<u64>) -> Result<KubeOptions, UrlError> {
    Ok(KubeOptions {
        namespace: config.namespace.clone(),
        namespace_label: config.namespace_label.clone(),
        namespace_policy: config.namespace_policy.clone(),
        workload_kinds: config.workload_kinds.clone(),
        policy_kinds: config.policy_kinds.clone().leak(),
        connect: slimfaas_kubernetes::connect_by_tcp,
        templates: config.url_templates()?,
        pod_name: config.pod_name.clone(),
        peer_port: config.peer.port,
        service_ports: config.service_ports.clone(),
        release_percent: config.release_percent,
        configured_jobs: config.jobs_configuration.jobs.keys().cloned().collect(),
        memory_limit,
    })
}

/// Applies the size and the lifetime of the store's volume in this gateway's pod to `config`.
async fn apply_pod_spec(orchestrator: &KubeOrchestrator, config: &mut Config) -> Option<OwnPod> {
    let Some(dir) = &config.store_directory else {
        return orchestrator.read_own_pod(Path::new("/")).await;
    };
    let pod = orchestrator.read_own_pod(dir).await?;

    let limits = [config.store_volume_bytes, pod.volume_bytes];
    config.store_volume_bytes = limits.into_iter().flatten().min();
    if pod.is_ephemeral {
        config.store_is_ephemeral = true;
    }

    Some(pod)
}

fn kubernetes_peers(orchestrator: &KubeOrchestrator, config: &Config) -> PeerDiscovery {
    let keys = match &config.peer.key_file {
        Some(file) => KeySource::File(file.clone()),
        None => KeySource::Shared(orchestrator.share_secret(
            GatewaySecret::PeerKey,
            key::generate,
            Keys::parse,
        )),
    };

    PeerDiscovery {
        keys,
        is_scaling_leader: orchestrator.leads(),
        membership: orchestrator.peers(),
        desired_nodes: orchestrator.desired(),
        is_membership_known: orchestrator.is_listed(),
        is_view_stale: orchestrator.is_view_stale(),
        sees_all_calls: orchestrator.is_alone(),
        lists_only_running: true,
        shares_registry: false,
    }
}

fn kubernetes_admin_token(
    orchestrator: &KubeOrchestrator,
    config: &Config,
) -> Option<watch::Receiver<Arc<String>>> {
    if config.admin_token_file.is_some() {
        return None;
    }
    Some(orchestrator.share_secret(GatewaySecret::AdminToken, key::generate, str::parse))
}

fn kubernetes_worker(orchestrator: Arc<KubeOrchestrator>) -> OrchestratorWorker {
    Box::new(move |readiness, end| {
        // Readiness is blocked before the future is first polled, so that it never passes early.
        let blocker = readiness.block("the first list of functions and pods from the API server");
        orchestrator.run(blocker, end)
    })
}

/// The reason why Kubernetes cannot be used as the source of functions.
#[derive(Debug, thiserror::Error)]
pub enum KubernetesError {
    /// Connecting to the API server failed.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The URL template for functions is invalid.
    #[error("invalid template for function addresses: {0}")]
    Template(#[from] UrlError),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_objects_of_tenants_take_their_memory_from_the_other_budgets() {
        for (option, other_mib) in [
            (None, 512),
            (Some(("SlimFaas__NamespaceLabel", "team=shop")), 256),
        ] {
            let options = [("SlimFaas__Limits__MemoryBytes", "512MiB")]
                .into_iter()
                .chain(option)
                .map(|(name, value)| (name.to_owned(), value.to_owned()));
            let mut config = slimfaas_config::env::load(options).unwrap().config;

            let reserved = reserve_object_memory(&mut config);

            assert_eq!(config.limits.memory_bytes, Some(other_mib << 20));
            if option.is_some() {
                assert_eq!(reserved, Some((512 - other_mib) << 20));
            }
        }
    }
}
