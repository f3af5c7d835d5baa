//! Authorizes the report that completes a queued request.
//!
//! The caller of a request gets its id in the 202, so the id proves nothing. A report counts by
//! where it comes from.

use std::net::IpAddr;

use http::{header, request};
use slimfaas_model::client::ClientId;
use slimfaas_platform::net;
use slimfaas_registry::view::Function;

use crate::authorize::visibility;
use crate::context::connection::Connection;
use crate::rejection::Rejection;
use crate::wire::headers::{CALLBACK, is_forwarded};

/// Proof that a report comes from the function's side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reporter {
    /// A replica of the function, or one of its internal callers.
    Identified,
    /// A process at the function's loopback address. All processes of the machine can use that
    /// address, so its report does not count for a request that came from there.
    Loopback(ClientId),
}

/// Checks that a report comes from a replica of `function` or from an internal caller.
pub(crate) async fn authorize(
    connection: &Connection,
    function: &Function,
    head: &request::Parts,
) -> Result<Reporter, Rejection> {
    let caller = connection.caller(head).await;
    if visibility::may_report(&caller, &function.id, &function.spec) {
        return Ok(Reporter::Identified);
    }

    // With a fixed list of functions, the gateway knows nothing about replicas but their address.
    let gateway = connection.gateway();
    let has_fixed_functions =
        gateway.identities.is_none() && !gateway.origin_policy.is_local_mode();
    let peer = connection.peer.ip();
    if has_fixed_functions && is_direct(connection, head) && has_replica_at(function, peer).await {
        return if peer.is_loopback() {
            Ok(Reporter::Loopback(ClientId::of(peer)))
        } else {
            Ok(Reporter::Identified)
        };
    }

    connection.record_denial(&caller, function);
    Err(Rejection::NotFound)
}

/// Returns whether the peer sends the request for itself, and not for a client or a page.
fn is_direct(connection: &Connection, head: &request::Parts) -> bool {
    !connection.has_proxy_address()
        && !is_forwarded(&head.headers)
        && !head.headers.contains_key(header::ORIGIN)
        && !head.headers.contains_key(CALLBACK)
}

async fn has_replica_at(function: &Function, peer: IpAddr) -> bool {
    for pod in &function.pods {
        for url in pod.url.iter().chain(&pod.direct_url) {
            let resolved = net::resolve(&url.address.to_string()).await;
            let mut addresses = resolved.iter().flatten();
            if addresses.any(|address| address.ip().to_canonical() == peer) {
                return true;
            }
        }
    }
    false
}
