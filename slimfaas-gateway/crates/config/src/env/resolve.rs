//! Resolves and validates the options that depend on each other.

use std::path::PathBuf;
use std::time::Duration;

use super::draft::{ConfigDraft, OrchestratorKind};
use super::options::{FUNCTION_DOMAINS, NAMESPACE_LABEL, ORCHESTRATOR, PEER_NODES};
use crate::fixed_functions::{self, KEY as FIXED_LIST};
use crate::settings::{Config, CorsOrigins, OrchestratorConfig};

/// The mount path of the volume in the manifests.
const KUBERNETES_STORE: &str = "/var/lib/slimfaas";

/// Default drain delay on Kubernetes. kube-proxy and ingress controllers usually stop routing to a
/// terminating pod within seconds, but can take fifteen on a busy cluster.
const KUBERNETES_DRAIN_DELAY: Duration = Duration::from_secs(20);

/// Completes a draft in which every option has been parsed.
pub(super) fn resolve_dependent_options(draft: &mut ConfigDraft) {
    draft.config.orchestrator = choose_orchestrator(draft);
    apply_orchestrator_defaults(draft);
    choose_store(&mut draft.config);

    check_nodes(draft);
    check_domains(draft);
    check_urls(draft);
}

fn choose_orchestrator(draft: &mut ConfigDraft) -> OrchestratorConfig {
    let has_list = draft.functions.is_some();
    let orchestrator = match draft.orchestrator {
        OrchestratorKind::Fixed => return fixed_list(draft),
        OrchestratorKind::Unset if has_list => return fixed_list(draft),
        OrchestratorKind::Unset | OrchestratorKind::Kubernetes => OrchestratorConfig::Kubernetes,
        OrchestratorKind::Local => OrchestratorConfig::Local,
    };

    if has_list {
        let message = "ignored: another orchestrator is configured; to use the list, set \
                       SLIMFAAS_ORCHESTRATOR to Mock";
        draft.warn(FIXED_LIST, message);
    }
    orchestrator
}

/// Validates the fixed list, so that the start cannot fail later.
fn fixed_list(draft: &mut ConfigDraft) -> OrchestratorConfig {
    let Some(text) = draft.functions.take() else {
        let message = format!("the orchestrator is Mock, but {FIXED_LIST} is not set");
        draft.reject(ORCHESTRATOR, message);
        return OrchestratorConfig::Fixed(String::new());
    };

    // An invalid template was already reported.
    if let Ok(templates) = draft.config.url_templates() {
        match fixed_functions::parse(&text, &templates, &draft.config.namespace) {
            Ok(list) => draft.warnings.extend(list.warnings),
            Err(problems) => draft.problems.extend(problems),
        }
    }
    OrchestratorConfig::Fixed(text)
}

fn apply_orchestrator_defaults(draft: &mut ConfigDraft) {
    let default_cors = match draft.config.orchestrator {
        OrchestratorConfig::Local => CorsOrigins::Listed(Vec::new()),
        OrchestratorConfig::Kubernetes | OrchestratorConfig::Fixed(_) => CorsOrigins::Any,
    };
    draft.config.cors = draft.cors.take().unwrap_or(default_cors);

    let default_delay = match draft.config.orchestrator {
        OrchestratorConfig::Kubernetes => KUBERNETES_DRAIN_DELAY,
        OrchestratorConfig::Local | OrchestratorConfig::Fixed(_) => Duration::ZERO,
    };
    draft.config.drain_delay = draft.drain_delay.unwrap_or(default_delay);
}

/// Applies the orchestrator's default directory. In local mode, the manifest has it.
fn choose_store(config: &mut Config) {
    config.store_is_temporary = false;

    match (&config.orchestrator, &config.store_directory) {
        (OrchestratorConfig::Kubernetes, None) => {
            config.store_directory = Some(KUBERNETES_STORE.into());
        }
        (OrchestratorConfig::Fixed(_), None) => {
            config.store_directory = Some(temporary_store(config));
            config.store_is_temporary = true;
            config.store_is_ephemeral = true;
        }
        (OrchestratorConfig::Kubernetes | OrchestratorConfig::Fixed(_), Some(directory))
            if directory.as_os_str() == "none" =>
        {
            config.store_directory = None;
        }
        _ => {}
    }
}

fn temporary_store(config: &Config) -> PathBuf {
    // The port separates the gateways of a machine, and stays the same across restarts.
    let port = config.listen.ports.iter().copied().find(|port| *port != 0);
    let instance = port.map_or_else(std::process::id, u32::from);
    std::env::temp_dir().join(format!("slimfaas-{}-{instance}", config.pod_name))
}

fn check_nodes(draft: &mut ConfigDraft) {
    if draft.config.peer.nodes.is_empty() {
        return;
    }

    if !matches!(draft.config.orchestrator, OrchestratorConfig::Fixed(_)) {
        let message = "ignored: it only applies to a fixed list of functions";
        draft.warn(PEER_NODES, message);
    } else if draft.config.peer.key_file.is_none() {
        let message = "gateways need a shared key: set SlimFaas__Peer__KeyFile on all of them";
        draft.reject(PEER_NODES, message);
    }
}

/// Rejects Service URLs on a cluster-wide gateway. A tenant's ExternalName Service could lead the
/// gateway, whose identity passes all guards, to the private pods of another tenant.
fn check_urls(draft: &mut ConfigDraft) {
    if draft.config.namespace_label.is_some()
        && let Ok(templates) = draft.config.url_templates()
        && !templates.uses_pod_addresses()
    {
        let message = "a cluster-wide gateway must call pods by their addresses, since tenants \
                       control the names; use {pod_ip} as the host in SlimFaas__BaseFunctionUrl \
                       and SlimFaas__BaseFunctionPodUrl, or install with clusterWide=false";
        draft.reject(NAMESPACE_LABEL, message);
    }
}

/// Rejects function domains in which every name is one of the gateway's.
fn check_domains(draft: &mut ConfigDraft) {
    let rules = draft.config.host_rules();
    for domain in draft.config.function_domains.clone() {
        if rules.is_gateway(&format!("*.{domain}")) {
            let message = format!(
                "all names in {domain} are the gateway's, as Services or by \
                 SlimFaas__AllowedHosts; choose another domain, or list the gateway's names one \
                 by one"
            );
            draft.reject(FUNCTION_DOMAINS, message);
        }
    }
}
