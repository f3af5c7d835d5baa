//! Builds OpenAPI operations: their permissions, parameters and responses.

use std::collections::BTreeMap;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Value, json};
use slimfaas_api::error::ProblemDetails;

use super::schemas;
use crate::openapi::parts::{Dialect, Object};

/// Name of the security scheme of the bearer tokens.
pub(super) const TOKEN_SCHEME: &str = "token";

/// Returns the schema of a model, and registers the models that it refers to.
type SchemaFn = fn(&mut SchemaGenerator) -> Schema;

/// The operations with one tag.
pub(crate) struct ApiSection {
    pub(crate) tag: &'static str,
    pub(crate) description: &'static str,
    pub(super) operations: Vec<Operation>,
}

impl ApiSection {
    /// Returns the members of the document's `paths`.
    pub(crate) fn into_paths(self, components: &mut Components) -> Object {
        let mut paths = Object::new();
        for operation in self.operations {
            let (method, path) = operation
                .route
                .split_once(' ')
                .expect("a route is a method and a path");

            let item = paths.entry(path).or_insert(Value::Null);
            item[method.to_lowercase()] = operation.into_value(self.tag, components);
        }
        paths
    }
}

/// The schemas and responses that operations refer to. Unlike the components of functions, their
/// names have no underscore.
pub(crate) struct Components {
    generator: SchemaGenerator,
    responses: Object,
}

impl Components {
    pub(crate) fn new(dialect: Dialect) -> Self {
        Self {
            generator: schemas::generator(dialect),
            responses: Object::new(),
        }
    }

    /// Adds a shared response, and returns the reference to it.
    pub(crate) fn add_response(&mut self, name: &str, response: ApiResponse) -> Value {
        let response = response.into_value(&mut self.generator);
        self.responses.insert(name.to_owned(), response);
        json!({"$ref": format!("#/components/responses/{name}")})
    }

    /// Returns the members of the document's `components`.
    pub(crate) fn into_object(mut self) -> Object {
        let schemas = self.generator.take_definitions(true);
        Object::from_iter([
            ("schemas".to_owned(), schemas.into()),
            ("responses".to_owned(), self.responses.into()),
        ])
    }
}

/// The callers that may use an operation.
#[derive(Clone, Copy)]
pub(super) enum Permission {
    Everyone,
    Status,
    Caller,
    CallSecret,
    Job,
    Internal,
    Viewer,
    Administrator,
}

impl Permission {
    fn description(self) -> &'static str {
        match self {
            Self::Everyone => "For every caller.",
            Self::Status => {
                "For every caller. `SlimFaas__HidePrivateFunctions` restricts external callers \
                 without a token."
            }
            Self::Caller => {
                "For every caller if the path is public, and for the function's internal callers."
            }
            Self::CallSecret => {
                "For callers that know the call's `Location`, and may still make the call."
            }
            Self::Job => {
                "For administrators, the workloads of the job's namespace, and every caller if the \
                 job is public."
            }
            Self::Internal => {
                "Needs the admin token, unless the caller is a workload that may use the function's \
                 private paths. Other callers get 404."
            }
            Self::Viewer => "For viewers and administrators.",
            Self::Administrator => "For administrators.",
        }
    }

    /// Returns the security requirements. An empty requirement makes the token optional.
    fn security(self) -> Value {
        match self {
            Self::Everyone | Self::Caller | Self::CallSecret => json!([]),
            Self::Status | Self::Job | Self::Internal => json!([{}, {TOKEN_SCHEME: []}]),
            Self::Viewer | Self::Administrator => json!([{TOKEN_SCHEME: []}]),
        }
    }
}

/// A rejection that many operations share.
#[derive(Clone, Copy, Debug)]
pub(super) enum SharedRejection {
    BadRequest,
    Forbidden,
    NotFound,
    TooManyRequests,
    Unavailable,
    StorageFull,
}

impl SharedRejection {
    fn status_and_response(self) -> (u16, ApiResponse) {
        let retry = |description| {
            ApiResponse::problem(description).header(
                "Retry-After",
                "Seconds after which a retry can help.",
                json!({"type": "integer", "minimum": 1}),
            )
        };

        match self {
            Self::BadRequest => (400, ApiResponse::problem("The request is invalid.")),
            Self::Forbidden => (
                403,
                ApiResponse::problem("The request has an untrusted `Origin` or an unknown `Host`."),
            ),
            Self::NotFound => (
                404,
                ApiResponse::empty(
                    "The resource does not exist, or the caller lacks the permission or the token \
                     for it.",
                ),
            ),
            Self::TooManyRequests => (429, retry("A limit of the store is reached.")),
            Self::Unavailable => (
                503,
                retry("The gateway is starting or overloaded, or a service that it needs is down."),
            ),
            Self::StorageFull => (507, retry("The disk of the store is full.")),
        }
    }
}

/// One response of an operation.
pub(crate) struct ApiResponse {
    description: &'static str,
    /// The media types of the body, each with its model if it has one.
    content: Vec<(&'static str, Option<SchemaFn>)>,
    headers: Object,
}

impl ApiResponse {
    pub(crate) fn empty(description: &'static str) -> Self {
        Self {
            description,
            content: Vec::new(),
            headers: Object::new(),
        }
    }

    pub(super) fn json<Model: JsonSchema>(description: &'static str) -> Self {
        Self::empty(description).model::<Model>("application/json")
    }

    pub(crate) fn problem(description: &'static str) -> Self {
        Self::empty(description).model::<ProblemDetails>("application/problem+json")
    }

    pub(super) fn text(description: &'static str) -> Self {
        Self::empty(description).bytes("text/plain")
    }

    /// Adds a body that has no model.
    pub(super) fn bytes(mut self, media_type: &'static str) -> Self {
        self.content.push((media_type, None));
        self
    }

    fn model<Model: JsonSchema>(mut self, media_type: &'static str) -> Self {
        let schema: SchemaFn = SchemaGenerator::subschema_for::<Model>;
        self.content.push((media_type, Some(schema)));
        self
    }

    pub(crate) fn header(mut self, name: &str, description: &str, schema: Value) -> Self {
        let header = json!({"description": description, "schema": schema});
        self.headers.insert(name.to_owned(), header);
        self
    }

    fn into_value(self, generator: &mut SchemaGenerator) -> Value {
        let mut response = json!({"description": self.description});
        for (media_type, schema) in self.content {
            response["content"][media_type] = match schema {
                Some(schema) => json!({"schema": schema(generator)}),
                None => json!({}),
            };
        }
        if !self.headers.is_empty() {
            response["headers"] = self.headers.into();
        }
        response
    }
}

/// One method of one path.
pub(super) struct Operation {
    /// The method and the path, such as `GET /job/{name}`.
    route: &'static str,
    id: &'static str,
    summary: &'static str,
    permission: Permission,
    parameters: Vec<Value>,
    body: Option<SchemaFn>,
    rejections: Vec<SharedRejection>,
    /// The responses by status. Each replaces a shared rejection with its status.
    responses: BTreeMap<String, ApiResponse>,
}

impl Operation {
    pub(super) fn new(route: &'static str, id: &'static str, summary: &'static str) -> Self {
        Self {
            route,
            id,
            summary,
            permission: Permission::Everyone,
            parameters: Vec::new(),
            body: None,
            rejections: Vec::new(),
            responses: BTreeMap::new(),
        }
    }

    pub(super) fn permission(mut self, permission: Permission) -> Self {
        self.permission = permission;
        self
    }

    pub(super) fn parameter(mut self, parameter: Value) -> Self {
        self.parameters.push(parameter);
        self
    }

    pub(super) fn body<Model: JsonSchema>(mut self) -> Self {
        self.body = Some(SchemaGenerator::subschema_for::<Model>);
        self
    }

    pub(super) fn rejections(mut self, rejections: &[SharedRejection]) -> Self {
        self.rejections.extend(rejections);
        self
    }

    pub(super) fn response(mut self, status: u16, response: ApiResponse) -> Self {
        self.responses.insert(status.to_string(), response);
        self
    }

    /// Sets the response for all statuses that have none of their own.
    pub(super) fn default_response(mut self, response: ApiResponse) -> Self {
        self.responses.insert("default".to_owned(), response);
        self
    }

    fn into_value(self, tag: &str, components: &mut Components) -> Value {
        let mut responses = Object::new();
        for rejection in self.rejections {
            let (status, response) = rejection.status_and_response();
            let reference = components.add_response(&format!("{rejection:?}"), response);
            responses.insert(status.to_string(), reference);
        }
        for (status, response) in self.responses {
            responses.insert(status, response.into_value(&mut components.generator));
        }

        let mut operation = json!({
            "tags": [tag],
            "operationId": self.id,
            "summary": self.summary,
            "description": self.permission.description(),
            "security": self.permission.security(),
            "parameters": self.parameters,
            "responses": responses,
        });
        if let Some(body) = self.body {
            let content = json!({"application/json": {"schema": body(&mut components.generator)}});
            operation["requestBody"] = json!({"required": true, "content": content});
        }
        operation
    }
}

/// Describes a segment of the path.
pub(super) fn path(name: &str, description: &str) -> Value {
    required(parameter("path", name, description, string()))
}

/// Describes an optional query parameter.
pub(super) fn query(name: &str, description: &str, schema: Value) -> Value {
    parameter("query", name, description, schema)
}

/// Describes an optional request header.
pub(super) fn header(name: &str, description: &str, schema: Value) -> Value {
    parameter("header", name, description, schema)
}

pub(super) fn required(mut parameter: Value) -> Value {
    parameter["required"] = true.into();
    parameter
}

fn parameter(location: &str, name: &str, description: &str, schema: Value) -> Value {
    json!({"name": name, "in": location, "description": description, "schema": schema})
}

pub(super) fn string() -> Value {
    json!({"type": "string"})
}

pub(super) fn boolean() -> Value {
    json!({"type": "boolean"})
}
