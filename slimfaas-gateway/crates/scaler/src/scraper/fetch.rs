//! Reads metrics in the Prometheus text format over HTTP.
//!
//! Functions choose the URLs of their sources. To prevent server-side request forgery (SSRF), those
//! requests carry no identity, follow no redirect, and are not sent to addresses at which the
//! gateway's location is a credential.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::uri::{Authority, PathAndQuery};
use http::{Request, StatusCode, Uri, header};
use http_body_util::Full;
use slimfaas_model::monitor::SCRAPE_HEADER;
use slimfaas_model::net::address::Address;
use slimfaas_model::net::network::is_metadata_address;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_platform::net::egress::{self, AddressVerdict, EgressError};
use slimfaas_platform::net::upstream::{UpstreamConnector, UpstreamStream};
use slimfaas_platform::net::{self, TcpStream, client};
use tokio::sync::Notify;

use super::budget::TriggerBudget;
use super::memory::MetricsOrigin;
use crate::triggers::samples::{MetricValue, ScrapeError, ScrapeParser};

/// Maximum duration of a scrape.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// Size of a connection's read buffer, and so the limit of a response's head.
const BUFFER_BYTES: u16 = 16 << 10;

/// Work of a connection, and of a chunk of its body, in the units of `eval`.
const CONNECTION_WORK: usize = 32 << 10;
const CHUNK_WORK: usize = 1 << 10;

/// Opens one connection for each scrape, so that no memory is held between scrapes.
pub(super) struct MetricsClient {
    tls: UpstreamConnector,
    allows_loopback: bool,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum MetricsFetchError {
    #[error("failed to connect: {0}")]
    Connect(#[from] io::Error),
    #[error("{0} is a link-local, loopback or metadata address: use the exporter's Service")]
    Forbidden(IpAddr),
    #[error("TLS handshake failed: {0:.200}")]
    Tls(String),
    #[error("the URL is invalid: {0}")]
    Url(#[from] http::Error),
    #[error("the request failed: {0}")]
    Request(#[from] hyper::Error),
    #[error("the response has the status {0}")]
    Status(StatusCode),
    #[error(transparent)]
    Content(#[from] ScrapeError),
    #[error(
        "no complete response within {} s (a private source needs SlimFaas/OpenPorts)",
        .0.as_secs()
    )]
    Timeout(Duration),
}

impl From<EgressError> for MetricsFetchError {
    fn from(error: EgressError) -> Self {
        match error {
            EgressError::NoAddress => Self::Connect(io::ErrorKind::NotFound.into()),
            EgressError::Denied(address) => Self::Forbidden(address),
            EgressError::Io(error) => Self::Connect(error),
        }
    }
}

impl MetricsClient {
    pub(super) fn new(allows_loopback: bool) -> Self {
        Self {
            tls: UpstreamConnector::new(false),
            allows_loopback,
        }
    }

    /// Scrapes a source or a function's own pod. A response is accepted as a whole or not at all.
    pub(super) async fn fetch(
        &self,
        url: &Uri,
        origin: MetricsOrigin<'_>,
        mut parser: ScrapeParser<'_>,
        budget: &TriggerBudget,
    ) -> Result<Vec<MetricValue>, MetricsFetchError> {
        budget.throttle(CONNECTION_WORK).await;
        let mut request = build_request(url, origin)?;

        // A 1xx response fails the scrape. hyper would skip any number of them, so a server could
        // otherwise use CPU time that the budget does not count.
        let interim_response = notify_on_informational(&mut request);

        let stream = Box::pin(self.connect(url, origin)).await?;
        let sending = client::open(stream, UpstreamProtocol::Http1, BUFFER_BYTES, request);
        let mut response = tokio::select! {
            biased;
            () = interim_response.notified() => {
                // The signal carries no status, so 100 stands for any 1xx response.
                return Err(MetricsFetchError::Status(StatusCode::CONTINUE));
            }
            result = sending => result?,
        };
        if response.status != StatusCode::OK {
            return Err(MetricsFetchError::Status(response.status));
        }

        // Each chunk is charged to the budget, which slows down the scrape of a large response.
        while let Some(chunk) = response.chunk().await? {
            let work_before = parser.work();
            parser = parser.push(&chunk)?;
            let parsing_work = parser.work() - work_before;
            budget.throttle(CHUNK_WORK + parsing_work).await;
        }
        Ok(parser.finish()?)
    }

    async fn connect(
        &self,
        url: &Uri,
        origin: MetricsOrigin<'_>,
    ) -> Result<UpstreamStream, MetricsFetchError> {
        let host = url.host().unwrap_or_default();
        let is_https = url.scheme_str() == Some("https");
        let port = url.port_u16().unwrap_or(if is_https { 443 } else { 80 });
        let address = Address::Host(host.trim_matches(['[', ']']).into(), port);

        let stream = match origin {
            MetricsOrigin::Source(_) => self.connect_to_source(&format!("{host}:{port}")).await?,
            MetricsOrigin::Pod(_) => net::connect(&address, TIMEOUT).await?,
        };
        if !is_https {
            return Ok(UpstreamStream::Plain(stream));
        }

        self.tls
            .handshake(stream, &address, UpstreamProtocol::Http1)
            .await
            .map_err(|error| MetricsFetchError::Tls(error.to_string()))
    }

    async fn connect_to_source(&self, host_and_port: &str) -> Result<TcpStream, EgressError> {
        // Only the timeout of the whole scrape applies.
        egress::connect(host_and_port, Duration::MAX, |address| {
            std::future::ready(self.check_address(address))
        })
        .await
    }

    fn check_address(&self, address: SocketAddr) -> AddressVerdict {
        if is_forbidden(address.ip(), self.allows_loopback) {
            AddressVerdict::Deny
        } else {
            AddressVerdict::Allow
        }
    }
}

fn build_request(url: &Uri, origin: MetricsOrigin<'_>) -> http::Result<Request<Full<Bytes>>> {
    let request = Request::get(url.path_and_query().map_or("/", PathAndQuery::as_str))
        .header(header::HOST, url.authority().map_or("", Authority::as_str))
        .header(header::ACCEPT, "text/plain;version=0.0.4")
        .header(header::USER_AGENT, "slimfaas-scaler")
        .header(header::CONNECTION, "close");

    let request = match origin {
        // Without agents, gateways know this one by its address. An opaque origin (RFC 6454) makes
        // the request external.
        MetricsOrigin::Source(_) => request.header(header::ORIGIN, "null"),
        // A gateway on a node without an agent has no tag. The pod's agent then needs Prometheus'
        // header to tell the scrape from use.
        MetricsOrigin::Pod(_) => request.header(SCRAPE_HEADER, TIMEOUT.as_secs()),
    };
    request.body(Full::default())
}

/// Returns a signal for the arrival of a 1xx response to `request`.
fn notify_on_informational(request: &mut Request<Full<Bytes>>) -> Arc<Notify> {
    let signal = Arc::new(Notify::new());
    let sender = Arc::clone(&signal);
    hyper::ext::on_informational(request, move |_| sender.notify_one());
    signal
}

fn is_forbidden(ip: IpAddr, allows_loopback: bool) -> bool {
    let ip = ip.to_canonical();
    if ip.is_loopback() || ip.is_unspecified() {
        return !allows_loopback;
    }
    is_metadata_address(ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_scrape_of_a_pod_looks_like_that_of_prometheus() {
        let url = Uri::from_static("http://10.0.0.1:8080/metrics");

        for (origin, expected) in [
            (MetricsOrigin::Pod("orders-0"), true),
            (MetricsOrigin::Source("broker"), false),
        ] {
            let request = build_request(&url, origin).unwrap();
            assert_eq!(request.headers().contains_key(SCRAPE_HEADER), expected);
        }
    }

    #[test]
    fn forbids_addresses_that_trust_their_neighbors() {
        for (addresses, on_kubernetes, elsewhere) in [
            (
                "169.254.169.254 ::ffff:169.254.170.23 fe80::1 fd00:ec2::254",
                true,
                true,
            ),
            ("127.0.0.6 ::1 ::ffff:127.0.0.1 0.0.0.0 ::", true, false),
            ("10.96.0.7 fd00::7 192.0.2.1", false, false),
        ] {
            for ip in addresses.split(' ').map(|ip| ip.parse::<IpAddr>().unwrap()) {
                assert_eq!(is_forbidden(ip, false), on_kubernetes, "{ip}");
                assert_eq!(is_forbidden(ip, true), elsewhere, "{ip}");
            }
        }
    }
}
