//! Serves `/openapi.json`. The operations that it describes depend on the caller.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use slimfaas_model::caller::Access;
use slimfaas_model::percent;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::{ApiRequest, visibility};

use super::Api;
use crate::openapi::DocumentsError;
use crate::queue::rejection::store_rejection;

/// Returns the merged document. Viewers and administrators see all operations.
pub(super) async fn answer(
    api: &Api,
    request: &ApiRequest<'_>,
) -> Result<Response<Body>, Rejection> {
    let is_operator = api.tokens.access(request.head) > Access::None;
    let caller = request.caller().await;
    let documents = Arc::clone(api.documents.as_ref().ok_or(Rejection::QueueUnavailable)?);
    let names = percent::parameter(request.target.query(), "function").map(String::from);
    documents.refresh().await;
    let merge = move || {
        let names = names
            .as_ref()
            .map(|names| names.split(',').filter(|name| !name.is_empty()).collect());
        let merged = documents.merged(names.as_ref(), |function| {
            is_operator || visibility::is_internal(&caller, &function.id, &function.spec)
        });
        merged.map_err(|error| match error {
            DocumentsError::NoFunction => Rejection::NotFound,
            DocumentsError::NoMemory => Rejection::TooManyConnections,
            DocumentsError::Store(error) => store_rejection(error),
        })
    };
    // Merging takes up to a second of CPU time, so its concurrency is limited.
    let merged = api.merges.run(merge).await?;
    let etag = HeaderValue::from_str(&merged.etag).expect("hexadecimal digits are a header value");
    let mut response = Response::new(Body::empty());
    if is_known(&request.head.headers, &merged.etag) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    } else {
        response = Response::new(Body::full(merged.text));
        response.headers_mut().insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/json"),
        );
    }
    response.headers_mut().insert(header::ETAG, etag);
    // Other callers get another document.
    response.headers_mut().insert(
        header::CACHE_CONTROL,
        HeaderValue::from_static("private, no-cache"),
    );
    Ok(response)
}

fn is_known(headers: &HeaderMap, etag: &str) -> bool {
    let known = headers
        .get_all(header::IF_NONE_MATCH)
        .iter()
        .filter_map(|value| value.to_str().ok());
    known
        .flat_map(|value| value.split(','))
        .any(|value| value.trim().trim_start_matches("W/") == etag)
}
