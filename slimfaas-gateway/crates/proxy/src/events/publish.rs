//! Serves `/publish-event/{event}/…` and `/events`.
//!
//! The body is buffered first. The event then gets its room at all broadcast subscribers, is stored
//! for the others, and is broadcast last, so that no subscriber gets a rejected event. Each delivery
//! is a task of its own, so that a slow replica does not delay others.

use std::rc::Rc;
use std::sync::Arc;

use http::{Response, request};
use slimfaas_model::access::caller::Caller;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::view::View;
use slimfaas_telemetry::propagation;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::address::{self, EventAddress};
use super::delivery::{DeliveryTask, PublishedEvent};
use super::limits::{AdmittedDelivery, Events};
use super::prefer::Preferences;
use super::report::{self, DeliveryRecord, Durability, PublishProgress};
use super::spool::Payload;
use super::stored::{self, EventOrigin};
use super::subscribers::Subscribers;
use super::{cloud_event, receive};
use crate::authorize::call::{AuthorizedCall, RequestSender};
use crate::authorize::visibility::is_inside;
use crate::client::request_body::ClientBody;
use crate::client::shares::Destination;
use crate::context::connection::{Connection, IDENTIFY_INTERVAL, IDENTIFY_TIMEOUT};
use crate::context::trace::{self, Trace};
use crate::forward::recent_caller;
use crate::queued::{AppliedOptions, Intake, reject_delay};
use crate::rejection::Rejection;
use crate::response::body::Body;
use crate::response::outcome::RequestOutcome;
use crate::route::router::EventCall;
use crate::upstream::offer::ForwardFailure;
use crate::upstream::outbound;
use crate::wire::headers;

/// Publishes an event, and answers once its deliveries have ended or the publisher's wait is over.
pub(crate) async fn serve(
    events: &Arc<Events>,
    intake: Option<&dyn Intake>,
    call: EventCall<'_>,
    head: request::Parts,
    body: ClientBody,
    mut outcome: RequestOutcome,
) -> Response<Body> {
    let connection = Rc::clone(&outcome.connection);
    let destination = || destination_of(&call, &head);
    match connection.admit_to(destination, || connection.client(&head.headers)) {
        Ok(share) => outcome.share = share,
        Err(rejection) => return outcome.reject(rejection),
    }

    // A starting gateway knows neither the publisher nor its subscribers.
    let registry = &connection.gateway().registry;
    if !registry.wait_for_listing(View::has_started).await {
        return outcome.reject(Rejection::NotListed);
    }
    // The event of a new pod must not reach the gateway's namespace. A peer that looks external
    // waits only in `identify_publisher`.
    let succeeds_outside = || true;
    if let Err(rejection) = connection.home(&head, succeeds_outside).await {
        return outcome.reject(rejection);
    }

    let received = match receive_event(&connection, events, &call, &head, body).await {
        Ok(received) => received,
        Err(failure) => return outcome.fail(failure),
    };

    let answer = publish(
        &connection,
        events,
        intake,
        &call,
        head,
        received,
        &mut outcome.trace,
    )
    .await;
    outcome.answer_or_reject(answer)
}

/// Returns the share of an event. Invalid ones have the share of those whose name is in the body.
fn destination_of(call: &EventCall<'_>, head: &request::Parts) -> Destination {
    let mode = cloud_event::mode(&head.headers).ok();
    let name = mode.and_then(|mode| receive::name_in_head(call.event, mode, &head.headers).ok());
    Destination::Event(name.flatten().map(Box::from))
}

/// Identifies the publisher and the address of an event, which must have subscribers.
///
/// A new pod looks external until its address is reported, so an unknown peer gets some time. Only
/// an event that would fail waits, or a tenant's pending pod could delay the events of others.
async fn identify_publisher(
    connection: &Connection,
    events: &Events,
    call: &EventCall<'_>,
    head: &request::Parts,
    name: &str,
) -> Result<(Caller, EventAddress), Rejection> {
    let deadline = clock::now() + IDENTIFY_TIMEOUT;
    loop {
        let may_be_new_pod = connection.gateway().tenancy.is_cluster_wide()
            && !headers::is_forwarded(&head.headers)
            && connection.peer_pod().is_none();

        // The publisher is identified even for an unknown event, so that response times do not
        // distinguish unknown events from private ones.
        let publisher = connection.caller(head).await;
        let address = resolve_address(connection, head, &publisher, name).await?;
        match Subscribers::find(
            connection,
            &events.external,
            &publisher,
            &address,
            &call.path,
        ) {
            Ok(_) => return Ok((publisher, address)),
            Err(Rejection::NotFound) if may_be_new_pod && clock::now() < deadline => {}
            Err(rejection) => return Err(rejection),
        }
        tokio::time::sleep(IDENTIFY_INTERVAL).await;
    }
}

/// Resolves the name of an event, and waits briefly if its namespace is being listed.
async fn resolve_address(
    connection: &Connection,
    head: &request::Parts,
    publisher: &Caller,
    name: &str,
) -> Result<EventAddress, Rejection> {
    let gateway = connection.gateway();
    // The clients of the installation's proxies are external, wherever the proxies run.
    let is_proxy = connection.is_known_proxy();
    let pod_namespace = if is_proxy {
        None
    } else {
        // As with plain names, a dry run leaves its pods in the gateway's namespace.
        let served = connection.pod_namespace();
        served.filter(|namespace| gateway.callers.is_tenant(namespace))
    };
    let mut address =
        EventAddress::resolve(&gateway.tenancy, publisher, pod_namespace.as_deref(), name);

    // Without its tag, a trusted pod would reach the subscribers of external events.
    if address.is_foreign
        && connection.lacks_tag()
        && connection.sender(head) == RequestSender::Peer
        && let Some(home) = &pod_namespace
        && is_inside(&connection.presumed_caller(), home)
    {
        return Err(Rejection::UntaggedPod);
    }

    // A peer that publishes as an external caller may be a tenant's pod, which is new or whose
    // namespace is not served.
    if gateway.tenancy.is_cluster_wide() && !is_proxy && *publisher != Caller::Operator {
        let pod = connection.peer_pod();
        address.is_foreign |= pod.is_none_or(|pod| pod.workload.namespace != address.namespace);
    }

    // `Subscribers::find` handles a namespace that stays unlisted.
    let is_listed = |view: &View| view.listing().covers(&address.namespace);
    gateway.registry.wait_for_listing(is_listed).await;
    Ok(address)
}

/// A valid event whose body is complete.
struct ReceivedEvent {
    address: EventAddress,
    publisher: Caller,
    payload: Payload,
    publishing: OwnedSemaphorePermit,
}

/// Identifies the publisher, and reads and validates the event. Its name comes from the head or,
/// failing that, from the type of the CloudEvents in the body.
async fn receive_event(
    connection: &Connection,
    events: &Events,
    call: &EventCall<'_>,
    head: &request::Parts,
    body: ClientBody,
) -> Result<ReceivedEvent, ForwardFailure> {
    let mode = cloud_event::mode(&head.headers)?;
    let name_in_head = receive::name_in_head(call.event, mode, &head.headers)?;

    // An event without subscribers is rejected before its body is read. Subscribers may change
    // during the read, so `publish` looks them up again.
    let identified = match &name_in_head {
        Some(name) => Some(identify_publisher(connection, events, call, head, name).await?),
        None => None,
    };

    let gateway = connection.gateway();
    let client = connection.client(&head.headers);
    let payload =
        receive::read_body(gateway, events, client, name_in_head.as_deref(), mode, body).await?;
    // The event counts against the limit only now, so that slow publishers cannot use it up.
    let publishing = events.acquire_permit()?;

    let event_types = receive::check_body(events, mode, &payload).await?;
    let (publisher, address) = match identified {
        Some(identified) => identified,
        None => {
            let name = receive::name_in_body(event_types)?;
            // This event holds its body and a permit, so it must not wait for a new pod.
            let publisher = connection.caller(head).await;
            let address = resolve_address(connection, head, &publisher, &name).await?;
            (publisher, address)
        }
    };
    Ok(ReceivedEvent {
        address,
        publisher,
        payload,
        publishing,
    })
}

/// Admits the event for its current subscribers, stores it, starts the deliveries, and reports them.
async fn publish(
    connection: &Connection,
    events: &Arc<Events>,
    intake: Option<&dyn Intake>,
    call: &EventCall<'_>,
    mut head: request::Parts,
    received: ReceivedEvent,
    trace: &mut Trace,
) -> Result<Response<Body>, Rejection> {
    let gateway = connection.gateway();
    let address = received.address;
    let name = Arc::clone(&address.subscription);
    let publisher = received.publisher;
    let received_at = clock::unix_millis();

    let subscribers = Subscribers::find(
        connection,
        &events.external,
        &publisher,
        &address,
        &call.path,
    )?;
    if subscribers.stored.is_empty() {
        reject_delay(&head.headers)?;
    }

    let memory = events.reserve(&head, &received.payload, subscribers.deliveries())?;
    let client = connection.gateway().payer(connection.client(&head.headers));
    let broadcasts = events.admit(connection, client, &subscribers, memory.num_permits())?;

    // Warns if private subscribers seem to be reached through an undeclared proxy.
    for function in subscribers.private(&name, &call.path) {
        gateway
            .proxy_warnings
            .check(&head.headers, &publisher, &function.id);
    }

    let preferences = Preferences::of(&head.headers);
    let origin = EventOrigin::of(connection, &head);
    rewrite_for_subscribers(&mut head, call, connection);
    let mut with_credentials = None;
    if address.is_foreign {
        // Boxed to keep the future small.
        with_credentials = Some(Box::new(head.clone()));
        address::remove_credentials(&mut head);
    }

    let span = trace::begin_send(trace, &name);
    for (name, value) in span.headers {
        propagation::set_header(&mut head.headers, name, value);
    }

    let mut event = PublishedEvent {
        events: Arc::clone(events),
        name: Arc::clone(&name),
        publisher: publisher.clone(),
        may_need_no_click: false,
        sender: span.context,
        head,
        payload: received.payload,
        began: clock::now(),
        labels: events.stats.labels(&name, &address.namespace),
        _publishing: received.publishing,
        _memory: memory,
    };

    let mut progress = PublishProgress {
        stored: Vec::new(),
        is_replayed: false,
        durability: Durability::of(&subscribers),
    };
    // An option counts as applied only if it holds for every subscriber.
    let mut applied = AppliedOptions::default();
    if !subscribers.stored.is_empty() {
        let stored = &subscribers.stored;
        let sent = with_credentials.as_deref();
        let (receipt, for_stored) =
            stored::store(connection, intake, origin, &event, sent, stored).await?;
        progress.record_stored(stored, &receipt, event.began.elapsed());
        if subscribers.deliveries() == 0 {
            applied = for_stored;
        }
    }
    events.stats.published(&event.labels);
    event.may_need_no_click = record_publisher(connection, &subscribers);

    // Only broadcasts get the header here, since the queue adds it to each of its deliveries.
    headers::set_received_at(&mut event.head.headers, received_at);
    let reports = fan_out(connection, event, broadcasts);
    // Each stored call has an id of its own, so the span has no message id.
    trace::end_send(trace, None);

    let mut response =
        report::respond(gateway, &name, &publisher, preferences, progress, reports).await;
    response.extensions_mut().insert(applied);
    Ok(response)
}

/// Records the publisher as a caller of each subscriber that its event may start or reach. Returns
/// whether the scaler is likely to start one of them for it during `OnClick`.
fn record_publisher(connection: &Connection, subscribers: &Subscribers) -> bool {
    let stored = subscribers.stored.iter().map(AuthorizedCall::function);
    let broadcast = subscribers.functions.iter().map(AuthorizedCall::function);
    let reached =
        broadcast.filter(|function| function.spec.wake_on_event || !function.endpoints.is_empty());

    let mut may_need_no_click = false;
    for function in stored.chain(reached) {
        recent_caller::record(connection, function);
        if recent_caller::is_no_visitor(connection, function) {
            let now = Tick::of(clock::now());
            connection.gateway().wake.wake(function, now);
            may_need_no_click |= recent_caller::is_likely_to_count(connection, function);
        }
    }
    may_need_no_click
}

/// Rewrites the publisher's head for subscribers, which are not offered a protocol upgrade.
fn rewrite_for_subscribers(
    head: &mut request::Parts,
    call: &EventCall<'_>,
    connection: &Connection,
) {
    outbound::prepare(head, call.path_offset, connection.peer_header());
    // A requested WebSocket upgrade is kept in the extensions.
    head.extensions.clear();
}

/// Starts all broadcast deliveries of an event, as admitted by [`Events::admit`]. The
/// channel closes after the last delivery.
fn fan_out(
    connection: &Connection,
    event: PublishedEvent,
    broadcasts: Vec<AdmittedDelivery>,
) -> mpsc::UnboundedReceiver<DeliveryRecord> {
    let (sender, reports) = mpsc::unbounded_channel();
    let task = DeliveryTask {
        core: Rc::clone(&connection.core),
        event: Rc::new(event),
        reports: sender,
        drain: connection.drain.clone(),
    };

    for delivery in broadcasts {
        task.spawn(delivery);
    }
    reports
}
