//! Serves `/openapi.json`, whose operations depend on the caller, and `/openapi/gateway.json`.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use slimfaas_dispatch::queue::store_rejection;
use slimfaas_model::access::caller::Access;
use slimfaas_model::net::percent;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::{ConnectionLimit, Rejection};
use slimfaas_proxy::{ApiRequest, visibility};

use super::access;
use super::message::{empty, ok, set_header};
use super::state::Api;
use crate::openapi::{self, DocumentsError, References};

/// Returns the document of the gateway's own routes. It names no function, so it needs no token.
pub(super) fn of_gateway() -> Response<Body> {
    static TEXT: LazyLock<Bytes> =
        LazyLock::new(|| openapi::gateway::document().to_string().into());
    ok("application/json", Body::full(TEXT.clone()))
}

/// Returns the functions' OpenAPI documents, merged into one. Viewers and administrators see all
/// operations.
pub(super) async fn handle(
    api: &Api,
    request: &ApiRequest<'_>,
) -> Result<Response<Body>, Rejection> {
    let is_operator = api.tokens.access(request.head) > Access::None;
    let caller = request.caller().await;
    let audience = access::audience(api, request).await;
    let documents = Arc::clone(api.documents.as_ref().ok_or(Rejection::NoStore)?);
    let selection = percent::parameter(request.target.query(), "function").map(String::from);

    let home = request.home();
    let selected_names = parse_names(selection.as_deref().unwrap_or_default());
    if !selected_names
        .iter()
        .all(|name| api.registry.view().covers_name(&home, name))
    {
        return Err(Rejection::NotListed);
    }
    documents.refresh().await;

    // Only the dashboard's port adds the role, and its viewer shows a function that it has named.
    let is_from_dashboard = request.head.extensions.get::<Access>().is_some();
    let references = if is_from_dashboard && selection.is_some() {
        References::Bounded
    } else {
        References::Complete
    };

    // Merging takes up to a second of CPU time, so its concurrency is limited.
    let merging = api.threads.merge.run(move || {
        let names = selection.as_deref().map(parse_names);
        let is_listed = |namespace: &str| audience.lists_namespace(namespace);
        let merged = documents.merged(&home, names.as_ref(), references, is_listed, |function| {
            is_operator || visibility::is_internal(&caller, &function.id, &function.spec)
        });
        merged.map_err(documents_rejection)
    });
    let document = merging.await?;

    let mut response = if matches_if_none_match(&request.head.headers, &document.etag) {
        empty(StatusCode::NOT_MODIFIED)
    } else {
        ok("application/json", Body::full(document.text))
    };
    let etag =
        HeaderValue::from_str(&document.etag).expect("hexadecimal digits are a header value");
    response.headers_mut().insert(header::ETAG, etag);
    // The document depends on the caller, so shared caches must not store it.
    set_header(&mut response, header::CACHE_CONTROL, "private, no-cache");
    Ok(response)
}

fn parse_names(list: &str) -> BTreeSet<&str> {
    list.split(',').filter(|name| !name.is_empty()).collect()
}

fn documents_rejection(error: DocumentsError) -> Rejection {
    match error {
        DocumentsError::NoFunction => Rejection::NotFound,
        DocumentsError::NoMemory => Rejection::TooManyConnections(ConnectionLimit::Gateway),
        DocumentsError::Store(error) => store_rejection(error),
    }
}

/// Returns whether `If-None-Match` lists the entity tag, by weak comparison (RFC 9110).
fn matches_if_none_match(headers: &HeaderMap, etag: &str) -> bool {
    headers
        .get_all(header::IF_NONE_MATCH)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|list| list.split(','))
        .any(|tag| tag.trim().trim_start_matches("W/") == etag)
}
