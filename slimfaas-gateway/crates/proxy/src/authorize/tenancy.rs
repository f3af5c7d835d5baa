//! Decides what a caller without a token learns of other namespaces, and which pods the
//! installation trusts across namespaces.
//!
//! SlimFaas (.NET) serves one namespace, whose status and wake routes are open to every caller. A
//! cluster-wide gateway keeps that for its own namespace. Every other namespace is *isolated*:
//! callers from outside it get only the public functions and jobs that they name.

use std::net::IpAddr;
use std::sync::Arc;

use slimfaas_config::Config;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::visibility::{CallerSelector, Trust};
use slimfaas_model::net::network::IpNetwork;
use slimfaas_registry::PeerPod;
use slimfaas_registry::view::Function;

use super::provenance::CallbackSender;
use super::visibility::is_inside;

/// The boundaries between the namespaces of one installation. The default has none.
#[derive(Debug, Default)]
pub struct Tenancy {
    gateway_namespace: Arc<str>,
    is_cluster_wide: bool,
    /// `SlimFaas__HidePrivateFunctions`.
    hides_private: bool,
    monitors: Vec<CallerSelector>,
    proxy_namespaces: Vec<String>,
}

impl Tenancy {
    /// Reads the boundaries from the options.
    pub fn of(config: &Config) -> Arc<Self> {
        Arc::new(Self {
            gateway_namespace: config.namespace.as_str().into(),
            is_cluster_wide: config.namespace_label.is_some(),
            hides_private: config.hides_private,
            monitors: config.monitoring_callers.clone(),
            proxy_namespaces: config.proxy_namespaces.clone(),
        })
    }

    pub(crate) fn gateway_namespace(&self) -> &Arc<str> {
        &self.gateway_namespace
    }

    /// Returns whether any namespace can join.
    pub fn is_cluster_wide(&self) -> bool {
        self.is_cluster_wide
    }

    /// Returns whether a namespace is a tenant's. The gateway applies the NetworkPolicies of both
    /// ends to calls from outside it, since the network plugin sees only two separate connections.
    #[inline]
    pub(crate) fn isolates(&self, namespace: &str) -> bool {
        self.is_cluster_wide() && namespace != &*self.gateway_namespace
    }

    /// Returns whether lists show `caller` anything of a namespace.
    pub fn lists(&self, caller: &Caller, namespace: &str) -> bool {
        !self.isolates(namespace) || is_inside(caller, namespace)
    }

    /// Returns whether `caller` may learn the names of a namespace's private functions and jobs.
    pub fn reveals_private(&self, caller: &Caller, namespace: &str) -> bool {
        self.is_open(namespace) || is_inside(caller, namespace)
    }

    /// Returns whether every caller may learn the private names of a namespace.
    pub fn is_open(&self, namespace: &str) -> bool {
        !self.hides_private && !self.isolates(namespace)
    }

    /// Returns whether `source` may send result callbacks to `receiver`. A callback has no connection
    /// on which NetworkPolicies could be evaluated, so any policy of either tenant forbids it.
    pub(crate) fn allows_callback(&self, source: CallbackSender<'_>, receiver: &Function) -> bool {
        if source.id.namespace == receiver.id.namespace || !self.isolates(&receiver.id.namespace) {
            return true;
        }

        let may_restrict_egress = source.may_have_policies && self.isolates(&source.id.namespace);
        !may_restrict_egress && !receiver.workload.has_network_policies
    }

    /// Returns whether a caller may read the metrics, which name the workloads of all namespaces.
    pub(crate) fn reveals_metrics(&self, caller: Option<&PeerPod>) -> bool {
        if self.hides_private {
            return false;
        }
        !self.is_cluster_wide() || caller.is_some_and(|pod| self.is_monitor(pod))
    }

    /// Returns whether `SlimFaas__MonitoringCallers` lists a trusted pod.
    pub(crate) fn is_monitor(&self, pod: &PeerPod) -> bool {
        let mut monitors = self.monitors.iter();
        pod.trust == Trust::Trusted
            && monitors.any(|monitor| monitor.selects(&pod.workload.namespace, &pod.workload.name))
    }

    /// Returns whether a peer may name its clients in `X-Forwarded-For`. The `declared` proxies
    /// replace the recognition of ingress controllers.
    pub(crate) fn trusts_as_proxy(
        &self,
        address: IpAddr,
        pod: Option<&PeerPod>,
        declared: &[IpNetwork],
    ) -> bool {
        let mut matching = declared.iter().filter(|proxy| proxy.contains(address));

        // A tenant chooses its pods' labels, and shares the pod network with the real proxies.
        if pod.is_some_and(|pod| !self.may_have_proxies(&pod.workload.namespace)) {
            return matching.any(|proxy| proxy.is_single_address());
        }

        if declared.is_empty() {
            return pod.is_some_and(|pod| pod.is_ingress);
        }
        matching.next().is_some()
    }

    /// Returns whether the installation lets the pods of a namespace be proxies for all others.
    fn may_have_proxies(&self, namespace: &str) -> bool {
        namespace == &*self.gateway_namespace
            || self.proxy_namespaces.iter().any(|name| name == namespace)
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_model::function::FunctionId;

    use super::*;

    fn tenancy(is_cluster_wide: bool) -> Tenancy {
        Tenancy {
            gateway_namespace: "slimfaas".into(),
            is_cluster_wide,
            hides_private: false,
            monitors: vec![CallerSelector::parse("monitoring/*").unwrap()],
            proxy_namespaces: vec!["edge".to_owned()],
        }
    }

    fn pod(namespace: &str, is_ingress: bool) -> PeerPod {
        PeerPod {
            workload: FunctionId::new(namespace, "web"),
            job: None,
            trust: Trust::Trusted,
            is_ingress,
        }
    }

    #[test]
    fn only_the_installation_makes_a_proxy() {
        let tenancy = tenancy(true);

        for (declared, pod, expected) in [
            (None, Some(pod("edge", true)), true),
            (None, Some(pod("slimfaas", true)), true),
            (None, Some(pod("edge", false)), false),
            (None, Some(pod("shop", true)), false),
            (None, None, false),
            (Some("10.0.0.0/8"), None, true),
            (Some("10.0.0.0/8"), Some(pod("edge", false)), true),
            (Some("10.0.0.0/8"), Some(pod("shop", true)), false),
            (Some("10.0.0.7"), Some(pod("shop", false)), true),
            (Some("10.0.0.8"), Some(pod("edge", true)), false),
        ] {
            let declared: Option<IpNetwork> = declared.map(|text| text.parse().unwrap());
            let address = [10, 0, 0, 7].into();
            let is_trusted = tenancy.trusts_as_proxy(address, pod.as_ref(), declared.as_slice());
            assert_eq!(is_trusted, expected, "{declared:?} {pod:?}");
        }
    }

    #[test]
    fn only_a_cluster_wide_gateway_closes_the_open_routes() {
        for (is_cluster_wide, is_open) in [(false, true), (true, false)] {
            let tenancy = tenancy(is_cluster_wide);
            assert!(tenancy.reveals_private(&Caller::Outside, "slimfaas"));
            assert_eq!(tenancy.lists(&Caller::Outside, "shop"), is_open);
            assert_eq!(tenancy.reveals_private(&Caller::Outside, "shop"), is_open);
            assert_eq!(tenancy.reveals_metrics(None), is_open);
        }
    }

    #[test]
    fn a_proxy_among_the_monitors_gets_no_metrics() {
        let tenancy = tenancy(true);
        let mut monitor = pod("monitoring", false);
        assert!(tenancy.reveals_metrics(Some(&monitor)));

        monitor.trust = Trust::Untrusted;
        assert!(!tenancy.reveals_metrics(Some(&monitor)));
    }
}
