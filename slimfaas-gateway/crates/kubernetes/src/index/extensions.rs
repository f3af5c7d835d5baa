//! Finds the workloads that the API server calls, as a webhook or as an APIService.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use slimfaas_config::annotations::SAFE_TO_STOP;
use slimfaas_kube_objects::extensions::{CalledService, ExtensionFacts};
use slimfaas_kube_objects::ingress::IngressFacts;
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::services::ServiceFacts;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::{BoundService, ServiceTraits};
use slimfaas_model::spec::FunctionSpec;

use super::multi_map::MultiMap;
use super::services::ServiceIndex;
use super::workloads::{WorkloadIndex, function_ids};

#[derive(Default)]
pub(super) struct ApiExtensions {
    by_uid: BTreeMap<Uid, ExtensionFacts>,
    by_service: MultiMap<CalledService, Uid>,
}

impl ApiExtensions {
    /// Stores an extension, or removes it if `extension` is `None`. Returns the affected functions.
    pub(super) fn set(
        &mut self,
        workloads: &WorkloadIndex,
        services: &ServiceIndex,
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
                namespaces.extend(namespaces_of(&service, services));
            }
        }
        if let Some(extension) = extension {
            for service in &extension.services {
                self.by_service.insert(service.clone(), Uid::clone(uid));
                namespaces.extend(namespaces_of(service, services));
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
    pub(super) fn calls_into(&self, namespace: &str, services: &ServiceIndex) -> bool {
        let first_name = CalledService::Named(FunctionId::new(namespace, ""));
        if let Some((CalledService::Named(id), _)) = self.by_service.starting_at(first_name).next()
            && *id.namespace == *namespace
        {
            return true;
        }

        // The other references sort after names. Few extensions have one, whereas Services can be many.
        let first_address = CalledService::At(Ipv4Addr::UNSPECIFIED.into());
        self.by_service
            .starting_at(first_address)
            .any(|(called, _)| leads_into(called, namespace, services))
    }

    /// Returns whether the API server calls a Service by an address, a node port or its own host.
    pub(super) fn calls_address_of(&self, service: &ServiceFacts) -> bool {
        let hosts = service.external_hosts.iter().cloned();
        CalledService::without_name(&service.traits)
            .chain(hosts.map(CalledService::Host))
            .any(|called| self.calls(&called))
    }

    /// Returns the functions whose plans depend on a version of an Ingress.
    pub(super) fn affected_by(
        &self,
        workloads: &WorkloadIndex,
        ingress: &IngressFacts,
    ) -> Vec<FunctionId> {
        let mut hosts = ingress.routes.iter().map(|route| Arc::clone(&route.host));
        if !hosts.any(|host| self.calls(&CalledService::Host(host))) {
            return Vec::new();
        }
        function_ids(workloads.in_namespace(&ingress.namespace))
    }

    fn calls(&self, called: &CalledService) -> bool {
        self.by_service.get(called).next().is_some()
    }

    /// Returns the title of an extension that calls one of a workload's `services`, unless the
    /// workload itself consents to a stop.
    pub(super) fn calling(
        &self,
        index: &ServiceIndex,
        workload: &Workload,
        spec: &FunctionSpec,
        services: &[BoundService<'_>],
    ) -> Option<&str> {
        if consents_itself(workload, spec) {
            return None;
        }

        let namespace = &*workload.id.namespace;
        let uid = services
            .iter()
            .flat_map(|bound| references_to(namespace, bound.service))
            .find_map(|called| self.by_service.get(&called).next())
            .or_else(|| self.calling_by_host(index, namespace, services))?;
        Some(self.by_uid.get(uid)?.title.as_str())
    }

    /// Returns an extension whose host leads to one of `services`.
    fn calling_by_host(
        &self,
        index: &ServiceIndex,
        namespace: &str,
        services: &[BoundService<'_>],
    ) -> Option<&Uid> {
        for (called, uid) in self.by_service.starting_at(CalledService::Host("".into())) {
            let CalledService::Host(host) = called else {
                continue;
            };
            if !leads_into(called, namespace, index) {
                continue;
            }

            for bound in services {
                let id = FunctionId::new(namespace, &bound.service.name);
                if index.behind_host(host, id.clone()).next() == Some(&id) {
                    return Some(uid);
                }
            }
        }
        None
    }
}

/// Returns the ways to refer to a Service that no other Service can claim.
fn references_to(namespace: &str, service: &ServiceTraits) -> impl Iterator<Item = CalledService> {
    let name = CalledService::Named(FunctionId::new(namespace, &service.name));
    std::iter::once(name).chain(CalledService::without_name(service))
}

fn namespaces_of(called: &CalledService, services: &ServiceIndex) -> Vec<Arc<str>> {
    match called {
        CalledService::Named(id) => vec![Arc::clone(&id.namespace)],
        CalledService::At(_) | CalledService::NodePort(_) => services
            .called_as(called)
            .map(|service| service.namespace.as_str().into())
            .collect(),
        CalledService::Host(host) => services
            .behind_host(host, FunctionId::default())
            .map(|service| Arc::clone(&service.namespace))
            .collect(),
    }
}

/// Returns whether a reference leads into a namespace, without visiting the claims of other tenants.
fn leads_into(called: &CalledService, namespace: &str, services: &ServiceIndex) -> bool {
    let CalledService::Host(host) = called else {
        let namespaces = namespaces_of(called, services);
        return namespaces.iter().any(|other| **other == *namespace);
    };

    let first = FunctionId::new(namespace, "");
    let service = services.behind_host(host, first).next();
    service.is_some_and(|service| *service.namespace == *namespace)
}

/// Returns whether a workload has its own consent to a stop. That of a Namespace is about data, and
/// may be older than the webhook.
pub(super) fn consents_itself(workload: &Workload, spec: &FunctionSpec) -> bool {
    let function = workload.function.as_ref();
    spec.is_safe_to_stop
        && function.is_some_and(|function| function.annotations.contains_key(SAFE_TO_STOP))
}
