//! Describes the operations of a function as durable calls, and the routes of their status.
//!
//! Pure.

use serde_json::{Value, json};

use super::gateway::operation::{ApiResponse, Components, header, string};
use super::gateway::routes;
use super::parts::{Dialect, METHODS, Object};

/// A request header that steers a call: the name of its component, and its description.
type CallOption = (&'static str, fn() -> Value);

const OPTIONS: [CallOption; 6] = [
    ("SlimFaasIdempotencyKey", routes::idempotency_key),
    ("SlimFaasIdempotencyTtl", routes::idempotency_ttl),
    ("SlimFaasDelay", delay),
    ("SlimFaasNotBefore", not_before),
    ("SlimFaasOrderingKey", ordering_key),
    ("SlimFaasCallbackUrl", callback_url),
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

fn stored() -> ApiResponse {
    let id = json!({"type": "string", "format": "uuid"});
    let response = ApiResponse::empty("The call is stored.")
        .header("Location", "The status URL. Keep it secret.", string())
        .header("SlimFaas-Element-Id", "The id of the call.", id);
    routes::with_replay_flag(response)
}

fn delay() -> Value {
    header(
        "SlimFaas-Delay",
        "Seconds before the first attempt. External callers get 403 unless \
         SlimFaas/ExternalOptions allows the delay.",
        json!({"type": "number", "minimum": 0, "maximum": 2_592_000}),
    )
}

fn not_before() -> Value {
    header(
        "SlimFaas-Not-Before",
        "Earliest time of the first attempt. External callers get 403 unless \
         SlimFaas/ExternalOptions allows the delay.",
        json!({"type": "string", "format": "date-time"}),
    )
}

fn ordering_key() -> Value {
    header(
        "SlimFaas-Ordering-Key",
        "Calls with the same key run one at a time, in order. External callers get 403 unless \
         SlimFaas/ExternalOptions allows it.",
        json!({"type": "string", "minLength": 1, "maxLength": 255}),
    )
}

fn callback_url() -> Value {
    header(
        "X-Callback-Url",
        "Receives the response, if the function allows this URL.",
        string(),
    )
}
