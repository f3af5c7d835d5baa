//! Describes the operations of a function as durable calls, and the routes of their status.
//!
//! Pure.

use serde::Deserialize;
use serde_json::{Value, json};

use super::parts::{METHODS, Object};

/// Tag of the status routes.
pub(super) const TAG: &str = "async-calls";

/// The shared paths and components. Unlike those of functions, their names have no underscore.
const SHARED: &str = include_str!("durable.json");

/// Components of the request headers that steer a call.
const OPTIONS: [&str; 6] = [
    "IdempotencyKey",
    "IdempotencyTtl",
    "Delay",
    "NotBefore",
    "OrderingKey",
    "CallbackUrl",
];

/// Returns the path item that queues the operations of `item`.
pub(super) fn queued(item: &Value) -> Value {
    let mut item = item.clone();
    for method in METHODS {
        if let Some(operation @ Value::Object(_)) = item.get_mut(method) {
            make_queued(operation);
        }
    }
    item
}

fn make_queued(operation: &mut Value) {
    if let Some(Value::String(id)) = operation.get_mut("operationId") {
        id.insert_str(0, "async_");
    }

    let mut parameters = operation["parameters"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    parameters.retain(|parameter| !is_idempotency_key(parameter));
    for name in OPTIONS {
        parameters.push(json!({"$ref": format!("#/components/parameters/SlimFaas{name}")}));
    }
    operation["parameters"] = parameters.into();

    operation["responses"] = json!({
        "202": {"$ref": "#/components/responses/SlimFaasStored"},
        "default": {"$ref": "#/components/responses/SlimFaasProblem"},
    });
}

fn is_idempotency_key(parameter: &Value) -> bool {
    let name = parameter["name"].as_str().unwrap_or_default();
    parameter["in"] == "header" && name.eq_ignore_ascii_case("idempotency-key")
}

/// The description of the routes that report on a call.
#[derive(Deserialize)]
pub(super) struct StatusRoutes {
    pub(super) paths: Object,
    pub(super) components: Object,
}

pub(super) fn status_routes() -> StatusRoutes {
    serde_json::from_str(SHARED).expect("durable.json has both objects")
}
