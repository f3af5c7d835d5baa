//! `/debug/promql/eval` and `/debug/store` of SlimFaas (.NET): queries over the samples that
//! scaling triggers use.

use std::sync::Arc;

use http::{Response, StatusCode};
use serde::Deserialize;
use serde_json::{Map, Value};
use slimfaas_model::caller::Access;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::{ApiFailure, ApiRequest};
use slimfaas_registry::Registry;
use slimfaas_scaler::scraper::reader::SampleReader;

use super::{Api, access, json, json_with_status, text};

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

impl DebugQuery {
    /// Parses a JSON object, ignoring the case of its keys as SlimFaas (.NET) does.
    fn parse(body: &[u8]) -> serde_json::Result<Self> {
        let fields: Map<String, Value> = serde_json::from_slice(body)?;
        serde_json::from_value(
            fields
                .into_iter()
                .map(|(key, value)| (key.to_ascii_lowercase(), value))
                .collect(),
        )
    }

    /// Evaluates the query over the samples of the `visible` functions, or of the one that it
    /// names. Blocks.
    fn evaluate(
        self,
        registry: &Registry,
        samples: &SampleReader,
        mut visible: Vec<FunctionId>,
    ) -> Result<f64, String> {
        let source = self.source.filter(|name| !name.is_empty());
        if let Some(name) = self.function.filter(|name| !name.is_empty()) {
            let named = registry
                .view()
                .route(&name)
                .map(|function| function.id.clone())
                .filter(|id| visible.contains(id));
            visible = vec![named.ok_or("deployment names no function: see /status-functions")?];
        } else if source.is_some() {
            return Err("source needs deployment, the name of its function".to_owned());
        }
        let age_secs = self
            .unix_secs
            .map_or(0, |secs| (clock::unix_millis() / 1000).saturating_sub(secs));
        let at = Tick(Tick::of(clock::now()).0.saturating_sub(age_secs * 1000));
        samples
            .evaluate(&self.query, &visible, source, at)
            .map_err(|error| error.to_string())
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
    let query = DebugQuery::parse(&body)
        .map_err(|error| format!("expected a JSON object with a query: {error}"));
    let (registry, samples) = (Arc::clone(&api.registry), api.samples.clone());
    let result = api
        .queries
        .run(move || Ok(query.and_then(|query| query.evaluate(&registry, &samples, visible))))
        .await?;
    Ok(match result {
        // Unlike serde_json, `Display` writes whole numbers without a fraction, as SlimFaas (.NET)
        // does.
        Ok(value) => text(
            StatusCode::OK,
            "application/json; charset=utf-8",
            format!(r#"{{"value":{value}}}"#),
        ),
        Err(error) => json_with_status(
            StatusCode::BAD_REQUEST,
            &serde_json::json!({ "error": error }),
        ),
    })
}

/// Serves `/debug/store`.
pub(super) async fn count_samples(
    api: &Api,
    request: ApiRequest<'_>,
) -> Result<Response<Body>, ApiFailure> {
    let (visible, samples) = (authorize(api, &request).await?, api.samples.clone());
    let counts = api.queries.run(move || Ok(samples.count(&visible))).await?;
    Ok(json(&serde_json::json!({
        "requestedMetricNames": counts.metrics,
        "timestampBuckets": counts.longest,
        "seriesCount": counts.series,
        "totalPoints": counts.samples,
    })))
}
