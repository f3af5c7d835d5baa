//! Serves `/wake-functions` and `/wake-function/{name}`.

use http::Response;
use slimfaas_proxy::ApiRequest;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;

use super::access;
use super::message::no_content;
use super::state::Api;

pub(super) async fn all(api: &Api, request: &ApiRequest<'_>) -> Response<Body> {
    let audience = access::audience(api, request).await;
    for function in api.registry.view().functions() {
        if audience.sees(function) {
            api.wake_now(function);
        }
    }
    no_content()
}

pub(super) async fn one(
    api: &Api,
    request: &ApiRequest<'_>,
    name: &str,
) -> Result<Response<Body>, Rejection> {
    let audience = access::audience(api, request).await;
    let view = api.registry.view();
    let function = view
        .route(name)
        .filter(|function| audience.sees(function))
        .ok_or(Rejection::NotFound)?;

    api.wake_now(function);
    Ok(no_content())
}
