//! An accepted connection, which identifies the caller: once, and only if a decision depends on it.

mod home;
mod service;
mod shares;

use std::cell::{Cell, RefCell};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderValue, request};
use slimfaas_ebpf::contract::{CallerReply, IdentityEntry, IdentityFlags, NameDigest, Verdict};
use slimfaas_model::access::caller::{Access, Caller};
use slimfaas_model::access::visibility::Trust;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain;
use slimfaas_platform::net::TcpStream;
use slimfaas_platform::net::socket_options::kernel_caller;
use slimfaas_registry::PeerPod;
use slimfaas_registry::agents::protection::DeniedCaller;
use slimfaas_registry::live::Live;
use slimfaas_registry::stats::edges::CallCounts;
use slimfaas_registry::view::Function;
use tokio::sync::{Notify, OnceCell, OwnedSemaphorePermit};

use self::service::ServiceClient;
pub(crate) use self::service::{IDENTIFY_INTERVAL, IDENTIFY_TIMEOUT};
pub(crate) use self::shares::RequestShare;
use super::gateway::{Core, Gateway};
use crate::authorize::call::RequestSender;
use crate::authorize::port_guard::PortGuard;
use crate::budget::Holding;
use crate::client::admission::Admitted;
use crate::client::streams::{Stream, Streams};
use crate::client::timeouts::ConnectionActivity;
use crate::rejection::{ConnectionLimit, Rejection};
use crate::route::Home;
use crate::wire::headers::{CALLBACK, X_FORWARDED_FOR, is_forwarded};

/// Time for which a peer stays trusted as a proxy. It may turn out to be a tenant's new pod.
const PROXY_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An accepted connection and what is known of its client. Lives as long as the connection, also
/// after an upgrade.
pub(crate) struct Connection {
    pub(crate) core: Rc<Core>,
    pub(crate) peer: SocketAddr,
    /// The address that the client has connected to; outside the local mode, that of the listener.
    local: SocketAddr,
    /// The peer's address, for `X-Forwarded-For`.
    peer_header: HeaderValue,
    /// The workload that the kernel named at accept time; `NameDigest::NONE` if the caller is
    /// external. Its permissions are looked up per request.
    kernel_workload_digest: Option<NameDigest>,
    /// The client's identity, if the kernel has authenticated it.
    identity: Option<IdentityEntry>,
    /// The kernel has authenticated the client as a node agent.
    pub(crate) is_agent: bool,
    /// The client's tag proves a pod, which is not known to be untrusted.
    has_trusted_tag: bool,
    /// The client of a Service, if the connection was accepted on the port of one.
    pub(crate) service: Option<Box<ServiceClient>>,
    /// The caller identified by address, used if the kernel has no answer.
    caller_by_address: OnceCell<Caller>,
    /// The peer counts as a proxy before this time.
    proxy_until: Cell<Tick>,
    /// The function that NetworkPolicies have last let the peer call, and the expiry of that verdict.
    allowed_route: RefCell<Option<(Arc<Live>, Tick)>>,
    /// The namespace that plain names mean, and the expiry of that answer.
    cached_home: RefCell<Option<(Home, Tick)>>,
    /// The counters that the last request used.
    cached_counters: RefCell<Option<CallerCounters>>,
    /// Limits how often the caller is looked up for the record of recent callers.
    pub(crate) last_caller_lookup: RefCell<Option<CallerLookup>>,
    pub(crate) activity: Arc<ConnectionActivity>,
    /// Delays the end of the process while the connection is in use.
    pub(crate) drain: drain::Watch,
    /// Asks an HTTP/2 client to reconnect, which takes it to a pod or to another gateway.
    pub(crate) goaway: Notify,
    /// Permit for wide HTTP/2 windows, also held until the protocol is known.
    h2_window_permit: Cell<Option<OwnedSemaphorePermit>>,
    pub(crate) admitted: Admitted,
    /// HTTP/2 requests.
    pub(crate) streams: Streams,
}

impl Connection {
    /// Creates the state of an accepted connection, and asks the kernel for the client's identity.
    pub(crate) fn new(
        core: &Rc<Core>,
        stream: &TcpStream,
        peer: SocketAddr,
        local: SocketAddr,
        drain: drain::Watch,
        activity: Arc<ConnectionActivity>,
        admitted: Admitted,
    ) -> Self {
        // A dual-stack listener reports IPv4 peers as `::ffff:a.b.c.d`.
        let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        let local = SocketAddr::new(local.ip().to_canonical(), local.port());
        let peer_header =
            HeaderValue::from_str(&peer.ip().to_string()).expect("an address is a header value");

        let kernel_reply = ask_kernel(core, stream);
        let kernel_workload_digest = kernel_reply
            .as_ref()
            .and_then(|reply| kernel_identity(core, reply, peer.ip()));
        let identity = kernel_reply.as_ref().and_then(authenticated);
        let is_agent = identity.is_some_and(|identity| identity.flags.has(IdentityFlags::AGENT));

        // Without a permit, HTTP/2 uses small flow-control windows.
        let window_permit = Arc::clone(&core.gateway.h2_windows)
            .try_acquire_owned()
            .ok();

        Self {
            core: Rc::clone(core),
            peer,
            local,
            peer_header,

            // The client's identity.
            kernel_workload_digest,
            identity: kernel_workload_digest.and(identity.copied()),
            is_agent,
            has_trusted_tag: kernel_reply.as_ref().is_some_and(home::is_trusted_tag),
            service: None,
            caller_by_address: OnceCell::new(),
            proxy_until: Cell::new(Tick(0)),

            // Limits and lifetime.
            activity,
            drain,
            goaway: Notify::new(),
            h2_window_permit: Cell::new(window_permit),
            admitted,

            // Filled in by requests.
            allowed_route: RefCell::default(),
            cached_home: RefCell::default(),
            cached_counters: RefCell::default(),
            last_caller_lookup: RefCell::default(),
            streams: Streams::default(),
        }
    }

    pub(crate) fn gateway(&self) -> &Gateway {
        &self.core.gateway
    }

    /// Returns the port on which the connection was accepted.
    pub(crate) fn local_port(&self) -> u16 {
        self.local.port()
    }

    /// Returns the guard of the port on which the connection was accepted, if it has one.
    pub(crate) fn guard(&self) -> Option<&dyn PortGuard> {
        let (port, guard) = self.core.gateway.guarded_port.as_ref()?;
        (*port == self.local.port()).then_some(&**guard)
    }

    /// Returns whether the connection may use wide HTTP/2 windows. It is called before the first
    /// request.
    pub(crate) fn has_wide_windows(&self) -> bool {
        let permit = self.h2_window_permit.take();
        let is_wide = permit.is_some();
        self.h2_window_permit.set(permit);
        is_wide
    }

    /// Releases the permit for wide windows, which HTTP/1.1 does not need.
    pub(crate) fn release_h2_window_permit(&self) {
        drop(self.h2_window_permit.take());
    }

    /// Counts a request against the connection budget, and rejects it if that is exhausted.
    pub(crate) fn admit(&self, stream: Option<&Stream>) -> Result<(), Rejection> {
        const FULL: Rejection = Rejection::TooManyConnections(ConnectionLimit::Gateway);

        if self.admitted.holding().is_reserve() {
            return Err(FULL);
        }

        // The connection's own grant covers its first request.
        if let Some(stream) = stream
            && self.activity.is_shared()
            && let Some(task) = stream.task()
        {
            let admitted = self
                .core
                .gateway
                .admission
                .request(self.admitted.client(), task);
            stream.hold(admitted.map_err(|_exhausted| FULL)?);
        }
        Ok(())
    }

    /// Returns whether the connection closes after the current response. HTTP/2 clients get a
    /// GOAWAY frame instead, which loses no request.
    pub(crate) fn closes_after_response(&self) -> bool {
        self.gateway().shutdown.has_begun() || self.admitted.holding().is_reserve()
    }

    /// Closes the connection without a response, which cancels its requests.
    pub(crate) fn abort(&self) {
        self.admitted.holding().revoke();
    }

    pub(crate) fn peer_header(&self) -> &HeaderValue {
        &self.peer_header
    }

    /// The client that the request's resources are accounted to: the peer, or the last address in a
    /// proxy's `X-Forwarded-For`. It gives no permissions.
    pub(crate) fn client(&self, headers: &HeaderMap) -> IpAddr {
        let last = headers.get_all(X_FORWARDED_FOR).iter().next_back();
        // The header comes first, since most callers have none, and the lookup takes a lock.
        match last.and_then(|chain| chain.to_str().ok()) {
            Some(chain) if self.is_trusted_proxy() => last_address(chain)
                .filter(|client| self.may_charge(*client))
                .unwrap_or(self.peer.ip()),
            _ => self.peer.ip(),
        }
    }

    /// Returns whether a proxy may have its request accounted to `client`. An unknown peer in a
    /// declared network may be a tenant's new pod, which must not use up another tenant's share.
    fn may_charge(&self, client: IpAddr) -> bool {
        let gateway = self.gateway();
        let names_tenant =
            gateway.tenancy.is_cluster_wide() && gateway.payer(client).tenant.is_some();
        !names_tenant || self.is_known_proxy()
    }

    /// Returns whether the peer is a proxy of the installation, and cannot be a tenant's new pod.
    pub(crate) fn is_known_proxy(&self) -> bool {
        let gateway = self.gateway();
        // The cached trust may date from the time at which the pod was unknown.
        match self.peer_pod() {
            Some(pod) => gateway.tenancy.trusts_as_proxy(
                self.peer.ip(),
                Some(&pod),
                &gateway.trusted_proxies,
            ),
            None => self.has_proxy_address(),
        }
    }

    /// Returns whether the connection needs an identity tag to count as internal, and has none.
    pub(crate) fn lacks_tag(&self) -> bool {
        self.kernel_workload_digest == Some(NameDigest::NONE)
    }

    /// Returns whether the peer may name its clients. Only a yes is cached, since a pod may become
    /// known after its first request.
    fn is_trusted_proxy(&self) -> bool {
        let now = Tick::of(clock::now());
        if now < self.proxy_until.get() {
            return true;
        }

        let Gateway {
            tenancy,
            trusted_proxies,
            ..
        } = self.gateway();
        let pod = self.peer_pod();
        let is_trusted = tenancy.trusts_as_proxy(self.peer.ip(), pod.as_ref(), trusted_proxies);
        if is_trusted {
            self.proxy_until.set(now + PROXY_RECHECK_INTERVAL);
        }
        is_trusted
    }

    /// Returns the peer's pod. The first connections of a pod have no tag, so its address counts too.
    pub(crate) fn peer_pod(&self) -> Option<PeerPod> {
        let identity = self
            .kernel_workload_digest
            .filter(|digest| *digest != NameDigest::NONE);
        self.gateway().callers.peer_pod(self.peer.ip(), identity)
    }

    /// Returns the served namespace of the peer's pod, even if the pod is untrusted or relays the
    /// request.
    pub(crate) fn pod_namespace(&self) -> Option<Arc<str>> {
        match self.presumed_caller() {
            Caller::Pod { workload: id, .. } | Caller::Job { job: id } => Some(id.namespace),
            Caller::Outside | Caller::Page | Caller::Gateway | Caller::Operator => None,
        }
    }

    /// Returns whether a declared proxy sent the request, which makes it external. A declared
    /// network may also contain internal callers, so there only requests with a forwarding header
    /// count.
    pub(crate) fn is_proxied(&self, has_forwarding_header: bool) -> bool {
        let mut proxies = self.core.gateway.trusted_proxies.iter();
        proxies.any(|proxy| {
            proxy.contains(self.peer.ip()) && (has_forwarding_header || proxy.is_single_address())
        })
    }

    /// Returns whether the peer's exact address is declared as a proxy, which makes all its
    /// requests external.
    pub(crate) fn has_proxy_address(&self) -> bool {
        self.is_proxied(false)
    }

    /// Identifies the sender of the request. Without the kernel's answer the first call may take
    /// milliseconds; the result is cached.
    pub(crate) async fn caller(&self, head: &request::Parts) -> Caller {
        self.identify(self.sender(head)).await
    }

    /// Reads from the head that the client has sent for whom the connection carries it.
    pub(crate) fn sender(&self, head: &request::Parts) -> RequestSender {
        // A port's guard has authorized the request.
        if head.extensions.get::<Access>().is_some() {
            return RequestSender::Operator;
        }
        if self.is_proxied(is_forwarded(&head.headers)) || head.headers.contains_key(CALLBACK) {
            return RequestSender::Relayed;
        }
        if self.core.gateway.origin_policy.is_foreign(head) {
            return RequestSender::ForeignPage;
        }
        RequestSender::Peer
    }

    /// Identifies the caller like [`Self::caller`], when the client's head is no longer at hand.
    pub(crate) async fn identify(&self, sender: RequestSender) -> Caller {
        match sender {
            RequestSender::Operator => Caller::Operator,
            RequestSender::Relayed => Caller::Outside,
            RequestSender::ForeignPage | RequestSender::Peer => match self.workload().await {
                Caller::Outside | Caller::Gateway => Caller::Outside,
                _ if sender == RequestSender::ForeignPage => Caller::Page,
                caller => caller,
            },
        }
    }

    /// Identifies the workload like `known_caller`, and waits if necessary.
    pub(crate) async fn workload(&self) -> Caller {
        let gateway = &self.core.gateway;
        if let Some(caller) = self.kernel_workload() {
            return caller;
        }

        // Not cached: a pod may become known after its first call, and its address may be reused.
        if let Some(caller) = gateway.callers.identify_now(self.peer) {
            return caller;
        }
        self.caller_by_address
            .get_or_init(|| gateway.callers.identify(self.peer, self.local))
            .await
            .clone()
    }

    /// The caller as the kernel has identified it.
    fn kernel_workload(&self) -> Option<Caller> {
        let workload = self.kernel_workload_digest?;
        Some(self.core.gateway.identities.as_ref()?.caller(workload))
    }

    /// Records that `caller` was denied access to a private path or event of `function`.
    pub(crate) fn record_denial(&self, caller: &Caller, function: &Function) {
        self.record_denial_by(denial_rule(caller, &function.id), function);
    }

    pub(crate) fn record_denial_by(&self, rule: &str, function: &Function) {
        let name = match self.known_caller() {
            Some(Caller::Pod { workload: id, .. } | Caller::Job { job: id }) => {
                format!("{}/{}", id.namespace, id.name)
            }
            _ => self.peer.ip().to_string(),
        };

        let reason = format!("rejected by the gateway: {rule}");
        function.live.protection.deny(DeniedCaller {
            caller: name,
            reason,
            count: 1,
            at: clock::unix_millis(),
        });
    }

    /// Returns the workload at the other end of the connection, if it is known without waiting. If
    /// that runs a browser, the request may still come from a cross-site page.
    pub(crate) fn known_caller(&self) -> Option<Caller> {
        self.kernel_workload()
            .or_else(|| self.gateway().callers.identify_now(self.peer))
            .or_else(|| self.caller_by_address.get().cloned())
    }

    /// Returns the caller as `namespace/workload`, if it is known without waiting.
    pub(crate) fn caller_name(&self) -> Option<String> {
        let (Caller::Pod { workload, .. } | Caller::Job { job: workload }) = self.known_caller()?
        else {
            return None;
        };
        Some(format!("{}/{}", workload.namespace, workload.name))
    }

    /// Counts a request for the connection's caller, which is looked up once and without waiting.
    pub(crate) fn count_call(&self, function: &Function, status: u16, at: Tick) {
        let mut cached = self.cached_counters.borrow_mut();
        if let Some(counters) = &*cached
            && Arc::ptr_eq(&counters.live, &function.live)
        {
            counters.count(status, at);
            return;
        }

        let workload = match self.known_caller() {
            Some(Caller::Pod { workload: id, .. } | Caller::Job { job: id }) => {
                Some(function.live.stats.callers.workload(&id, at))
            }
            Some(Caller::Outside | Caller::Page | Caller::Gateway | Caller::Operator) | None => {
                None
            }
        };
        let counters = CallerCounters {
            live: Arc::clone(&function.live),
            workload,
        };
        counters.count(status, at);
        *cached = Some(counters);
    }
}

/// A connection's last lookup of its caller.
pub(crate) struct CallerLookup {
    /// The called function; `None` if the result holds for all. An ingress controller calls many
    /// over one connection, and a lookup takes locks.
    pub(crate) target: Option<Arc<Live>>,
    pub(crate) expires_at: Tick,
}

impl CallerLookup {
    pub(crate) fn covers(&self, target: &Function, now: Tick) -> bool {
        let is_for_target = |live| Arc::ptr_eq(live, &target.live);
        now < self.expires_at && self.target.as_ref().is_none_or(is_for_target)
    }
}

/// The counters of one caller at one function.
struct CallerCounters {
    live: Arc<Live>,
    /// `None` for an external caller.
    workload: Option<Arc<CallCounts>>,
}

impl CallerCounters {
    fn count(&self, status: u16, at: Tick) {
        match &self.workload {
            Some(counts) => counts.count(status, at),
            None => self.live.stats.callers.outside.count(status, at),
        }
    }
}

/// Names the rule by which `caller` is not internal to `function`, and the setting behind it.
fn denial_rule(caller: &Caller, function: &FunctionId) -> &'static str {
    match caller {
        Caller::Pod { workload, .. } | Caller::Job { job: workload }
            if workload.namespace != function.namespace =>
        {
            "other namespace, and the target is private; call it from its own namespace, or make \
             the target Public, which admits every caller"
        }
        Caller::Pod {
            trust: Trust::Untrusted,
            ..
        } => "untrusted by its SlimFaas/DefaultTrust, and the target is private",
        Caller::Pod { .. } | Caller::Job { .. } => {
            "excluded by SlimFaas/ExcludeDeploymentsFromVisibilityPrivate"
        }
        Caller::Page => "cross-site page",
        Caller::Outside | Caller::Gateway | Caller::Operator => {
            "external, and the target is private; call it from a function, or change \
             SlimFaas/DefaultVisibility"
        }
    }
}

/// Parses the last address in a value of `X-Forwarded-For`.
fn last_address(chain: &str) -> Option<IpAddr> {
    let last = chain.rsplit(',').next()?.trim();
    if let Ok(address) = last.parse() {
        return Some(address);
    }

    // Some proxies append the port.
    let address: SocketAddr = last.parse().ok()?;
    Some(address.ip())
}

/// Returns the caller's entry if its tag is valid and belongs to a known workload.
fn authenticated(reply: &CallerReply) -> Option<&IdentityEntry> {
    (reply.verdict == Verdict::Known.as_u32()).then_some(&reply.entry)
}

/// Returns the workload of a connection, or `None` if its address identifies it: no agent serves
/// this gateway, or the caller's node adds no tags.
fn kernel_identity(core: &Core, reply: &CallerReply, peer: IpAddr) -> Option<NameDigest> {
    let agents = &core.gateway.registry.agents;
    let identities = core.gateway.identities.as_ref()?;
    if !agents.have_reported() {
        return None;
    }

    if reply.verdict == Verdict::Untagged.as_u32()
        && let Some(node) = identities.node_of(peer)
        && !agents.is_tagging(&node, Tick::of(clock::now()))
    {
        return None;
    }
    Some(authenticated(reply).map_or(NameDigest::NONE, |entry| entry.workload))
}

/// Queries the kernel for the caller if the orchestrator can have agents, with one system call per
/// connection.
fn ask_kernel(core: &Core, stream: &TcpStream) -> Option<CallerReply> {
    core.gateway.identities.as_ref()?;
    match kernel_caller(stream) {
        Ok(Some(reply)) => {
            core.gateway
                .stats
                .record_verdict(Verdict::from_u32(reply.verdict));
            Some(reply)
        }
        Ok(None) => {
            core.gateway.stats.record_no_agent();
            None
        }
        Err(error) => {
            // The connection is gone, or the kernel is out of memory: the caller counts as unknown.
            tracing::debug!(%error, "failed to get the caller from the kernel");
            Some(CallerReply::default())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_is_the_last_forwarded_address() {
        for (chain, expected) in [
            ("192.0.2.7", Some("192.0.2.7")),
            ("203.0.113.1, 192.0.2.7", Some("192.0.2.7")),
            ("192.0.2.7:4711", Some("192.0.2.7")),
            ("2001:db8::1", Some("2001:db8::1")),
            ("[2001:db8::1]:80", Some("2001:db8::1")),
            ("192.0.2.7, unknown", None),
        ] {
            let client = last_address(chain).map(|address| address.to_string());
            assert_eq!(client.as_deref(), expected, "{chain}");
        }
    }

    #[test]
    fn advises_no_exemption_that_only_direct_connections_have() {
        let job = FunctionId::new("bank", "migrate");

        let rule = denial_rule(&Caller::Job { job }, &FunctionId::new("shop", "ledger"));

        assert!(rule.contains("make the target Public"), "{rule}");
        assert!(!rule.contains("AllowedCallers"), "{rule}");
    }
}
