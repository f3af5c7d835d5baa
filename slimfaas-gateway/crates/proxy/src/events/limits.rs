//! The limits and resources that all events share.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use http::request;
use slimfaas_config::{Config, EventLimits};
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::client::Payer;
use slimfaas_model::share::largest_share;
use slimfaas_model::stats::BudgetState;
use slimfaas_platform::metrics::Instruments;
use slimfaas_platform::resources::ProcessBudget;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::backlog::{
    BacklogEntry, BacklogFull, EventBacklogs, EventUsage, PendingEvent, SubscriberId,
};
use super::spool::{self, Payload, Spool, SpoolLimits};
use super::stats::EventStats;
use super::subscribers::{DeliveryTarget, ExternalTarget, Subscribers};
use crate::client::admission;
use crate::context::connection::Connection;
use crate::rejection::Rejection;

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

/// Bodies up to this size are kept in memory, larger ones in files.
pub(super) const MEMORY_BODY_BYTES_MAX: usize = 64 << 10;

/// Structured bodies in files that are parsed at once: each takes memory for its attributes.
const CONCURRENT_PARSES_MAX: usize = 4;

/// Bytes that one permit of the memory semaphore stands for.
const BYTES_PER_KIB: u64 = 1024;

/// Memory of one delivery in bytes, without the event's head and body, and of one that streams a
/// file.
const DELIVERY_BYTES: usize = 4 << 10;
const FILE_DELIVERY_BYTES: usize = 128 << 10;

/// The rejection of an event for which a replica has no room.
const BACKLOG_FULL: Rejection = Rejection::EventsFull {
    limit: "backlog of a subscriber",
};

/// A delivery of an admitted event.
pub(super) struct AdmittedDelivery {
    pub(super) target: DeliveryTarget,
    pub(super) pending: Rc<PendingEvent>,
    /// A replica that hangs and has no room gets no entry, and misses the event.
    pub(super) entry: Option<BacklogEntry>,
}

impl AdmittedDelivery {
    fn may_arrive(&self) -> bool {
        self.target.can_receive() && self.entry.as_ref().is_some_and(|entry| !entry.is_hanging())
    }
}

/// Limits, counters and body files of event delivery, shared by all cores.
pub struct Events {
    pub(super) stats: Arc<EventStats>,
    pub(super) spool: Spool,
    pub(super) external: Vec<ExternalTarget>,
    /// A permit for each event in delivery.
    event_permits: Arc<Semaphore>,
    /// A permit for each of the `memory_kib` that events in delivery may take.
    memory: Arc<Semaphore>,
    memory_kib: u32,
    backlogs: EventBacklogs,
    /// A permit for each file that is being parsed.
    pub(super) parse_permits: Arc<Semaphore>,
    pub(super) limits: EventLimits,
}

/// The directory for event bodies could not be prepared.
#[derive(Debug, thiserror::Error)]
#[error(
    "failed to prepare {dir} for event bodies: {source} (check that it is a writable directory)"
)]
pub struct EventsError {
    dir: PathBuf,
    source: io::Error,
}

impl Events {
    /// Creates the limits and metrics of event delivery, and an empty directory for large bodies.
    /// Those bodies leave `disk_reserve` bytes of the disk free.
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
        let limits = effective_limits(config, budget);
        let spool_limits = SpoolLimits {
            file_bytes: limits.file_bytes,
            disk_reserve,
        };
        let spool = open_spool(config.store_directory.as_deref(), spool_limits)?;

        let external = config
            .event_targets
            .iter()
            .map(|target| ExternalTarget::new(target, &config.namespace))
            .collect();
        // Memory is counted in KiB, because a semaphore hands out at most `u32::MAX` permits at
        // once.
        let memory_kib = u32::try_from(budget.event_memory / BYTES_PER_KIB).unwrap_or(u32::MAX);

        let events_max = limits.at_once.min(Semaphore::MAX_PERMITS);
        let event_permits = Arc::new(Semaphore::new(events_max));
        instruments.observe(Arc::clone(&event_permits)).gauge(
            "slimfaas_events_in_progress",
            "Events that are being delivered.",
            move |permits, series| series.observe(&[], events_max - permits.available_permits()),
        );

        Ok(Self {
            stats: EventStats::register(instruments),
            spool,
            external,
            event_permits,
            parse_permits: Arc::new(Semaphore::new(CONCURRENT_PARSES_MAX)),
            memory: Arc::new(Semaphore::new(memory_kib as usize)),
            memory_kib,
            backlogs: EventBacklogs::new(limits.deliveries),
            limits,
        })
    }

    /// The budget for bodies in files.
    pub fn files(&self) -> BudgetState {
        self.spool.state()
    }

    /// Returns the number of events that are in delivery to a function.
    pub(crate) fn backlog(&self, function: &FunctionId) -> usize {
        self.backlogs.events_of(function)
    }

    /// Counts an event against the limit, from the end of its body to the end of its last delivery.
    pub(super) fn acquire_permit(&self) -> Result<OwnedSemaphorePermit, Rejection> {
        let permit = Arc::clone(&self.event_permits).try_acquire_owned();
        permit.map_err(|_exhausted| Rejection::EventsFull {
            limit: "events at once",
        })
    }

    /// Reserves the memory of an event and its deliveries. An event that exceeds the share of a
    /// namespace takes all of that share.
    pub(super) fn reserve(
        &self,
        head: &request::Parts,
        payload: &Payload,
        deliveries: usize,
    ) -> Result<OwnedSemaphorePermit, Rejection> {
        let head_bytes = admission::head_bytes(head);
        let (body_bytes, delivery_bytes) = match payload {
            Payload::Memory(body) => (body.len(), DELIVERY_BYTES),
            Payload::File(_) => (0, FILE_DELIVERY_BYTES),
        };
        // The deliveries share the body, and each copies the head.
        let bytes = head_bytes + body_bytes + deliveries * (head_bytes + delivery_bytes);

        let kib = (bytes as u64 / BYTES_PER_KIB).min(largest_share(self.memory_kib.into()));
        let kib = u32::try_from(kib).unwrap_or(u32::MAX);
        let permit = Arc::clone(&self.memory).try_acquire_many_owned(kib);
        permit.map_err(|_exhausted| Rejection::EventsFull {
            limit: "memory for events",
        })
    }

    /// Adds an event of `client`, which holds `kib` of the memory, to the backlogs of the replicas
    /// of its broadcast subscribers.
    ///
    /// # Errors
    ///
    /// Rejects the event if one replica has no room for it, unless that replica hangs and the event
    /// has another receiver.
    pub(super) fn admit(
        &self,
        connection: &Connection,
        mut client: Payer,
        subscribers: &Subscribers,
        kib: usize,
    ) -> Result<Vec<AdmittedDelivery>, Rejection> {
        let mut broadcasts = Vec::new();
        for subscriber in &subscribers.functions {
            let function = subscriber.function();
            client = client.calling(&function.id.namespace);
            // Publishers may wait for its events, so they count in the function's connections.
            let has_connections = connection.admits_event(function, self.backlog(&function.id));
            let id = SubscriberId::Function(function.id.clone());
            broadcasts.push((
                id,
                DeliveryTarget::all_of(subscriber.clone()),
                has_connections,
            ));
        }
        for (authorized, endpoint) in &subscribers.external {
            let id = SubscriberId::External(Arc::clone(&endpoint.pod));
            let target = DeliveryTarget::External(*authorized, Arc::clone(endpoint));
            broadcasts.push((id, vec![target], true));
        }
        if broadcasts.is_empty() {
            return Ok(Vec::new());
        }

        // The event has its permit and its memory already.
        let free = EventUsage {
            events: self.event_permits.available_permits() + 1,
            kib: self.memory.available_permits() + kib,
        };
        let event = self.backlogs.admit(client, kib, free)?;

        let mut deliveries = Vec::new();
        for (id, targets, has_connections) in broadcasts {
            let pending = PendingEvent::new(&event, id);
            for target in targets {
                let entry = match pending.try_enter(target.endpoint_id(), has_connections) {
                    Ok(entry) => Some(entry),
                    Err(BacklogFull::Hanging) => None,
                    Err(BacklogFull::Behind) => return Err(BACKLOG_FULL),
                };
                deliveries.push(AdmittedDelivery {
                    target,
                    pending: Rc::clone(&pending),
                    entry,
                });
            }
        }

        // Without a receiver, a rejection harms no subscriber, and leaves the event with its publisher.
        if deliveries.iter().any(|delivery| delivery.entry.is_none())
            && subscribers.stored.is_empty()
            && !deliveries.iter().any(AdmittedDelivery::may_arrive)
        {
            return Err(BACKLOG_FULL);
        }
        Ok(deliveries)
    }
}

/// Lowers the configured limits to what requests and the volume allow.
fn effective_limits(config: &Config, budget: &ProcessBudget) -> EventLimits {
    let mut limits = config.events;
    limits.body_bytes = limits.body_bytes.min(config.limits.body_bytes);

    if limits.file_bytes.is_none() && config.store_directory.is_some() {
        limits.file_bytes = Some(budget.event_files);
        // A client may use half of the files' budget, so no retry of a larger body could
        // succeed.
        let largest = (budget.event_files / 2).max(MEMORY_BODY_BYTES_MAX as u64);
        limits.body_bytes = limits.body_bytes.min(largest);
    }
    limits
}

/// Opens the spool below the store's directory, or else below the temporary one. Small events need
/// no file, so only a misconfigured store is an error.
fn open_spool(store: Option<&Path>, limits: SpoolLimits) -> Result<Spool, EventsError> {
    let dir = match store {
        Some(store) => store.join(DIR),
        None => temporary_directory(),
    };

    // The spool is usable for small events even if its directory could not be prepared.
    let (spool, directory_result) = Spool::open(dir.clone(), limits);
    match directory_result {
        Ok(()) => {}
        Err(error) if DISK_FAULTS.contains(&error.kind()) => {
            tracing::warn!(
                %error,
                ?dir,
                "rejecting large events while the volume is full or hangs"
            );
        }
        Err(source) if store.is_some() => return Err(EventsError { dir, source }),
        Err(error) => {
            tracing::warn!(
                %error,
                dir = %dir.display(),
                "no directory for large events, rejecting them: set SlimFaas__Store__Directory"
            );
        }
    }
    Ok(spool)
}

/// Names this process's temporary directory, and removes those of ended processes.
fn temporary_directory() -> PathBuf {
    let dir = std::env::temp_dir().join(format!("{TEMPORARY_DIR}{}", std::process::id()));
    if let Err(error) = spool::remove_abandoned(&dir, TEMPORARY_DIR) {
        tracing::warn!(%error, "failed to remove event bodies of earlier processes");
    }
    dir
}
