//! Describes the operations of a function as durable calls, and the routes of their status.
//!
//! Pure.

use serde_json::{Value, json};

use super::gateway::operation::{ApiResponse, Components};
use super::gateway::routes;
use super::gateway::submission::{OPTIONS, stored};
use super::parts::{Dialect, METHODS, Object};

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
    for (name, _describe) in OPTIONS {
        parameters.push(json!({"$ref": format!("#/components/parameters/{name}")}));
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
pub(super) struct StatusRoutes {
    pub(super) tag: &'static str,
    pub(super) description: &'static str,
    pub(super) paths: Object,
    /// Their components, and those that the operations of [`queued`] refer to.
    pub(super) components: Object,
}

pub(super) fn status_routes(dialect: Dialect) -> StatusRoutes {
    let section = routes::calls();
    let tag = section.tag;
    let description = section.description;

    let mut components = Components::new(dialect);
    let paths = section.into_paths(&mut components);
    components.add_response("SlimFaasStored", stored());
    components.add_response(
        "SlimFaasProblem",
        ApiResponse::problem("A rejection by the gateway."),
    );

    let mut components = components.into_object();
    let options = OPTIONS.iter().map(|(name, describe)| (*name, describe()));
    components.insert("parameters".to_owned(), options.collect());

    StatusRoutes {
        tag,
        description,
        paths,
        components,
    }
}
