//! `/openapi.json`.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use slimfaas_model::percent;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::documents::DocumentCall;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::visibility;

use super::{BlockingWork, unavailable};
use crate::openapi::{ApiDocuments, DocumentsError};

/// `merges`: merging takes up to a second of a processor, so few may run at once.
pub(super) async fn answer(
    documents: Option<&Arc<ApiDocuments>>,
    merges: &BlockingWork,
    call: DocumentCall<'_>,
) -> Result<Response<Body>, Rejection> {
    let documents = Arc::clone(documents.ok_or(Rejection::QueueUnavailable)?);
    let names = names(call.query)?;
    documents.refresh().await;
    let DocumentCall { caller, is_operator, headers, .. } = call;
    let merge = move || {
        let names = names.as_ref().map(|names| names.split(',').filter(|name| !name.is_empty()).collect());
        let merged = documents.merged(names.as_ref(), |function| {
            is_operator || visibility::is_internal(&caller, &function.id, &function.spec)
        });
        merged.map_err(|error| match error {
            DocumentsError::NoFunction => Rejection::NotFound,
            DocumentsError::NoMemory => Rejection::TooManyConnections,
            DocumentsError::Store(error) => unavailable(error),
        })
    };
    let merged = merges.run(merge).await?;
    let etag = HeaderValue::from_str(&merged.etag).expect("hexadecimal digits are a header value");
    let mut response = Response::new(Body::empty());
    if is_known(headers, &merged.etag) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    } else {
        response = Response::new(Body::full(merged.text));
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    }
    response.headers_mut().insert(header::ETAG, etag);
    // Other callers get another document.
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("private, no-cache"));
    Ok(response)
}

/// The value of `?function=a,b`.
fn names(query: Option<&str>) -> Result<Option<String>, Rejection> {
    let Some(value) =
        query.into_iter().flat_map(|query| query.split('&')).find_map(|pair| pair.strip_prefix("function="))
    else {
        return Ok(None);
    };
    percent::decode(value).map(Some).ok_or(Rejection::BadRequest("the parameter function is not valid UTF-8"))
}

fn is_known(headers: &HeaderMap, etag: &str) -> bool {
    let known = headers.get_all(header::IF_NONE_MATCH).iter().filter_map(|value| value.to_str().ok());
    known.flat_map(|value| value.split(',')).any(|value| value.trim().trim_start_matches("W/") == etag)
}
