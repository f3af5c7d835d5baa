//! Serves `/wake-functions` and `/wake-function/{name}`.

use http::Response;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;

use super::access::Audience;
use super::{Api, no_content};

pub(super) fn all(api: &Api, audience: &Audience) -> Response<Body> {
    let view = api.registry.view();
    view.functions()
        .iter()
        .filter(|function| audience.sees(function))
        .for_each(|function| api.wake_now(function));
    no_content()
}

pub(super) fn one(api: &Api, audience: &Audience, name: &str) -> Result<Response<Body>, Rejection> {
    api.wake_now(
        api.registry
            .view()
            .route(name)
            .filter(|function| audience.sees(function))
            .ok_or(Rejection::NotFound)?,
    );
    Ok(no_content())
}
