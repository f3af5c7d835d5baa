//! Events: `/publish-event/{event}/…` and `/events`. A request is sent to every ready replica of
//! every subscriber.
//!
//! The body is buffered first. Each delivery is a task of its own, so that a slow replica does not
//! delay others.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use http::{HeaderMap, Response, header, request};
use hyper::body::Body as _;
use slimfaas_config::{Config, EventLimits, EventTarget};
use slimfaas_model::caller::Caller;

use slimfaas_model::function::FunctionId;
use slimfaas_model::path::RequestPath;
use slimfaas_model::spec::{FunctionSpec, UpstreamProtocol};
use slimfaas_model::stats::BudgetState;
use slimfaas_model::visibility::Visibility;
use slimfaas_platform::clock;
use slimfaas_platform::metrics::Instruments;
use slimfaas_platform::resources::ProcessBudget;
use slimfaas_registry::view::{Endpoint, Function, View};
use slimfaas_telemetry::tracer::TRACEPARENT;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::backlog::{EventBacklogs, EventUsage};
use super::cloud_event::{self, EventTypes, Mode, NotAnEvent};
use super::delivery::{self, PublishedEvent};
use super::name;
use super::prefer::Preferences;
use super::report::{self, DeliveryReport};
use super::spool::{self, Payload, Spool, SpoolError, SpoolLimits};
use super::stats::EventStats;
use crate::authorize::visibility;
use crate::body_limits;
use crate::budget::body::{Buffer, Purpose};
use crate::client::admission;
use crate::client::request_body::{BodyLimits, ClientBody, RequestBody};
use crate::context::connection::Connection;
use crate::context::trace::{self, Trace};
use crate::rejection::Rejection;
use crate::response::body::Body;
use crate::response::outcome::RequestOutcome;
use crate::route::router::EventCall;
use crate::upstream::{self, ForwardFailure};

/// Subdirectory of the store's directory for event bodies.
const DIR: &str = "events";

/// Directory for event bodies if there is no store: this prefix and the process id, in the
/// temporary directory.
const TEMPORARY_DIR: &str = "slimfaas-events-";

/// Errors of a full or hanging disk, which must not prevent the start.
const DISK_FAULTS: [io::ErrorKind; 3] = [
    io::ErrorKind::StorageFull,
    io::ErrorKind::QuotaExceeded,
    io::ErrorKind::TimedOut,
];

/// Structured bodies in files that are parsed at once: each takes memory for its attributes.
const CHECKS_AT_ONCE: usize = 4;

/// Memory of one delivery in bytes, without the event's head and body, and of one that streams a
/// file.
const DELIVERY_BYTES: usize = 4 << 10;
const FILE_DELIVERY_BYTES: usize = 128 << 10;

/// Limits, counters and body files of event delivery, shared by all cores.
pub struct Events {
    pub(super) stats: Arc<EventStats>,
    spool: Spool,
    external: Vec<ExternalTarget>,
    own_namespace: Arc<str>,
    at_once: Arc<Semaphore>,
    /// A permit for each of the `memory_kib` that events in delivery may take.
    memory: Arc<Semaphore>,
    memory_kib: u32,
    backlogs: EventBacklogs,
    pub(super) sending: Semaphore,
    checking: Semaphore,
    limits: EventLimits,
}

/// An address outside the cluster that gets one event.
struct ExternalTarget {
    event: String,
    visibility: Visibility,
    endpoint: Arc<Endpoint>,
}

/// The directory for event bodies could not be prepared.
#[derive(Debug, thiserror::Error)]
#[error(
    "failed to prepare {dir} for event bodies: {source} (check that it is a writable directory)"
)]
pub struct EventsError {
    dir: std::path::PathBuf,
    source: io::Error,
}

impl Events {
    /// Prepares an empty directory for large event bodies, which leave `disk_reserve` bytes of its
    /// disk free.
    ///
    /// # Errors
    ///
    /// Fails if the store's directory is configured but not writable.
    pub fn open(
        config: &Config,
        budget: &ProcessBudget,
        disk_reserve: u64,
        instruments: &Instruments,
    ) -> Result<Self, EventsError> {
        let dir = match &config.store_directory {
            Some(store) => store.join(DIR),
            None => {
                let dir =
                    std::env::temp_dir().join(format!("{TEMPORARY_DIR}{}", std::process::id()));
                if let Err(error) = spool::remove_abandoned(&dir, TEMPORARY_DIR) {
                    tracing::warn!(%error, "failed to remove event bodies of earlier processes");
                }
                dir
            }
        };
        let mut limits = config.events;
        limits.body_bytes = limits.body_bytes.min(config.limits.body_bytes);
        if limits.file_bytes.is_none() && config.store_directory.is_some() {
            limits.file_bytes = Some(budget.event_files);
            // A client may use half of the files' budget, so no retry of a larger body could
            // succeed.
            limits.body_bytes = limits
                .body_bytes
                .min((budget.event_files / 2).max(limits.memory_bytes as u64));
        }
        let memory_kib = u32::try_from(budget.event_memory >> 10).unwrap_or(u32::MAX);
        let (spool, made) = Spool::open(
            dir.clone(),
            SpoolLimits {
                file_bytes: limits.file_bytes,
                disk_reserve,
            },
        );
        match (made, &config.store_directory) {
            (Ok(()), _) => {}
            (Err(error), _) if DISK_FAULTS.contains(&error.kind()) => {
                tracing::warn!(%error, ?dir, "rejecting large events while the volume is full or hangs");
            }
            (Err(source), Some(_store)) => return Err(EventsError { dir, source }),
            (Err(error), None) => {
                // Small events need no file.
                let dir = dir.display();
                tracing::warn!(%error, %dir, "no directory for large events, rejecting them: set SlimFaas__Store__Directory");
            }
        }
        Ok(Self {
            stats: EventStats::register(instruments),
            spool,
            external: config
                .event_targets
                .iter()
                .map(ExternalTarget::new)
                .collect(),
            own_namespace: config.namespace.as_str().into(),
            at_once: Arc::new(Semaphore::new(
                config.events.at_once.min(Semaphore::MAX_PERMITS),
            )),
            sending: Semaphore::new(config.events.deliveries.min(Semaphore::MAX_PERMITS)),
            checking: Semaphore::new(CHECKS_AT_ONCE),
            memory: Arc::new(Semaphore::new(memory_kib as usize)),
            memory_kib,
            backlogs: EventBacklogs::default(),
            limits,
        })
    }

    /// The budget for bodies in files.
    pub fn files(&self) -> BudgetState {
        self.spool.state()
    }

    /// Returns the number of events that are in delivery to a function.
    pub(crate) fn backlog(&self, function: &FunctionId) -> usize {
        self.backlogs.of(function).events
    }

    /// Counts an event against the limit until the guard is dropped.
    fn begin(&self) -> Result<Publishing, Rejection> {
        let permit = Arc::clone(&self.at_once).try_acquire_owned();
        let Ok(permit) = permit else {
            return Err(Rejection::EventsFull {
                limit: "events at once",
            });
        };
        let stats = Arc::clone(&self.stats);
        stats.publishing.fetch_add(1, Ordering::Relaxed);
        Ok(Publishing {
            stats,
            _permit: permit,
            memory: None,
        })
    }

    /// Reserves the memory of an event and its deliveries. An event that exceeds the budget is
    /// delivered alone.
    fn reserve(
        &self,
        head: &request::Parts,
        payload: &Payload,
        to: &Subscribers,
    ) -> Result<OwnedSemaphorePermit, Rejection> {
        let replicas: usize = to
            .functions
            .iter()
            .map(|function| function.endpoints.len().max(1))
            .sum();
        let (body, delivery) = match payload {
            Payload::Memory(body) => (body.len(), DELIVERY_BYTES),
            Payload::File(_) => (0, FILE_DELIVERY_BYTES),
        };
        let head = admission::head_bytes(head);
        let bytes = head + body + (replicas + to.external.len()) * (head + delivery);
        let kib = u32::try_from(bytes >> 10)
            .unwrap_or(u32::MAX)
            .min(self.memory_kib);
        let permit = Arc::clone(&self.memory).try_acquire_many_owned(kib);
        permit.map_err(|_exhausted| Rejection::EventsFull {
            limit: "memory for events",
        })
    }

    /// Removes and returns the functions whose backlog exceeds what is free. They miss the event
    /// only for the sake of a subscriber that keeps up; without one, the publisher is asked to
    /// retry.
    fn shed(
        &self,
        connection: &Connection,
        to: &mut Subscribers,
    ) -> Result<Vec<Arc<Function>>, Rejection> {
        let free = EventUsage {
            events: self.at_once.available_permits(),
            kib: self.memory.available_permits(),
        };
        let (gateway, client) = (&connection.core.gateway, connection.peer.ip());
        let requests = gateway
            .stats
            .in_progress
            .load(Ordering::Relaxed)
            .unsigned_abs();
        let is_overloaded = |function: &mut Arc<Function>| {
            let backlog = self.backlogs.of(&function.id);
            let has_connections = || {
                gateway
                    .admission
                    .admits_call(client, &function.live, requests, || backlog.events)
            };
            !backlog.keeps_up() && (backlog.exceeds(free) || !has_connections())
        };
        let shed: Vec<_> = to.functions.extract_if(.., is_overloaded).collect();
        let keeps_up = |function: &Arc<Function>| {
            function.is_serving && self.backlogs.of(&function.id).keeps_up()
        };
        if shed.is_empty() || !to.external.is_empty() || to.functions.iter().any(keeps_up) {
            return Ok(shed);
        }
        Err(Rejection::EventsFull {
            limit: "backlog of a subscriber",
        })
    }

    /// The subscribers that this caller may publish the event to.
    fn subscribers(
        &self,
        view: &View,
        caller: &Caller,
        event: &str,
        path: &RequestPath<'_>,
    ) -> Subscribers {
        let subscribes = |function: &&Arc<Function>| receives(function, caller, event, path);
        let reaches = |external: &&ExternalTarget| {
            external.event == event
                && (external.visibility == Visibility::Public || self.is_of_own_namespace(caller))
        };
        let mut functions: Vec<_> = view.iter().filter(subscribes).cloned().collect();
        functions.sort_unstable_by(|one, other| one.id.cmp(&other.id));
        Subscribers {
            functions,
            external: self
                .external
                .iter()
                .filter(reaches)
                .map(|external| Arc::clone(&external.endpoint))
                .collect(),
        }
    }

    /// Private external targets accept the callers of a function in the gateway's own namespace
    /// without exclusions.
    fn is_of_own_namespace(&self, caller: &Caller) -> bool {
        let id = FunctionId {
            namespace: Arc::clone(&self.own_namespace),
            name: Arc::from(""),
        };
        visibility::is_internal(caller, &id, &FunctionSpec::default())
    }
}

/// Finds the subscribers that `caller` may publish to. If there is none, records a denial for each
/// private one.
fn find_subscribers(
    connection: &Connection,
    caller: &Caller,
    event: &str,
    path: &RequestPath<'_>,
) -> Result<Subscribers, Rejection> {
    let view = connection.core.gateway.registry.view();
    connection
        .core
        .gateway
        .events
        .subscribers(&view, caller, event, path)
        .or_not_found()
        .inspect_err(|_| {
            let private = view
                .iter()
                .filter(|function| receives(function, &Caller::Gateway, event, path));
            private.for_each(|function| connection.record_denial(caller, function));
        })
}

/// Returns whether `function` receives an event that `caller` publishes.
fn receives(function: &Function, caller: &Caller, event: &str, path: &RequestPath<'_>) -> bool {
    let mut matching = function
        .spec
        .subscribe_events
        .iter()
        .filter(|subscription| subscription.event == event);
    matching.any(|subscription| {
        let visibility = visibility::of_event(&function.spec, subscription.visibility, path);
        visibility::decide(visibility, caller, &function.id, &function.spec).is_ok()
    })
}

impl ExternalTarget {
    fn new(target: &EventTarget) -> Self {
        let EventTarget {
            event,
            visibility,
            url,
        } = target;
        let endpoint = Endpoint::new(&url.origin().into(), url.clone(), UpstreamProtocol::Http1);
        Self {
            event: event.clone(),
            visibility: *visibility,
            endpoint: Arc::new(endpoint),
        }
    }
}

/// An event between the end of its body and the end of its last delivery.
pub(super) struct Publishing {
    stats: Arc<EventStats>,
    _permit: OwnedSemaphorePermit,
    /// Reserved once the subscribers are known.
    memory: Option<OwnedSemaphorePermit>,
}

impl Drop for Publishing {
    fn drop(&mut self) {
        self.stats.publishing.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The destination of one delivery.
pub(super) enum DeliveryTarget {
    Replica(Arc<Function>, Arc<Endpoint>),
    External(Arc<Endpoint>),
    /// The function has no replica, or waits for a dependency.
    Asleep(Arc<Function>),
    /// The backlog of the function is too large for another event.
    Overloaded(Arc<Function>),
}

struct Subscribers {
    functions: Vec<Arc<Function>>,
    external: Vec<Arc<Endpoint>>,
}

impl Subscribers {
    fn or_not_found(self) -> Result<Self, Rejection> {
        if self.functions.is_empty() && self.external.is_empty() {
            Err(Rejection::NotFound)
        } else {
            Ok(self)
        }
    }
}

pub(crate) async fn serve(
    connection: &Rc<Connection>,
    call: EventCall<'_>,
    head: request::Parts,
    body: ClientBody,
    mut outcome: RequestOutcome,
) -> Response<Body> {
    match publish(connection, call, head, body, &mut outcome.trace).await {
        Ok(response) => outcome.answer(response),
        Err(failure) => outcome.fail(failure),
    }
}

async fn publish(
    connection: &Rc<Connection>,
    call: EventCall<'_>,
    mut head: request::Parts,
    body: ClientBody,
    trace: &mut Trace,
) -> Result<Response<Body>, ForwardFailure> {
    let gateway = &connection.core.gateway;
    let events = &gateway.events;
    let mode = cloud_event::mode(&head.headers)?;
    let named = name_in_head(call.event, mode, &head.headers)?;
    // Also for unknown events, so that response times do not distinguish them from private ones.
    let (caller, path) = (connection.caller(&head).await, call.path);
    if let Some(name) = &named {
        let _some = find_subscribers(connection, &caller, name, &path)?;
    }
    let is_structured = matches!(mode, Mode::Structured | Mode::Batch);
    let EventLimits {
        body_bytes,
        structured_bytes,
        ..
    } = events.limits;
    let limit = if is_structured {
        body_bytes.min(structured_bytes)
    } else {
        body_bytes
    };
    if body
        .size_hint()
        .exact()
        .is_some_and(|length| length > limit)
    {
        return Err(Rejection::BodyTooLarge { limit }.into());
    }
    let limits = BodyLimits {
        bytes: limit,
        ..body_limits(&gateway.limits)
    };
    let purpose = Purpose::Event(named.as_deref().unwrap_or_default().into());
    let buffer = gateway
        .body_memory
        .buffer(connection.client(&head.headers), purpose)
        .await?;
    let arrival = Arc::clone(buffer.arrival());
    let payload = arrival
        .unless_revoked(buffer_body(events, RequestBody::new(body, limits), buffer))
        .await??;
    // After the body is complete, so that slow publishers do not use up the limit.
    let mut publishing = events.begin()?;
    let found = if is_structured {
        check_structured(events, mode, &payload).await?
    } else {
        EventTypes::default()
    };
    let name = match named {
        Some(name) => name,
        None => only_type(found)?,
    };
    // Looked up again, since the body may have taken long.
    let mut subscribers = find_subscribers(connection, &caller, &name, &path)?;
    let overloaded = events.shed(connection, &mut subscribers)?;
    let kib = publishing
        .memory
        .insert(events.reserve(&head, &payload, &subscribers)?)
        .num_permits();
    for private in subscribers
        .functions
        .iter()
        .filter(|function| !receives(function, &Caller::Outside, &name, &path))
    {
        gateway
            .proxy_warnings
            .check(&head.headers, &caller, &private.id);
    }

    let preferences = Preferences::of(&head.headers);
    upstream::prepare(&mut head, call.path_offset, connection.peer_header(), &[]);
    head.extensions.clear();
    let (shown, began) = (Arc::from(&*name), clock::now());
    let label = events.stats.published(&shown);
    let (sender, traceparent) = trace::begin_send(trace, &shown);
    if let Some(value) = traceparent {
        head.headers.insert(TRACEPARENT, value);
    }
    let publisher = caller.clone();
    let event = PublishedEvent {
        name: shown,
        publisher,
        sender,
        head,
        payload,
        began,
        label,
        _publishing: publishing,
    };
    let event = Rc::new(event);
    let mut reports = fan_out(connection, &event, kib, subscribers, overloaded);
    trace::end_send(trace, None);
    drop(event);
    Ok(report::answer(
        &name,
        &caller,
        gateway.hides_private,
        preferences,
        &mut reports,
    )
    .await)
}

/// Starts all deliveries of an event that takes `kib` of memory. The channel closes after the last
/// one.
fn fan_out(
    connection: &Rc<Connection>,
    event: &Rc<PublishedEvent>,
    kib: usize,
    subscribers: Subscribers,
    overloaded: Vec<Arc<Function>>,
) -> mpsc::UnboundedReceiver<DeliveryReport> {
    let (sender, reports) = mpsc::unbounded_channel();
    let launch = |target, pending| {
        delivery::start(
            &connection.core,
            Rc::clone(event),
            target,
            pending,
            sender.clone(),
            connection.drain.clone(),
        );
    };
    for function in subscribers.functions {
        let pending = Some(Rc::new(
            connection
                .core
                .gateway
                .events
                .backlogs
                .add(&function.id, kib),
        ));
        delivery::targets(function)
            .into_iter()
            .for_each(|target| launch(target, pending.clone()));
    }
    overloaded
        .into_iter()
        .for_each(|function| launch(DeliveryTarget::Overloaded(function), None));
    subscribers
        .external
        .into_iter()
        .for_each(|endpoint| launch(DeliveryTarget::External(endpoint), None));
    reports
}

/// The event's name, if the head has it. Validates binary CloudEvents in any case.
fn name_in_head(
    segment: Option<&str>,
    mode: Mode,
    headers: &HeaderMap,
) -> Result<Option<String>, Rejection> {
    let event_type = match mode {
        Mode::Binary => Some(cloud_event::read_binary(headers)?),
        Mode::Plain | Mode::Structured | Mode::Batch => None,
    };
    match (segment, event_type) {
        (Some(segment), _) => name::from_segment(segment)
            .map(Some)
            .map_err(|error| invalid(&error)),
        (None, Some(event_type)) => name::check(&event_type)
            .map(|()| Some(event_type))
            .map_err(|error| invalid(&error)),
        (None, None) if mode == Mode::Plain => {
            let content_type = headers
                .get(header::CONTENT_TYPE)
                .map_or("none", |value| value.to_str().unwrap_or("?"));
            Err(Rejection::InvalidEvent(
                format!(
                    "this route takes CloudEvents: with ce-… headers, or as application/cloudevents+json or \
                     application/cloudevents-batch+json; the content type is {content_type}"
                )
                .into(),
            ))
        }
        (None, None) => Ok(None),
    }
}

/// A batch is only routed by type if all its events have the same one.
fn only_type(found: EventTypes) -> Result<String, Rejection> {
    match found {
        EventTypes {
            event_type: Some(one),
            other_type: Some(other),
        } => {
            let reason = format!(
                "the batch has events of the types {one:?} and {other:?}: send a batch for each type"
            );
            Err(Rejection::InvalidEvent(reason.into()))
        }
        EventTypes {
            event_type: Some(event_type),
            ..
        } => name::check(&event_type)
            .map(|()| event_type)
            .map_err(|error| invalid(&error)),
        EventTypes {
            event_type: None, ..
        } => Err(Rejection::InvalidEvent("the batch is empty".into())),
    }
}

fn invalid(error: &dyn std::error::Error) -> Rejection {
    Rejection::InvalidEvent(error.to_string().into())
}

async fn buffer_body(
    events: &Events,
    body: RequestBody,
    mut buffer: Buffer,
) -> Result<Payload, ForwardFailure> {
    let mut body = match body
        .whole_within(events.limits.memory_bytes, &mut buffer)
        .await?
    {
        Ok(whole) => return Ok(Payload::Memory(whole)),
        Err(larger) => larger,
    };
    let mut writer = events.spool.write(&buffer).await.map_err(Rejection::from)?;
    while let Some(data) = body.next_data().await? {
        buffer.arrival().received(data.len());
        writer.write(data).await.map_err(Rejection::from)?;
    }
    Ok(Payload::File(writer.finish()))
}

/// Parses a structured body; a file on a blocking thread.
async fn check_structured(
    events: &Events,
    mode: Mode,
    payload: &Payload,
) -> Result<EventTypes, Rejection> {
    let file = match payload {
        Payload::Memory(bytes) => return Ok(cloud_event::read_structured(mode, &**bytes)?),
        Payload::File(file) => file.open().map_err(SpoolError::Disk)?,
    };
    let _permit = events.checking.acquire().await;
    let check = tokio::task::spawn_blocking(move || {
        cloud_event::read_structured(mode, io::BufReader::new(file))
    });
    Ok(check.await.expect("parsing an event does not panic")?)
}

impl From<NotAnEvent> for Rejection {
    fn from(error: NotAnEvent) -> Self {
        match error {
            NotAnEvent::Format(reason) => Self::UnsupportedEventFormat(reason.into()),
            NotAnEvent::Invalid(reason) => Self::InvalidEvent(reason.into()),
        }
    }
}

impl From<NotAnEvent> for ForwardFailure {
    fn from(error: NotAnEvent) -> Self {
        Self::Final(error.into())
    }
}

impl From<SpoolError> for Rejection {
    fn from(error: SpoolError) -> Self {
        match error {
            SpoolError::Full(_) => Self::EventsFull {
                limit: "bytes of bodies in files",
            },
            SpoolError::DiskFull => Self::StorageFull,
            SpoolError::Disk(error) => {
                tracing::error!(%error, "failed to write an event body: check the disk");
                Self::StorageFull
            }
        }
    }
}
