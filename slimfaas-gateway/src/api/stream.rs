//! `/status-functions-stream`: the status of everything, as server-sent events.
//!
//! It is read and serialized once for all viewers, and only while there are any. `collect` reads
//! it, `object` has its format, `diff` finds what has changed, and this file sends it.

mod collect;
mod diff;
pub(super) mod object;
mod rates;

use std::cell::OnceCell;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use serde::Serialize;
use slimfaas_config::DashboardOptions;
use slimfaas_model::caller::Access;
use slimfaas_model::stats::BudgetState;
use slimfaas_model::visibility::Visibility;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::drain;
use slimfaas_platform::workers::unless_panicked;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::budget::{Budget, Grant, Revocation};
use slimfaas_proxy::rejection::Rejection;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

pub(crate) use self::collect::StatusSources;
use self::collect::{StatusCollector, StatusReading};
use self::diff::{Diff, Entry};
use self::object::{
    ChangesObject, FunctionObject, FunctionRow, NodeObject, QueueLength, RemovedObject, StateObject,
};
use super::text;

/// Messages that wait for a slow viewer. It then gets the whole state instead of further ones.
const MESSAGES: usize = 16;

/// Channel capacity in chunks. A message has two: a prefix per access level, and a rest that all
/// viewers share.
const CHUNKS: usize = 2 * MESSAGES;

/// A comment at this interval keeps proxies from closing a quiet stream.
const COMMENT_INTERVAL: Duration = Duration::from_secs(15);

/// Interval for reading request counters without viewers, so that the first viewer sees rates at
/// once.
const COUNT_INTERVAL: Duration = Duration::from_secs(10);

/// Browsers reconnect after a second.
const GREETING: &[u8] = b"retry: 1000\n\n";
const COMMENT: &[u8] = b":\n\n";

const NO_PAGES: &str = "the dashboard is switched off: SlimFaas__EnableFront is false";

type ViewerGrant = Grant<(), Revocation>;

/// Opens streams. Cheap to clone.
#[derive(Clone)]
pub(crate) struct StatusStream {
    joining: mpsc::UnboundedSender<Viewer>,
    /// Budget for viewers without a token, separate so that they cannot displace those with one.
    anonymous: Arc<Budget<(), Revocation>>,
    known: Arc<Budget<(), Revocation>>,
}

/// Reads the status and sends it.
pub(crate) struct StatusWorker {
    joining: mpsc::UnboundedReceiver<Viewer>,
    interval: Duration,
    broadcast: Box<Broadcast>,
}

struct Viewer {
    chunks: mpsc::Sender<Bytes>,
    access: Access,
    /// Wants the event `changes` after the first state.
    wants_changes: bool,
    /// The next message has to be a whole state.
    is_behind: bool,
    sent: Instant,
    grant: ViewerGrant,
}

pub(crate) fn channel(
    sources: StatusSources,
    options: &DashboardOptions,
) -> (StatusStream, StatusWorker) {
    let (sender, joining) = mpsc::unbounded_channel();
    let viewers = || Budget::new(options.viewers as u64);
    let broadcast = Box::new(Broadcast {
        collector: StatusCollector::new(sources),
        viewers: Vec::new(),
        last: None,
    });
    let stream = StatusStream {
        joining: sender,
        anonymous: viewers(),
        known: viewers(),
    };
    (
        stream,
        StatusWorker {
            joining,
            interval: options.interval,
            broadcast,
        },
    )
}

impl StatusStream {
    /// Viewers without a token, and those with one.
    pub(crate) fn viewers(&self) -> [BudgetState; 2] {
        [self.anonymous.state(), self.known.state()]
    }

    pub(super) fn open(
        &self,
        client: IpAddr,
        access: Access,
        changes: bool,
    ) -> Result<Response<Body>, Rejection> {
        let budget = if access == Access::None {
            &self.anonymous
        } else {
            &self.known
        };
        let limit = budget.limit();
        let grant = budget
            .take(client, (), 1, Arc::default())
            .map_err(|_full| Rejection::TooManyViewers { limit })?;
        let (chunks, receiver) = mpsc::channel(CHUNKS);
        chunks
            .try_send(Bytes::from_static(GREETING))
            .expect("the channel is empty");
        let wants_changes = changes && access != Access::None;
        let viewer = Viewer {
            chunks,
            access,
            wants_changes,
            is_behind: true,
            sent: clock::now(),
            grant,
        };
        // Bounded by the budget. While the process ends, the stream is empty.
        let _is_ending = self.joining.send(viewer).is_err();
        let mut response = text(StatusCode::OK, "text/event-stream", String::new());
        *response.body_mut() = Body::chunks(receiver);
        let headers = response.headers_mut();
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        // nginx would buffer the events.
        headers.insert(
            HeaderName::from_static("x-accel-buffering"),
            HeaderValue::from_static("no"),
        );
        Ok(response)
    }
}

impl StatusWorker {
    /// Sends until the drain starts, which ends all streams.
    pub(crate) async fn run(self, mut end: drain::Watch) {
        let Self {
            mut joining,
            interval,
            mut broadcast,
        } = self;
        let mut next = clock::now();
        loop {
            let joined = tokio::select! {
                biased; // the end first
                () = end.signaled() => return,
                Some(viewer) = joining.recv() => Some(viewer),
                () = tokio::time::sleep_until(next) => None,
            };
            let is_due = joined.is_none();
            broadcast.viewers.extend(joined);
            while let Ok(viewer) = joining.try_recv() {
                broadcast.viewers.push(viewer);
            }
            // Reads the store's files.
            let step = tokio::task::spawn_blocking(move || {
                broadcast.step(is_due);
                broadcast
            });
            let Some(back) = unless_panicked(step.await) else {
                return;
            };
            broadcast = back;
            if is_due {
                next = clock::now()
                    + if broadcast.viewers.is_empty() {
                        COUNT_INTERVAL
                    } else {
                        interval
                    };
            } else {
                next = next.min(clock::now() + interval);
            }
        }
    }
}

struct Broadcast {
    collector: StatusCollector,
    viewers: Vec<Viewer>,
    /// The reading that was last sent to viewers.
    last: Option<LastReading>,
}

/// A reading with its messages, which are serialized when the first viewer needs them.
struct LastReading {
    reading: StatusReading,
    state: OnceCell<Bytes>,
    public: OnceCell<Bytes>,
}

impl Broadcast {
    /// Sends updates to viewers. It takes a new reading if `is_due`; otherwise new viewers get the
    /// last one.
    fn step(&mut self, is_due: bool) {
        self.viewers
            .retain(|viewer| !viewer.chunks.is_closed() && !viewer.grant.holding().is_revoked());
        if self.viewers.is_empty() {
            self.last = None;
            self.collector.follow_requests();
            return;
        }
        let now = clock::now();
        let before = if is_due { self.last.take() } else { None };
        let last = self
            .last
            .get_or_insert_with(|| LastReading::new(self.collector.read()));
        let has_pages = self.collector.has_pages();
        let changes = before
            .as_ref()
            .and_then(|before| last.reading.changes_since(&before.reading));
        let has_anonymous = self
            .viewers
            .iter()
            .any(|viewer| viewer.access == Access::None);
        let is_public_changed = has_anonymous
            && before.is_some_and(|before| before.public(has_pages) != last.public(has_pages));
        for viewer in &mut self.viewers {
            match (viewer.access, &changes) {
                (Access::None, _) if viewer.is_behind || is_public_changed => {
                    viewer.send("state", last.public(has_pages), now);
                }
                (Access::None, _) => {}
                (_, Some(changes)) if viewer.wants_changes && !viewer.is_behind => {
                    viewer.send("changes", changes, now)
                }
                (_, changes) if viewer.is_behind || changes.is_some() => {
                    viewer.send("state", last.state(has_pages), now)
                }
                _ => {}
            }
            viewer.keep_alive(now);
        }
    }
}

impl Viewer {
    /// Sends a message, or notes that the viewer is too slow for it.
    fn send(&mut self, event: &str, shared: &Bytes, now: Instant) {
        let Ok(free) = self.chunks.try_reserve_many(2) else {
            self.is_behind = true;
            return;
        };
        let begin = format!(
            "event: {event}\ndata: {{\"Access\":\"{}\",",
            self.access.as_str()
        );
        for (chunk, permit) in [Bytes::from(begin), shared.clone()].into_iter().zip(free) {
            permit.send(chunk);
        }
        (self.is_behind, self.sent) = (false, now);
    }

    fn keep_alive(&mut self, now: Instant) {
        if now.saturating_duration_since(self.sent) >= COMMENT_INTERVAL {
            match self.chunks.try_send(Bytes::from_static(COMMENT)) {
                Ok(()) | Err(TrySendError::Closed(_)) => self.sent = now,
                Err(TrySendError::Full(_)) => {}
            }
        }
    }
}

/// The shared part of a message: the object without its first brace.
fn shared(object: &impl Serialize) -> Bytes {
    let mut json =
        serde_json::to_vec(object).expect("our own types have string keys and finite numbers");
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

    fn state(&self, has_pages: bool) -> &Bytes {
        self.state
            .get_or_init(|| shared(&self.reading.state(has_pages)))
    }

    fn public(&self, has_pages: bool) -> &Bytes {
        self.public
            .get_or_init(|| shared(&self.reading.public_state(has_pages)))
    }
}

impl StatusReading {
    fn state(&self, has_pages: bool) -> StateObject<'_> {
        let queues = self.functions.iter().map(|row| QueueLength {
            name: &row.function.id.name,
            length: row
                .queue
                .as_ref()
                .map_or(0, |queue| queue.ready + queue.running + queue.waiting),
        });
        StateObject {
            functions: self.functions.iter().map(FunctionObject::full).collect(),
            queues: queues.collect(),
            jobs: &self.jobs,
            recent_activity: [],
            slim_faas_replicas: self.gateways.len(),
            slim_faas_nodes: self.gateways.iter().map(NodeObject::of).collect(),
            front_enabled: has_pages,
            front_message: if has_pages { "" } else { NO_PAGES },
            edges: &self.edges,
            gateways: &self.gateways,
            summary: Some(&self.summary),
            version: env!("CARGO_PKG_VERSION"),
        }
    }

    /// Returns the part of the state that needs no token.
    fn public_state(&self, has_pages: bool) -> StateObject<'_> {
        let is_public =
            |row: &&FunctionRow| row.function.spec.default_visibility == Visibility::Public;
        StateObject {
            functions: self
                .functions
                .iter()
                .filter(is_public)
                .map(FunctionObject::public)
                .collect(),
            queues: Vec::new(),
            jobs: &[],
            recent_activity: [],
            slim_faas_replicas: 0,
            slim_faas_nodes: Vec::new(),
            front_enabled: has_pages,
            front_message: if has_pages { "" } else { NO_PAGES },
            edges: &[],
            gateways: &[],
            summary: None,
            version: "",
        }
    }

    /// The message for viewers that have `before`. `None`: nothing has changed.
    fn changes_since(&self, before: &Self) -> Option<Bytes> {
        let functions = Diff::between(&before.functions, &self.functions);
        let (jobs, edges) = (
            Diff::between(&before.jobs, &self.jobs),
            Diff::between(&before.edges, &self.edges),
        );
        let gateways = Diff::between(&before.gateways, &self.gateways);
        let is_same =
            functions.is_empty() && jobs.is_empty() && edges.is_empty() && gateways.is_empty();
        if is_same && before.summary == self.summary {
            return None;
        }
        Some(shared(&ChangesObject {
            functions: functions
                .changed
                .into_iter()
                .map(FunctionObject::full)
                .collect(),
            jobs: jobs.changed,
            edges: edges.changed,
            gateways: gateways.changed,
            summary: &self.summary,
            removed: RemovedObject {
                functions: functions
                    .removed
                    .iter()
                    .map(|row| row.function.id.to_string())
                    .collect(),
                jobs: jobs.removed.into_iter().map(|job| job.key()).collect(),
                edges: edges.removed.into_iter().map(|edge| edge.key()).collect(),
                gateways: gateways
                    .removed
                    .into_iter()
                    .map(|gateway| gateway.key())
                    .collect(),
            },
        }))
    }
}

#[cfg(test)]
mod tests;
