//! Serves `/wake-functions` and `/wake-function/{name}`.

use http::Response;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;

use super::{Api, no_content};

pub(super) fn all(api: &Api) -> Response<Body> {
    api.table.view().functions().iter().for_each(|function| api.wake_now(function));
    no_content()
}

pub(super) fn one(api: &Api, name: &str) -> Result<Response<Body>, Rejection> {
    api.wake_now(api.table.view().route(name).ok_or(Rejection::NotFound)?);
    Ok(no_content())
}
