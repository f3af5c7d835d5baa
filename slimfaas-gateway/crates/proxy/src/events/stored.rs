//! Queues an event for the functions with a stored subscription: one asynchronous call for each,
//! all in one log entry.

use std::net::IpAddr;
use std::sync::Arc;

use http::uri::PathAndQuery;
use http::{header, request};
use slimfaas_model::spec::AsyncOptions;
use slimfaas_platform::clock;

use super::delivery::PublishedEvent;
use super::spool::{Payload, SpoolError};
use crate::authorize::call::AuthorizedCall;
use crate::budget::body::Purpose;
use crate::context::connection::Connection;
use crate::queued::enqueue::{self, CallHead};
use crate::queued::{
    AcceptedEvent, AppliedOptions, CallHeaders, Content, EventReceipt, Intake, header_list,
};
use crate::rejection::{OptionDenied, Rejection};
use crate::wire::headers::is_forwarded;

/// The facts about a publisher's request that rewriting its head erases.
#[derive(Clone, Copy)]
pub(super) struct EventOrigin {
    client: IpAddr,
    is_indirect: bool,
    is_forwarded: bool,
}

impl EventOrigin {
    pub(super) fn of(connection: &Connection, head: &request::Parts) -> Self {
        Self {
            client: connection.client(&head.headers),
            is_indirect: enqueue::is_indirect(connection, head),
            is_forwarded: is_forwarded(&head.headers),
        }
    }
}

/// Stores the event for all `subscribers`, or for none. Returns the options that hold for all.
/// `with_credentials` is the head of an event before it has lost the publisher's credentials.
pub(super) async fn store(
    connection: &Connection,
    intake: Option<&dyn Intake>,
    origin: EventOrigin,
    event: &PublishedEvent,
    with_credentials: Option<&request::Parts>,
    subscribers: &[AuthorizedCall],
) -> Result<(EventReceipt, AppliedOptions), Rejection> {
    let intake = intake.ok_or(Rejection::NoStore)?;

    // Each attempt sets the endpoint's host.
    let head = &event.head;
    let mut headers = header_list(&head.headers);
    headers.retain(|(name, _)| *name != header::HOST);
    // The key belongs to the publisher. A subscriber that chose its header or its scope could make
    // keys collide, and so have the event rejected for all others.
    let settings = AsyncOptions::default();
    let sent = with_credentials.unwrap_or(head);
    let sent_headers = header_list(&sent.headers);

    let call = CallHead {
        method: head.method.as_str(),
        target: head.uri.path_and_query().map_or("/", PathAndQuery::as_str),
        headers: &headers,
        sent_target: sent.uri.path_and_query().map_or("/", PathAndQuery::as_str),
        sent_headers: &sent_headers,
        client: origin.client,
        length: Some(event.payload.bytes()),
        sender: &event.publisher,
        event: Some(&event.name),
        is_indirect: origin.is_indirect,
        is_forwarded: origin.is_forwarded,
    };
    let mut applied = AppliedOptions::STORED_EVENT;
    let requested = CallHeaders::parse(&headers, applied, &settings, clock::utc)?;
    let is_allowed_by_one = subscribers.iter().any(|subscriber| {
        enqueue::authorize_deferral(subscriber.function(), &call, &requested).is_ok()
    });

    let mut requests = Vec::with_capacity(subscribers.len());
    for subscriber in subscribers {
        let function = subscriber.function();
        let mut options = requested.clone();
        let mut decision = enqueue::authorize_deferral(function, &call, &options);

        // A subscriber that allows no ordering key ignores it, so that it does not have the event
        // rejected for the others. A delay is never ignored: the event would arrive early.
        let denies_ordering = matches!(
            decision,
            Err(Rejection::OptionDenied(OptionDenied::Ordering))
        );
        if denies_ordering && is_allowed_by_one {
            options.ordering = None;
            applied.ordering = false;
            decision = enqueue::authorize_deferral(function, &call, &options);
        }

        decision?;
        let request = enqueue::accept(
            connection.gateway(),
            Arc::clone(function),
            settings.key_scope,
            &call,
            options,
        )?;
        requests.push(request);
    }

    let body = match &event.payload {
        Payload::Memory(bytes) => Content::Whole(bytes.clone()),
        Payload::File(file) => Content::File {
            file: file.open().map_err(SpoolError::Disk)?,
            bytes: event.payload.bytes(),
        },
    };
    let purpose = Purpose::Event(Arc::clone(&event.name));
    let memory = &connection.gateway().body_memory;
    let storing = async {
        let payer = connection.gateway().payer(origin.client);
        let buffer = memory.buffer(payer, purpose).await?;
        let accepted = AcceptedEvent {
            requests,
            body,
            buffer,
        };
        Ok((intake.store_event(accepted).await?, applied))
    };

    storing.await.map_err(|rejection| match rejection {
        // Publishers back off on 429, whereas a 503 may mean that the outcome is unknown.
        Rejection::BuffersFull(cause) => Rejection::QueueBuffersFull(cause),
        Rejection::StoreFull(mut full) => {
            let tenancy = &connection.gateway().tenancy;
            full.queue
                .take_if(|queue| !tenancy.reveals_private(&event.publisher, &queue.namespace));
            Rejection::StoreFull(full)
        }
        other => other,
    })
}
