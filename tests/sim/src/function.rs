//! The functions that the queue calls. They take simulated time, and succeed or fail in all
//! possible ways.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::id::RequestId;
use slimfaas_model::queue::delivery::CompleteResponse;
use slimfaas_proxy::headers::ELEMENT_ID;
use slimfaas_proxy::queued::{Content, Delivered, Deliveries, Delivery, ResponsePart};
use tokio::task::JoinSet;

use crate::journal::{Event, Journal};
use crate::rng::SharedRng;
use crate::workload::body_of;

/// Probability that a function sends its callback after answering 202.
const CALLBACK_PROBABILITY: f64 = 0.8;
const CALLBACK_SUCCESS_PROBABILITY: f64 = 0.7;
const CALLBACK_DELAY_MAX_MS: u64 = 1500;

/// Probability that a response is larger than most requests, so that its result needs more room.
const LARGE_RESPONSE_PROBABILITY: f64 = 0.15;
const LARGE_RESPONSE_BYTES: usize = 2000;

/// The behaviour of the functions, shared by all nodes.
#[derive(Clone)]
pub struct Functions {
    pub rng: SharedRng,
    /// Faults have ended: every call succeeds quickly.
    are_healthy: Arc<AtomicBool>,
    /// The functions that have bad calls, by name.
    failing: Arc<Mutex<BTreeMap<&'static str, Failure>>>,
}

/// A fault of a function: each attempt of a bad call gets the same answer.
#[derive(Clone, Copy, Debug)]
pub struct Failure {
    pub answer: Answer,
    /// The share of bad calls.
    pub percent: u64,
}

impl Failure {
    fn affects(self, number: u64) -> bool {
        // The factor is coprime to 100, and spreads the bad calls among the good ones.
        number * 37 % 100 < self.percent
    }
}

/// The outcome of one call.
#[derive(Clone, Copy, Debug)]
pub enum Answer {
    Status(u16),
    TimesOut,
    Breaks,
    IsNotThere,
}

impl Answer {
    /// The failures with their weights.
    pub const FAILURES: &[(u32, Self)] = &[
        (1, Self::Status(400)),
        (2, Self::Status(404)),
        (4, Self::Status(429)),
        (5, Self::Status(500)),
        (1, Self::Status(502)),
        (3, Self::Status(503)),
        (1, Self::Status(504)),
        (3, Self::TimesOut),
        (4, Self::Breaks),
    ];
}

impl Functions {
    pub fn new(rng: SharedRng) -> Self {
        Self {
            rng,
            are_healthy: Arc::default(),
            failing: Arc::default(),
        }
    }

    pub fn end_faults(&self) {
        self.are_healthy.store(true, Ordering::Relaxed);
    }

    /// Lets a function fail its bad calls, until it is repaired.
    pub fn fail(&self, name: &'static str, failure: Failure) {
        self.failing.lock().insert(name, failure);
    }

    pub fn repair(&self, name: &str) {
        self.failing.lock().remove(name);
    }

    /// Draws the duration and the outcome of an attempt of the call `number` to the function `name`.
    fn draw_answer(&self, name: &str, number: u64) -> (Duration, Answer) {
        if self.are_healthy.load(Ordering::Relaxed) {
            let duration = Duration::from_millis(self.rng.within(1..=20));
            return (duration, Answer::Status(200));
        }

        let millis = self
            .rng
            .weighted(&[(6, 1..=20), (4, 20..=300), (1, 300..=900)]);
        let duration = Duration::from_millis(self.rng.within(millis));
        if let Some(failure) = self.failing.lock().get(name)
            && failure.affects(number)
        {
            return (duration, failure.answer);
        }

        let answers = [
            (60, Answer::Status(200)),
            (12, Answer::Status(202)),
            (23, self.rng.weighted(Answer::FAILURES)),
            (5, Answer::IsNotThere),
        ];
        (duration, self.rng.weighted(&answers))
    }

    /// Takes the time of one call, and returns what the gateway observes.
    async fn process(&self, name: &str, number: u64, timeout: Duration) -> Delivered {
        let (duration, answer) = self.draw_answer(name, number);
        match answer {
            Answer::Status(status) if duration < timeout => {
                tokio::time::sleep(duration).await;
                Delivered::Response(CompleteResponse::new(status))
            }
            Answer::Status(_) | Answer::TimesOut => {
                tokio::time::sleep(timeout).await;
                Delivered::TimedOut
            }
            Answer::Breaks => {
                tokio::time::sleep(duration.min(timeout)).await;
                Delivered::Failed("the connection broke".to_owned())
            }
            Answer::IsNotThere => Delivered::Unsent,
        }
    }
}

pub async fn serve(
    mut deliveries: Deliveries,
    node: Arc<str>,
    journal: Journal,
    functions: Functions,
) {
    let mut calls = JoinSet::new();
    while let Some(delivery) = deliveries.recv().await {
        while calls.try_join_next().is_some() {}
        calls.spawn(call(
            delivery,
            Arc::clone(&node),
            journal.clone(),
            functions.clone(),
        ));
    }
    // The gateway has ended, and with it its connections.
}

fn header<'a>(delivery: &'a Delivery, name: &str) -> &'a str {
    let value = delivery.head.headers.get(name);
    value
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

/// Returns the number of the call, which is its path.
fn number_of(delivery: &Delivery) -> u64 {
    let path = delivery.head.uri.path().trim_start_matches('/');
    path.parse().expect("the workload sets it")
}

/// Records what the function has received, and returns the request's id.
fn record_call(delivery: &Delivery, node: &Arc<str>, journal: &Journal) -> RequestId {
    let request_id =
        RequestId::parse(header(delivery, ELEMENT_ID.as_str())).expect("the worker sets it");
    let try_number = header(delivery, "slimfaas-try-number");
    let expected_body = body_of(number_of(delivery));

    journal.note(Event::Called {
        node: Arc::clone(node),
        request_id,
        try_number: try_number.parse().expect("the worker sets it"),
        is_last_try: header(delivery, "slimfaas-last-try") == "true",
        body_is_right: matches!(&delivery.body, Content::Whole(body) if *body == expected_body),
    });
    request_id
}

/// Simulates the function's side of one delivery, and records it in the journal.
async fn call(delivery: Delivery, node: Arc<str>, journal: Journal, functions: Functions) {
    let request_id = record_call(&delivery, &node, &journal);
    let delivered = functions
        .process(
            &delivery.function.name,
            number_of(&delivery),
            delivery.timeout,
        )
        .await;

    // Status 202 promises a callback with the result, but some functions never send it.
    let is_accepted = delivered == Delivered::Response(CompleteResponse::new(202));
    if is_accepted && functions.rng.chance(CALLBACK_PROBABILITY) {
        journal.note(Event::CallsBack {
            request_id,
            after_ms: functions.rng.within(1..=CALLBACK_DELAY_MAX_MS),
            succeeded: functions.rng.chance(CALLBACK_SUCCESS_PROBABILITY),
        });
    }

    if let Some(response) = delivery.response {
        // A random body tells the responses of different attempts apart.
        let mut body = functions.rng.within(0..=u64::MAX).to_string().into_bytes();
        if functions.rng.chance(LARGE_RESPONSE_PROBABILITY) {
            body.resize(LARGE_RESPONSE_BYTES, b' ');
        }
        let _ = response.send(ResponsePart::Data(body.into())).await;
    }

    journal.note(Event::Answered {
        node,
        request_id,
        delivered: delivered.clone(),
    });
    // The worker may have abandoned the attempt.
    let _ = delivery.report.send(delivered);
}
