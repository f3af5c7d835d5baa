//! Finds the workloads that the API server calls, as a webhook or as an APIService.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slimfaas_config::annotations::SAFE_TO_STOP;
use slimfaas_kube_objects::extensions::ExtensionFacts;
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::BoundService;
use slimfaas_model::spec::FunctionSpec;

use super::multi_map::MultiMap;
use super::workloads::{WorkloadIndex, function_ids};

#[derive(Default)]
pub(super) struct ApiExtensions {
    by_uid: BTreeMap<Uid, ExtensionFacts>,
    by_service: MultiMap<FunctionId, Uid>,
}

impl ApiExtensions {
    /// Stores an extension, or removes it if `extension` is `None`. Returns the affected functions.
    pub(super) fn set(
        &mut self,
        workloads: &WorkloadIndex,
        uid: &Uid,
        extension: Option<ExtensionFacts>,
    ) -> Vec<FunctionId> {
        // Controllers rewrite their certificates, and the status of an APIService changes.
        if self.by_uid.get(uid) == extension.as_ref() {
            return Vec::new();
        }

        let mut namespaces = BTreeSet::new();
        if let Some(former) = self.by_uid.remove(uid) {
            for service in former.services {
                self.by_service.remove(&service, uid);
                namespaces.insert(service.namespace);
            }
        }
        if let Some(extension) = extension {
            for service in &extension.services {
                self.by_service.insert(service.clone(), Uid::clone(uid));
                namespaces.insert(Arc::clone(&service.namespace));
            }
            self.by_uid.insert(Uid::clone(uid), extension);
        }

        function_ids(
            namespaces
                .iter()
                .flat_map(|name| workloads.in_namespace(name)),
        )
    }

    /// Returns whether the API server calls any Service of a namespace.
    pub(super) fn calls_into(&self, namespace: &str) -> bool {
        let mut entries = self.by_service.starting_at(FunctionId::new(namespace, ""));
        entries
            .next()
            .is_some_and(|(service, _)| *service.namespace == *namespace)
    }

    /// Returns the title of an extension that calls one of a workload's `services`, unless the
    /// workload itself consents to a stop.
    pub(super) fn calling(
        &self,
        workload: &Workload,
        spec: &FunctionSpec,
        services: &[BoundService<'_>],
    ) -> Option<&str> {
        if consents_itself(workload, spec) {
            return None;
        }

        services.iter().find_map(|bound| {
            let service = FunctionId::new(&workload.id.namespace, &bound.service.name);
            let uid = self.by_service.get(&service).next()?;
            Some(self.by_uid.get(uid)?.title.as_str())
        })
    }
}

/// Returns whether a workload has its own consent to a stop. That of a Namespace is about data, and
/// may be older than the webhook.
pub(super) fn consents_itself(workload: &Workload, spec: &FunctionSpec) -> bool {
    let function = workload.function.as_ref();
    spec.is_safe_to_stop
        && function.is_some_and(|function| function.annotations.contains_key(SAFE_TO_STOP))
}
