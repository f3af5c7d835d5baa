//! Sends a CloudEvent to a gateway, in the binary content mode.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header};
use http_body_util::Full;
use slimfaas_api::events::is_attribute_name;
use slimfaas_model::net::percent;
use slimfaas_platform::net::client::{self, ClientError};

/// An event with its attributes.
#[derive(Clone, Debug)]
pub(super) struct CloudEvent {
    /// Attribute names and values, such as `type`, `source` and `id`, without the prefix `ce-`.
    pub(super) attributes: Vec<(String, String)>,
    /// Media type of the data.
    pub(super) content_type: Option<String>,
    /// The event's payload.
    pub(super) data: Bytes,
}

/// The reason why an event was not published.
#[derive(Debug, thiserror::Error)]
pub(super) enum PublishError {
    /// The attribute with this name cannot be sent as a header.
    #[error("{0:?} is not a valid attribute: names have lower-case letters and digits only")]
    Attribute(String),
    /// The content type is not a valid header value.
    #[error("{0:?} is not a valid content type")]
    ContentType(String),
    /// The request to the gateway failed.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// Publishes to `/events` of `gateway`, and waits for the reports of all deliveries.
///
/// # Errors
///
/// Fails if an attribute or the content type is invalid, or the gateway does not respond within
/// `timeout`.
pub(super) async fn publish(
    gateway: &Uri,
    event: CloudEvent,
    timeout: Duration,
) -> Result<(StatusCode, Bytes), PublishError> {
    let (address, authority) = client::target(gateway)?;
    let mut request = Request::new(Full::new(event.data));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static("/events");

    let headers = request.headers_mut();
    headers.insert(header::HOST, authority);
    headers.insert("prefer", HeaderValue::from_static("return=representation"));
    headers.insert("ce-specversion", HeaderValue::from_static("1.0"));
    if let Some(content_type) = event.content_type {
        let Ok(value) = HeaderValue::try_from(&content_type) else {
            return Err(PublishError::ContentType(content_type));
        };
        headers.insert(header::CONTENT_TYPE, value);
    }
    for (name, value) in event.attributes {
        let Some((header_name, header_value)) = attribute_header(&name, &value) else {
            return Err(PublishError::Attribute(name));
        };
        headers.insert(header_name, header_value);
    }

    Ok(client::send(&address, request, timeout).await?)
}

/// Encodes an attribute for the binary content mode.
fn attribute_header(name: &str, value: &str) -> Option<(HeaderName, HeaderValue)> {
    if !is_attribute_name(name) {
        return None;
    }

    let header = HeaderName::try_from(format!("ce-{name}")).ok()?;
    let encoded = HeaderValue::try_from(percent::encode(value.as_bytes())).ok()?;
    Some((header, encoded))
}
