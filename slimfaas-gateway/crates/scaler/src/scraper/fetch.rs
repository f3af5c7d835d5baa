//! Reads metrics in the Prometheus text format over HTTP.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Empty};
use slimfaas_runtime::net::https::{self, HttpsClient, TrustRoots};

use crate::triggers::samples::{MetricValue, ScrapeError, ScrapeParser};

const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct MetricsClient(HttpsClient<Empty<Bytes>>);

#[derive(Debug, thiserror::Error)]
pub(super) enum MetricsFetchError {
    #[error("the request failed: {0}")]
    Request(#[from] hyper_util::client::legacy::Error),
    #[error("the response ended early: {0}")]
    Body(#[from] hyper::Error),
    #[error("the response has the status {0}")]
    Status(StatusCode),
    #[error(transparent)]
    Content(#[from] ScrapeError),
    #[error("no response within {} s", TIMEOUT.as_secs())]
    Timeout,
}

impl MetricsClient {
    pub(super) fn new() -> Self {
        // Without the system's CA certificates, only sources without TLS work.
        let client = https::client(TrustRoots::System, false).or_else(|_none| https::client(TrustRoots::None, false));
        Self(client.expect("no file is read"))
    }

    /// Scrapes the values of `metrics`. A response is accepted as a whole or not at all.
    pub(super) async fn fetch(
        &self,
        url: Uri,
        metrics: &BTreeSet<String>,
    ) -> Result<Vec<MetricValue>, MetricsFetchError> {
        tokio::time::timeout(TIMEOUT, self.read(url, metrics)).await.map_err(|_elapsed| MetricsFetchError::Timeout)?
    }

    async fn read(&self, url: Uri, metrics: &BTreeSet<String>) -> Result<Vec<MetricValue>, MetricsFetchError> {
        let request = Request::get(url)
            .header(header::ACCEPT, "text/plain;version=0.0.4")
            .header(header::USER_AGENT, "slimfaas-scaler")
            .body(Empty::new())
            .expect("a valid URL and constant headers");
        let response = self.0.request(request).await?;
        if response.status() != StatusCode::OK {
            return Err(MetricsFetchError::Status(response.status()));
        }
        let mut body = response.into_body();
        let mut parser = ScrapeParser::new(metrics);
        while let Some(frame) = body.frame().await {
            if let Some(data) = frame?.data_ref() {
                parser = parser.push(data)?;
            }
        }
        Ok(parser.finish()?)
    }
}
