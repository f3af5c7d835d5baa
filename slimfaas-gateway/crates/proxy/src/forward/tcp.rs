//! Relays the connections of a Service whose protocol is not HTTP.

use std::cell::Cell;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, Request, StatusCode};
use slimfaas_platform::clock::Tick;
use slimfaas_platform::net::{self, TcpStream};
use slimfaas_registry::view::{Endpoint, Function};
use tokio::io::{AsyncRead, AsyncWrite, split};
use tokio_util::io::InspectReader;

use super::waking_request::{WakingConnection, record_once_identified};
use super::web::affinity::Placement;
use super::{dispatch, held_caller, recent_caller};
use crate::authorize::call::{AuthorizedCall, RequestSender};
use crate::authorize::role::CallerRole;
use crate::authorize::service::ServiceAuthorization;
use crate::context::connection::{Connection, IDENTIFY_INTERVAL, RequestShare};
use crate::context::stats;
use crate::rejection::Rejection;
use crate::response::outcome::RequestOutcome;
use crate::upstream::offer::{ForwardFailure, Offer};
use crate::upstream::pool::Pool;
use crate::upstream::slot::{CallAttempt, SlotUse};
use crate::upstream::upgrade::{LINGER, copy_and_shut_down};

/// Time after which a silent client counts as one of another protocol than HTTP.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(1);

/// Usual ports of protocols in which the server speaks first: FTP, SSH, SMTP, POP3, IMAP, MySQL and
/// NATS.
const SERVER_FIRST_PORTS: [u16; 10] = [21, 22, 25, 110, 143, 587, 1025, 2222, 3306, 4222];

/// The [`FIRST_BYTE_TIMEOUT`] on those ports. It lets a TCP health check close without a wake.
const SERVER_FIRST_TIMEOUT: Duration = Duration::from_millis(50);

/// Number of times that the unidentified client of a tunnel is looked up: for a minute.
const IDENTIFY_ATTEMPTS: u32 = 300;

/// Bytes that are enough for a method and the start of a target.
const PEEKED_BYTES: usize = 64;

/// The ways in which the target of an HTTP request can start.
const TARGET_STARTS: [&[u8]; 4] = [b"/", b"*", b"http:", b"https:"];

/// Returns whether the connection is relayed as bytes: by the function's annotation, or because
/// it is not HTTP.
pub(crate) async fn is_relayed(
    service: &ServiceAuthorization,
    function: &Function,
    stream: &TcpStream,
) -> bool {
    if service.is_tcp(function) {
        return true;
    }
    if !service.may_relay() {
        return false;
    }

    let timeout = match service.target().pod_port {
        Some(port) if SERVER_FIRST_PORTS.contains(&port) => SERVER_FIRST_TIMEOUT,
        _ => FIRST_BYTE_TIMEOUT,
    };
    let mut start = [0; PEEKED_BYTES];
    match tokio::time::timeout(timeout, stream.peek(&mut start)).await {
        Ok(read) => read.is_ok_and(|length| !may_be_http(&start[..length])),
        // In protocols such as MySQL's, the server speaks first.
        Err(_elapsed) => true,
    }
}

/// Returns whether a connection's first bytes may begin a request line or the HTTP/2 preface.
fn may_be_http(start: &[u8]) -> bool {
    let method_length = start
        .iter()
        .take_while(|byte| byte.is_ascii_uppercase() || **byte == b'-')
        .count();

    match &start[method_length..] {
        [] | [b' '] => true,
        // The target may be incomplete.
        [b' ', target @ ..] if method_length > 0 => TARGET_STARTS
            .iter()
            .any(|prefix| target.starts_with(prefix) || prefix.starts_with(target)),
        _ => false,
    }
}

/// Wakes the function, and copies bytes both ways until the pod has closed. A failure closes
/// the connection.
pub(crate) async fn relay(
    mut client: TcpStream,
    connection: &Rc<Connection>,
    service: &ServiceAuthorization,
) {
    let Some(function) = connection.service_function() else {
        return;
    };
    let function = connection.view_of(&function);

    // The whole connection is logged and counted as one `CONNECT` request.
    let (mut head, ()) = Request::new(()).into_parts();
    head.method = Method::CONNECT;
    let mut outcome = RequestOutcome::begin(connection, &head, "/");

    match admit_tunnel(connection, &function) {
        Ok(share) => outcome.share = share,
        Err(rejection) => return outcome.record_rejection(&rejection),
    }
    // A tunnel hides its paths from the gateway, so the client must be allowed to use all of them.
    let Some(authorized) = service.authorize_all_paths(&function) else {
        return outcome.record_rejection(&Rejection::NotFound);
    };

    let sender = if connection.has_proxy_address() {
        RequestSender::Relayed
    } else {
        RequestSender::Peer
    };
    let authorized = authorized.sent_by(sender);

    stats::count_service_call(&function);
    if !service.is_passive() {
        outcome.count_as_call();
    }
    let mut waking = None;
    let slot_use = if service.is_passive() || connection.is_member(&function) {
        outcome.attribute_without_waking(&function);
        SlotUse::Passive
    } else {
        waking = WakingConnection::of(connection, &function);
        outcome.record_activity(&function);
        outcome.sample("");
        SlotUse::Synchronous
    };

    let mut drain = connection.drain.clone();
    let result = tokio::select! {
        biased; // received data is forwarded first
        result = connect_and_copy(&mut client, authorized, slot_use, &mut outcome) => result,
        // Closing the tunnel at the drain deadline is not a failure.
        () = drain.forced() => Ok(ClosedTunnel { copy_result: Ok(()) }),
        never = record_once_identified(waking) => never,
    };

    match result {
        Ok(ClosedTunnel { copy_result }) => {
            outcome.set_status(StatusCode::OK);
            outcome.record_tunnel_end(copy_result);
        }
        Err(ForwardFailure::Final(rejection)) => outcome.record_rejection(&rejection),
        // Connecting does not read from the client, so only `Unsent` occurs in practice.
        Err(ForwardFailure::Unsent(_) | ForwardFailure::ClientGone) => {
            outcome.record_rejection(&Rejection::ConnectFailed);
        }
    }
}

/// Admits a tunnel into the connection budget, and into the shares of it.
fn admit_tunnel(connection: &Connection, function: &Function) -> Result<RequestShare, Rejection> {
    let h2_stream = None;
    let pending_events = || 0;
    connection.admit(h2_stream)?;
    connection.admit_call(function, || connection.peer.ip(), pending_events)
}

/// A tunnel that has ended, cleanly or with an I/O error on either side.
struct ClosedTunnel {
    copy_result: io::Result<()>,
}

/// Connects to a pod, and returns the result of copying. The slot is held until then.
async fn connect_and_copy(
    client: &mut TcpStream,
    authorized: AuthorizedCall,
    kind: SlotUse,
    outcome: &mut RequestOutcome,
) -> Result<ClosedTunnel, ForwardFailure<TcpOffer>> {
    let connection = Rc::clone(&outcome.connection);
    let function = Arc::clone(authorized.function());
    let offer = TcpOffer {
        connect_timeout: connection.gateway().limits.connect_timeout,
    };
    let placement = &mut Placement {
        kind,
        affinity: None,
        attempt: CallAttempt::First,
    };
    let now = Tick::of(outcome.started);
    let mut forwarded = dispatch::forward(
        &connection,
        authorized,
        offer,
        placement,
        now,
        &mut outcome.trace,
    )
    .await?;

    outcome.count_as_stream();
    function.live.direct.relayed.enter();
    scopeguard::defer! { function.live.direct.relayed.leave(); }
    let mut copying = pin!(copy_until_closed(client, &mut forwarded.response));
    let copied = tokio::select! {
        biased; // a member's tunnel must not end as activity
        true = turns_out_member(&connection, &function) => {
            forwarded.slot.make_passive();
            outcome.attribute_without_waking(&function);
            tokio::select! {
                biased; // even the shortest connection is reported
                never = held_caller::report_relay(&connection, &function.id) => never,
                copied = &mut copying => copied,
            }
        }
        never = recent_caller::keep_recording(&connection, &function) => never,
        copied = &mut copying => copied,
    };
    Ok(ClosedTunnel {
        copy_result: copied,
    })
}

/// Copies both ways. Like a direct connection, the tunnel ends when the pod closes it, even if the
/// client keeps its socket, as a pool does.
async fn copy_until_closed(
    client: impl AsyncRead + AsyncWrite,
    pod: impl AsyncRead + AsyncWrite,
) -> io::Result<()> {
    let (from_client, to_client) = split(client);
    let (from_pod, to_pod) = split(pod);
    let has_sent = Cell::new(false);
    let from_client = InspectReader::new(from_client, |_| has_sent.set(true));
    let mut up = pin!(copy_and_shut_down(from_client, to_pod));
    let mut down = pin!(copy_and_shut_down(from_pod, to_client));

    tokio::select! {
        biased; // the pod's last data is forwarded before a failure of the other direction
        result = &mut down => result?,
        result = &mut up => {
            result?;
            return down.await;
        }
    }

    // The pod may have closed only its own direction, and still read an upload.
    loop {
        has_sent.set(false);
        match tokio::time::timeout(LINGER, &mut up).await {
            Ok(result) => return result,
            Err(_elapsed) if has_sent.get() => {}
            Err(_elapsed) => return Ok(()),
        }
    }
}

/// Waits for the identity of the client, which may be a new pod. Returns whether it is a member.
async fn turns_out_member(connection: &Connection, function: &Function) -> bool {
    for _ in 0..IDENTIFY_ATTEMPTS {
        match connection.role(function) {
            CallerRole::Unidentified => tokio::time::sleep(IDENTIFY_INTERVAL).await,
            role => return role == CallerRole::Member,
        }
    }
    false
}

/// A connection that needs an endpoint.
struct TcpOffer {
    connect_timeout: Duration,
}

impl Offer for TcpOffer {
    type Response = TcpStream;

    fn set_header(&mut self, _: HeaderName, _: HeaderValue) {}

    async fn send(
        self,
        _: &Rc<Pool>,
        endpoint: &Arc<Endpoint>,
    ) -> Result<TcpStream, ForwardFailure<Self>> {
        net::connect(&endpoint.direct().url.address, self.connect_timeout)
            .await
            .map_err(|_refused| ForwardFailure::Unsent(self))
    }

    fn status(_: &TcpStream) -> StatusCode {
        StatusCode::OK
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
    use tokio::time::timeout;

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

    #[tokio::test(start_paused = true)]
    async fn a_tunnel_that_the_pod_has_closed_lasts_only_while_the_client_sends() {
        let (mut client, downstream) = duplex(64);
        let (upstream, mut pod) = duplex(64);
        let mut copying = pin!(copy_until_closed(downstream, upstream));
        assert!(timeout(100 * LINGER, &mut copying).await.is_err());

        pod.shutdown().await.unwrap();
        for byte in 0..10 {
            client.write_u8(byte).await.unwrap();
            assert!(timeout(LINGER / 2, &mut copying).await.is_err());
            assert_eq!(pod.read_u8().await.unwrap(), byte);
        }

        timeout(3 * LINGER, copying).await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_has_closed_its_direction_gets_a_late_answer() {
        let (mut client, downstream) = duplex(64);
        let (upstream, mut pod) = duplex(64);
        let mut copying = pin!(copy_until_closed(downstream, upstream));
        client.shutdown().await.unwrap();
        assert!(timeout(100 * LINGER, &mut copying).await.is_err());

        pod.write_u8(7).await.unwrap();
        drop(pod);

        copying.await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 7);
    }
}
