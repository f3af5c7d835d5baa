//! Decides which namespace the plain names of a connection's requests mean.
//!
//! As in Kubernetes' DNS, a plain name of a function or job means the namespace of the calling pod.
//! External callers, untrusted pods, proxies and the pods of namespaces that are not served get the
//! gateway's namespace. A name is looked up in that one namespace, and never falls through.

use std::sync::Arc;
use std::time::Duration;

use http::request;
use slimfaas_ebpf::contract::{CallerReply, Identity, IdentityFlags, Verdict};
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::visibility::Trust;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::PeerPod;
use slimfaas_registry::view::View;

use super::{Connection, IDENTIFY_INTERVAL, IDENTIFY_TIMEOUT};
use crate::rejection::Rejection;
use crate::route::{Home, router};
use crate::wire::headers::is_forwarded;

/// Time for which a connection keeps its home. The pod's namespace may join or leave.
const HOME_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The home of a connection's peer, as far as it is known without waiting.
enum PeerHome {
    Known(Home),
    /// The peer's tag proves a pod that is not listed yet, or no pod is listed yet.
    Pending,
    /// No pod has the peer's address. It is an external caller, or else a new pod without a tag.
    Unknown,
}

impl PeerHome {
    /// Returns the home of a request that waits no longer.
    fn settle(self, view: &View) -> Result<Home, Rejection> {
        match self {
            Self::Known(home) => Ok(home),
            Self::Unknown => Ok(Home::Gateway),
            Self::Pending if view.has_started() => Err(Rejection::UnknownPod),
            Self::Pending => Err(Rejection::NotListed),
        }
    }
}

impl Connection {
    /// Returns the caller's home, and waits briefly for the pod of a new caller.
    ///
    /// A peer without a tag may be an external caller, whose calls a tenant's pending pod must not
    /// delay. It waits only if its request would fail in the gateway's namespace, which
    /// `succeeds_outside` tells, or if it [is new in the cluster](Self::is_new_in_cluster).
    pub(crate) async fn home(
        &self,
        head: &request::Parts,
        succeeds_outside: impl Fn() -> bool,
    ) -> Result<Home, Rejection> {
        let gateway = self.gateway();
        let mut deadline = None;
        loop {
            let may_become_known = match self.peer_home() {
                PeerHome::Known(home) => return Ok(home),
                PeerHome::Pending => true,
                PeerHome::Unknown => {
                    let is_external = is_forwarded(&head.headers)
                        || (succeeds_outside() && !self.is_new_in_cluster(head));
                    if is_external {
                        return Ok(Home::Gateway);
                    }
                    gateway.callers.awaits_tenant_addresses()
                }
            };

            let now = clock::now();
            if !may_become_known || now >= *deadline.get_or_insert(now + IDENTIFY_TIMEOUT) {
                // The last pending pod may have got the peer's address since the lookup above.
                return self.peer_home().settle(&gateway.registry.view());
            }
            // Boxed to keep the future of synchronous calls small.
            Box::pin(tokio::time::sleep(IDENTIFY_INTERVAL)).await;
        }
    }

    /// Returns whether the peer calls the gateway by a name of the cluster's DNS, and has first done
    /// so within [`IDENTIFY_TIMEOUT`]. So a tenant's pending pod delays a process of a node only once.
    fn is_new_in_cluster(&self, head: &request::Parts) -> bool {
        let gateway = self.gateway();
        let Some(host) = router::called_host(head) else {
            return false;
        };
        let view = gateway.registry.view();
        if !view.host_rules().is_cluster_name(&host.name) {
            return false;
        }

        let now = clock::now();
        let first_call = gateway.callers.record_unknown_call(self.peer.ip(), now);
        now < first_call + IDENTIFY_TIMEOUT
    }

    /// Returns the peer's home without waiting. A gateway of one namespace identifies no caller for
    /// this, and neither does the dashboard's port, whose users are operators.
    fn peer_home(&self) -> PeerHome {
        if !self.gateway().tenancy.is_cluster_wide() || self.guard().is_some() {
            return PeerHome::Known(Home::Gateway);
        }
        self.identify_home()
    }

    fn identify_home(&self) -> PeerHome {
        let now = Tick::of(clock::now());
        if let Some((home, expiry)) = &*self.cached_home.borrow()
            && now < *expiry
        {
            return PeerHome::Known(home.clone());
        }

        let gateway = self.gateway();
        if !gateway.registry.view().has_started() {
            return PeerHome::Pending;
        }

        // A client from outside need not wait for the lock of the index.
        let may_be_pod =
            self.has_trusted_tag || gateway.callers.tenant_at(self.peer.ip()).is_some();
        let pod = if may_be_pod { self.peer_pod() } else { None };
        let home = match pod {
            Some(pod) => self.home_of(&pod),
            None if self.has_proxy_address() => Home::Gateway,
            None if self.has_trusted_tag => return PeerHome::Pending,
            None => return PeerHome::Unknown,
        };

        *self.cached_home.borrow_mut() = Some((home.clone(), now + HOME_RECHECK_INTERVAL));
        PeerHome::Known(home)
    }

    /// Returns the home of the peer's pod. A namespace that is not listed or not evaluable stays the
    /// home of its pods, so that their calls fail instead of reaching another function.
    fn home_of(&self, pod: &PeerPod) -> Home {
        let gateway = self.gateway();
        let namespace = &pod.workload.namespace;
        if !gateway.callers.is_tenant(namespace) || self.is_known_proxy() {
            return Home::Gateway;
        }

        // The template of a function can withdraw the trust of its pods.
        let trust = match self.presumed_caller() {
            Caller::Pod { trust, .. } => trust,
            _ => pod.trust,
        };
        match trust {
            Trust::Trusted => Home::Tenant(Arc::clone(namespace)),
            Trust::Untrusted => Home::Gateway,
        }
    }
}

/// Returns whether a connection has the valid tag of a pod that may be trusted. The agent of this
/// node need not know its workload yet.
pub(super) fn is_trusted_tag(reply: &CallerReply) -> bool {
    match Verdict::from_u32(reply.verdict) {
        Some(Verdict::Known) => !reply.entry.flags.has(IdentityFlags::UNTRUSTED),
        Some(Verdict::Foreign) => reply.identity != Identity::NODE,
        Some(Verdict::Untagged | Verdict::Forged) | None => false,
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_ebpf::contract::IdentityEntry;

    use super::*;

    #[test]
    fn only_the_tag_of_a_trusted_pod_makes_a_request_wait_for_that_pod() {
        const POD: Identity = Identity(7);
        let no_flags = IdentityFlags::default();

        for (verdict, identity, flags, expected) in [
            (Verdict::Known, POD, no_flags, true),
            (Verdict::Foreign, POD, no_flags, true),
            (Verdict::Known, POD, IdentityFlags::UNTRUSTED, false),
            (Verdict::Foreign, Identity::NODE, no_flags, false),
            (Verdict::Forged, POD, no_flags, false),
            (Verdict::Untagged, Identity::NONE, no_flags, false),
        ] {
            let reply = CallerReply {
                identity,
                verdict: verdict.as_u32(),
                entry: IdentityEntry {
                    flags,
                    ..IdentityEntry::default()
                },
            };
            assert_eq!(is_trusted_tag(&reply), expected, "{verdict:?} {identity:?}");
        }
    }
}
