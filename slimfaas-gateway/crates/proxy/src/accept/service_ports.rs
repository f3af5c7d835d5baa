//! Connections that a Kubernetes Service sends to the gateway. Each function has a port of its own,
//! so neither the host name nor the protocol matters. HTTP requests pass the stages of any other
//! call; other protocols are relayed.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, StatusCode, request};
use slimfaas_ebpf::contract::{IdentityEntry, IdentityFlags};
use slimfaas_ebpf::identity::{name_digest, namespace_digest};
use slimfaas_model::caller::Caller;
use slimfaas_model::function::FunctionId;
use slimfaas_model::visibility::CallerSelector;
use slimfaas_platform::clock::Tick;
use slimfaas_platform::drain;
use slimfaas_platform::net::{self, TcpListener, TcpStream};
use slimfaas_registry::view::{Endpoint, Function};
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};

use super::listener::{self, Servers};
use crate::authorize::visibility;
use crate::context::connection::Connection;
use crate::forward::web::affinity::Placement;
use crate::rejection::Rejection;
use crate::response::outcome::RequestOutcome;
use crate::upstream::pool::Pool;
use crate::upstream::slot::SlotUse;
use crate::upstream::{ForwardFailure, Offer};
use crate::{Core, Forwarded, forward};

/// Delay before another attempt to bind a port.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Time after which a silent client counts as one of another protocol than HTTP.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(1);

/// Prometheus and compatible collectors send this header with each scrape.
const SCRAPE_HEADER: &str = "x-prometheus-scrape-timeout-seconds";

/// The ports of Services on which one core listens.
#[derive(Clone, Copy, Debug)]
pub struct ServicePorts {
    /// Address to listen on.
    pub address: IpAddr,
    /// Number of this core, from zero. It takes the ports that leave this remainder.
    pub core: usize,
    /// Number of all cores.
    pub cores: usize,
}

/// The client of a connection to a Service's port.
pub(crate) struct ServiceClient {
    pub(crate) function: FunctionId,
    /// The client could also connect to the pods, so no path is private to it.
    pub(crate) is_admitted: bool,
    /// The function's annotations exempt the client from waking it.
    is_passive: bool,
    /// The client's bytes would reach a pod unchanged if the function were awake, so any protocol
    /// may.
    may_relay: bool,
    /// Asks an HTTP/2 client to reconnect, which takes it to a pod.
    pub(crate) goaway: Notify,
}

impl ServiceClient {
    /// Classifies a client, whose `entry` is known if the kernel has authenticated it. Returns
    /// `None` if it must be disconnected, as the guard of the pods would drop it.
    pub(crate) fn of(
        connection: &Connection,
        entry: Option<&IdentityEntry>,
        id: &FunctionId,
    ) -> Option<Self> {
        let function = Arc::clone(connection.core.gateway.registry.view().function(id)?);
        let (spec, caller) = (
            &function.spec,
            connection.known_caller().unwrap_or(Caller::Outside),
        );
        let selects = |selector: &CallerSelector| {
            is_selected(&selector.relative_to(&id.namespace), &caller, entry)
        };
        let is_trusted = entry.is_some_and(|entry| !entry.flags.has(IdentityFlags::UNTRUSTED));
        let is_excluded = matches!(&caller, Caller::Pod { workload, .. }
            if workload.namespace == id.namespace && spec.excluded_callers.contains(&*workload.name));
        let is_allowed = is_trusted && !is_excluded && spec.allowed_callers.iter().any(selects);
        // Callbacks come from a gateway's address, and have none of its permissions.
        let is_callback = caller == Caller::Gateway;
        // The port does not tell which Service was used, and one without a selector has the rules
        // of the gateway's routes.
        let is_proxied = function.services.is_proxied();
        let is_outside = is_callback || is_proxied && connection.is_proxied(false);
        let is_internal = !is_outside && visibility::is_internal(&caller, id, spec);
        let is_checked_here = spec.has_private_paths()
            && (spec.is_tcp || function.services.is_switched() && !is_proxied);
        let is_replica = matches!(&caller, Caller::Pod { workload, .. } if workload == id);
        let client = Self {
            function: id.clone(),
            is_admitted: is_checked_here,
            is_passive: is_replica && !is_proxied || spec.passive_callers.iter().any(selects),
            may_relay: function.services.is_switched() && !is_proxied && !is_callback,
            goaway: Notify::new(),
        };
        if is_checked_here && !is_internal && !is_allowed || is_callback && spec.is_tcp {
            connection.record_denial(&caller, &function);
            return None;
        }
        Some(client)
    }

    /// Returns whether the connection is relayed as bytes: by the function's annotation, or because
    /// it is not HTTP.
    pub(crate) async fn is_relayed(&self, function: &Function, stream: &TcpStream) -> bool {
        if function.spec.is_tcp || !self.may_relay {
            return function.spec.is_tcp;
        }
        let mut start = [0; 64];
        match tokio::time::timeout(FIRST_BYTE_TIMEOUT, stream.peek(&mut start)).await {
            Ok(read) => read.is_ok_and(|length| !may_be_http(&start[..length])),
            // In protocols such as MySQL's, the server speaks first.
            Err(_elapsed) => true,
        }
    }

    /// Returns whether a request must neither wake the function nor keep it awake.
    pub(crate) fn is_passive(&self, head: &request::Parts) -> bool {
        self.is_passive || head.headers.contains_key(SCRAPE_HEADER)
    }
}

/// Returns whether a connection's first bytes may begin a request line or the HTTP/2 preface.
fn may_be_http(start: &[u8]) -> bool {
    let method = start
        .iter()
        .take_while(|byte| byte.is_ascii_uppercase() || **byte == b'-')
        .count();
    match &start[method..] {
        [] | [b' '] => true,
        [b' ', target @ ..] => {
            method > 0
                && [&b"/"[..], b"*", b"http:", b"https:"]
                    .iter()
                    .any(|form| form.iter().zip(target).all(|(a, b)| a == b))
        }
        _ => false,
    }
}

fn is_selected(selector: &CallerSelector, caller: &Caller, entry: Option<&IdentityEntry>) -> bool {
    let CallerSelector {
        namespace,
        workload,
    } = selector;
    match (entry, workload, caller) {
        (Some(entry), Some(name), _) => entry.name == name_digest(namespace, name),
        (Some(entry), None, _) => entry.namespace == namespace_digest(namespace),
        (None, Some(name), Caller::Pod { workload: id, .. } | Caller::Job { job: id }) => {
            (&*id.namespace, &*id.name) == (&**namespace, &**name)
        }
        (None, ..) => false,
    }
}

/// Counts a request or a TCP connection that came by a Service.
pub(crate) fn count(function: &Function) {
    let direct = &function.live.direct;
    if function.is_serving {
        direct.count_passed();
    } else {
        direct.count_held();
    }
}

/// Listens on this core's share of the registry's ports until the drain.
pub(crate) async fn listen(
    share: ServicePorts,
    core: Rc<Core>,
    servers: Servers,
    mut drain: drain::Watch,
) {
    let mut ports = core.gateway.registry.service_ports();
    let (mut tasks, mut open) = (
        JoinSet::new(),
        BTreeMap::<u16, (FunctionId, AbortHandle)>::new(),
    );
    loop {
        let mut wanted = ports.borrow_and_update().clone();
        wanted.retain(|port, _| usize::from(*port) % share.cores == share.core);
        open.extract_if(.., |port, (id, _)| wanted.get(port) != Some(id))
            .for_each(|(_, (_, task))| task.abort());
        for (port, id) in wanted {
            open.entry(port).or_insert_with(|| {
                let (core, servers, drain, function) =
                    (Rc::clone(&core), servers.clone(), drain.clone(), id.clone());
                let task = tasks.spawn_local(async move {
                    let listener = bind(
                        SocketAddr::new(share.address, port),
                        core.gateway.limits.response_rate_grace,
                    )
                    .await;
                    listener::accept(listener, Some(function), core, servers, drain).await;
                });
                (id, task)
            });
        }
        while tasks.try_join_next().is_some() {}
        tokio::select! {
            biased; // a drained core must not take another port
            () = drain.signaled() => return,
            Ok(()) = ports.changed() => {}
        }
    }
}

async fn bind(address: SocketAddr, idle: Duration) -> TcpListener {
    loop {
        let open = || {
            net::check_unused(address)?;
            TcpListener::from_std(net::listen_for_clients(address, idle, true)?)
        };
        match open() {
            Ok(listener) => return listener,
            Err(error) => {
                tracing::error!(%error, %address, "failed to listen for a Service; will retry (check SlimFaas__Services__Ports)");
            }
        }
        tokio::time::sleep(BIND_RETRY_DELAY).await;
    }
}

/// Wakes the function, and copies bytes both ways until both sides have closed. A failure closes
/// the connection.
pub(crate) async fn relay(
    mut client: TcpStream,
    connection: &Rc<Connection>,
    service: &ServiceClient,
    function: Arc<Function>,
) {
    let (core, gateway) = (&connection.core, &*connection.core.gateway);
    let mut outcome = RequestOutcome::begin(connection, &Method::CONNECT, false, || "/", None);
    let requests = gateway
        .stats
        .in_progress
        .load(Ordering::Relaxed)
        .unsigned_abs();
    if connection.admit(None).is_err()
        || !gateway
            .admission
            .admits_call(connection.peer.ip(), &function.live, requests, || 0)
    {
        return outcome.rejected(&Rejection::TooManyConnections);
    }
    count(&function);
    let kind = if service.is_passive {
        outcome.set_passive(&function);
        SlotUse::Passive
    } else {
        outcome.set_function(&function);
        SlotUse::Synchronous
    };
    let (offer, placement) = (
        TcpOffer(gateway.limits.connect_timeout),
        Placement {
            kind,
            affinity: None,
        },
    );
    let relayed = async {
        let now = Tick::of(outcome.started);
        let Forwarded {
            response: mut pod,
            slot: _slot,
            ..
        } = forward(core, function, offer, placement, now, &mut outcome.trace).await?;
        Ok(tokio::io::copy_bidirectional(&mut client, &mut pod)
            .await
            .map(drop))
    };
    let mut drain = connection.drain.clone();
    let ended = tokio::select! {
        biased; // received data is forwarded first
        ended = relayed => ended,
        () = drain.forced() => Ok(Ok(())),
    };
    match ended {
        Ok(ended) => {
            outcome.set_status(StatusCode::OK);
            outcome.tunnel_ended(ended);
        }
        Err(ForwardFailure::Final(rejection)) => outcome.rejected(&rejection),
        Err(ForwardFailure::Unsent(TcpOffer(_)) | ForwardFailure::ClientGone) => {
            outcome.rejected(&Rejection::ConnectFailed)
        }
    }
}

/// A connection that needs an endpoint, with the timeout for connecting to one.
struct TcpOffer(Duration);

impl Offer for TcpOffer {
    type Response = TcpStream;

    fn set_header(&mut self, _: HeaderName, _: HeaderValue) {}

    async fn send(
        self,
        _: &Rc<Pool>,
        endpoint: &Arc<Endpoint>,
    ) -> Result<TcpStream, ForwardFailure<Self>> {
        net::connect(&endpoint.direct().url.address, self.0)
            .await
            .map_err(|_refused| ForwardFailure::Unsent(self))
    }

    fn status(_: &TcpStream) -> StatusCode {
        StatusCode::OK
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_protocols_are_told_from_http() {
        for start in [
            "",
            "GE",
            "GET ",
            "GET /a HTTP/1.1",
            "PRI * HTTP/2.0",
            "M-SEARCH *",
            "GET ht",
            "GET http://a/",
        ] {
            assert!(may_be_http(start.as_bytes()), "{start:?}");
        }
        // PostgreSQL, TLS, Redis in both forms, AMQP, memcached and SSH.
        for start in [
            "\0\0\0\x08",
            "\x16\x03\x01",
            "*1\r\n",
            "GET key\r\n",
            "AMQP\0",
            "get /a",
            "SSH-2.0",
        ] {
            assert!(!may_be_http(start.as_bytes()), "{start:?}");
        }
    }
}
