//! Converts Swagger 2 documents to OpenAPI 3.0, and OpenAPI 3.0 schemas to 3.1.
//!
//! Pure.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::memory::{GrowthBudget, OBJECT_BYTES};
use super::parts::{Dialect, METHODS, Object, Part, walk};

/// Fields of a Swagger 2 parameter or header that OpenAPI 3 has in its schema.
const SCHEMA_FIELDS: [&str; 17] = [
    "type",
    "format",
    "items",
    "default",
    "enum",
    "minimum",
    "maximum",
    "exclusiveMinimum",
    "exclusiveMaximum",
    "minLength",
    "maxLength",
    "pattern",
    "minItems",
    "maxItems",
    "uniqueItems",
    "multipleOf",
    "x-nullable",
];

/// Reference prefixes of components in Swagger 2, with their OpenAPI 3 equivalents.
const REFERENCE_PREFIXES: [(&str, &str); 2] = [
    ("#/definitions/", "#/components/schemas/"),
    ("#/responses/", "#/components/responses/"),
];

/// Memory of the objects that the conversion adds for a security scheme, in bytes.
const SECURITY_SCHEME_BYTES: usize = 3 * OBJECT_BYTES;
/// Memory of the objects around the fields of a form, in bytes.
const FORM_BYTES: usize = 5 * OBJECT_BYTES;
/// Memory of the objects around the schema of a media type, in bytes.
const MEDIA_TYPE_BYTES: usize = 2 * OBJECT_BYTES;

/// Converts a Swagger 2 document to OpenAPI 3.0. If `budget` is exhausted afterwards, the result is
/// incomplete, and the caller must reject it.
pub(super) fn from_swagger(mut swagger: Value, budget: &GrowthBudget) -> Value {
    let defaults = SwaggerDefaults {
        parameters: swagger["parameters"].take(),
        consumes: swagger["consumes"].take(),
        produces: swagger["produces"].take(),
        budget,
    };

    let mut paths = swagger["paths"].take();
    for item in members_mut(&mut paths).filter_map(Value::as_object_mut) {
        defaults.convert_path_item(item);
    }

    let components = defaults.convert_components(&mut swagger);
    let base_path = swagger["basePath"].as_str().unwrap_or("/");
    let servers = json!([{"url": base_path}]);

    // Built from pairs, which moves the values; `json!` would copy them.
    Value::from_iter([
        ("openapi", Value::from(Dialect::V3_0.version())),
        ("info", swagger["info"].take()),
        ("servers", servers),
        ("security", swagger["security"].take()),
        ("paths", paths),
        ("components", components),
    ])
}

/// Returns the members of `value`, or none if it is not an object.
fn members_mut(value: &mut Value) -> impl Iterator<Item = &mut Value> {
    value
        .as_object_mut()
        .into_iter()
        .flat_map(Object::values_mut)
}

/// Document-level defaults of Swagger 2, which OpenAPI 3 repeats in each operation.
struct SwaggerDefaults<'a> {
    parameters: Value,
    consumes: Value,
    produces: Value,
    budget: &'a GrowthBudget,
}

impl SwaggerDefaults<'_> {
    /// Takes the reusable definitions out of a document, and returns them as its `components`.
    fn convert_components(&self, swagger: &mut Value) -> Value {
        let mut responses = swagger["responses"].take();
        for response in members_mut(&mut responses) {
            self.convert_response(response, &self.produces);
        }

        let mut schemes = swagger["securityDefinitions"].take();
        for scheme in members_mut(&mut schemes) {
            if !self.budget.spend(SECURITY_SCHEME_BYTES) {
                // An exhausted budget rejects the whole document, so the rest needs no conversion.
                break;
            }
            convert_security(scheme);
        }

        let mut schemas = swagger["definitions"].take();
        for schema in members_mut(&mut schemas) {
            convert_schema(schema);
        }

        Value::from_iter([
            ("schemas", schemas),
            ("responses", responses),
            ("securitySchemes", schemes),
        ])
    }

    fn convert_path_item(&self, item: &mut Object) {
        let common = self.parameters(item.remove("parameters"));
        for method in METHODS {
            if let Some(Value::Object(operation)) = item.get_mut(method) {
                self.convert_operation(operation, &common);
            }
        }
    }

    /// Returns a parameter list with its references inlined.
    fn parameters(&self, list: Option<Value>) -> Vec<Value> {
        let Some(Value::Array(list)) = list else {
            return Vec::new();
        };
        list.into_iter()
            .map(|parameter| self.inline(parameter))
            .filter(Value::is_object)
            .collect()
    }

    fn inline(&self, parameter: Value) -> Value {
        let reference = parameter["$ref"].as_str().unwrap_or_default();
        match reference.strip_prefix("#/parameters/") {
            Some(name) => self.budget.copy(&self.parameters[name]),
            None => parameter,
        }
    }

    /// Converts an operation, which inherits the `common` parameters of its path unless it
    /// overrides them.
    fn convert_operation(&self, operation: &mut Object, common: &[Value]) {
        let declared = self.parameters(operation.remove("parameters"));
        let overridden: BTreeSet<_> = declared.iter().map(parameter_id).collect();
        let inherited = common
            .iter()
            .filter(|parameter| !overridden.contains(&parameter_id(parameter)))
            .map(|parameter| self.budget.copy(parameter));
        self.convert_parameters(operation, inherited.chain(declared).collect());

        let produces = operation
            .remove("produces")
            .unwrap_or_else(|| self.budget.copy(&self.produces));
        if let Some(responses) = operation.get_mut("responses") {
            for response in members_mut(responses) {
                self.convert_response(response, &produces);
            }
        }

        operation.remove("schemes");
    }

    /// Adds `parameters` to an operation. Body and form parameters become its `requestBody`.
    fn convert_parameters(&self, operation: &mut Object, parameters: Vec<Value>) {
        // The operation's media types override the document's.
        let consumes = operation
            .remove("consumes")
            .unwrap_or_else(|| self.budget.copy(&self.consumes));

        let mut plain_parameters = Vec::new();
        let mut form_fields = Vec::new();
        for mut parameter in parameters {
            if !self.budget.spend(OBJECT_BYTES) {
                // An exhausted budget rejects the whole document, so the rest needs no conversion.
                break;
            }

            match parameter["in"].as_str() {
                Some("body") => {
                    let body = self.request_body(parameter, &consumes);
                    operation.insert("requestBody".to_owned(), body);
                }
                Some("formData") => form_fields.push(parameter),
                // Path, query and header parameters remain parameters.
                _ => {
                    move_schema(&mut parameter);
                    plain_parameters.push(parameter);
                }
            }
        }

        if !form_fields.is_empty() && self.budget.spend(FORM_BYTES) {
            operation.insert("requestBody".to_owned(), form_body(form_fields, &consumes));
        }
        if !plain_parameters.is_empty() {
            operation.insert("parameters".to_owned(), plain_parameters.into());
        }
    }

    fn request_body(&self, mut parameter: Value, consumes: &Value) -> Value {
        let mut schema = parameter["schema"].take();
        convert_schema(&mut schema);

        let mut body = json!({"required": parameter["required"] == true});
        body["content"] = self.content(consumes, &schema);
        if parameter["description"].is_string() {
            body["description"] = parameter["description"].take();
        }
        body
    }

    /// Converts a response in place. Its schema becomes `content` for the media types in
    /// `produces`.
    fn convert_response(&self, response: &mut Value, produces: &Value) {
        let Value::Object(response) = response else {
            return;
        };
        if let Some(Value::String(reference)) = response.get_mut("$ref") {
            *reference = convert_reference(reference);
            return;
        }

        // An OpenAPI 3 response has no `examples` field.
        response.remove("examples");
        if let Some(mut schema) = response.remove("schema") {
            convert_schema(&mut schema);
            response.insert("content".to_owned(), self.content(produces, &schema));
        }

        if let Some(headers) = response.get_mut("headers") {
            for header in members_mut(headers) {
                if !self.budget.spend(OBJECT_BYTES) {
                    // An exhausted budget rejects the whole document.
                    break;
                }
                move_schema(header);
            }
        }
    }

    /// Builds a `content` object with a copy of `schema` for each media type.
    fn content(&self, types: &Value, schema: &Value) -> Value {
        let types = self.budget.copy(types);
        let mut types: Vec<&str> = types
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect();
        if types.is_empty() {
            types.push("application/json");
        }

        let mut content = json!({});
        for name in types {
            if !self.budget.spend(MEDIA_TYPE_BYTES) {
                // An exhausted budget rejects the whole document.
                break;
            }
            content[name]["schema"] = self.budget.copy(schema);
        }
        content
    }
}

/// Returns the location and the name, which identify a parameter.
fn parameter_id(parameter: &Value) -> [String; 2] {
    [parameter["in"].to_string(), parameter["name"].to_string()]
}

fn form_body(fields: Vec<Value>, consumes: &Value) -> Value {
    const MULTIPART: &str = "multipart/form-data";

    let has_file = fields.iter().any(|field| field["type"] == "file");
    let consumes_multipart = consumes
        .as_array()
        .is_some_and(|types| types.contains(&MULTIPART.into()));
    let media_type = if has_file || consumes_multipart {
        MULTIPART
    } else {
        "application/x-www-form-urlencoded"
    };

    let mut body = json!({});
    body["content"][media_type]["schema"] = form_schema(fields);
    body
}

fn form_schema(fields: Vec<Value>) -> Value {
    let required: Vec<Value> = fields
        .iter()
        .filter(|field| field["required"] == true)
        .map(|field| field["name"].clone())
        .collect();

    let mut schema = json!({"type": "object"});
    schema["properties"] = fields.into_iter().filter_map(form_property).collect();
    if !required.is_empty() {
        schema["required"] = required.into();
    }
    schema
}

/// Returns the name and the schema of a form field.
fn form_property(mut field: Value) -> Option<(String, Value)> {
    let name = field["name"].as_str()?.to_owned();

    move_schema(&mut field);
    let mut schema = field["schema"].take();
    if field["description"].is_string() {
        schema["description"] = field["description"].take();
    }
    Some((name, schema))
}

/// Moves the type and constraints of a parameter, header or form field into its schema.
fn move_schema(parameter: &mut Value) {
    let Value::Object(parameter) = parameter else {
        return;
    };

    let mut schema: Value = SCHEMA_FIELDS
        .iter()
        .filter_map(|field| parameter.remove_entry(*field))
        .collect::<Object>()
        .into();
    convert_schema(&mut schema);
    parameter.insert("schema".to_owned(), schema);

    convert_collection_format(parameter);
}

/// Replaces the `collectionFormat` of a list by `style` and `explode`.
fn convert_collection_format(parameter: &mut Object) {
    let format = parameter.remove("collectionFormat").unwrap_or_default();
    let is_in_query = parameter
        .get("in")
        .is_some_and(|location| location == "query");

    let (style, explode) = match format.as_str() {
        Some("multi") => ("form", true),
        Some("ssv") => ("spaceDelimited", false),
        Some("pipes") => ("pipeDelimited", false),
        // Lists in queries are separated by commas, unlike in OpenAPI 3.
        _ if is_in_query => ("form", false),
        _ => return,
    };
    if parameter["schema"]["type"] == "array" {
        parameter.insert("style".to_owned(), style.into());
        parameter.insert("explode".to_owned(), explode.into());
    }
}

fn convert_reference(reference: &str) -> String {
    for (old, new) in REFERENCE_PREFIXES {
        if let Some(name) = reference.strip_prefix(old) {
            return format!("{new}{name}");
        }
    }
    reference.to_owned()
}

fn convert_schema(schema: &mut Value) {
    walk(schema, Part::Schema, &mut |schema, _| {
        if let Some(Value::String(reference)) = schema.get_mut("$ref") {
            *reference = convert_reference(reference);
        }
        if let Some(property @ Value::String(_)) = schema.get_mut("discriminator") {
            *property = json!({"propertyName": property.take()});
        }
        if let Some(is_nullable) = schema.remove("x-nullable") {
            schema.insert("nullable".to_owned(), is_nullable);
        }
        if schema.get("type").is_some_and(|kind| kind == "file") {
            schema.insert("type".to_owned(), "string".into());
            schema.insert("format".to_owned(), "binary".into());
        }
        true
    });
}

/// Converts a security scheme. API keys have the same form in both versions.
fn convert_security(scheme: &mut Value) {
    match scheme["type"].as_str() {
        Some("basic") => *scheme = json!({"type": "http", "scheme": "basic"}),
        Some("oauth2") => convert_oauth2(scheme),
        _ => {}
    }
}

/// Moves the single flow of a Swagger 2 scheme into `flows`, under its OpenAPI 3 name.
fn convert_oauth2(scheme: &mut Value) {
    let flow = match scheme["flow"].as_str() {
        Some("application") => "clientCredentials",
        Some("accessCode") => "authorizationCode",
        Some("password") => "password",
        _ => "implicit",
    };

    let mut details = json!({"scopes": {}});
    for field in ["scopes", "authorizationUrl", "tokenUrl"] {
        if let Some(value) = scheme.get_mut(field) {
            details[field] = value.take();
        }
    }

    *scheme = json!({"type": "oauth2"});
    scheme["flows"][flow] = details;
}

/// Converts one schema from OpenAPI 3.0 to 3.1.
pub(super) fn upgrade_schema(schema: &mut Object) {
    let is_nullable = schema.remove("nullable") == Some(true.into());
    if is_nullable && let Some(kind @ Value::String(_)) = schema.get_mut("type") {
        *kind = json!([kind.take(), "null"]);
    }

    for (limit, exclusive) in [
        ("minimum", "exclusiveMinimum"),
        ("maximum", "exclusiveMaximum"),
    ] {
        // In 3.0 the field is a flag for the limit; in 3.1 it is the limit itself.
        let Some(is_exclusive) = schema.get(exclusive).and_then(Value::as_bool) else {
            continue;
        };
        schema.remove(exclusive);
        if is_exclusive && let Some(value) = schema.remove(limit) {
            schema.insert(exclusive.to_owned(), value);
        }
    }
}
