//! Reads query parameters and builds responses.

use std::borrow::Cow;

use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use serde::Serialize;
use slimfaas_api::error::ProblemDetails;
use slimfaas_model::net::percent;
use slimfaas_proxy::body::Body;

pub(super) const JSON: &str = "application/json; charset=utf-8";
pub(super) const OCTET_STREAM: &str = "application/octet-stream";
pub(super) const PLAIN_TEXT: &str = "text/plain; charset=utf-8";
pub(super) const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Returns the first value of a query parameter. An empty value counts as absent.
pub(super) fn parameter<'a>(query: Option<&'a str>, name: &str) -> Option<Cow<'a, str>> {
    percent::parameter(query, name).filter(|value| !value.is_empty())
}

pub(super) fn ok(content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    set_header(&mut response, header::CONTENT_TYPE, content_type);
    response
}

pub(super) fn text(status: StatusCode, content_type: &'static str, body: String) -> Response<Body> {
    let mut response = ok(content_type, Body::full(body));
    *response.status_mut() = status;
    response
}

pub(super) fn json(model: &impl Serialize) -> Response<Body> {
    json_with_status(StatusCode::OK, model)
}

pub(super) fn json_with_status(status: StatusCode, model: &impl Serialize) -> Response<Body> {
    let body = serde_json::to_string(model).expect("the models have string keys");
    text(status, JSON, body)
}

/// Builds an error whose details are meant for an operator.
pub(super) fn problem(status: StatusCode, title: &str, detail: String) -> Response<Body> {
    let problem = ProblemDetails {
        detail,
        status: status.as_u16(),
        title: Some(title.to_owned()),
        kind: None,
    };

    let mut response = json_with_status(status, &problem);
    set_header(
        &mut response,
        header::CONTENT_TYPE,
        "application/problem+json",
    );
    response
}

pub(super) fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

pub(super) fn no_content() -> Response<Body> {
    empty(StatusCode::NO_CONTENT)
}

/// Sets a header, replacing its earlier values.
pub(super) fn set_header(response: &mut Response<Body>, name: HeaderName, value: &'static str) {
    response
        .headers_mut()
        .insert(name, HeaderValue::from_static(value));
}
