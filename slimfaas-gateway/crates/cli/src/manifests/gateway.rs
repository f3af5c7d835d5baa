//! Recognizes the workload of a gateway, and reads its options.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use serde_json::{Value, json};
use slimfaas_config::env::{Invalid, Loaded};
use slimfaas_config::{Config, env};
use slimfaas_kube_objects::installation::Installation;
use slimfaas_kube_objects::namespaces::NamespaceSelection;

use super::finding::Finding;
use super::manifest::{namespace, template};
use super::variables::{VariableSources, variable_sources};

/// The labels of each Namespace.
pub(super) type NamespaceLabels = BTreeMap<String, BTreeMap<String, String>>;

/// The workload of a gateway.
pub(super) struct Gateway {
    pub(super) object: Value,
    pub(super) pod: PodSpec,
    pub(super) config: Config,
    pub(super) account: Installation,
    /// The namespaces that the options select, among those that the check knows.
    namespaces: BTreeSet<Arc<str>>,
}

impl Gateway {
    /// Recognizes a gateway, and validates the options that its manifest contains. `labels` has the
    /// labels of the known Namespaces, and the ConfigMaps among `objects` may have further options.
    pub(super) fn of(
        object: &Value,
        objects: &[Value],
        labels: &NamespaceLabels,
        findings: &mut Vec<Finding>,
    ) -> Option<Self> {
        let pod = template(object)?.spec?;
        let mut containers = pod.containers.iter();
        let mut container = containers
            .find(|container| runs_gateway(container))?
            .clone();
        VariableSources::among(objects, namespace(object)).resolve(&mut container);
        let config = load_config(object, &container, findings)?;

        let account_name = pod.service_account_name.as_deref().unwrap_or("default");
        let account = Installation {
            namespace: namespace(object).into(),
            name: account_name.into(),
        };

        let selection = NamespaceSelection::of(&config);
        let mut namespaces = BTreeSet::from([Arc::clone(&selection.own)]);
        for (name, labels) in labels {
            if selection.includes(name, labels) {
                namespaces.insert(name.as_str().into());
            }
        }

        Some(Self {
            namespaces,
            object: object.clone(),
            pod,
            config,
            account,
        })
    }

    /// Returns the kind and the name of each object from which the gateway takes variables.
    pub(super) fn option_sources(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let containers = self.pod.containers.iter();
        containers
            .filter(|container| runs_gateway(container))
            .flat_map(variable_sources)
    }

    pub(super) fn namespaces(&self) -> impl Iterator<Item = &str> {
        self.namespaces.iter().map(|name| &**name)
    }

    pub(super) fn serves(&self, namespace: &str) -> bool {
        self.namespaces.contains(namespace)
    }
}

/// Returns the container of a pod that runs a gateway, with the options that its manifest contains.
pub(crate) fn gateway_container(pod: &Pod) -> Option<(&Container, Config)> {
    let mut containers = pod.spec.as_ref()?.containers.iter();
    let container = containers.find(|container| runs_gateway(container))?;

    let object = json!({"metadata": {"namespace": pod.metadata.namespace}});
    let config = load_config(&object, container, &mut Vec::new())?;
    Some((container, config))
}

fn runs_gateway(container: &Container) -> bool {
    let words = container.command.iter().chain(&container.args).flatten();
    let has_subcommand = words.clone().any(|word| word == "gateway");
    let is_slimfaas = words
        .chain(&container.image)
        .any(|word| word.contains("slimfaas"));
    has_subcommand && is_slimfaas
}

/// Loads a gateway's configuration from its container's environment, and adds a finding for each
/// invalid option and each warning. Returns `None` if it does not load even without those options.
fn load_config(
    object: &Value,
    container: &Container,
    findings: &mut Vec<Finding>,
) -> Option<Config> {
    let mut variables = literal_variables(container);
    // Unless a literal value says otherwise, assume the namespace of the gateway's workload.
    variables
        .entry("SlimFaas__Namespace".to_owned())
        .or_insert_with(|| namespace(object).to_owned());

    let Loaded { config, warnings } = match env::load(variables.clone()) {
        Ok(loaded) => loaded,
        // Load again without the invalid options, so that the remaining checks can still run.
        Err(Invalid { problems, .. }) => {
            for problem in problems {
                findings.push(Finding::error(object, format!("does not start: {problem}")));
                variables.remove(&problem.key);
            }
            env::load(variables).ok()?
        }
    };

    for warning in warnings {
        findings.push(Finding::warning(object, warning));
    }
    Some(config)
}

/// Returns the environment variables whose values are known. Those of Secrets are left out, since
/// findings quote values.
fn literal_variables(container: &Container) -> BTreeMap<String, String> {
    let variables = container.env.iter().flatten();
    variables
        .filter(|variable| {
            let source = variable.value_from.as_ref();
            source.is_none_or(|source| source.secret_key_ref.is_none())
        })
        .filter_map(|variable| Some((variable.name.clone(), variable.value.clone()?)))
        .collect()
}
