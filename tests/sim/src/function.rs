//! The functions that the queue calls. They take simulated time, and succeed or fail in all
//! possible ways.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use slimfaas_model::delivery::CompleteResponse;
use slimfaas_model::id::RequestId;
use slimfaas_proxy::headers::ELEMENT_ID;
use slimfaas_proxy::queued::{Content, Delivered, Deliveries, Delivery, ResponsePart};
use tokio::task::JoinSet;

use crate::journal::{Event, Journal};
use crate::rng::SharedRng;
use crate::workload::body_of;

/// The behaviour of the functions, shared by all nodes.
#[derive(Clone)]
pub struct Functions {
    pub rng: SharedRng,
    /// Faults have ended: every call succeeds quickly.
    pub are_healthy: Arc<AtomicBool>,
}

/// The outcome of one call.
#[derive(Clone, Copy)]
enum Answer {
    Status(u16),
    TimesOut,
    Breaks,
    IsNotThere,
}

impl Functions {
    fn answer(&self) -> (Duration, Answer) {
        if self.are_healthy.load(Ordering::Relaxed) {
            return (
                Duration::from_millis(self.rng.within(1..=20)),
                Answer::Status(200),
            );
        }
        let took = self
            .rng
            .weighted(&[(6, (1, 20)), (4, (20, 300)), (1, (300, 900))]);
        let answers = [
            (60, Answer::Status(200)),
            (12, Answer::Status(202)),
            (10, Answer::Status(500)),
            (3, Answer::Status(404)),
            (4, Answer::TimesOut),
            (6, Answer::Breaks),
            (5, Answer::IsNotThere),
        ];
        (
            Duration::from_millis(self.rng.within(took.0..=took.1)),
            self.rng.weighted(&answers),
        )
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

async fn call(delivery: Delivery, node: Arc<str>, journal: Journal, functions: Functions) {
    let Delivery {
        head,
        body,
        timeout,
        response,
        report,
        ..
    } = delivery;
    let header = |name: &str| {
        head.headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    let request_id = RequestId::parse(header(ELEMENT_ID.as_str())).expect("the worker sets it");
    let number: u64 = head
        .uri
        .path()
        .trim_start_matches('/')
        .parse()
        .expect("the workload sets it");
    journal.note(Event::Called {
        node: Arc::clone(&node),
        request_id,
        try_number: header("slimfaas-try-number")
            .parse()
            .expect("the worker sets it"),
        is_last_try: header("slimfaas-last-try") == "true",
        body_is_right: matches!(body, Content::Whole(body) if body == body_of(number)),
    });
    let (takes, answer) = functions.answer();
    let delivered = match answer {
        Answer::Status(status) if takes < timeout => {
            tokio::time::sleep(takes).await;
            Delivered::Response(CompleteResponse::new(status))
        }
        Answer::Status(_) | Answer::TimesOut => {
            tokio::time::sleep(timeout).await;
            Delivered::TimedOut
        }
        Answer::Breaks => {
            tokio::time::sleep(takes.min(timeout)).await;
            Delivered::Failed("the connection broke".to_owned())
        }
        Answer::IsNotThere => Delivered::Unsent,
    };
    if delivered == Delivered::Response(CompleteResponse::new(202)) && functions.rng.chance(0.8) {
        let (after_ms, succeeded) = (functions.rng.within(1..=1500), functions.rng.chance(0.7));
        journal.note(Event::CallsBack {
            request_id,
            after_ms,
            succeeded,
        });
    }
    if let Some(response) = response {
        // No two attempts have the same response.
        let body = functions.rng.within(0..=u64::MAX).to_string();
        let _abandoned = response
            .send(ResponsePart::Data(body.into()))
            .await
            .is_err();
    }
    journal.note(Event::Answered {
        node,
        request_id,
        delivered: delivered.clone(),
    });
    let _abandoned = report.send(delivered).is_err();
}
