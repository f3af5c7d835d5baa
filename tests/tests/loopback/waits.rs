//! Each state in which queued calls wait: its reason in `why`, the metric of its default alert, and
//! the remedy that `docs/guides/asynchronous.md` names.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::http1::{self, Answer, Connection};
use slimfaas_tests::manifests::monitoring;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::queue::{
    LIMIT, Producer, TOKEN, annotations, change, fixed, reconfigure, status,
};
use slimfaas_tests::wait::{Wait, wait_until};

const BEHIND: &str = "slimfaas_function_queue_oldest_ready_seconds";

/// Far more than the buffers of a connection hold.
const RESULT_BYTES: usize = 2 << 20;

/// A gateway with the function `app`.
struct Stage {
    gateway: Gateway,
    backend: Backend,
    _dir: Scratch,
}

impl Stage {
    fn start(backend: Backend, settings: &Value) -> Result<Self> {
        let dir = Scratch::new("store")?;
        let gateway = fixed(&backend, &dir, settings)?
            .set("SlimFaas__Queue__BytesPerFunction", "8MiB")
            .set("SlimFaas__Queue__CallbackNetworks", "127.0.0.1")
            .start_ready()?;
        Ok(Self {
            gateway,
            backend,
            _dir: dir,
        })
    }

    fn healthy(settings: &Value) -> Result<Self> {
        Self::start(Backend::start(|_| ok("done"))?, settings)
    }

    fn send(&self, count: usize) -> Result<Vec<Answer>> {
        Producer::connect(&self.gateway, 1)?.send_all("call", count)
    }

    fn send_with(&self, headers: &str) -> Result<Answer> {
        Producer::connect(&self.gateway, 1)?.post("/async-function/app", headers, 0)
    }

    fn reconfigure(&mut self, settings: &Value) -> Result<()> {
        reconfigure(&mut self.gateway, &self.backend, settings)
    }

    fn reason(&self) -> Result<String> {
        let headers = format!("Host: h\r\nAuthorization: Bearer {TOKEN}\r\n");
        let head = format!("GET /status-function/app/history HTTP/1.1\r\n{headers}\r\n");
        let history: Value =
            serde_json::from_slice(&http1::request(self.gateway.address, &head)?.body)?;
        Ok(history["Reason"].as_str().context("a reason")?.to_owned())
    }

    fn explains(&self, phrase: &str) -> Result<()> {
        wait_until(phrase, LIMIT, || Ok(self.reason()?.contains(phrase)))
            .with_context(|| format!("{:?}", self.reason()))
    }

    /// Waits until a metric that a default alert watches is above zero.
    fn alerts_by(&self, metric: &str) -> Result<()> {
        let alerts = std::fs::read_to_string(monitoring().join("alerts.yaml"))?;
        assert!(alerts.contains(&format!("({metric}) > ")));

        wait_until(metric, LIMIT, || {
            let text = self.gateway.get("/metrics")?.text();
            let series = text.lines().filter(|line| line.starts_with(metric));
            let mut values = series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
            Ok(values.any(|value| value > 0.0))
        })
    }

    /// Waits until `count` calls have succeeded, and none waits.
    fn finishes(&self, count: u64) -> Result<()> {
        let finished = Wait::new("the end of the wait", LIMIT)
            .retrying_errors()
            .until(|| {
                let succeeded = self
                    .gateway
                    .metric("slimfaas_async_succeeded_total", &[r#"function="app""#])?;
                let reason = self.reason()?;
                Ok(succeeded == count
                    && !reason.contains("queued call")
                    && !reason.contains("callback"))
            });
        finished.with_context(|| format!("{:?}", self.reason()))
    }
}

/// Starts a server that responds with the status in the returned variable.
fn responding_with(first: u16) -> Result<(Backend, Arc<AtomicU16>)> {
    let code = Arc::new(AtomicU16::new(first));
    let current = Arc::clone(&code);
    Ok((
        Backend::start(move |_| status(current.load(Ordering::SeqCst)))?,
        code,
    ))
}

#[test]
fn a_paused_queue_is_resumed() -> Result<()> {
    let stage = Stage::healthy(&json!({}))?;
    change(&stage.gateway, "POST", "app/pause")?;
    stage.send(2)?;
    stage.explains("2 queued calls wait because the queue is paused")?;
    stage.alerts_by(BEHIND)?;

    change(&stage.gateway, "POST", "app/resume")?;
    stage.finishes(2)
}

#[test]
fn a_stopped_function_is_started() -> Result<()> {
    let mut stage = Stage::healthy(&json!({"SlimFaas/Paused": "Stopped"}))?;
    stage.send(2)?;
    stage.explains("2 queued calls wait for a replica")?;
    stage.alerts_by(BEHIND)?;

    stage.reconfigure(&json!({}))?;
    stage.finishes(2)
}

#[test]
fn a_rate_limit_is_raised() -> Result<()> {
    let mut stage = Stage::healthy(&annotations(&json!({"MaxRequestsPerSecond": 0.01})))?;
    stage.send(5)?;
    stage.explains("raise MaxRequestsPerSecond")?;
    stage.alerts_by(BEHIND)?;

    stage.reconfigure(&annotations(&json!({"MaxRequestsPerSecond": 100})))?;
    stage.finishes(5)
}

#[test]
fn a_concurrency_limit_is_raised() -> Result<()> {
    let (backend, may_respond) = Backend::blocked()?;
    let mut stage = Stage::start(backend, &json!({"SlimFaas/NumberParallelRequest": "1"}))?;
    stage.send(3)?;
    stage.explains("2 queued calls wait for a free slot")?;
    stage.alerts_by(BEHIND)?;

    stage.reconfigure(&json!({"SlimFaas/NumberParallelRequest": "3"}))?;
    stage.backend.wait_for_requests(3)?;
    may_respond.open();
    stage.finishes(3)
}

#[test]
fn a_202_is_declared_a_success() -> Result<()> {
    let mut policy = json!({"HttpTimeout": 3, "TimeoutRetries": vec![1; 30]});
    let mut stage = Stage::start(Backend::start(|_| status(202))?, &annotations(&policy))?;
    stage.send(1)?;
    stage.explains("1 queued call waits for a completion report")?;

    policy["AcceptedIsSuccess"] = json!(true);
    stage.reconfigure(&annotations(&policy))?;
    stage.finishes(1)
}

#[test]
fn a_failing_function_is_repaired() -> Result<()> {
    let (backend, code) = responding_with(503)?;
    let stage = Stage::start(
        backend,
        &annotations(&json!({"TimeoutRetries": vec![2; 30]})),
    )?;
    stage.send(20)?;
    stage.explains("for a retry;")?;
    stage.explains("for the retry budget")?;
    stage.explains("caused by the status 503")?;
    stage.alerts_by("slimfaas_function_queue_postponed_items")?;

    code.store(200, Ordering::SeqCst);
    stage.finishes(20)
}

#[test]
fn a_delayed_call_and_the_first_of_an_ordering_key_are_cancelled() -> Result<()> {
    let (backend, code) = responding_with(500)?;
    let mut settings = annotations(&json!({"TimeoutRetries": [3600]}));
    settings["SlimFaas/ExternalOptions"] = json!("Delay:3600,OrderingKey");
    settings["SlimFaas/ResultTtlSeconds"] = json!("600");
    let stage = Stage::start(backend, &settings)?;

    let delayed = stage.send_with("SlimFaas-Delay: 3600\r\n")?;
    let first = stage.send_with("SlimFaas-Ordering-Key: k\r\n")?;
    stage.send_with("SlimFaas-Ordering-Key: k\r\n")?;
    for cause in ["the start time", "a retry", "an earlier call"] {
        stage.explains(&format!("1 queued call waits for {cause}"))?;
    }

    code.store(200, Ordering::SeqCst);
    for call in [delayed, first] {
        http1::call(
            stage.gateway.address,
            "DELETE",
            call.header("location").context("a Location")?,
        )?;
    }
    stage.finishes(1)
}

#[test]
fn the_receiver_of_callbacks_is_repaired() -> Result<()> {
    let (receiver, code) = responding_with(404)?;
    let url = format!("http://{}/done", receiver.address);
    let stage = Stage::healthy(&json!({"SlimFaas/CallbackUrls": url}))?;
    stage.send_with(&format!("X-Callback-Url: {url}\r\n"))?;
    stage.explains("1 undelivered result callback")?;
    stage.alerts_by("slimfaas_function_dead_letters")?;

    code.store(200, Ordering::SeqCst);
    change(&stage.gateway, "POST", "app~callbacks/dead-letters/replay")?;
    receiver.wait_for_requests(2)?;
    stage.finishes(1)
}

fn keeping_results(when_full: &str) -> Value {
    let mut settings = annotations(&json!({"WhenFull": when_full}));
    settings["SlimFaas/ResultTtlSeconds"] = json!("86400");
    settings["SlimFaas/NumberParallelRequest"] = json!("1");
    settings
}

/// Sends five calls, of which the first two fill their client's share with results.
fn fill_with_results() -> Result<(Stage, Vec<Answer>)> {
    let backend = Backend::start(|_| ok(&"r".repeat(RESULT_BYTES)))?;
    let stage = Stage::start(backend, &keeping_results("Reject"))?;
    let calls = stage.send(5)?;
    stage.explains("3 queued calls wait because unread results")?;
    stage.alerts_by("slimfaas_function_queue_awaiting_room_items")?;
    Ok((stage, calls))
}

#[test]
fn unread_results_are_read_to_their_last_byte() -> Result<()> {
    let (stage, calls) = fill_with_results()?;
    let fetch = |method: &str, call: &Answer| -> Result<Connection> {
        let location = call.header("location").context("a Location")?;
        let mut connection = Connection::open(stage.gateway.address)?;
        connection.send(format!(
            "{method} {location}/result HTTP/1.1\r\nHost: h\r\nPrefer: wait=50\r\n\r\n"
        ))?;
        Ok(connection)
    };

    for call in &calls[..2] {
        for method in ["GET", "HEAD"] {
            assert_eq!(http1::status_of(&fetch(method, call)?.head()?)?, 200);
        }
    }
    // The log has this call behind any record of those broken downloads.
    stage.send(1)?;
    stage.explains("4 queued calls wait because unread results")?;

    for call in &calls {
        assert_eq!(fetch("GET", call)?.answer()?.body.len(), RESULT_BYTES);
    }
    stage.finishes(6)
}

#[test]
fn unread_results_are_dropped() -> Result<()> {
    let (mut stage, _calls) = fill_with_results()?;

    stage.reconfigure(&keeping_results("DropOldest"))?;
    stage.finishes(5)
}
