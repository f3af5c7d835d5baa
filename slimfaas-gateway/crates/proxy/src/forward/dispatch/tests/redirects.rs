//! Tests of a delivery whose pod changes before its redirect is followed. They use real sockets.

use bytes::Bytes;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::task::LocalSet;

use super::*;
use crate::authorize::delivery::{AuthorizedDelivery, Originator};
use crate::client::request_body::RequestBody;
use crate::forward::exchange;
use crate::upstream::outbound::Outbound;

const REDIRECT: &str = "HTTP/1.1 307 Temporary Redirect\r\nlocation: /next\r\n\
                        content-length: 0\r\nconnection: close\r\n\r\n";
const SUCCESS: &str = "HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n";

/// Accepts a connection, and reads a request without a body.
async fn accept_request(listener: &TcpListener) -> TcpStream {
    let (mut stream, _) = listener.accept().await.unwrap();
    let mut lines = BufReader::new(&mut stream).lines();
    while !lines.next_line().await.unwrap().unwrap().is_empty() {}
    stream
}

/// Delivers a request to the pod `a`. By the time of its redirect, the pod at its address has the
/// given name and state. Returns whether the redirect is followed.
async fn follows_redirect(name: &str, state: PodState) -> bool {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = BaseUrl::http(Address::Socket(listener.local_addr().unwrap()));
    let id = FunctionId::new("shop", "orders");
    let report = |name: &str, state: PodState| FunctionReport {
        pods: vec![Pod {
            name: name.into(),
            url: Some(url.clone()),
            direct_url: None,
            instance: Default::default(),
            state,
            message: None,
        }],
        ..FunctionReport::deployment(id.clone())
    };

    let registry = Registry::new("shop");
    registry.put(report("a", PodState::Ready));
    let function = Arc::clone(registry.view().function(&id).unwrap());
    let core = Core::new(Arc::new(gateway(&registry)), 0);

    let originator = Originator {
        caller: &Caller::Outside,
        event: None,
    };
    let path = RequestPath::new("/");
    let authorized = AuthorizedDelivery::new(&function, originator, &path).unwrap();
    let (head, ()) = http::Request::new(()).into_parts();
    let request = Outbound::new(head, RequestBody::of(Bytes::new()));
    let endpoint = &function.endpoints[0];

    let serving = async {
        let mut first = accept_request(&listener).await;
        registry.put(report(name, state));
        first.write_all(REDIRECT.as_bytes()).await.unwrap();

        let mut second = accept_request(&listener).await;
        second.write_all(SUCCESS.as_bytes()).await.unwrap();
        std::future::pending::<()>().await;
    };
    let sent = tokio::select! {
        biased; // the server never ends
        sent = exchange::send(&core, authorized, endpoint, &request, WAKE_TIMEOUT, None) => sent,
        () = serving => unreachable!("the server never ends"),
    };
    sent.is_ok_and(|response| response.status == 204)
}

#[tokio::test]
async fn a_redirect_does_not_reach_the_next_owner_of_an_address() {
    for (name, state, expected) in [
        ("a", PodState::Ready, true),
        ("a", PodState::Starting, true),
        ("a", PodState::Terminating, true),
        ("b", PodState::Ready, false),
    ] {
        let following = Box::pin(follows_redirect(name, state.clone()));
        let is_followed = LocalSet::new().run_until(following).await;
        assert_eq!(is_followed, expected, "{name}, {state:?}");
    }
}
