//! The OpenAPI document of the gateway's own routes: `/openapi/gateway.json`. It is the same on
//! every gateway, and names no function.
//!
//! `routes` lists the operations in the terms of `operation`, with the headers of `submission`.
//! `schemas` derives their bodies from the types that the handlers serialize.
//!
//! Pure.

pub(super) mod operation;
pub(super) mod routes;
mod schemas;
pub(super) mod submission;

use serde_json::{Value, json};

use self::operation::{Components, TOKEN_SCHEME};
use super::parts::{Dialect, Object};

const DESCRIPTION: &str = "\
    The routes that the gateway answers itself. A request to `/function/{name}/...` calls a \
    function, and `/openapi.json` has the documents that functions serve. `/async-function/` \
    queues a call, whereas `/async-functions/` manages the queues. \
    Each path may end with one slash, and a method that a path does not support gets 405.";

const TOKEN_DESCRIPTION: &str = "\
    The token of `SlimFaas__AdminTokenFile` or `SlimFaas__ViewerTokenFile`. In local mode, the \
    admin token follows `#token=` in the link that `slimfaas local up` prints.";

/// Returns the document.
pub(crate) fn document() -> Value {
    let dialect = Dialect::V3_1;
    let mut components = Components::new(dialect);

    let mut paths = Object::new();
    let mut tags = Vec::new();
    for section in routes::all() {
        tags.push(json!({"name": section.tag, "description": section.description}));
        paths.extend(section.into_paths(&mut components));
    }

    let mut components = components.into_object();
    let token = json!({
        "type": "http",
        "scheme": "bearer",
        "description": TOKEN_DESCRIPTION,
    });
    components.insert("securitySchemes".to_owned(), json!({TOKEN_SCHEME: token}));

    json!({
        "openapi": dialect.version(),
        "info": {
            "title": "SlimFaas gateway",
            "version": env!("CARGO_PKG_VERSION"),
            "description": DESCRIPTION,
        },
        "servers": [{"url": "/"}],
        "tags": tags,
        "paths": paths,
        "components": components,
    })
}
