//! The response to publishers.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use serde::{Serialize, Serializer};
use slimfaas_model::caller::Caller;
use tokio::sync::mpsc;

use super::prefer::Preferences;
use super::publish::DeliveryTarget;
use super::stats::DeliveryOutcome;
use crate::authorize::visibility::is_inside;
use crate::response::body::Body;

const PREFERENCE_APPLIED: HeaderName = HeaderName::from_static("preference-applied");

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct DeliveryReport {
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "text")]
    function: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "text")]
    namespace: Option<Arc<str>>,
    /// A replica's name, or an external address without its path.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "text")]
    target: Option<Arc<str>>,
    outcome: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) status: Option<u16>,
    /// The reason why a redirect was not followed, with its `Location`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
    pub(super) attempts: u32,
    milliseconds: f64,
}

impl DeliveryReport {
    pub(super) fn begin(target: &DeliveryTarget) -> Self {
        let (function, target) = match target {
            DeliveryTarget::Replica(function, endpoint) => {
                (Some(function), Some(Arc::clone(&endpoint.pod)))
            }
            DeliveryTarget::External(endpoint) => (None, Some(Arc::clone(&endpoint.pod))),
            DeliveryTarget::Asleep(function) | DeliveryTarget::Overloaded(function) => {
                (Some(function), None)
            }
        };
        Self {
            function: function.map(|function| Arc::clone(&function.id.name)),
            namespace: function.map(|function| Arc::clone(&function.id.namespace)),
            target,
            outcome: "",
            status: None,
            error: None,
            attempts: 0,
            milliseconds: 0.0,
        }
    }

    pub(super) fn end(&mut self, outcome: DeliveryOutcome, took: Duration) {
        self.outcome = outcome.as_str();
        // In microseconds, so that the number is readable.
        self.milliseconds = (took.as_secs_f64() * 1_000_000.0).round() / 1000.0;
    }
}

fn text<S: Serializer>(text: &Option<Arc<str>>, serializer: S) -> Result<S::Ok, S::Error> {
    text.as_deref().serialize(serializer)
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Reports<'a> {
    event: &'a str,
    /// False: some deliveries were still running when the publisher's wait ended.
    complete: bool,
    deliveries: Vec<DeliveryReport>,
}

/// Waits for deliveries as long as the publisher asks for, and reports them on request. Reports for
/// publishers from outside have neither replicas nor addresses, and with `hides_names` no functions
/// either.
pub(super) async fn answer(
    event: &str,
    publisher: &Caller,
    hides_names: bool,
    preferences: Preferences,
    reports: &mut mpsc::UnboundedReceiver<DeliveryReport>,
) -> Response<Body> {
    let mut deliveries = Vec::new();
    let complete = collect(&mut deliveries, reports, preferences.wait).await;
    let status = match (complete, preferences.representation) {
        (false, _) => StatusCode::ACCEPTED,
        (true, true) => StatusCode::OK,
        (true, false) => StatusCode::NO_CONTENT,
    };
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    if preferences.representation {
        // In an order that does not depend on timing.
        deliveries.sort_by(|a, b| {
            (&a.namespace, &a.function, &a.target).cmp(&(&b.namespace, &b.function, &b.target))
        });
        for delivery in &mut deliveries {
            let is_foreign = delivery
                .namespace
                .as_deref()
                .is_some_and(|namespace| !is_inside(publisher, namespace));
            if is_foreign || publisher.is_external() {
                (delivery.target, delivery.error) = (None, None);
            }
            if is_foreign && hides_names {
                (delivery.function, delivery.namespace) = (None, None);
            }
        }
        let reports = Reports {
            event,
            complete,
            deliveries,
        };
        let text = serde_json::to_string(&reports)
            .expect("our own types have string keys and finite numbers");
        *response.body_mut() = Body::full(text);
        let headers = response.headers_mut();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/json; charset=utf-8"),
        );
        headers.insert(
            PREFERENCE_APPLIED,
            HeaderValue::from_static("return=representation"),
        );
    }
    response
}

/// Collects reports, and returns whether all deliveries ended within `wait`.
async fn collect(
    deliveries: &mut Vec<DeliveryReport>,
    reports: &mut mpsc::UnboundedReceiver<DeliveryReport>,
    wait: Option<Duration>,
) -> bool {
    let all = async {
        while let Some(report) = reports.recv().await {
            deliveries.push(report);
        }
    };
    match wait {
        None => {
            all.await;
            true
        }
        // A timer would wait for up to a millisecond, in which some may end.
        Some(Duration::ZERO) => false,
        Some(wait) => tokio::time::timeout(wait, all).await.is_ok(),
    }
}
