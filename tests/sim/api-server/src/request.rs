//! Requests to the API server, their selectors, and their errors.

use std::collections::BTreeMap;

use serde_json::{Value, json};

/// The address of an object. In a request, an empty namespace or name stands for all.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectKey {
    /// The plural of the kind, such as `pods`.
    pub resource: String,
    pub namespace: String,
    pub name: String,
}

impl ObjectKey {
    /// Creates a key from its parts.
    pub fn new(resource: &str, namespace: &str, name: &str) -> Self {
        Self {
            resource: resource.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }
}

/// The operation of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestVerb {
    Get,
    List,
    Watch,
    Create,
    Replace,
    MergePatch,
    JsonPatch,
    Apply,
    Delete,
}

/// A parsed request.
#[derive(Clone, Debug)]
pub struct ModelRequest {
    pub verb: RequestVerb,
    pub key: ObjectKey,
    /// `scale`, `status`, or empty for the object itself.
    pub subresource: String,
    pub query: BTreeMap<String, String>,
    pub body: Value,
}

impl ModelRequest {
    /// Creates a request for an object itself, without parameters.
    pub fn new(verb: RequestVerb, key: ObjectKey, body: Value) -> Self {
        Self {
            verb,
            key,
            subresource: String::new(),
            query: BTreeMap::new(),
            body,
        }
    }

    /// Parses an HTTP request. Panics if the model does not support it.
    pub fn parse(method: &str, target: &str, content_type: &str, body: &[u8]) -> Self {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let query: BTreeMap<_, _> = form_urlencoded::parse(query.as_bytes())
            .into_owned()
            .collect();

        let segments: Vec<_> = path.split('/').collect();
        let (["", "api", _, scoped @ ..] | ["", "apis", _, _, scoped @ ..]) = &segments[..] else {
            panic!("the model does not serve {path}");
        };
        let (namespace, rest) = match scoped {
            ["namespaces", namespace, rest @ ..] if !rest.is_empty() => (*namespace, rest),
            _ => ("", scoped),
        };
        let name = rest.get(1).copied().unwrap_or_default();

        let verb = match (method, content_type) {
            ("GET", _) if query.contains_key("watch") => RequestVerb::Watch,
            ("GET", _) if name.is_empty() => RequestVerb::List,
            ("GET", _) => RequestVerb::Get,
            ("POST", _) => RequestVerb::Create,
            ("PUT", _) => RequestVerb::Replace,
            ("PATCH", "application/merge-patch+json") => RequestVerb::MergePatch,
            ("PATCH", "application/json-patch+json") => RequestVerb::JsonPatch,
            ("PATCH", "application/apply-patch+yaml") => RequestVerb::Apply,
            ("DELETE", _) => RequestVerb::Delete,
            _ => panic!("the model does not support {method} with {content_type}"),
        };

        Self {
            verb,
            key: ObjectKey::new(rest[0], namespace, name),
            subresource: rest.get(2).copied().unwrap_or_default().to_owned(),
            query,
            body: serde_json::from_slice(body).unwrap_or_default(),
        }
    }

    /// Adds a query parameter.
    pub fn with(mut self, parameter: &str, value: &str) -> Self {
        self.query.insert(parameter.to_owned(), value.to_owned());
        self
    }

    /// Returns a query parameter, or the empty string.
    pub fn parameter(&self, name: &str) -> &str {
        self.query.get(name).map_or("", String::as_str)
    }

    /// Returns whether a list or a watch includes an object of its resource.
    pub fn selects(&self, object: &Value) -> bool {
        let metadata = &object["metadata"];
        if !self.key.namespace.is_empty() && metadata["namespace"] != self.key.namespace {
            return false;
        }

        let label = |name: &str| &metadata["labels"][name];
        let field = |path: &str| path.split('.').fold(object, |parent, name| &parent[name]);
        matches(self.parameter("labelSelector"), label)
            && matches(self.parameter("fieldSelector"), field)
    }
}

fn matches<'a>(selector: &str, value_of: impl Fn(&str) -> &'a Value) -> bool {
    assert!(
        !selector.contains('('),
        "the model has no set-based selectors"
    );

    selector.split_terminator(',').all(|term| {
        if let Some((name, value)) = term.split_once("!=") {
            value_of(name) != value
        } else if let Some((name, value)) = term.split_once('=') {
            value_of(name) == value
        } else if let Some(name) = term.strip_prefix('!') {
            value_of(name).is_null()
        } else {
            !value_of(term).is_null()
        }
    })
}

/// The reason for a rejected request. Its name is that in the `Status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelError {
    NotFound,
    AlreadyExists,
    /// A precondition has failed, or another manager owns an applied field.
    Conflict,
    /// A JSON patch does not apply.
    Invalid,
    /// An injected fault.
    InternalError,
}

impl ModelError {
    /// Returns the HTTP status.
    pub fn code(self) -> u16 {
        match self {
            Self::NotFound => 404,
            Self::AlreadyExists | Self::Conflict => 409,
            Self::Invalid => 422,
            Self::InternalError => 500,
        }
    }

    /// Returns the body of the response.
    pub fn status(self) -> Value {
        let reason = format!("{self:?}");
        json!({"status": "Failure", "reason": reason, "message": reason, "code": self.code()})
    }
}
