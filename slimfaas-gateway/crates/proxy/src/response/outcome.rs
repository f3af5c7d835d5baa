//! Logs and counts each request exactly once, when it ends.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::{Method, Version, request};
use slimfaas_model::example::{UseExample, UseState};
use slimfaas_model::queue::call;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_registry::examples::SampledCall;
use slimfaas_registry::view::Function;
use slimfaas_telemetry::tracer::RequestSummary;

use crate::context::call_in_flight::CallInFlight;
use crate::context::connection::{Connection, RequestShare};
use crate::context::trace::{self, Trace};
use crate::context::warnings::SubjectWarnings;
use crate::rejection::{Rejection, Side};
use crate::upstream::response::ResponseFault;

/// Status that is logged and counted when the client closed the connection, as in nginx.
const CLIENT_GONE: u16 = 499;

/// The `tracing` target by which log filters select the access log.
const ACCESS_LOG: &str = "access";

thread_local! {
    static REJECTION_WARNINGS: SubjectWarnings = const { SubjectWarnings::new() };
    static FAILURE_LINES: SubjectWarnings = const { SubjectWarnings::for_failures() };
}

/// A guard that logs and counts one request. If it is dropped unrecorded, the client has closed the
/// connection: hyper drops a request's future for no other reason.
pub(crate) struct RequestOutcome {
    pub(crate) connection: Rc<Connection>,
    pub(crate) function: Option<Arc<Function>>,
    method: Method,
    version: Version,
    /// The path, kept only for the access log or a trace. It excludes the query, which may contain
    /// a token.
    path: Option<Box<str>>,
    pub(crate) started: Instant,
    pub(crate) trace: Trace,
    pub(crate) status: u16,
    /// Counts the request in the shares of the connection budget until it ends.
    pub(crate) share: RequestShare,
    /// Delays the shutdown, if the request is a call.
    call: Option<CallInFlight>,
    is_recorded: bool,
    /// The request does not count as activity of its function.
    is_passive: bool,
    /// Lets `slimfaas why` name the request, if it was sampled.
    example: Option<SampledCall>,
}

/// The outcome of a response that the gateway streams itself. A client that disconnects from it is
/// not a failure.
pub(crate) struct OpenOutcome(Option<RequestOutcome>);

impl OpenOutcome {
    pub(crate) fn new(outcome: RequestOutcome) -> Self {
        Self(Some(outcome))
    }
}

impl Drop for OpenOutcome {
    fn drop(&mut self) {
        if let Some(outcome) = self.0.take() {
            outcome.complete();
        }
    }
}

#[derive(Clone, Copy)]
enum RequestEnd<'a> {
    Complete,
    Rejected(&'a Rejection),
    ClientGone,
    /// The function closed the connection within its response body.
    Aborted(&'a ResponseFault),
}

impl RequestOutcome {
    /// Starts tracking a request for `path`.
    pub(crate) fn begin(connection: &Rc<Connection>, head: &request::Parts, path: &str) -> Self {
        let stats = &connection.gateway().stats;
        stats.in_progress.fetch_add(1, Ordering::Relaxed);
        connection.activity.request_began();
        // A connection reserves wide HTTP/2 windows until its first request reveals the protocol.
        if head.version != Version::HTTP_2 {
            connection.release_h2_window_permit();
        }

        let started = clock::now();
        let trace = trace::begin(connection, head, path, started);
        let needs_path =
            trace.is_some() || tracing::enabled!(target: ACCESS_LOG, tracing::Level::DEBUG);
        let logged_path = if needs_path {
            Some(call::without_secret(path).into())
        } else {
            None
        };

        Self {
            connection: Rc::clone(connection),
            function: None,
            method: head.method.clone(),
            version: head.version,
            path: logged_path,
            started,
            trace,
            // Replaced by the status of the response, unless the client disconnects first.
            status: CLIENT_GONE,
            share: None,
            call: None,
            is_recorded: false,
            is_passive: false,
            example: None,
        }
    }

    /// Makes a stopping gateway wait for the request.
    pub(crate) fn count_as_call(&mut self) {
        self.call = Some(CallInFlight::begin(&self.connection.core));
    }

    /// Marks the call as a stream, which may never end. A stopping gateway gives it only the drain
    /// timeout.
    pub(crate) fn count_as_stream(&mut self) {
        self.call = None;
    }

    /// Marks the request as an authorized call of `function`, which wakes it or keeps it awake.
    /// Returns the time of its arrival.
    pub(crate) fn record_activity(&mut self, function: &Arc<Function>) -> Tick {
        let at = Tick::of(self.started);
        self.connection.gateway().wake.called(function, at);
        self.function = Some(Arc::clone(function));
        self.is_passive = false;
        at
    }

    /// Lets `slimfaas why` name the call, after [`Self::record_activity`]. `request` is empty for a
    /// connection that is not HTTP.
    #[cold]
    pub(crate) fn sample(&mut self, request: &str) {
        if let Some(function) = &self.function {
            let caller = self.connection.caller_name().unwrap_or_default();
            let example = UseExample::new(UseState::Open, clock::unix_millis(), request, &caller);
            let examples = &function.live.examples;
            self.example = Some(examples.begin(example, Tick::of(self.started)));
        }
    }

    /// Marks the request as an authorized call that must let `function` sleep.
    pub(crate) fn attribute_without_waking(&mut self, function: &Arc<Function>) {
        if let Some(example) = self.example.take() {
            example.discard();
        }
        self.function = Some(Arc::clone(function));
        self.is_passive = true;
    }

    pub(crate) fn set_status(&mut self, status: http::StatusCode) {
        self.status = status.as_u16();
    }

    /// Records that the gateway rejected the request.
    pub(crate) fn record_rejection(mut self, rejection: &Rejection) {
        self.set_status(rejection.status());
        self.record_end(RequestEnd::Rejected(rejection));
    }

    /// Records that the response was sent completely, and returns the current time.
    pub(crate) fn complete(mut self) -> Instant {
        self.record_end(RequestEnd::Complete)
    }

    pub(crate) fn record_abort(mut self, error: &ResponseFault) {
        self.record_end(RequestEnd::Aborted(error));
    }

    pub(crate) fn record_tunnel_end(mut self, ended: std::io::Result<()>) {
        // Upgraded connections often end by a reset.
        if let Err(error) = &ended {
            tracing::debug!(%error, "upgraded connection ended");
        }
        self.record_end(RequestEnd::Complete);
    }

    /// Records the end of the request in the metrics, the access log and the trace. Returns the
    /// current time, which saves the caller from reading the clock again.
    fn record_end(&mut self, end: RequestEnd<'_>) -> Instant {
        self.is_recorded = true;
        let now = clock::now();
        let took = now.duration_since(self.started);
        let tick = Tick::of(now);
        self.connection.activity.request_ended(tick, self.version);

        let stats = &self.connection.core.gateway.stats;
        stats.in_progress.fetch_sub(1, Ordering::Relaxed);
        stats.record_request(self.function.as_deref(), &self.method, self.status, took);
        if let Some(function) = &self.function {
            // A passive call does not reset the function's idle timer.
            if !self.is_passive {
                function.live.calls.note_call(tick);
            }
            self.connection.count_call(function, self.status, tick);
        }

        match end {
            RequestEnd::Complete => {}
            RequestEnd::Rejected(rejection) => stats.rejected(rejection.name()),
            RequestEnd::ClientGone => stats.clients_gone.add(1, &[]),
            RequestEnd::Aborted(_) => stats.responses_aborted.add(1, &[]),
        }

        self.log(end, took);
        if let Some(trace) = self.trace.take() {
            trace::end(&self.connection, &trace, &self.summary(end));
        }
        now
    }

    fn summary(&self, end: RequestEnd<'_>) -> RequestSummary<'_> {
        let (error, is_failure) = match end {
            RequestEnd::Complete => (None, self.status >= 500),
            RequestEnd::Rejected(rejection) => {
                (Some(rejection.name()), rejection.side() != Side::Client)
            }
            RequestEnd::ClientGone => (Some("client-gone"), false),
            RequestEnd::Aborted(_) => (Some("response-cut"), true),
        };

        RequestSummary {
            method: &self.method,
            path: self.path.as_deref().unwrap_or("/"),
            version: self.version,
            status: self.status,
            error,
            is_failure,
            function: self.function.as_ref().map(|function| &function.id),
        }
    }

    /// Writes the request's line in the access log. Only failures of the gateway or the function
    /// are warnings.
    ///
    /// Each arm lists the common fields again, because `tracing` fixes the level and the field
    /// names of an event at compile time.
    fn log(&self, end: RequestEnd<'_>, took: Duration) {
        let function = self
            .function
            .as_ref()
            .map(|function| tracing::field::display(&function.id));
        let Self { method, status, .. } = self;
        let peer = self.connection.peer;
        let trace_context = self.trace.as_ref().and_then(|trace| trace.context());
        let trace_id = trace_context.map(|context| tracing::field::display(context.trace));
        let span_id = trace_context.map(|context| tracing::field::display(context.span));

        match end {
            RequestEnd::Rejected(rejection) if self.is_warning_due(rejection) => tracing::warn!(
                target: ACCESS_LOG,
                %method, status, %peer, ?took, trace_id, span_id, function,
                reason = rejection.name(), side = ?rejection.side(),
                "rejected a request"
            ),
            RequestEnd::Aborted(error) if self.is_line_due("response-cut") => tracing::warn!(
                target: ACCESS_LOG,
                %method, status, %peer, ?took, trace_id, span_id, function, %error,
                "upstream closed the connection before the response was complete"
            ),
            RequestEnd::ClientGone if self.is_line_due(self.disconnect_reason()) => tracing::info!(
                target: ACCESS_LOG,
                %method, status, %peer, ?took, trace_id, span_id, function,
                "{}", self.disconnect_reason()
            ),
            RequestEnd::Aborted(_) | RequestEnd::ClientGone => {}
            // A client error such as a 404 is a regular response, so it is logged as served, with
            // its status. The field `target` is the HTTP request target without its query.
            RequestEnd::Complete | RequestEnd::Rejected(_) => tracing::debug!(
                target: ACCESS_LOG,
                %method, target = self.path.as_deref(), status, %peer, ?took, trace_id, span_id,
                "served"
            ),
        }
    }

    /// Returns whether a rejection is logged as a warning. Any client can make the gateway reject
    /// requests at a high rate, for example by filling a queue.
    fn is_warning_due(&self, rejection: &Rejection) -> bool {
        match rejection.side() {
            Side::Client => false,
            Side::Function => self.is_line_due(rejection.name()),
            Side::Gateway => {
                let function = self.function.as_ref().map(|function| &function.id);
                REJECTION_WARNINGS.with(|warnings| warnings.is_due((rejection.name(), function)))
            }
        }
    }

    /// Returns whether a failure of this `kind` is logged. Any client can disconnect at a high rate,
    /// or make a function fail. A full access log has a line for each request anyway.
    pub(super) fn is_line_due(&self, kind: &str) -> bool {
        if tracing::enabled!(target: ACCESS_LOG, tracing::Level::DEBUG) {
            return true;
        }

        let function = self.function.as_ref().map(|function| &function.id);
        FAILURE_LINES.with(|lines| lines.is_due((kind, function)))
    }

    fn disconnect_reason(&self) -> &'static str {
        if self.connection.admitted.holding().is_revoked() {
            "evicted the connection in favor of a client with fewer"
        } else if self.connection.activity.is_slow_reader() {
            "closed the connection: the client reads the response too slowly"
        } else {
            "client closed the connection before the response was complete"
        }
    }
}

impl Drop for RequestOutcome {
    fn drop(&mut self) {
        if !self.is_recorded {
            self.status = CLIENT_GONE;
            self.record_end(RequestEnd::ClientGone);
        }
    }
}
