//! Every rejection that a client can get, and its response.

use std::time::Duration;

use bytes::Bytes;
use chrono::{DateTime, Utc};
use http::{HeaderValue, Response, StatusCode, header};
use slimfaas_api::error::ProblemDetails;
use slimfaas_config::plural::counted;
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::schedule::{CalendarState, WakeMode};
use slimfaas_registry::listing::Excess;

use crate::budget::Exhausted;
use crate::budget::body::BufferRefusal;

const TOKEN_REQUIRED: &str = "this needs a valid token, as Authorization: Bearer …";
const NO_TOKEN_EXISTS: &str = "\
    there is no valid token yet: put one of at least 32 characters into the file that \
    SlimFaas__AdminTokenFile names; on Kubernetes, the gateway's log says why it cannot use the \
    Secret slimfaas-admin";
const OFF_PERIOD: &str = "\
    the application is off by its schedule: its owner can start it with `slimfaas wake`";
const ON_CLICK_PERIOD: &str = "\
    the application is asleep in an OnClick period of its schedule: a browser gets a page with a \
    button that starts it, and its owner can run `slimfaas wake`";

/// `Retry-After` for a failure that the next request may not encounter.
const TRANSIENT_SECS: u64 = 1;
/// `Retry-After` while other work has to finish first, such as a cold start or a backlog.
const BUSY_SECS: u64 = 5;
/// `Retry-After` for a function that has failed to start, or is paused.
const START_FAILED_SECS: u64 = 10;
/// `Retry-After` while the storage is full.
const STORAGE_FULL_SECS: u64 = 30;
/// Longest `Retry-After` during `Off`, since the owner may start the function before its end.
const OFF_SECS_MAX: u64 = 3600;

/// The explanation of a 429 from a full store: what fills it, and how to free it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{holder} is full of {content}; the limit is {limit}. {remedy}",
    holder = self.describe_holder(),
    remedy = content.remedy()
)]
pub struct FullStore {
    /// The queue that has no room, unless its name is hidden from the caller.
    pub queue: Option<FunctionId>,
    /// The part of the store that is full.
    pub part: StorePart,
    /// The kind of data that takes most of it.
    pub content: StoredContent,
    /// Name of the limit.
    pub limit: &'static str,
}

/// A part of the store that has a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorePart {
    /// The caller's share of a function's queue.
    ClientShare,
    /// A function's queue.
    Queue,
    /// The caller's share of all queues.
    ClientStoreShare,
    /// The share of the function's namespace in the store.
    NamespaceShare,
    /// The share of the caller's namespace, which is not the function's.
    ClientNamespaceShare,
}

/// A kind of data that clients hold in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
pub enum StoredContent {
    /// Calls that have not ended.
    #[strum(serialize = "unfinished calls")]
    Calls,
    /// Calls whose attempts have all failed.
    #[strum(serialize = "dead letters")]
    DeadLetters,
    /// Idempotency keys of calls that have succeeded.
    #[strum(serialize = "idempotency keys")]
    Keys,
    /// Results that their caller has not read.
    #[strum(serialize = "unread results")]
    Results,
}

impl FullStore {
    fn describe_holder(&self) -> String {
        let queue = match &self.queue {
            Some(function) => format!("the queue of {}", function.name),
            None => "the queue of a subscriber".to_owned(),
        };
        match self.part {
            StorePart::ClientShare => format!("this client's share of {queue}"),
            StorePart::Queue => queue,
            StorePart::ClientStoreShare => "this client's share of all queues".to_owned(),
            StorePart::NamespaceShare => "the share of the function's namespace".to_owned(),
            StorePart::ClientNamespaceShare => "the share of the caller's namespace".to_owned(),
        }
    }
}

impl StoredContent {
    fn remedy(self) -> &'static str {
        match self {
            Self::Calls => {
                "Wait for their delivery, or ask an operator to delete them with `slimfaas queue \
                 purge`"
            }
            Self::DeadLetters => {
                "Ask an operator to replay or delete them with `slimfaas queue replay` or \
                 `slimfaas queue delete`"
            }
            Self::Keys => {
                "Wait until they expire, and shorten the retention of new ones with \
                 SlimFaas-Idempotency-Ttl, or ask an operator to enlarge the volume"
            }
            Self::Results => "Read them, or ask the function's owner to set `WhenFull: DropOldest`",
        }
    }
}

/// The reason why the gateway did not serve a request. Responses of functions are never one of
/// these. Its message is the `detail` of the response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The function or route does not exist, or is hidden from this caller. Both responses are the
    /// same.
    #[error("not found")]
    NotFound,
    /// The answer depends on a list that the orchestrator has not received yet.
    #[error(
        "the gateway is starting, or cannot list the objects of this namespace: try again, or run \
         `slimfaas check`"
    )]
    NotListed,
    /// [`Self::NotListed`] for an operator, who may learn which budget a namespace exceeds.
    #[error("the namespace is not evaluable, and stays awake: {0}")]
    NotEvaluable(Excess),
    /// Like [`Self::NotEvaluable`], for a namespace whose functions may still be served.
    #[error("the jobs of the namespace are not served: {0}")]
    JobsNotServed(Excess),
    /// The request must come from a proven namespace, but the pod's connection has no identity tag.
    #[error(
        "the node agent had not identified this pod when it connected: try again on a new connection"
    )]
    UntaggedPod,
    /// The caller's tag proves a pod, whose namespace the gateway needs and has not learned in time.
    #[error("the gateway does not know the calling pod yet: try again on a new connection")]
    UnknownPod,
    /// The route belongs to a feature of SlimFaas (.NET) that this gateway lacks.
    #[error(
        "this route of SlimFaas (.NET) is not supported: the migration guide has alternatives, in \
         docs/guides/migration.md#unsupported-features"
    )]
    UnsupportedRoute,
    /// The route only supports the methods in `allow`.
    #[error("this route takes {allow}")]
    MethodNotAllowed {
        /// The value of the `Allow` header.
        allow: &'static str,
    },
    /// The request is not valid HTTP, or not one that this gateway forwards.
    #[error("{0}")]
    BadRequest(&'static str),
    /// The request failed a check against cross-site requests.
    #[error("{0}")]
    Untrusted(Untrusted),
    /// The dashboard's port requires a token.
    #[error("{}", if *.exists { TOKEN_REQUIRED } else { NO_TOKEN_EXISTS })]
    TokenRequired {
        /// True if the operator has configured a valid token.
        exists: bool,
    },
    /// A viewer's token is not enough.
    #[error("this needs the administrator's token")]
    AdministratorRequired,
    /// The body or the path has an invalid value.
    #[error("{0}")]
    Invalid(String),
    /// An external caller has used an option that the function does not allow.
    #[error("{0}")]
    OptionDenied(OptionDenied),
    /// The idempotency key was used for another request.
    #[error(
        "Idempotency-Key was used for a request with another method, host, target or body: send a \
         new key"
    )]
    KeyReused,
    /// The call has ended without a response that could be kept, for this reason.
    #[error("{0}")]
    NoResult(&'static str),
    /// The request target is too long once the function's base path, or a missing slash, is
    /// prepended.
    #[error("the path and query are too long for this function")]
    TargetTooLong,
    /// The request body exceeds the route's limit.
    #[error("the request's body is larger than {limit} bytes")]
    BodyTooLarge {
        /// The limit in bytes.
        limit: u64,
    },
    /// The request body arrives below the minimum rate.
    #[error("the request's body arrives too slowly")]
    BodyTooSlow,
    /// The limit of connections and requests is reached, or a share of it.
    #[error("{0}: retry when some have ended")]
    TooManyConnections(ConnectionLimit),
    /// An asynchronous call exceeds that limit. Unlike a 503, its 429 tells the caller that nothing
    /// was stored.
    #[error("{0}: retry when some have ended")]
    TooManyAsyncConnections(ConnectionLimit),
    /// Too many requests are waiting for the function.
    #[error("this function has reached its limit of {}", counted(*limit, "waiting request"))]
    TooManyWaiting {
        /// Maximum number of waiting requests per function.
        limit: u32,
    },
    /// The function did not become ready in time.
    #[error(
        "the function did not become ready within {after:?}: run `slimfaas why` for the reason"
    )]
    WakeTimeout {
        /// The timeout that expired.
        after: Duration,
    },
    /// The function has no replica and is known to be unable to start. The cause is not disclosed
    /// to callers.
    #[error("the function cannot start: run `slimfaas why` for the reason")]
    StartFailed,
    /// The caller is starting, and the function cannot answer before that start has ended.
    #[error("the function cannot answer before its caller is ready")]
    CircularWait,
    /// An operator has stopped the function.
    #[error("the function is stopped: remove the annotation SlimFaas/Paused to resume it")]
    Paused,
    /// The function's schedule lets no call wake it at this time.
    #[error("{}", if *.awaits_click { ON_CLICK_PERIOD } else { OFF_PERIOD })]
    ScheduledOff {
        /// A visitor can start the function too.
        awaits_click: bool,
        /// The value of `Retry-After`.
        retry_after_secs: u64,
    },
    /// No slot of the function became free in time.
    #[error("the function's concurrency limit was reached for {after:?}")]
    SlotTimeout {
        /// The timeout that expired.
        after: Duration,
    },
    /// A limit of queued requests is reached.
    #[error("too many requests are queued: the limit is {limit}")]
    QueueFull {
        /// Name of the limit.
        limit: &'static str,
    },
    /// The store has no room for this client's call.
    #[error(transparent)]
    StoreFull(Box<FullStore>),
    /// Other namespaces have left too little of the store. Their data is not described.
    #[error(
        "the store has too little room left for this call, although its namespace holds little: \
         try again later, or ask an operator to enlarge the volume"
    )]
    StoreCrowded,
    /// The event or its name is invalid, for this reason.
    #[error("{0}")]
    InvalidEvent(Box<str>),
    /// The CloudEvent's media type or charset is not supported.
    #[error("{0}")]
    UnsupportedEventFormat(Box<str>),
    /// The memory for request bodies is in use.
    #[error("{0}")]
    BuffersFull(BufferRefusal),
    /// Like [`Self::BuffersFull`], for a body that was to be stored.
    #[error("{0}")]
    QueueBuffersFull(BufferRefusal),
    /// A limit of running event deliveries is reached.
    #[error("too many events are being delivered already: the limit is {limit}")]
    EventsFull {
        /// Name of the limit.
        limit: &'static str,
    },
    /// The disk for queued requests is nearly full, on this node or on too many others.
    #[error("the disk is full or nearly full: run `slimfaas store status`")]
    StorageFull,
    /// The store has no quorum, or has a problem on this gateway.
    #[error("the store is unavailable: run `slimfaas store status` for the reason")]
    QueueUnavailable,
    /// The route needs the store, and the gateway runs without one.
    #[error(
        "this route needs the store, and the gateway runs without one: to add it, follow \
         docs/reference/kubernetes.md#change-the-storage"
    )]
    NoStore,
    /// The orchestrator did not provide the log of a replica or a run.
    #[error("failed to read the log: the gateway's own log has the reason")]
    LogUnavailable,
    /// Another gateway runs and cannot be reached: it may have a store of its own.
    #[error("requests cannot be stored: another gateway runs, and this one cannot reach it")]
    GatewayUnreached,
    /// Only the scaling leader has the answer, and has not replied in time.
    #[error("the gateway that scales has not answered: try again")]
    ScalerUnreached,
    /// The function was deleted while the request waited.
    #[error("the function was removed while the request waited")]
    FunctionRemoved,
    /// The limit of status streams is reached, and no other client holds more.
    #[error("the status stream has reached its limit of {}", counted(*limit, "client"))]
    TooManyViewers {
        /// Maximum number of streams.
        limit: u64,
    },
    /// No endpoint accepted a connection.
    #[error("no replica of the function accepts connections")]
    ConnectFailed,
    /// The function did not send a response head in time.
    #[error(
        "the function did not answer within {after:?}: queue long calls, or raise HttpTimeout in \
         its annotation SlimFaas/Configuration"
    )]
    ResponseTimeout {
        /// The timeout that expired.
        after: Duration,
    },
    /// The function closed the connection or sent invalid HTTP instead of a response.
    #[error("the function closed the connection without a valid response")]
    ResponseFailed,
}

/// The part of the connection budget that is used up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionLimit {
    /// The whole budget, of which no other client holds more.
    #[error("the gateway has reached its limit of connections and requests")]
    Gateway,
    /// The share of the calling pod's namespace, or else of the function's.
    #[error("the requests in progress of this namespace fill its share of the connections")]
    Namespace,
    /// The share of a function, an event or the gateway's API.
    #[error("the requests in progress on this route fill its share of the connections")]
    Destination,
    /// The share of a client behind a proxy.
    #[error("the requests in progress of this client fill its share of the connections")]
    Client,
}

/// The reason why an external caller may not make its call wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionDenied {
    /// The function allows no delay.
    #[error(
        "SlimFaas-Delay and SlimFaas-Not-Before are for internal callers: to allow them for \
         others, add Delay:SECONDS to the function's annotation SlimFaas/ExternalOptions"
    )]
    Delay,
    /// The delay exceeds the function's maximum.
    #[error(
        "SlimFaas-Delay and SlimFaas-Not-Before may be at most {} ahead: the function's \
         annotation SlimFaas/ExternalOptions sets that limit for external callers",
        counted(*max_secs, "second")
    )]
    DelayTooLong {
        /// The maximum in seconds.
        max_secs: u64,
    },
    /// The function allows no ordering key.
    #[error(
        "SlimFaas-Ordering-Key is for internal callers: to allow it for others, add OrderingKey \
         to the function's annotation SlimFaas/ExternalOptions"
    )]
    Ordering,
    /// The delay would block the later calls with the ordering key.
    #[error(
        "SlimFaas-Ordering-Key cannot be combined with a delay: SlimFaas/ExternalOptions allows \
         external callers only one of them per call"
    )]
    DelayedOrdering,
}

/// The reason why a request has only the permissions of an arbitrary web page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Untrusted {
    /// A page of an untrusted origin sent the request.
    #[error(
        "a web page of another site sent this request: to allow it, add the page's origin (the \
         header Origin) to SlimFaas__CorsAllowOrigin, or to cluster.allowedOrigins in a local \
         manifest"
    )]
    Origin,
    /// `Host` has an unknown name, as in DNS rebinding.
    #[error(
        "the header Host has an unknown name: if it is the gateway's, add it to \
         SlimFaas__AllowedHosts, or to cluster.allowedHosts in a local manifest"
    )]
    Host,
    /// The dashboard's header is missing. The request may come from a link or form, with the user's
    /// login cookies.
    #[error(
        "this port only serves the dashboard: send its header SlimFaas-Dashboard: 1, or use the \
         gateway's port"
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

/// The fixed properties of one kind of rejection.
struct RejectionClass {
    name: &'static str,
    status: StatusCode,
    side: Side,
    /// The value of `Retry-After`; `None` if the same request would fail again.
    retry_after_secs: Option<u64>,
}

impl Rejection {
    /// Rejects a call to a function that is off by its `calendar`.
    pub fn scheduled_off(calendar: CalendarState, now: DateTime<Utc>) -> Self {
        let awaits_click = calendar.mode == WakeMode::OnClick;
        let retry_after_secs = match calendar.until {
            // A visitor or a Job may start the function at any moment.
            _ if awaits_click => START_FAILED_SECS,
            Some(end) => {
                let left = (end - now).to_std().unwrap_or_default();
                (left.as_secs() + 1).min(OFF_SECS_MAX)
            }
            None => OFF_SECS_MAX,
        };
        Self::ScheduledOff {
            awaits_click,
            retry_after_secs,
        }
    }

    /// Returns the stable name, used as problem type and metric label.
    pub fn name(&self) -> &'static str {
        self.class().name
    }

    /// Returns the status of the response.
    pub fn status(&self) -> StatusCode {
        self.class().status
    }

    /// Returns the party that caused the rejection. Too many connections count as the client's
    /// fault, so that attackers cannot fill the log with warnings. So do calls to a stopped
    /// function.
    pub(crate) fn side(&self) -> Side {
        self.class().side
    }

    fn class(&self) -> RejectionClass {
        use Side::{Client, Function, Gateway};

        let (name, status, side, retry_after_secs) = match self {
            Self::BadRequest(_) => ("bad-request", 400, Client, None),
            Self::Invalid(_) => ("invalid-request", 400, Client, None),
            Self::InvalidEvent(_) => ("invalid-event", 400, Client, None),
            Self::TokenRequired { exists: true } => ("token-required", 401, Client, None),
            Self::TokenRequired { exists: false } => ("no-token-exists", 401, Client, None),
            Self::Untrusted(Untrusted::Origin) => ("untrusted-origin", 403, Client, None),
            Self::Untrusted(Untrusted::Host) => ("unknown-host", 403, Client, None),
            Self::Untrusted(Untrusted::NotDashboard) => ("not-the-dashboard", 403, Client, None),
            Self::AdministratorRequired => ("administrator-required", 403, Client, None),
            Self::OptionDenied(_) => ("option-denied", 403, Client, None),
            Self::NotFound => ("not-found", 404, Client, None),
            Self::MethodNotAllowed { .. } => ("method-not-allowed", 405, Client, None),
            Self::BodyTooSlow => ("body-too-slow", 408, Client, None),
            Self::NoResult(_) => ("no-result", 410, Client, None),
            Self::BodyTooLarge { .. } => ("body-too-large", 413, Client, None),
            Self::TargetTooLong => ("target-too-long", 414, Client, None),
            Self::UnsupportedEventFormat(_) => ("unsupported-event-format", 415, Client, None),
            Self::KeyReused => ("idempotency-key-reused", 422, Client, None),
            Self::TooManyAsyncConnections(_) => {
                ("too-many-connections", 429, Client, Some(TRANSIENT_SECS))
            }
            Self::TooManyViewers { .. } => ("too-many-viewers", 429, Client, Some(BUSY_SECS)),
            Self::QueueFull { .. } => ("queue-full", 429, Gateway, Some(BUSY_SECS)),
            Self::QueueBuffersFull(_) => ("queue-full", 429, Gateway, Some(BUSY_SECS)),
            Self::StoreFull(_) => ("queue-full", 429, Gateway, Some(BUSY_SECS)),
            Self::StoreCrowded => ("queue-full", 429, Gateway, Some(BUSY_SECS)),
            Self::EventsFull { .. } => ("events-full", 429, Gateway, Some(TRANSIENT_SECS)),
            Self::UnsupportedRoute => ("unsupported-route", 501, Client, None),

            // SlimFaas (.NET) answers 503 whenever a request cannot reach its function, and clients
            // rely on it.
            Self::TooManyConnections(_) => {
                ("too-many-connections", 503, Client, Some(TRANSIENT_SECS))
            }
            Self::CircularWait => ("circular-wait", 503, Client, Some(TRANSIENT_SECS)),
            Self::Paused => ("paused", 503, Client, Some(START_FAILED_SECS)),
            Self::ScheduledOff {
                retry_after_secs, ..
            } => ("scheduled-off", 503, Client, Some(*retry_after_secs)),
            Self::StartFailed => ("start-failed", 503, Function, Some(START_FAILED_SECS)),
            Self::ConnectFailed => ("connect-failed", 503, Function, Some(TRANSIENT_SECS)),
            Self::ResponseTimeout { .. } => {
                ("response-timeout", 503, Function, Some(TRANSIENT_SECS))
            }
            Self::ResponseFailed => ("response-failed", 503, Function, Some(TRANSIENT_SECS)),
            Self::NotListed => ("not-listed", 503, Gateway, Some(TRANSIENT_SECS)),
            Self::NotEvaluable(_) => ("not-listed", 503, Gateway, Some(TRANSIENT_SECS)),
            Self::JobsNotServed(_) => ("not-listed", 503, Gateway, Some(TRANSIENT_SECS)),
            Self::UntaggedPod => ("not-listed", 503, Gateway, Some(TRANSIENT_SECS)),
            Self::UnknownPod => ("not-listed", 503, Gateway, Some(TRANSIENT_SECS)),
            Self::TooManyWaiting { .. } => ("too-many-waiting", 503, Gateway, Some(BUSY_SECS)),
            Self::WakeTimeout { .. } => ("wake-timeout", 503, Gateway, Some(BUSY_SECS)),
            Self::SlotTimeout { .. } => ("slot-timeout", 503, Gateway, Some(BUSY_SECS)),
            Self::BuffersFull(_) => ("buffers-full", 503, Gateway, Some(TRANSIENT_SECS)),
            Self::QueueUnavailable => ("queue-unavailable", 503, Gateway, Some(TRANSIENT_SECS)),
            Self::NoStore => ("no-store", 503, Gateway, None),
            Self::LogUnavailable => ("log-unavailable", 503, Gateway, Some(TRANSIENT_SECS)),
            Self::GatewayUnreached => ("gateway-unreached", 503, Gateway, Some(TRANSIENT_SECS)),
            Self::ScalerUnreached => ("gateway-unreached", 503, Gateway, Some(TRANSIENT_SECS)),
            Self::FunctionRemoved => ("function-removed", 503, Gateway, Some(TRANSIENT_SECS)),
            Self::StorageFull => ("storage-full", 507, Gateway, Some(STORAGE_FULL_SECS)),
        };

        RejectionClass {
            name,
            status: StatusCode::from_u16(status).expect("the table has valid status codes"),
            side,
            retry_after_secs,
        }
    }

    /// Returns whether a retry needs a new connection, since the kernel identifies a caller only
    /// when it connects.
    pub(crate) fn needs_new_connection(&self) -> bool {
        matches!(self, Self::UntaggedPod | Self::UnknownPod)
    }

    /// Returns whether the connection is unusable: because of the unread rest of the request body,
    /// or because only a new one can be identified.
    fn closes_connection(&self) -> bool {
        matches!(
            self,
            Self::BadRequest(_)
                | Self::BodyTooLarge { .. }
                | Self::BodyTooSlow
                | Self::BuffersFull(_)
        ) || self.needs_new_connection()
    }

    /// Builds the response: problem details (RFC 9457), or an empty 404.
    pub fn into_response<B: From<Bytes>>(self) -> Response<B> {
        let mut response = Response::new(B::from(Bytes::new()));
        let status = self.status();
        *response.status_mut() = status;
        if self == Self::NotFound {
            return response;
        }

        let headers = response.headers_mut();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/problem+json"),
        );
        if let Some(seconds) = self.class().retry_after_secs {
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

        let problem = ProblemDetails {
            detail: self.to_string(),
            status: status.as_u16(),
            title: status.canonical_reason().map(str::to_owned),
            kind: Some(format!("urn:slimfaas:problem:{}", self.name())),
        };
        let body = serde_json::to_vec(&problem).expect("the model has string keys");
        *response.body_mut() = B::from(Bytes::from(body));
        response
    }
}

impl From<Exhausted> for Rejection {
    fn from(_error: Exhausted) -> Self {
        Self::BuffersFull(BufferRefusal::Unavailable)
    }
}

impl From<BufferRefusal> for Rejection {
    fn from(cause: BufferRefusal) -> Self {
        Self::BuffersFull(cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_off_asks_a_client_to_wait_for_the_end_of_its_period() {
        for (mode, end, retry_after, has_button) in [
            (WakeMode::Off, Some(600), "601", false),
            (WakeMode::Off, Some(-5), "1", false),
            (WakeMode::Off, Some(36_000), "3600", false),
            (WakeMode::Off, None, "3600", false),
            (WakeMode::OnClick, Some(600), "10", true),
        ] {
            let until = end.and_then(|seconds| DateTime::from_timestamp(seconds, 0));
            let calendar = CalendarState { mode, until };

            let rejection = Rejection::scheduled_off(calendar, DateTime::UNIX_EPOCH);

            let text = rejection.to_string();
            assert_eq!(text.contains("button"), has_button);
            assert_eq!(text.contains("is off"), mode == WakeMode::Off, "{text}");
            let response = rejection.into_response::<Bytes>();
            assert_eq!(response.headers()[header::RETRY_AFTER], retry_after);
        }
    }
}
