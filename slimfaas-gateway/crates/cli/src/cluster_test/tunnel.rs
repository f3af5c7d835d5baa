//! Connections that start in a client pod, and so have its node, its DNS and its identity.

use std::io;
use std::net::Ipv6Addr;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::Full;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::Portforwarder;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_platform::net::client;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::time::timeout;

use super::pod::{MESSAGE_BYTES_MAX, RELAY_PORT, TestServerState, read_message, write_message};
use super::symptom::{CallFailure, CallPath, Symptom};

/// The destination of a call.
#[derive(Clone)]
pub(super) struct CallTarget {
    path: CallPath,
    /// The `host:port` to which the client connects.
    pub(super) address: String,
    pub(super) host_header: String,
    pub(super) uri: String,
}

impl CallTarget {
    pub(super) fn new(path: CallPath, host: &str, port: u16) -> Self {
        let address = if host.parse::<Ipv6Addr>().is_ok() {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        };
        Self {
            path,
            host_header: address.clone(),
            address,
            uri: "/".to_owned(),
        }
    }

    pub(super) fn symptom(&self, failure: CallFailure) -> Symptom {
        Symptom::Call {
            path: self.path,
            address: self.address.clone(),
            failure,
        }
    }

    async fn within<T>(
        &self,
        limit: Duration,
        exchange: impl Future<Output = Result<T, CallFailure>>,
    ) -> Result<T, Symptom> {
        timeout(limit, exchange)
            .await
            .unwrap_or(Err(CallFailure::TimedOut))
            .map_err(|failure| self.symptom(failure))
    }
}

trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Ends a port-forward on drop, which closes the client pod's connection.
struct ForwardGuard(Portforwarder);

impl Drop for ForwardGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// One open connection from a client pod to a target.
pub(super) struct ClientTunnel {
    stream: BufReader<Box<dyn Duplex>>,
    target: CallTarget,
    /// Maximum wait for each response.
    limit: Duration,
    _forward: ForwardGuard,
}

impl ClientTunnel {
    pub(super) async fn open(
        pods: &Api<Pod>,
        client_pod: &str,
        target: &CallTarget,
        limit: Duration,
    ) -> Result<Self, Symptom> {
        let handshake = async {
            let forwarder = pods.portforward(client_pod, &[RELAY_PORT]).await;
            let mut forward = ForwardGuard(forwarder.map_err(io::Error::other)?);
            let stream = forward
                .0
                .take_stream(RELAY_PORT)
                .expect("the port was requested");
            let mut tunnel = Self {
                stream: BufReader::new(Box::new(stream)),
                target: target.clone(),
                limit,
                _forward: forward,
            };

            write_message(&mut tunnel.stream, &target.address).await?;
            let connected: Result<(), CallFailure> = read_message(&mut tunnel.stream).await?;
            io::Result::Ok(connected.map(|()| tunnel))
        };

        match timeout(limit, handshake).await {
            Ok(Ok(connected)) => connected.map_err(|failure| target.symptom(failure)),
            Ok(Err(error)) => Err(Symptom::PortForward(error.to_string())),
            Err(elapsed) => Err(Symptom::PortForward(elapsed.to_string())),
        }
    }

    /// Exchanges one message that is not HTTP, and keeps the connection open.
    pub(super) async fn ping(&mut self) -> Result<TestServerState, Symptom> {
        let exchange = async {
            write_message(&mut self.stream, &"ping")
                .await
                .or(Err(CallFailure::Closed))?;
            read_message(&mut self.stream)
                .await
                .or(Err(CallFailure::Closed))
        };
        self.target.within(self.limit, exchange).await
    }

    /// Sends one HTTP request, and returns the body of a successful response.
    pub(super) async fn request(self, method: Method) -> Result<Bytes, Symptom> {
        let request = Request::builder()
            .method(method)
            .uri(&self.target.uri)
            .header(header::HOST, &self.target.host_header)
            .body(Full::<Bytes>::default())
            .expect("the names of Kubernetes objects are valid in a request");

        let exchange = async {
            let protocol = UpstreamProtocol::Http1;
            let opened = client::open(self.stream, protocol, client::BUFFER_BYTES, request).await;
            let mut response = opened.or(Err(CallFailure::Closed))?;
            if !response.status.is_success() {
                return Err(CallFailure::Status(response.status.as_u16()));
            }

            let body = response.bytes(MESSAGE_BYTES_MAX.into()).await;
            body.or(Err(CallFailure::ForeignResponse))
        };
        self.target.within(self.limit, exchange).await
    }
}
