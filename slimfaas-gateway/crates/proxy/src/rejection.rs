//! Every rejection that a client can get, and its response.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};

use crate::budget::Exhausted;
use crate::budget::body::Revoked;

/// The reason why the gateway did not serve a request. Responses of functions are never one of
/// these.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The function or route does not exist, or is hidden from this caller. Both responses are the
    /// same.
    NotFound,
    /// The route only supports the methods in `allow`.
    MethodNotAllowed {
        /// The value of the `Allow` header.
        allow: &'static str,
    },
    /// The request is not valid HTTP, or not one that this gateway forwards.
    BadRequest(&'static str),
    /// The request failed a check against cross-site requests.
    Untrusted(Untrusted),
    /// The dashboard's port requires a token.
    TokenRequired {
        /// True if the operator has configured a valid token.
        exists: bool,
    },
    /// A viewer's token is not enough.
    AdministratorRequired,
    /// The body or the path has an invalid value.
    Invalid(String),
    /// The idempotency key was used for a request with another method, target or body.
    KeyReused,
    /// The call has ended without a response that could be kept, for this reason.
    NoResult(&'static str),
    /// The request needs a cluster version that not all gateways support yet.
    UpgradePending,
    /// The request target is too long once the function's base path is prepended.
    TargetTooLong,
    /// The request body exceeds the route's limit.
    BodyTooLarge {
        /// The limit in bytes.
        limit: u64,
    },
    /// The request body arrives below the minimum rate.
    BodyTooSlow,
    /// The limit of connections and requests is reached, and no other client holds more.
    TooManyConnections,
    /// An asynchronous call exceeds that limit. Unlike a 503, its 429 tells the caller that nothing
    /// was stored.
    TooManyAsyncConnections,
    /// Too many requests are waiting for the function.
    TooManyWaiting {
        /// Maximum number of waiting requests per function.
        limit: u32,
    },
    /// The function did not become ready in time.
    WakeTimeout {
        /// The timeout that expired.
        after: Duration,
    },
    /// The function has no replica and is known to be unable to start. The cause is not disclosed
    /// to callers.
    StartFailed,
    /// No slot of the function became free in time.
    SlotTimeout {
        /// The timeout that expired.
        after: Duration,
    },
    /// A limit of queued requests is reached.
    QueueFull {
        /// Name of the limit.
        limit: &'static str,
    },
    /// The event or its name is invalid, for this reason.
    InvalidEvent(Box<str>),
    /// The CloudEvent's media type or charset is not supported.
    UnsupportedEventFormat(Box<str>),
    /// The memory for request bodies is in use, and no other client holds more.
    BuffersFull,
    /// A limit of running event deliveries is reached.
    EventsFull {
        /// Name of the limit.
        limit: &'static str,
    },
    /// The disk for queued requests is nearly full, on this node or on too many others.
    StorageFull,
    /// The store has no quorum, has a problem on this gateway, or is not configured.
    QueueUnavailable,
    /// The cluster did not provide the log of a replica or a run.
    LogUnavailable,
    /// Another gateway runs and cannot be reached: it may have a store of its own.
    GatewayUnreached,
    /// The function was deleted while the request waited.
    FunctionRemoved,
    /// The limit of status streams is reached, and no other client holds more.
    TooManyViewers {
        /// Maximum number of streams.
        limit: u64,
    },
    /// No endpoint accepted a connection.
    ConnectFailed,
    /// The function did not send a response head in time.
    ResponseTimeout {
        /// The timeout that expired.
        after: Duration,
    },
    /// The function closed the connection or sent invalid HTTP instead of a response.
    ResponseFailed,
}

/// The reason why a request has only the permissions of an arbitrary web page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Untrusted {
    /// A page of an untrusted origin sent the request.
    #[error(
        "a web page of another site sent this request: to allow it, add the page's origin (the header Origin) to \
         SlimFaas__CorsAllowOrigin"
    )]
    Origin,
    /// `Host` has an unknown name, as in DNS rebinding.
    #[error(
        "the header Host has an unknown name: if it is the gateway's, add it to SlimFaas__AllowedHosts"
    )]
    Host,
    /// The dashboard's header is missing. The request may come from a link or form, with the user's
    /// login cookies.
    #[error(
        "this port only serves the dashboard: send its header SlimFaas-Dashboard: 1, or use the gateway's port"
    )]
    NotDashboard,
}

impl From<Untrusted> for Rejection {
    fn from(untrusted: Untrusted) -> Self {
        Self::Untrusted(untrusted)
    }
}

/// The party that caused a rejection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Client,
    Gateway,
    Function,
}

impl Rejection {
    /// The stable name (the problem's type and the metric's label), the status, the side, and the
    /// seconds after which a retry can help.
    fn properties(&self) -> (&'static str, StatusCode, Side, Option<u64>) {
        use Side::{Client, Function, Gateway};
        // SlimFaas (.NET) answers 503 whenever a request cannot reach its function, and clients
        // rely on it.
        const UNAVAILABLE: StatusCode = StatusCode::SERVICE_UNAVAILABLE;
        match self {
            Self::NotFound => ("not-found", StatusCode::NOT_FOUND, Client, None),
            Self::MethodNotAllowed { .. } => (
                "method-not-allowed",
                StatusCode::METHOD_NOT_ALLOWED,
                Client,
                None,
            ),
            Self::BadRequest(_) => ("bad-request", StatusCode::BAD_REQUEST, Client, None),
            Self::Untrusted(Untrusted::Origin) => {
                ("untrusted-origin", StatusCode::FORBIDDEN, Client, None)
            }
            Self::Untrusted(Untrusted::Host) => {
                ("unknown-host", StatusCode::FORBIDDEN, Client, None)
            }
            Self::Untrusted(Untrusted::NotDashboard) => {
                ("not-the-dashboard", StatusCode::FORBIDDEN, Client, None)
            }
            Self::TokenRequired { exists: true } => {
                ("token-required", StatusCode::UNAUTHORIZED, Client, None)
            }
            Self::TokenRequired { exists: false } => {
                ("no-token-exists", StatusCode::UNAUTHORIZED, Client, None)
            }
            Self::AdministratorRequired => (
                "administrator-required",
                StatusCode::FORBIDDEN,
                Client,
                None,
            ),
            Self::Invalid(_) => ("invalid-request", StatusCode::BAD_REQUEST, Client, None),
            Self::KeyReused => (
                "idempotency-key-reused",
                StatusCode::UNPROCESSABLE_ENTITY,
                Client,
                None,
            ),
            Self::NoResult(_) => ("no-result", StatusCode::GONE, Client, None),
            Self::UpgradePending => ("upgrade-pending", UNAVAILABLE, Gateway, Some(5)),
            Self::TargetTooLong => ("target-too-long", StatusCode::URI_TOO_LONG, Client, None),
            Self::BodyTooLarge { .. } => (
                "body-too-large",
                StatusCode::PAYLOAD_TOO_LARGE,
                Client,
                None,
            ),
            Self::BodyTooSlow => ("body-too-slow", StatusCode::REQUEST_TIMEOUT, Client, None),
            // On the client's side, so that it is not logged as a warning: attackers could fill the
            // log.
            Self::TooManyConnections => ("too-many-connections", UNAVAILABLE, Client, Some(1)),
            Self::TooManyAsyncConnections => (
                "too-many-connections",
                StatusCode::TOO_MANY_REQUESTS,
                Client,
                Some(1),
            ),
            Self::TooManyWaiting { .. } => ("too-many-waiting", UNAVAILABLE, Gateway, Some(5)),
            Self::WakeTimeout { .. } => ("wake-timeout", UNAVAILABLE, Gateway, Some(5)),
            Self::StartFailed => ("start-failed", UNAVAILABLE, Function, Some(10)),
            Self::SlotTimeout { .. } => ("slot-timeout", UNAVAILABLE, Gateway, Some(5)),
            Self::QueueFull { .. } => (
                "queue-full",
                StatusCode::TOO_MANY_REQUESTS,
                Gateway,
                Some(5),
            ),
            Self::InvalidEvent(_) => ("invalid-event", StatusCode::BAD_REQUEST, Client, None),
            Self::UnsupportedEventFormat(_) => (
                "unsupported-event-format",
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                Client,
                None,
            ),
            Self::BuffersFull => ("buffers-full", UNAVAILABLE, Gateway, Some(1)),
            Self::EventsFull { .. } => (
                "events-full",
                StatusCode::TOO_MANY_REQUESTS,
                Gateway,
                Some(1),
            ),
            Self::StorageFull => (
                "storage-full",
                StatusCode::INSUFFICIENT_STORAGE,
                Gateway,
                Some(30),
            ),
            Self::QueueUnavailable => ("queue-unavailable", UNAVAILABLE, Gateway, Some(1)),
            Self::LogUnavailable => ("log-unavailable", UNAVAILABLE, Gateway, Some(1)),
            Self::GatewayUnreached => ("gateway-unreached", UNAVAILABLE, Gateway, Some(1)),
            Self::FunctionRemoved => ("function-removed", UNAVAILABLE, Gateway, Some(1)),
            Self::TooManyViewers { .. } => (
                "too-many-viewers",
                StatusCode::TOO_MANY_REQUESTS,
                Client,
                Some(5),
            ),
            Self::ConnectFailed => ("connect-failed", UNAVAILABLE, Function, Some(1)),
            Self::ResponseTimeout { .. } => ("response-timeout", UNAVAILABLE, Function, Some(1)),
            Self::ResponseFailed => ("response-failed", UNAVAILABLE, Function, Some(1)),
        }
    }

    /// Returns the stable name, used as problem type and metric label.
    pub fn name(&self) -> &'static str {
        self.properties().0
    }

    /// Returns the status of the response.
    pub fn status(&self) -> StatusCode {
        self.properties().1
    }

    pub(crate) fn side(&self) -> Side {
        self.properties().2
    }

    fn detail(&self) -> String {
        match self {
            Self::NotFound => String::new(),
            Self::MethodNotAllowed { allow } => format!("this route takes {allow}"),
            Self::BadRequest(reason) | Self::NoResult(reason) => (*reason).to_owned(),
            Self::Untrusted(reason) => reason.to_string(),
            Self::TokenRequired { exists: true } => "this needs a valid token, as Authorization: Bearer …".to_owned(),
            Self::TokenRequired { exists: false } => {
                "there is no valid token yet: put one of at least 32 characters into the file that SlimFaas__AdminTokenFile \
                 names; on Kubernetes, that is the entry token of the Secret slimfaas-admin"
                    .to_owned()
            }
            Self::AdministratorRequired => "this needs the administrator's token".to_owned(),
            Self::Invalid(reason) => reason.clone(),
            Self::KeyReused => {
                "Idempotency-Key was used for a request with another method, target or body: send a new key".to_owned()
            }
            Self::UpgradePending => {
                "durable calls need cluster version 2: finish the upgrade, and remove SlimFaas__Store__MaxClusterVersion".to_owned()
            }
            Self::TargetTooLong => "the path and query are too long for this function".to_owned(),
            Self::BodyTooLarge { limit } => format!("the request's body is larger than {limit} bytes"),
            Self::BodyTooSlow => "the request's body arrives too slowly".to_owned(),
            Self::TooManyConnections | Self::TooManyAsyncConnections => {
                "the gateway has reached its limit of connections and requests".to_owned()
            }
            Self::TooManyWaiting { limit } => format!("{limit} requests are already waiting for this function"),
            Self::WakeTimeout { after } => format!("the function did not become ready within {after:?}"),
            Self::StartFailed => "the function cannot start: run `slimfaas why` for the reason".to_owned(),
            Self::SlotTimeout { after } => {
                format!("the function's concurrency limit was reached for {after:?}")
            }
            Self::QueueFull { limit } => format!("too many requests are queued: the limit is {limit}"),
            Self::InvalidEvent(reason) | Self::UnsupportedEventFormat(reason) => reason.to_string(),
            Self::EventsFull { limit } => format!("too many events are being delivered already: the limit is {limit}"),
            Self::BuffersFull => "the memory for request bodies is in use, and this client holds most of it".to_owned(),
            Self::StorageFull => "the disk is full or nearly full: run `slimfaas store status`".to_owned(),
            Self::QueueUnavailable => {
                "the store is unavailable or not configured: run `slimfaas store status` for the reason".to_owned()
            }
            Self::LogUnavailable => "failed to read the log: the gateway's own log has the reason".to_owned(),
            Self::GatewayUnreached => {
                "requests cannot be stored: another gateway runs, and this one cannot reach it".to_owned()
            }
            Self::FunctionRemoved => "the function was removed while the request waited".to_owned(),
            Self::TooManyViewers { limit } => format!("{limit} clients are already streaming the status"),
            Self::ConnectFailed => "no replica of the function accepts connections".to_owned(),
            Self::ResponseTimeout { after } => format!("the function did not answer within {after:?}"),
            Self::ResponseFailed => "the function closed the connection before its response".to_owned(),
        }
    }

    /// Returns whether the unread rest of the request body makes the connection unusable.
    fn closes_connection(&self) -> bool {
        matches!(
            self,
            Self::BadRequest(_) | Self::BodyTooLarge { .. } | Self::BodyTooSlow | Self::BuffersFull
        )
    }

    /// Builds the response: problem details (RFC 9457), or an empty 404.
    pub fn into_response<B: From<Bytes>>(self) -> Response<B> {
        let mut response = Response::new(B::from(Bytes::new()));
        let (name, status, _side, retry_after) = self.properties();
        *response.status_mut() = status;
        if self == Self::NotFound {
            return response;
        }
        let headers = response.headers_mut();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/problem+json"),
        );
        if let Some(seconds) = retry_after {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        if self.closes_connection() {
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if let Self::MethodNotAllowed { allow } = self {
            headers.insert(header::ALLOW, HeaderValue::from_static(allow));
        }
        let problem = serde_json::json!({
            "type": format!("urn:slimfaas:problem:{name}"),
            "title": status.canonical_reason(),
            "status": status.as_u16(),
            "detail": self.detail(),
        });
        *response.body_mut() = B::from(Bytes::from(problem.to_string()));
        response
    }
}

impl From<Exhausted> for Rejection {
    fn from(_error: Exhausted) -> Self {
        Self::BuffersFull
    }
}

impl From<Revoked> for Rejection {
    fn from(_error: Revoked) -> Self {
        Self::BuffersFull
    }
}
