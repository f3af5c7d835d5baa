//! `/debug/promql/eval` and `/debug/store` of SlimFaas (.NET): queries over the samples that
//! scaling triggers use.

use std::sync::Arc;

use http::{Response, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use slimfaas_api::debug::{QueryFailure, SampleStoreStatus};
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::visibility::Trust;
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
use crate::peers::{DebugQuery, PeerReplies, SampleQuery, SampleScope, StatusQuery};

/// Maximum size of a request's body in bytes, which bounds the work of parsing its query.
const BODY_BYTES_MAX: u64 = 2048;

/// The answer to a [`SampleQuery`].
#[derive(Serialize, Deserialize)]
pub(super) enum SampleAnswer {
    Value(f64),
    Counts(SampleStoreStatus),
    Failure(QueryFailure),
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

impl From<DebugQueryError> for SampleAnswer {
    fn from(error: DebugQueryError) -> Self {
        let error = error.to_string();
        Self::Failure(QueryFailure { error })
    }
}

impl SampleAnswer {
    fn into_response(self) -> Response<Body> {
        match self {
            // Unlike serde_json, `Display` writes whole numbers without a fraction, as SlimFaas
            // (.NET) does.
            Self::Value(value) => text(StatusCode::OK, JSON, format!(r#"{{"value":{value}}}"#)),
            Self::Counts(counts) => json(&counts),
            Self::Failure(failure) => json_with_status(StatusCode::BAD_REQUEST, &failure),
        }
    }
}

/// Serves `/debug/promql/eval`.
pub(super) async fn evaluate(
    api: &Api,
    mut request: ApiRequest<'_>,
) -> Result<Response<Body>, ApiFailure> {
    let scope = authorize(api, &request).await?;
    let body = request
        .read_body(FunctionId::default(), BODY_BYTES_MAX)
        .await?;

    let answer = match DebugQuery::parse(&body) {
        Ok(query) => {
            let home = request.home().to_string();
            ask_any_gateway(api, scope, SampleQuery::Evaluate { query, home }).await?
        }
        Err(error) => error.into(),
    };
    Ok(answer.into_response())
}

/// Serves `/debug/store`.
pub(super) async fn count_samples(
    api: &Api,
    request: ApiRequest<'_>,
) -> Result<Response<Body>, ApiFailure> {
    let scope = authorize(api, &request).await?;
    let answer = ask_any_gateway(api, scope, SampleQuery::Count).await?;
    Ok(answer.into_response())
}

async fn authorize(api: &Api, request: &ApiRequest<'_>) -> Result<SampleScope, Rejection> {
    if access::is_operator(api, request) {
        return Ok(SampleScope::All);
    }

    access::internal_functions(api, request).await?;
    match request.caller().await {
        Caller::Operator => Ok(SampleScope::All),
        Caller::Job { job: id }
        | Caller::Pod {
            workload: id,
            trust: Trust::Trusted,
        } => Ok(SampleScope::OpenTo {
            namespace: id.namespace.to_string(),
            name: id.name.to_string(),
        }),
        Caller::Pod { .. } | Caller::Outside | Caller::Page | Caller::Gateway => {
            Err(Rejection::NotFound)
        }
    }
}

/// Returns the answer of the gateway that scales, which has the samples. Without a leader, this
/// gateway answers.
async fn ask_any_gateway(
    api: &Api,
    scope: SampleScope,
    query: SampleQuery,
) -> Result<SampleAnswer, Rejection> {
    if let Some(peers) = &api.peers
        && !api.history.is_leader()
    {
        let query = StatusQuery::Samples {
            scope: scope.clone(),
            query: query.clone(),
        };
        let replies = match scope {
            SampleScope::All => peers.ask(&query).await,
            SampleScope::OpenTo { .. } => peers.ask_for_tenant(&query).await,
        };
        if let Some(answer) = first_answer(replies)? {
            return Ok(answer);
        }
    }

    let visible = visible_functions(api, &scope);
    let registry = Arc::clone(&api.registry);
    let samples = api.samples.clone();
    let work = move || Ok(answer(&registry, &samples, visible, query));
    api.threads.query.run(work).await
}

/// Returns `None` if no peer leads, and fails if a silent one may.
fn first_answer<T>(replies: PeerReplies<Option<T>>) -> Result<Option<T>, Rejection> {
    let answer = replies.received.into_iter().find_map(|(_, answer)| answer);
    if answer.is_none() && !replies.missing.is_empty() {
        return Err(Rejection::ScalerUnreached);
    }
    Ok(answer)
}

/// Answers the query of another gateway, if this one scales. Blocks.
pub(super) fn answer_peer(
    api: &Api,
    scope: &SampleScope,
    query: SampleQuery,
) -> Option<SampleAnswer> {
    if !api.history.is_leader() {
        return None;
    }

    let visible = visible_functions(api, scope);
    Some(answer(&api.registry, &api.samples, visible, query))
}

fn visible_functions(api: &Api, scope: &SampleScope) -> Vec<FunctionId> {
    match scope {
        SampleScope::All => access::all_functions(api),
        SampleScope::OpenTo { namespace, name } => {
            let caller = Caller::Pod {
                workload: FunctionId::new(namespace, name),
                trust: Trust::Trusted,
            };
            access::functions_open_to(api, &caller)
        }
    }
}

/// Answers from this gateway's samples of the `visible` functions. Blocks.
fn answer(
    registry: &Registry,
    samples: &SampleReader,
    visible: Vec<FunctionId>,
    query: SampleQuery,
) -> SampleAnswer {
    match query {
        SampleQuery::Evaluate { query, home } => {
            match query.evaluate(registry, samples, &home, visible) {
                Ok(value) => SampleAnswer::Value(value),
                Err(error) => error.into(),
            }
        }
        SampleQuery::Count => {
            let counts = samples.count(&visible);
            SampleAnswer::Counts(SampleStoreStatus {
                requested_metric_names: counts.metrics,
                timestamp_buckets: counts.longest,
                series_count: counts.series,
                total_points: counts.samples,
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_peer_is_not_taken_for_a_follower() {
        for (answer, missing, expected) in [
            (Some(7), vec!["slimfaas-2".to_owned()], Ok(Some(7))),
            (None, vec![], Ok(None)),
            (
                None,
                vec!["slimfaas-2".to_owned()],
                Err(Rejection::ScalerUnreached),
            ),
        ] {
            let received = vec![("slimfaas-1".into(), answer)];
            assert_eq!(first_answer(PeerReplies { received, missing }), expected);
        }
    }
}
