//! The connection of one process to the API server, with its faults. It outlives the process, since
//! a request that was sent may still arrive.

use std::sync::Arc;

use bytes::Bytes;
use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use http::header::CONTENT_TYPE;
use http::{Request, Response};
use http_body_util::StreamBody;
use hyper::body::Frame;
use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};
use slimfaas_api_server_model::{ModelError, ModelRequest, RequestVerb, encode};
use tokio::sync::{mpsc, oneshot};
use tower::BoxError;

use crate::cluster::{ClusterClient, SimulatedCluster};
use crate::planted::SleepBug;
use crate::timeline::{Millis, PendingEvents, Timeline};

/// The longest delay of a request. It exceeds the gateway's timeout.
const DELAY_MAX: Millis = 12_000;

type Chunk = Result<Frame<Bytes>, !>;
type LinkResponse = Response<StreamBody<UnboundedReceiver<Chunk>>>;
type Responder = oneshot::Sender<LinkResponse>;

pub(crate) struct ApiLink {
    /// Until then, requests may fail, be delayed, or lose their response.
    pub(crate) flaky_until: Millis,
    bug: Option<SleepBug>,
    sender: mpsc::UnboundedSender<(ModelRequest, Responder)>,
    requests: mpsc::UnboundedReceiver<(ModelRequest, Responder)>,
    in_transit: PendingEvents<LinkMessage>,
    watches: Vec<OpenWatch>,
    changes_seen: usize,
}

enum LinkMessage {
    Request {
        request: ModelRequest,
        sent_at: Millis,
        /// `None` if the response is lost.
        responder: Option<Responder>,
    },
    Response(Responder, Result<Arc<Value>, ModelError>),
    WatchEvent(UnboundedSender<Chunk>, String),
}

struct OpenWatch {
    request: ModelRequest,
    body: UnboundedSender<Chunk>,
    /// The resource version up to which events are sent or in transit.
    version: usize,
    /// No further event arrives before this time.
    blocked_until: Millis,
}

impl ApiLink {
    pub(crate) fn new(bug: Option<SleepBug>) -> Self {
        let (sender, requests) = mpsc::unbounded_channel();
        Self {
            flaky_until: 0,
            bug,
            sender,
            requests,
            in_transit: PendingEvents::new(),
            watches: Vec::new(),
            changes_seen: 0,
        }
    }

    pub(crate) fn client(&self) -> Client {
        let sender = self.sender.clone();
        let service = tower::service_fn(move |request| send(sender.clone(), request));
        Client::new(service, "default")
    }

    /// Holds back the events of one resource.
    pub(crate) fn stall_watches(&mut self, resource: &str, until: Millis) {
        for watch in &mut self.watches {
            if watch.request.key.resource == resource {
                watch.blocked_until = watch.blocked_until.max(until);
            }
        }
    }

    pub(crate) fn next_at(&self) -> Millis {
        self.in_transit.next_at()
    }

    /// Takes the requests that the process has sent, and decides their fate.
    pub(crate) fn accept_requests(&mut self, time: &mut Timeline) {
        while let Ok((mut request, responder)) = self.requests.try_recv() {
            if let Some(bug) = self.bug {
                bug.distort(&mut request);
            }

            match request.verb {
                RequestVerb::Watch => self.open_watch(request, responder),
                // kube names and merges Events by the real clock.
                RequestVerb::Create | RequestVerb::MergePatch
                    if request.key.resource == "events" =>
                {
                    respond(responder, &Ok(Arc::new(json!({}))));
                }
                _ => self.forward(request, responder, time),
            }
        }
    }

    fn open_watch(&mut self, request: ModelRequest, responder: Responder) {
        let version = request.parameter("resourceVersion").parse();
        let version = version.expect("a watch follows a list");
        self.changes_seen = self.changes_seen.min(version);

        self.watches.retain(|watch| !watch.body.is_closed());
        self.watches.push(OpenWatch {
            request,
            body: send_head(responder, 200),
            version,
            blocked_until: 0,
        });
    }

    fn forward(&mut self, request: ModelRequest, responder: Responder, time: &mut Timeline) {
        let is_flaky = time.now < self.flaky_until;
        let may_fail = is_flaky && !may_begin_watch(&request);
        if may_fail && time.chance(0.15) {
            time.count("failed requests");
            return respond(responder, &Err(ModelError::InternalError));
        }

        let responder = if may_fail && time.chance(0.15) {
            time.count("lost responses");
            None
        } else {
            Some(responder)
        };
        let sent_at = time.now;
        let message = LinkMessage::Request {
            request,
            sent_at,
            responder,
        };
        self.in_transit.add(self.arrival(time), message);
    }

    fn arrival(&self, time: &mut Timeline) -> Millis {
        if time.now < self.flaky_until && time.chance(0.3) {
            time.mostly_within(2_000, DELAY_MAX)
        } else {
            time.after(1..=30)
        }
    }

    /// Delivers the messages that are due, in both directions.
    pub(crate) fn deliver(&mut self, cluster: &mut SimulatedCluster, time: &mut Timeline) {
        while let Some(message) = self.in_transit.pop_due(time.now) {
            match message {
                LinkMessage::Request {
                    request,
                    sent_at,
                    responder,
                } => {
                    let result =
                        cluster.execute(ClusterClient::Gateway { sent_at }, &request, time);
                    if let Some(responder) = responder {
                        let response = LinkMessage::Response(responder, result);
                        self.in_transit.add(self.arrival(time), response);
                    }
                }
                LinkMessage::Response(responder, result) => respond(responder, &result),
                LinkMessage::WatchEvent(body, line) => send_chunk(&body, line),
            }
        }
    }

    /// Sends new changes to the watches. Only the events of one watch keep their order.
    pub(crate) fn feed_watches(&mut self, cluster: &SimulatedCluster, time: &mut Timeline) {
        let changes = cluster.api.changes();
        if self.changes_seen == changes.len() {
            return;
        }
        self.changes_seen = changes.len();

        for watch in &mut self.watches {
            for change in &changes[watch.version..] {
                if let Some(line) = change.event_for(&watch.request) {
                    watch.blocked_until = watch.blocked_until.max(time.after(1..=50));
                    let event = LinkMessage::WatchEvent(watch.body.clone(), line);
                    self.in_transit.add(watch.blocked_until, event);
                }
            }
            watch.version = changes.len();
        }
    }
}

/// The first list of a watch is only delayed, since the seed does not determine the jitter after a
/// failure. It has pages, and does not select the pods of one workload.
fn may_begin_watch(request: &ModelRequest) -> bool {
    request.query.contains_key("limit") && !request.parameter("labelSelector").starts_with("app=")
}

async fn send(
    link: mpsc::UnboundedSender<(ModelRequest, Responder)>,
    request: Request<Body>,
) -> Result<LinkResponse, BoxError> {
    let (head, body) = request.into_parts();
    let body = body.collect_bytes().await?;
    let content_type = match head.headers.get(CONTENT_TYPE) {
        Some(value) => value.to_str()?,
        None => "",
    };
    let target = head.uri.to_string();
    let request = ModelRequest::parse(head.method.as_str(), &target, content_type, &body);

    let (responder, response) = oneshot::channel();
    link.send((request, responder))?;
    Ok(response.await?)
}

fn respond(responder: Responder, result: &Result<Arc<Value>, ModelError>) {
    match result {
        Ok(object) => send_chunk(&send_head(responder, 200), encode(object)),
        Err(error) => send_chunk(&send_head(responder, error.code()), encode(&error.status())),
    }
}

/// Begins a response, and returns the sender of its body. The client may be gone.
fn send_head(responder: Responder, status: u16) -> UnboundedSender<Chunk> {
    let (body, chunks) = unbounded();
    let response = Response::builder()
        .status(status)
        .body(StreamBody::new(chunks));
    let _ = responder.send(response.expect("the status is valid"));
    body
}

fn send_chunk(body: &UnboundedSender<Chunk>, text: String) {
    let _ = body.unbounded_send(Ok(Frame::data(text.into())));
}
