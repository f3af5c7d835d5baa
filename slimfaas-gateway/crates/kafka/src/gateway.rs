//! Sends records to the gateway until it has them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http::{HeaderMap, Method, Request, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use slimfaas_runtime::clock::{self, Instant};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::options::{Binding, KafkaOptions};
use crate::partition::Outgoing;
use crate::report::{RECORDS, Report, WAITS};
use crate::verdict::{RETRY_SECONDS, Route, Verdict, judge, problem, wait};

/// For a function's answer, or all deliveries of an event. The gateway has shorter timeouts of its own.
const CALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// A connection whose gateway has disappeared is noticed within a minute.
const KEEPALIVE: Duration = Duration::from_secs(15);
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

const ANSWER_BYTES_MAX: usize = 64 << 10;

/// The gateway, as the records of one binding see it.
pub(crate) struct Gateway {
    pub(crate) binding: Arc<Binding>,
    pub(crate) report: Arc<Report>,
    client: Client<HttpConnector, Full<Bytes>>,
    /// Scheme and authority.
    base: String,
    route: String,
    queue_route: Option<String>,
    wake_route: String,
    http_timeout: Duration,
    /// Requests at a time.
    slots: Semaphore,
    /// Held by the one record that tries again while the gateway takes none.
    probe: tokio::sync::Mutex<()>,
    warned: Mutex<Option<Instant>>,
}

/// What came of one request.
struct Answer {
    verdict: Verdict,
    /// Status, or the failure of the connection.
    cause: String,
    detail: String,
}

impl Gateway {
    pub(crate) fn new(options: &KafkaOptions, binding: &Arc<Binding>, report: &Arc<Report>) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(options.http_timeout));
        connector.set_keepalive(Some(KEEPALIVE));
        connector.set_keepalive_interval(Some(KEEPALIVE));
        connector.set_keepalive_retries(Some(3));
        let mut client = Client::builder(TokioExecutor::new());
        client.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_TIMEOUT);
        Self {
            binding: Arc::clone(binding),
            report: Arc::clone(report),
            client: client.build(connector),
            base: options.gateway.to_string().trim_end_matches('/').to_owned(),
            route: binding.route(),
            queue_route: binding.queue_route(),
            wake_route: options.wake_path.replace("{functionName}", &binding.target),
            http_timeout: options.http_timeout,
            slots: Semaphore::new(binding.parallel),
            probe: tokio::sync::Mutex::default(),
            warned: Mutex::default(),
        }
    }

    /// Returns once the gateway has the record, or once it is certain that it will never take it.
    pub(crate) async fn deliver(&self, partition: i32, offset: i64, record: &Outgoing) {
        let outcome = self.outcome(partition, offset, record).await;
        self.report.count(RECORDS, &self.binding, ("outcome", outcome));
    }

    async fn outcome(&self, partition: i32, offset: i64, record: &Outgoing) -> &'static str {
        let topic = &*self.binding.topic;
        let (mut waits, mut failures) = (0, 0);
        let (mut slot, mut probe) = (None, None);
        loop {
            // Kept while the gateway takes nothing: the record that tries for all must not wait for a slot of the others.
            if slot.is_none() {
                slot = Some(self.slots.acquire().await.expect("it is never closed"));
            }
            let kind = if self.queue_route.is_some() { Route::Call } else { Route::Handover };
            let mut answer = self.send(&self.route, kind, record).await;
            if answer.verdict == Verdict::Failed && failures < RETRY_SECONDS.len() {
                (slot, probe) = (None, None);
                self.report.count(WAITS, &self.binding, ("status", &answer.cause));
                sleep(Duration::from_secs(RETRY_SECONDS[failures])).await;
                failures += 1;
                continue;
            }
            let is_over = matches!(answer.verdict, Verdict::Failed | Verdict::Rejected);
            if let Some(queue) = self.queue_route.as_ref().filter(|_| is_over) {
                // The queue tries it again and keeps it as a dead letter.
                let (status, detail) = (answer.cause, answer.detail);
                answer = self.send(queue, Route::Handover, record).await;
                if answer.verdict == Verdict::Delivered {
                    tracing::warn!(topic, partition, offset, status, detail, "the function failed; queued the record");
                    return "set_aside";
                }
            }
            match answer.verdict {
                Verdict::Delivered => return "delivered",
                Verdict::Rejected | Verdict::Failed => {
                    let (status, detail) = (answer.cause, answer.detail);
                    tracing::error!(
                        topic,
                        partition,
                        offset,
                        status,
                        detail,
                        "skipped a record that the gateway rejects"
                    );
                    return "skipped";
                }
                Verdict::Wait => {
                    if self.may_warn() {
                        let (status, detail) = (&answer.cause, answer.detail);
                        tracing::warn!(
                            topic,
                            partition,
                            offset,
                            status,
                            detail,
                            "the gateway takes no records; will retry"
                        );
                    }
                    self.report.count(WAITS, &self.binding, ("status", &answer.cause));
                    // Others would get the same answer, and the queue gives it at once; functions and subscribers do not.
                    if is_queued(&self.route) && probe.is_none() {
                        // After this lock, the record before may have succeeded.
                        probe = Some(self.probe.lock().await);
                    } else {
                        sleep(wait(waits)).await;
                        waits += 1;
                    }
                }
            }
        }
    }

    /// Once a minute: many records wait for the same reason.
    fn may_warn(&self) -> bool {
        let mut warned = self.warned.lock();
        let now = clock::now();
        let may = warned.is_none_or(|last| now.duration_since(last) >= WARNING_INTERVAL);
        if may {
            *warned = Some(now);
        }
        may
    }

    async fn send(&self, route: &str, kind: Route, record: &Outgoing) -> Answer {
        let limit = if is_queued(route) { self.http_timeout } else { CALL_TIMEOUT };
        let sent = timeout(limit, self.exchange(route, record.headers.clone(), record.body.clone()));
        match sent.await.unwrap_or_else(|_elapsed| Err(anyhow::anyhow!("no response within {limit:?}"))) {
            Ok((status, body)) => {
                let verdict = judge(kind, status, problem(&body).as_deref());
                let detail = String::from_utf8_lossy(&body[..body.len().min(200)]).into_owned();
                Answer { verdict, cause: status.to_string(), detail }
            }
            Err(error) => {
                let detail = format!("{error:#}");
                Answer { verdict: Verdict::Wait, cause: "none".to_owned(), detail }
            }
        }
    }

    async fn exchange(&self, route: &str, headers: HeaderMap, body: Bytes) -> anyhow::Result<(u16, Bytes)> {
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::try_from(format!("{}{route}", self.base)).context("invalid address")?;
        *request.headers_mut() = headers;
        let (head, body) = self.client.request(request).await?.into_parts();
        let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await;
        // Too large an answer of a function: only its status counts.
        let body = body.map(|body| body.to_bytes()).unwrap_or_default();
        Ok((head.status.as_u16(), body))
    }

    /// Wakes the binding's function.
    pub(crate) async fn wake(&self) -> anyhow::Result<()> {
        let request = self.exchange(&self.wake_route, HeaderMap::new(), Bytes::new());
        let (status, _) = timeout(self.http_timeout, request).await.context("no response")??;
        anyhow::ensure!((200..300).contains(&status), "the gateway answered {status}");
        Ok(())
    }
}

/// Whether the gateway answers once it has stored the request.
fn is_queued(route: &str) -> bool {
    route.starts_with("/async-function/")
}
