//! Describes the operations of a function as durable calls, and the routes of their status.
//!
//! Pure.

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
    let members = item.as_object_mut().into_iter().flatten();
    for (_, operation) in members
        .filter(|(name, operation)| METHODS.contains(&name.as_str()) && operation.is_object())
    {
        if let Some(Value::String(id)) = operation.get_mut("operationId") {
            id.insert_str(0, "async_");
        }
        let mut parameters = operation["parameters"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let is_key = |name: &str| name.eq_ignore_ascii_case("idempotency-key");
        parameters.retain(|own| own["in"] != "header" || !own["name"].as_str().is_some_and(is_key));
        parameters.extend(
            OPTIONS.map(|name| json!({"$ref": format!("#/components/parameters/SlimFaas{name}")})),
        );
        operation["parameters"] = parameters.into();
        operation["responses"] = json!({
            "202": {"$ref": "#/components/responses/SlimFaasStored"},
            "default": {"$ref": "#/components/responses/SlimFaasProblem"},
        });
    }
    item
}

/// Returns the paths of the status routes, and the sections of their components.
pub(super) fn shared() -> (Object, Object) {
    serde_json::from_str::<std::collections::BTreeMap<String, Object>>(SHARED)
        .ok()
        .and_then(|mut parts| parts.remove("paths").zip(parts.remove("components")))
        .expect("durable.json has both objects")
}
