//! `/debug/promql/eval` and `/debug/store` of SlimFaas (.NET): queries over the samples that
//! scaling triggers use.

use std::sync::Arc;

use http::{Response, StatusCode};
use serde::Deserialize;
use serde_json::{Map, Value};
use slimfaas_api::debug::{QueryFailure, SampleStoreStatus};
use slimfaas_model::access::caller::Access;
use slimfaas_model::function::FunctionId;
use slimfaas_model::json::without_byte_order_mark;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::{ApiFailure, ApiRequest};
use slimfaas_registry::Registry;
use slimfaas_scaler::scraper::reader::{SampleQueryError, SampleReader};

use super::access;
use super::message::{JSON, json, json_with_status, text};
use super::state::Api;

/// Maximum size of a request's body in bytes, which bounds the work of parsing its query.
const BODY_BYTES_MAX: u64 = 2048;

#[derive(Deserialize)]
struct DebugQuery {
    query: String,
    #[serde(rename = "deployment")]
    function: Option<String>,
    source: Option<String>,
    #[serde(rename = "nowunixseconds")]
    unix_secs: Option<u64>,
}

#[derive(Debug, thiserror::Error)]
enum DebugQueryError {
    #[error("expected a JSON object with a query: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("deployment names no function: see /status-functions")]
    UnknownFunction,
    #[error("source needs deployment, the name of its function")]
    SourceWithoutFunction,
    #[error(transparent)]
    Evaluation(#[from] SampleQueryError),
}

impl DebugQuery {
    /// Parses a JSON object, ignoring the case of its keys as SlimFaas (.NET) does.
    fn parse(body: &[u8]) -> Result<Self, DebugQueryError> {
        let fields: Map<String, Value> = serde_json::from_slice(without_byte_order_mark(body))?;
        let lowercase = fields
            .into_iter()
            .map(|(key, value)| (key.to_ascii_lowercase(), value))
            .collect();
        Ok(serde_json::from_value(lowercase)?)
    }

    /// Evaluates the query over the samples of the `visible` functions, or of the one that it
    /// names. Blocks.
    fn evaluate(
        self,
        registry: &Registry,
        samples: &SampleReader,
        home: &str,
        visible: Vec<FunctionId>,
    ) -> Result<f64, DebugQueryError> {
        let at = self.evaluation_time();
        let source = self.source.filter(|name| !name.is_empty());

        let functions = match self.function.filter(|name| !name.is_empty()) {
            Some(name) => match registry.view().function_or_member(home, &name) {
                Some(function) if visible.contains(&function.id) => vec![function.id.clone()],
                _ => return Err(DebugQueryError::UnknownFunction),
            },
            None if source.is_some() => return Err(DebugQueryError::SourceWithoutFunction),
            None => visible,
        };

        Ok(samples.evaluate(&self.query, &functions, source, at)?)
    }

    /// Converts the requested Unix time to the monotonic clock of the samples.
    fn evaluation_time(&self) -> Tick {
        let now_secs = clock::unix_millis() / 1000;
        let age_secs = now_secs.saturating_sub(self.unix_secs.unwrap_or(now_secs));

        let Tick(now_ms) = Tick::of(clock::now());
        Tick(now_ms.saturating_sub(age_secs * 1000))
    }
}

/// Returns the functions whose samples the caller may read.
async fn authorize(api: &Api, request: &ApiRequest<'_>) -> Result<Vec<FunctionId>, Rejection> {
    match access::status_access(api, request) {
        Access::None => access::internal_functions(api, request).await,
        Access::Viewer | Access::Administrator => Ok(access::all_functions(api)),
    }
}

/// Serves `/debug/promql/eval`.
pub(super) async fn evaluate(
    api: &Api,
    mut request: ApiRequest<'_>,
) -> Result<Response<Body>, ApiFailure> {
    let visible = authorize(api, &request).await?;
    let body = request
        .read_body(FunctionId::default(), BODY_BYTES_MAX)
        .await?;
    let query = DebugQuery::parse(&body);

    let registry = Arc::clone(&api.registry);
    let samples = api.samples.clone();
    let home = request.home();
    let result = api
        .threads
        .query
        .run(
            move || Ok(query.and_then(|query| query.evaluate(&registry, &samples, &home, visible))),
        )
        .await?;

    Ok(query_response(result))
}

fn query_response(result: Result<f64, DebugQueryError>) -> Response<Body> {
    match result {
        // Unlike serde_json, `Display` writes whole numbers without a fraction, as SlimFaas (.NET)
        // does.
        Ok(value) => text(StatusCode::OK, JSON, format!(r#"{{"value":{value}}}"#)),
        Err(error) => {
            let error = error.to_string();
            json_with_status(StatusCode::BAD_REQUEST, &QueryFailure { error })
        }
    }
}

/// Serves `/debug/store`.
pub(super) async fn count_samples(
    api: &Api,
    request: ApiRequest<'_>,
) -> Result<Response<Body>, ApiFailure> {
    let visible = authorize(api, &request).await?;
    let samples = api.samples.clone();
    let counts = api
        .threads
        .query
        .run(move || Ok(samples.count(&visible)))
        .await?;

    Ok(json(&SampleStoreStatus {
        requested_metric_names: counts.metrics,
        timestamp_buckets: counts.longest,
        series_count: counts.series,
        total_points: counts.samples,
    }))
}
