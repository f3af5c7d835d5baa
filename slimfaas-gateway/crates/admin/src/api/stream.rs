//! `/status-functions-stream`: the status of everything, as server-sent events.
//!
//! It is read and serialized once for all viewers, and only while there are any. `collect` reads
//! it, with `traffic`, `rates` and `summary`. `reading` turns it into events, with `settings` and
//! `diff`. This file sends them.

mod collect;
mod diff;
mod rates;
mod reading;
mod settings;
mod summary;
mod traffic;

use std::cell::OnceCell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderName, Response, header};
use serde::Serialize;
use slimfaas_config::DashboardOptions;
use slimfaas_model::access::caller::Access;
use slimfaas_model::net::client::Payer;
use slimfaas_model::net::percent;
use slimfaas_model::stats::BudgetState;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::drain;
use slimfaas_platform::workers::unless_panicked;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::budget::{Budget, Grant, Revocation};
use slimfaas_proxy::rejection::Rejection;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

use self::collect::StatusCollector;
pub use self::collect::StatusSources;
use self::reading::StatusReading;
use self::traffic::OwnTraffic;
use self::traffic::TrafficReport;
use super::message::{ok, set_header};
use crate::merge::CallCounters;
use crate::peers::{PeerReplies, StatusPeers};

/// Messages that wait for a slow viewer. It then gets the whole state instead of further ones.
const BUFFERED_MESSAGES_MAX: usize = 16;

/// A message is a prefix for the viewer's role, and a rest that all viewers share.
const CHUNKS_PER_MESSAGE: usize = 2;

/// A comment at this interval keeps proxies from closing a quiet stream.
const COMMENT_INTERVAL: Duration = Duration::from_secs(15);

/// Interval for reading request counters without viewers, so that the first viewer sees rates at
/// once.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// Minimum pause before a reading that a new viewer with a token causes.
const READING_GAP: Duration = Duration::from_millis(100);

/// The same without a token. It equals the default interval, at which reconnecting causes no more
/// readings than staying connected.
const ANONYMOUS_READING_GAP: Duration = Duration::from_secs(1);

/// Browsers reconnect after a second.
const GREETING: &[u8] = b"retry: 1000\n\n";
const COMMENT: &[u8] = b":\n\n";

/// Keeps nginx from buffering the events.
const X_ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

type ViewerGrant = Grant<(), Revocation>;

/// Opens streams. Cheap to clone.
#[derive(Clone)]
pub struct StatusStream {
    joining: mpsc::UnboundedSender<Viewer>,
    /// Budget for viewers without a token, separate so that they cannot displace those with one.
    anonymous: Arc<Budget<(), Revocation>>,
    authenticated: Arc<Budget<(), Revocation>>,
    /// The source of this gateway's answers to the streams of its peers.
    pub(super) traffic: Arc<OwnTraffic>,
}

/// Reads the status and sends it.
pub struct StatusWorker {
    joining: mpsc::UnboundedReceiver<Viewer>,
    interval: Duration,
    /// The gateways whose traffic is added to this one's.
    peers: Option<StatusPeers>,
    broadcast: Box<Broadcast>,
}

/// The events that a viewer with a token gets after the first state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum UpdateMode {
    /// The whole state again, as in SlimFaas (.NET).
    States,
    /// Only the differences.
    Changes,
}

impl UpdateMode {
    pub(super) fn requested(query: Option<&str>) -> Self {
        if percent::has_flag(query, "changes") {
            Self::Changes
        } else {
            Self::States
        }
    }
}

struct Viewer {
    chunks: mpsc::Sender<Bytes>,
    access: Access,
    updates: UpdateMode,
    needs_full_state: bool,
    last_sent: Instant,
    grant: ViewerGrant,
}

/// Creates the status stream, and the worker that feeds it.
pub fn status_channel(
    sources: StatusSources,
    peers: Option<StatusPeers>,
    options: &DashboardOptions,
) -> (StatusStream, StatusWorker) {
    let traffic = Arc::new(OwnTraffic::new(&sources.registry));
    let (sender, joining) = mpsc::unbounded_channel();
    let stream = StatusStream {
        joining: sender,
        anonymous: Budget::new(options.viewers as u64),
        authenticated: Budget::new(options.viewers as u64),
        traffic: Arc::clone(&traffic),
    };

    let broadcast = Box::new(Broadcast {
        collector: StatusCollector::new(sources, traffic),
        viewers: Vec::new(),
        last_reading: None,
    });
    let worker = StatusWorker {
        joining,
        interval: options.interval,
        peers: peers.filter(|peers| peers.counters == CallCounters::PerGateway),
        broadcast,
    };
    (stream, worker)
}

impl StatusStream {
    /// Viewers without a token, and those with one.
    pub fn viewers(&self) -> [BudgetState; 2] {
        [self.anonymous.state(), self.authenticated.state()]
    }

    /// Admits a viewer, hands it to the worker, and returns the response that streams its events.
    pub(super) fn open(
        &self,
        client: Payer,
        access: Access,
        updates: UpdateMode,
    ) -> Result<Response<Body>, Rejection> {
        let grant = self.admit(client, access)?;

        let (chunks, receiver) = mpsc::channel(CHUNKS_PER_MESSAGE * BUFFERED_MESSAGES_MAX);
        chunks
            .try_send(Bytes::from_static(GREETING))
            .expect("the channel is empty");

        // `joining` is unbounded, but each viewer in it holds a grant. Sending fails only at
        // shutdown; the viewer is then dropped, which ends its response.
        let _ = self.joining.send(Viewer {
            chunks,
            access,
            updates,
            needs_full_state: true,
            last_sent: clock::now(),
            grant,
        });

        let mut response = ok("text/event-stream", Body::chunks(receiver));
        set_header(&mut response, header::CACHE_CONTROL, "no-cache");
        set_header(&mut response, X_ACCEL_BUFFERING, "no");
        Ok(response)
    }

    fn admit(&self, client: Payer, access: Access) -> Result<ViewerGrant, Rejection> {
        let budget = match access {
            Access::None => &self.anonymous,
            Access::Viewer | Access::Administrator => &self.authenticated,
        };

        let limit = budget.limit();
        budget
            .take(client, (), 1, Arc::default())
            .map_err(|_full| Rejection::TooManyViewers { limit })
    }
}

impl StatusWorker {
    /// Updates the viewers at every interval and soon after one joins, until the drain starts.
    ///
    /// A viewer's first state is read after it has joined, so it shows all earlier actions.
    pub fn run(self, end: drain::Watch) -> BoxFuture<'static, ()> {
        Box::pin(self.run_until(end))
    }

    async fn run_until(mut self, mut end: drain::Watch) {
        let mut broadcast = self.broadcast;
        let mut last_update_at = clock::now();
        let mut next_update_at = last_update_at;

        loop {
            tokio::select! {
                biased;
                () = end.signaled() => return,
                () = tokio::time::sleep_until(next_update_at) => {}
                Some(viewer) = self.joining.recv() => {
                    next_update_at = next_update_at.min(last_update_at + viewer.reading_gap());
                    broadcast.drop_disconnected();
                    broadcast.viewers.push(viewer);
                    continue;
                }
            }
            // Viewers that join together share one update.
            while let Ok(viewer) = self.joining.try_recv() {
                broadcast.viewers.push(viewer);
            }

            broadcast.drop_disconnected();
            let of_peers = match &self.peers {
                Some(peers) if broadcast.shows_traffic() => TrafficReport::of_peers(peers).await,
                _ => PeerReplies::default(),
            };

            let Some(updated) = broadcast.update_on_blocking_thread(of_peers).await else {
                // The runtime is shutting down.
                return;
            };
            broadcast = updated;

            last_update_at = clock::now();
            next_update_at = if broadcast.viewers.is_empty() {
                // Without viewers, an update only samples the traffic counters.
                last_update_at + IDLE_INTERVAL
            } else {
                last_update_at + self.interval
            };
        }
    }
}

struct Broadcast {
    collector: StatusCollector,
    viewers: Vec<Viewer>,
    /// The reading that was last sent to viewers.
    last_reading: Option<LastReading>,
}

/// A reading with its messages, which are serialized when the first viewer needs them.
struct LastReading {
    reading: StatusReading,
    state: OnceCell<Bytes>,
    public: OnceCell<Bytes>,
}

/// The difference between two readings.
#[derive(Default)]
struct StatusUpdate {
    /// The event `changes`; `None` if the readings are equal.
    changes: Option<Bytes>,
    is_public_changed: bool,
}

impl Broadcast {
    /// Runs [`Self::update_viewers`], which reads the store's files, and returns the updated state.
    /// Returns `None` if the runtime shuts down first.
    async fn update_on_blocking_thread(
        mut self: Box<Self>,
        of_peers: PeerReplies<TrafficReport>,
    ) -> Option<Box<Self>> {
        let task = tokio::task::spawn_blocking(move || {
            self.update_viewers(of_peers);
            self
        });
        unless_panicked(task.await)
    }

    /// Releases the grants of viewers that have left, and ends the streams of evicted ones.
    fn drop_disconnected(&mut self) {
        self.viewers.retain(Viewer::is_connected);
    }

    /// Returns whether any viewer gets counts. The public state has none.
    fn shows_traffic(&self) -> bool {
        let mut viewers = self.viewers.iter();
        viewers.any(|viewer| viewer.access != Access::None)
    }

    /// Takes a reading if there are viewers, and sends each what it lacks. Blocks.
    fn update_viewers(&mut self, of_peers: PeerReplies<TrafficReport>) {
        self.drop_disconnected();
        if self.viewers.is_empty() {
            self.last_reading = None;
            // The next viewer needs past samples for its request rates.
            self.collector.sample_traffic();
            return;
        }

        let now = clock::now();

        let previous = self.last_reading.take();
        let current = self
            .last_reading
            .insert(LastReading::new(self.collector.read(of_peers)));
        let update = match previous {
            Some(previous) => current.update_since(&previous, &self.viewers),
            None => StatusUpdate::default(),
        };

        for viewer in &mut self.viewers {
            viewer.send_update(current, &update, now);
            viewer.keep_alive(now);
        }
    }
}

impl Viewer {
    fn is_connected(&self) -> bool {
        !self.chunks.is_closed() && !self.grant.holding().is_revoked()
    }

    /// Returns the pause after a reading before this viewer may cause another by joining.
    fn reading_gap(&self) -> Duration {
        match self.access {
            Access::None => ANONYMOUS_READING_GAP,
            Access::Viewer | Access::Administrator => READING_GAP,
        }
    }

    fn send_update(&mut self, current: &LastReading, update: &StatusUpdate, now: Instant) {
        if self.access == Access::None {
            if self.needs_full_state || update.is_public_changed {
                self.send("state", current.public_state(), now);
            }
            return;
        }

        if self.needs_full_state {
            self.send("state", current.state(), now);
        } else if let Some(changes) = &update.changes {
            match self.updates {
                UpdateMode::States => self.send("state", current.state(), now),
                UpdateMode::Changes => self.send("changes", changes, now),
            }
        }
    }

    /// Sends a message, or notes that the viewer is too slow for it.
    fn send(&mut self, event: &str, shared: &Bytes, now: Instant) {
        let Ok(permits) = self.chunks.try_reserve_many(CHUNKS_PER_MESSAGE) else {
            self.needs_full_state = true;
            return;
        };

        // Together, the chunks are a `StreamMessage`.
        let access = self.access.as_str();
        let prefix = format!("event: {event}\ndata: {{\"Access\":\"{access}\",");
        for (permit, chunk) in permits.zip([Bytes::from(prefix), shared.clone()]) {
            permit.send(chunk);
        }

        self.needs_full_state = false;
        self.last_sent = now;
    }

    fn keep_alive(&mut self, now: Instant) {
        if now.saturating_duration_since(self.last_sent) < COMMENT_INTERVAL {
            return;
        }
        match self.chunks.try_send(Bytes::from_static(COMMENT)) {
            Ok(()) | Err(TrySendError::Closed(_)) => self.last_sent = now,
            Err(TrySendError::Full(_)) => {}
        }
    }
}

/// Serializes the part of a message that all viewers share: the event without its first brace.
fn shared_part(event: &impl Serialize) -> Bytes {
    let mut json = serde_json::to_vec(event).expect("the models have string keys");
    json.extend_from_slice(b"\n\n");
    Bytes::from(json).slice(1..)
}

impl LastReading {
    fn new(reading: StatusReading) -> Self {
        Self {
            reading,
            state: OnceCell::new(),
            public: OnceCell::new(),
        }
    }

    fn state(&self) -> &Bytes {
        self.state
            .get_or_init(|| shared_part(&self.reading.state()))
    }

    fn public_state(&self) -> &Bytes {
        self.public
            .get_or_init(|| shared_part(&self.reading.public_state()))
    }

    fn update_since(&self, previous: &Self, viewers: &[Viewer]) -> StatusUpdate {
        let changes = self.reading.changes_since(&previous.reading);

        // The public state is serialized only if a viewer needs it.
        let has_anonymous = viewers.iter().any(|viewer| viewer.access == Access::None);
        StatusUpdate {
            changes: changes.as_ref().map(shared_part),
            is_public_changed: has_anonymous && self.public_state() != previous.public_state(),
        }
    }
}

#[cfg(test)]
mod tests;
