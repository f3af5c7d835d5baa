//! Reads and validates the name and the body of an event.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use http::{HeaderMap, header};

use super::cloud_event::{self, EventTypes, Mode};
use super::limits::{Events, MEMORY_BODY_BYTES_MAX};
use super::name::{self, NameError};
use super::spool::{self, Payload, SpoolError};
use crate::budget::body::{Buffer, Purpose};
use crate::client::request_body::{BodyLimits, Buffered, ClientBody, RequestBody};
use crate::context::gateway::Gateway;
use crate::rejection::Rejection;
use crate::upstream::offer::ForwardFailure;

/// Maximum size of a structured CloudEvent or of a batch, which has to be parsed.
const STRUCTURED_BYTES_MAX: u64 = 16 << 20;

/// Returns the event's name from the path `segment`, or else from the type of a binary CloudEvent,
/// whose headers are validated in either case. Returns `None` if the name is in a structured body.
pub(super) fn name_in_head(
    segment: Option<&str>,
    mode: Mode,
    headers: &HeaderMap,
) -> Result<Option<String>, Rejection> {
    let event_type = match mode {
        Mode::Binary => Some(cloud_event::read_binary(headers)?),
        Mode::Plain | Mode::Structured | Mode::Batch => None,
    };

    if let Some(segment) = segment {
        return Ok(Some(name::from_segment(segment)?));
    }
    if let Some(event_type) = event_type {
        name::check(&event_type)?;
        return Ok(Some(event_type));
    }
    if mode.is_structured() {
        return Ok(None);
    }
    Err(not_a_cloud_event(headers))
}

fn not_a_cloud_event(headers: &HeaderMap) -> Rejection {
    let content_type = headers
        .get(header::CONTENT_TYPE)
        .map_or("none", |value| value.to_str().unwrap_or("?"));
    let reason = format!(
        "this route takes CloudEvents: with ce-… headers, or as application/cloudevents+json or \
         application/cloudevents-batch+json; the content type is {content_type}"
    );
    Rejection::InvalidEvent(reason.into())
}

/// Returns the type of the events in a body as their name. A batch must have only one type.
pub(super) fn name_in_body(types: EventTypes) -> Result<String, Rejection> {
    let Some(first) = types.event_type else {
        return Err(Rejection::InvalidEvent("the batch is empty".into()));
    };
    if let Some(other) = types.other_type {
        let reason = format!(
            "the batch has events of the types {first:?} and {other:?}: send a batch for each type"
        );
        return Err(Rejection::InvalidEvent(reason.into()));
    }

    name::check(&first)?;
    Ok(first)
}

/// Reads the whole body, within the budgets of `client`.
pub(super) async fn read_body(
    gateway: &Gateway,
    events: &Events,
    client: IpAddr,
    name: Option<&str>,
    mode: Mode,
    body: ClientBody,
) -> Result<Payload, ForwardFailure> {
    let mut limit = events.limits.body_bytes;
    if mode.is_structured() {
        limit = limit.min(STRUCTURED_BYTES_MAX);
    }
    body.check_size(limit)?;
    let body = RequestBody::new(body, BodyLimits::of(&gateway.limits).with_size(limit));

    let purpose = Purpose::Event(name.unwrap_or_default().into());
    let payer = gateway.payer(client);
    let buffer = gateway.body_memory.buffer(payer, purpose).await?;
    let arrival = Arc::clone(buffer.arrival());
    arrival
        .unless_revoked(buffer_body(events, body, buffer))
        .await?
}

/// Keeps a small body in memory, and writes a large one to the spool.
async fn buffer_body(
    events: &Events,
    body: RequestBody,
    mut buffer: Buffer,
) -> Result<Payload, ForwardFailure> {
    let mut body = match body
        .buffer_up_to(MEMORY_BODY_BYTES_MAX, &mut buffer)
        .await?
    {
        Buffered::Whole(bytes) => return Ok(Payload::Memory(bytes)),
        Buffered::Larger(body) => body,
    };

    let mut writer = events
        .spool
        .create_file(&buffer)
        .await
        .map_err(Rejection::from)?;
    while let Some(data) = body.next_data().await? {
        buffer.arrival().received(data.len());
        writer.write(data).await.map_err(Rejection::from)?;
    }
    Ok(Payload::File(writer.finish()))
}

/// Validates a structured body, and returns the types of its events. A file is parsed on a blocking
/// thread.
pub(super) async fn check_body(
    events: &Events,
    mode: Mode,
    payload: &Payload,
) -> Result<EventTypes, Rejection> {
    if !mode.is_structured() {
        return Ok(EventTypes::default());
    }
    let file = match payload {
        Payload::Memory(bytes) => return cloud_event::read_structured(mode, &**bytes),
        Payload::File(file) => file.open().map_err(SpoolError::Disk)?,
    };

    let check = spool::blocking(Arc::clone(&events.parse_permits), move || {
        cloud_event::read_structured(mode, io::BufReader::new(file))
    });
    check.await.expect("parsing an event does not panic")
}

impl From<NameError> for Rejection {
    fn from(error: NameError) -> Self {
        Self::InvalidEvent(error.to_string().into())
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

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use slimfaas_config::Config;
    use slimfaas_model::net::client::Payer;
    use slimfaas_platform::metrics::Instruments;
    use slimfaas_platform::resources::ProcessBudget;
    use tokio::time::timeout;

    use super::*;
    use crate::budget::body::BodyMemory;

    async fn empty_file(events: &Events) -> Payload {
        let client = Ipv4Addr::new(10, 0, 0, 1).into();
        let buffer = BodyMemory::new(1 << 20)
            .buffer(Payer::new(None, client), Purpose::Event("e".into()))
            .await
            .expect("room");

        let writer = events.spool.create_file(&buffer).await.expect("a file");
        Payload::File(writer.finish())
    }

    #[test]
    fn a_parse_keeps_its_permit_after_the_publisher_disconnects() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config {
            store_directory: Some(dir.path().to_owned()),
            ..Config::default()
        };
        let budget = ProcessBudget::new(1 << 30, Some(1 << 30));
        let events = Events::open(&config, &budget, 0, &Instruments::default()).unwrap();
        let permits = events.parse_permits.available_permits();

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .max_blocking_threads(1)
            .build()
            .unwrap();
        runtime.block_on(async {
            let payload = empty_file(&events).await;

            // The parse cannot end while this task occupies the only thread.
            let (sender, receiver) = std::sync::mpsc::channel::<()>();
            let _occupying = tokio::task::spawn_blocking(move || receiver.recv());

            let checking = check_body(&events, Mode::Structured, &payload);
            assert!(timeout(Duration::ZERO, checking).await.is_err());
            assert_eq!(events.parse_permits.available_permits(), permits - 1);
            drop(sender);
        });
    }
}
