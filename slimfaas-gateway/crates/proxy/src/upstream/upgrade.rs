//! Upgraded connections (WebSocket): after the function's 101, bytes are copied both ways until one
//! side closes.

use std::io;
use std::time::Duration;

use http::header::{self, HeaderValue};
use http::{Response, Version, request};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, split};

use crate::wire::headers;

/// Time for which one side may still send after the other has closed, so that an idle peer does not
/// keep the slot.
pub(crate) const LINGER: Duration = Duration::from_secs(5);

/// Maximum wait for a function's last data after the client's direction has failed.
const LAST_DATA: Duration = Duration::from_secs(1);

/// The protocol that the client asked for, kept while the connection headers are removed.
#[derive(Clone)]
struct RequestedUpgrade(HeaderValue);

/// Both ends of an upgraded connection.
pub(crate) struct Tunnel {
    pub(crate) client: OnUpgrade,
    pub(crate) function: Upgraded,
    pub(crate) protocol: HeaderValue,
}

/// Accepts an upgrade to WebSocket. Other requests are forwarded without their upgrade: with `h2c`,
/// requests in the tunnel would bypass all rules.
pub(super) fn remember_websocket(head: &mut request::Parts) {
    remember(head, |name| name.eq_ignore_ascii_case("websocket"));
}

/// Accepts an upgrade to any protocol, for a client that may also connect to the pods. The optional
/// upgrade to HTTP/2 is ignored, since it would keep the client on the gateway.
pub(crate) fn remember_any(head: &mut request::Parts) {
    remember(head, |name| !name.eq_ignore_ascii_case("h2c"));
}

/// Stores the requested upgrade in the head's extensions, if it is in one header and `allows` it.
fn remember(head: &mut request::Parts, allows: fn(&str) -> bool) {
    if head.version != Version::HTTP_11 {
        return;
    }
    let mut protocols = head.headers.get_all(header::UPGRADE).iter();
    let (Some(protocol), None) = (protocols.next(), protocols.next()) else {
        return;
    };

    let is_allowed = protocol.to_str().is_ok_and(allows);
    let mut options = headers::list(&head.headers, header::CONNECTION);
    if is_allowed && options.any(|option| option.eq_ignore_ascii_case("upgrade")) {
        let requested = RequestedUpgrade(protocol.clone());
        head.extensions.insert(requested);
    }
}

pub(super) fn is_requested(head: &request::Parts) -> bool {
    head.extensions.get::<RequestedUpgrade>().is_some()
}

/// Adds the requested upgrade to the headers for the function, and returns its name.
pub(super) fn announce(head: &mut request::Parts) -> Option<HeaderValue> {
    let RequestedUpgrade(protocol) = head.extensions.get::<RequestedUpgrade>()?.clone();
    head.headers
        .insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    head.headers.insert(header::UPGRADE, protocol.clone());
    Some(protocol)
}

impl Tunnel {
    /// Takes over the function's connection after its 101. Returns `None` if one of the two
    /// connections cannot be upgraded.
    pub(super) async fn open(
        request: &mut request::Parts,
        response: &mut Response<()>,
        protocol: HeaderValue,
    ) -> Option<Self> {
        let client = request.extensions.remove::<OnUpgrade>()?;
        let protocol = response
            .headers()
            .get(header::UPGRADE)
            .cloned()
            .unwrap_or(protocol);

        let function = hyper::upgrade::on(response).await.ok()?;
        Some(Self {
            client,
            function,
            protocol,
        })
    }
}

/// Copies both ways until both sides have closed, or [`LINGER`] after one has.
pub(crate) async fn relay(client: Upgraded, function: Upgraded) -> io::Result<()> {
    let (from_client, to_client) = split(TokioIo::new(client));
    let (from_function, to_function) = split(TokioIo::new(function));
    let up = copy_and_shut_down(from_client, to_function);
    let down = copy_and_shut_down(from_function, to_client);
    tokio::pin!(up, down);

    tokio::select! {
        biased; // the order does not matter
        result = &mut up => {
            if result.is_err() {
                // A function that takes no more may have sent its last data before.
                let _ = tokio::time::timeout(LAST_DATA, &mut down).await;
            }
            finish_other_direction(result, down).await
        }
        result = &mut down => finish_other_direction(result, up).await,
    }
}

pub(crate) async fn copy_and_shut_down(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    tokio::io::copy(&mut from, &mut to).await?;
    to.shutdown().await
}

/// Waits for the other direction after `first` has ended.
async fn finish_other_direction(
    first: io::Result<()>,
    other: impl Future<Output = io::Result<()>>,
) -> io::Result<()> {
    first?;
    tokio::time::timeout(LINGER, other).await.unwrap_or(Ok(()))
}
