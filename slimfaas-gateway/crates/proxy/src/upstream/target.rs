//! Finds the endpoints behind one port of a Service, which may differ from the function's own in
//! their port, their protocol and their pods.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

use slimfaas_model::service::ServiceTarget;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_registry::pod::{Pod, PodState};
use slimfaas_registry::view::{Address, BaseUrl, Endpoint, Function};

/// Number of addresses at which the cache is cleared. That only costs new upstream connections.
const ADDRESSES_MAX: usize = 1024;

/// One core's endpoints that are not in the registry. They are cached so that requests share
/// upstream connections.
#[derive(Default)]
pub(crate) struct TargetEndpoints(RefCell<HashMap<Address, Vec<Arc<Endpoint>>>>);

impl TargetEndpoints {
    /// Returns an endpoint for each pod of `target` that is in `state`.
    pub(crate) fn select(
        &self,
        function: &Function,
        target: &ServiceTarget,
        protocol: UpstreamProtocol,
        state: &PodState,
    ) -> Arc<[Arc<Endpoint>]> {
        function
            .pods
            .iter()
            .filter(|pod| pod.state == *state)
            .filter(|pod| is_selected(function, target, pod))
            .filter_map(|pod| self.endpoint(function, pod, target.pod_port?, protocol))
            .collect()
    }

    fn endpoint(
        &self,
        function: &Function,
        pod: &Pod,
        port: u16,
        protocol: UpstreamProtocol,
    ) -> Option<Arc<Endpoint>> {
        let mut address = pod
            .direct_url
            .as_ref()
            .or(pod.url.as_ref())?
            .address
            .clone();
        match &mut address {
            Address::Socket(socket) => socket.set_port(port),
            Address::Host(_, host_port) => *host_port = port,
        }

        let mut cache = self.0.borrow_mut();
        let cached = cache.get(&address).into_iter().flatten();
        let existing = function.endpoints.iter().chain(cached).find(|endpoint| {
            endpoint.url.address == address
                && endpoint.pod == pod.name
                && endpoint.protocol == protocol
        });
        if let Some(existing) = existing {
            return Some(Arc::clone(existing));
        }

        let mut endpoint = Endpoint::new(&pod.name, BaseUrl::http(address.clone()), protocol);
        endpoint.closes_after_body = function.spec.closes_after_body;
        let endpoint = Arc::new(endpoint);

        if cache.len() >= ADDRESSES_MAX {
            cache.clear();
        }
        let at_address = cache.entry(address).or_default();
        at_address.retain(|other| other.pod == pod.name);
        at_address.push(Arc::clone(&endpoint));
        Some(endpoint)
    }
}

fn is_selected(function: &Function, target: &ServiceTarget, pod: &Pod) -> bool {
    if let Some(service) = &target.role_service
        && !function.workload.has_role(&pod.name, service)
    {
        return false;
    }
    target.pod.as_ref().is_none_or(|name| *name == pod.name)
}

#[cfg(test)]
mod tests {
    use slimfaas_model::function::{FunctionId, WorkloadKind};
    use slimfaas_model::scaling::operator::OperatedState;
    use slimfaas_registry::{FunctionReport, Registry};

    use super::*;

    fn pod(ordinal: u8, state: PodState) -> Pod {
        let address = Address::Socket(([10, 0, 0, ordinal], 80).into());
        Pod {
            name: format!("db-{ordinal}").into(),
            url: Some(BaseUrl::http(address)),
            direct_url: None,
            instance: Default::default(),
            state,
            message: None,
        }
    }

    #[test]
    fn selects_the_port_and_the_pods_of_a_target() {
        use PodState::{Ready, Starting};

        let id = FunctionId::new("shop", "db");
        let registry = Registry::new("shop");
        registry.put(FunctionReport {
            id: id.clone(),
            kind: WorkloadKind::StatefulSet,
            created: 0,
            spec: Arc::default(),
            problems: Arc::default(),
            image: None,
            replicas_requested: 3,
            autoscaler: None,
            workload: Default::default(),
            pods: vec![pod(0, Ready), pod(1, Ready), pod(2, Starting)],
        });
        let function = Arc::clone(registry.view().function(&id).unwrap());
        let cache = TargetEndpoints::default();

        for (pod, state, expected) in [
            (None, Ready, "10.0.0.0:22 10.0.0.1:22"),
            (Some("db-1"), Ready, "10.0.0.1:22"),
            (Some("db-2"), Ready, ""),
            (Some("db-2"), Starting, "10.0.0.2:22"),
        ] {
            let target = ServiceTarget {
                function: id.clone(),
                pod_port: Some(22),
                pod: pod.map(Arc::from),
                role_service: None,
                includes_unready_pods: true,
            };
            let first = cache.select(&function, &target, UpstreamProtocol::H2c, &state);
            let addresses: Vec<_> = first.iter().map(|found| found.url.authority()).collect();
            assert_eq!(addresses.join(" "), expected);

            let second = cache.select(&function, &target, UpstreamProtocol::H2c, &state);
            assert!(first.iter().zip(&*second).all(|(a, b)| a.id == b.id));
        }

        let mut operated = Function::clone(&function);
        operated.workload.operated = Some(Arc::new(OperatedState {
            is_ready: true,
            has_assigned_roles: true,
            pods_by_service: [("db-rw".into(), vec!["db-1".into()])].into(),
        }));
        let primary = ServiceTarget {
            function: id,
            pod_port: Some(22),
            pod: None,
            role_service: Some("db-rw".into()),
            includes_unready_pods: false,
        };
        let endpoints = cache.select(&operated, &primary, UpstreamProtocol::H2c, &Ready);
        let pods: Vec<_> = endpoints.iter().map(|endpoint| &*endpoint.pod).collect();
        assert_eq!(pods, ["db-1"]);
    }
}
