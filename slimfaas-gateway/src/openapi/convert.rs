//! Converts Swagger 2 documents to OpenAPI 3.0, and OpenAPI 3.0 schemas to 3.1.
//!
//! Pure.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::memory::{GrowthBudget, OBJECT_BYTES};
use super::parts::{METHODS, Object, Part, walk};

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

/// Converts a Swagger 2 document to OpenAPI 3.0.
pub(super) fn from_swagger(mut old: Value, budget: &GrowthBudget) -> Value {
    let shared = Shared {
        parameters: old["parameters"].take(),
        consumes: old["consumes"].take(),
        produces: old["produces"].take(),
        budget,
    };
    let mut paths = old["paths"].take();
    for item in paths
        .as_object_mut()
        .into_iter()
        .flat_map(Object::values_mut)
        .filter_map(Value::as_object_mut)
    {
        let common = shared.parameters(item.remove("parameters"));
        for method in METHODS {
            if let Some(Value::Object(operation)) = item.get_mut(method) {
                shared.convert_operation(operation, &common);
            }
        }
    }
    let mut responses = old["responses"].take();
    for response in responses
        .as_object_mut()
        .into_iter()
        .flat_map(Object::values_mut)
    {
        shared.convert_response(response, &shared.produces);
    }
    let mut schemes = old["securityDefinitions"].take();
    let all_schemes = schemes
        .as_object_mut()
        .into_iter()
        .flat_map(Object::values_mut);
    all_schemes
        .take_while(|_| budget.spend(3 * OBJECT_BYTES))
        .for_each(convert_security);
    let mut schemas = old["definitions"].take();
    schemas
        .as_object_mut()
        .into_iter()
        .flat_map(Object::values_mut)
        .for_each(convert_schema);
    // `json!` would copy these values.
    Value::from_iter([
        ("openapi", Value::from("3.0.3")),
        ("info", old["info"].take()),
        (
            "servers",
            json!([{"url": old["basePath"].as_str().unwrap_or("/")}]),
        ),
        ("security", old["security"].take()),
        ("paths", paths),
        (
            "components",
            Value::from_iter([
                ("schemas", schemas),
                ("responses", responses),
                ("securitySchemes", schemes),
            ]),
        ),
    ])
}

/// Document-level defaults of Swagger 2, which OpenAPI 3 repeats in each operation.
struct Shared<'a> {
    parameters: Value,
    consumes: Value,
    produces: Value,
    budget: &'a GrowthBudget,
}

impl Shared<'_> {
    /// Returns a parameter list with its references inlined.
    fn parameters(&self, list: Option<Value>) -> Vec<Value> {
        let Some(Value::Array(list)) = list else {
            return Vec::new();
        };
        let full = list.into_iter().map(|parameter| {
            let name = parameter["$ref"]
                .as_str()
                .and_then(|name| name.strip_prefix("#/parameters/"));
            name.map(|name| self.budget.copy(&self.parameters[name]))
                .unwrap_or(parameter)
        });
        full.filter(Value::is_object).collect()
    }

    fn convert_operation(&self, operation: &mut Object, common: &[Value]) {
        let mut parameters = self.parameters(operation.remove("parameters"));
        let id = |parameter: &Value| [&parameter["in"], &parameter["name"]].map(Value::to_string);
        let own: BTreeSet<_> = parameters.iter().map(id).collect();
        let common = common
            .iter()
            .filter(|parameter| !own.contains(&id(parameter)));
        parameters.splice(0..0, common.map(|parameter| self.budget.copy(parameter)));
        let consumes = operation
            .remove("consumes")
            .unwrap_or_else(|| self.budget.copy(&self.consumes));
        let (mut kept, mut form) = (Vec::new(), Vec::new());
        for mut parameter in parameters
            .into_iter()
            .take_while(|_| self.budget.spend(OBJECT_BYTES))
        {
            match parameter["in"].as_str() {
                Some("body") => {
                    let mut schema = parameter["schema"].take();
                    convert_schema(&mut schema);
                    let content = self.content(&consumes, &schema);
                    let mut body = json!({"required": parameter["required"] == true});
                    body["content"] = content;
                    if parameter["description"].is_string() {
                        body["description"] = parameter["description"].take();
                    }
                    operation.insert("requestBody".to_owned(), body);
                }
                Some("formData") => form.push(parameter),
                _ => {
                    move_schema(&mut parameter);
                    kept.push(parameter);
                }
            }
        }
        if !form.is_empty() && self.budget.spend(5 * OBJECT_BYTES) {
            operation.insert("requestBody".to_owned(), form_body(form, &consumes));
        }
        if !kept.is_empty() {
            operation.insert("parameters".to_owned(), kept.into());
        }
        let produces = operation
            .remove("produces")
            .unwrap_or_else(|| self.budget.copy(&self.produces));
        operation.remove("schemes");
        let responses = operation
            .get_mut("responses")
            .and_then(Value::as_object_mut);
        for response in responses.into_iter().flat_map(Object::values_mut) {
            self.convert_response(response, &produces);
        }
    }

    fn convert_response(&self, response: &mut Value, produces: &Value) {
        let Value::Object(response) = response else {
            return;
        };
        if let Some(Value::String(reference)) = response.get_mut("$ref") {
            *reference = convert_reference(reference);
            return;
        }
        response.remove("examples");
        if let Some(mut schema) = response.remove("schema") {
            convert_schema(&mut schema);
            response.insert("content".to_owned(), self.content(produces, &schema));
        }
        let headers = response.get_mut("headers").and_then(Value::as_object_mut);
        let headers = headers.into_iter().flat_map(Object::values_mut);
        headers
            .take_while(|_| self.budget.spend(OBJECT_BYTES))
            .for_each(move_schema);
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
        let types = types
            .into_iter()
            .take_while(|_| self.budget.spend(2 * OBJECT_BYTES));
        types
            .map(|name| {
                (
                    name,
                    Value::from_iter([("schema", self.budget.copy(schema))]),
                )
            })
            .collect()
    }
}

fn form_body(fields: Vec<Value>, consumes: &Value) -> Value {
    let has_file = fields.iter().any(|field| field["type"] == "file");
    let required: Vec<Value> = fields
        .iter()
        .filter(|field| field["required"] == true)
        .map(|field| field["name"].clone())
        .collect();
    let properties = fields.into_iter().filter_map(|mut field| {
        let name = field["name"].as_str()?.to_owned();
        move_schema(&mut field);
        let mut schema = field["schema"].take();
        if field["description"].is_string() {
            schema["description"] = field["description"].take();
        }
        Some((name, schema))
    });
    let mut schema = json!({"type": "object"});
    schema["properties"] = properties.collect();
    if !required.is_empty() {
        schema["required"] = required.into();
    }
    let is_multipart = has_file
        || consumes
            .as_array()
            .is_some_and(|types| types.contains(&"multipart/form-data".into()));
    let media_type = if is_multipart {
        "multipart/form-data"
    } else {
        "application/x-www-form-urlencoded"
    };
    let mut body = json!({});
    body["content"][media_type]["schema"] = schema;
    body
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
    let (style, explode) = match parameter
        .remove("collectionFormat")
        .as_ref()
        .and_then(Value::as_str)
    {
        Some("multi") => ("form", true),
        Some("ssv") => ("spaceDelimited", false),
        Some("pipes") => ("pipeDelimited", false),
        // Lists in queries are separated by commas, unlike in OpenAPI 3.
        _ if parameter
            .get("in")
            .is_some_and(|location| location == "query") =>
        {
            ("form", false)
        }
        _ => return,
    };
    if parameter["schema"]["type"] == "array" {
        parameter.insert("style".to_owned(), style.into());
        parameter.insert("explode".to_owned(), explode.into());
    }
}

fn convert_reference(reference: &str) -> String {
    let matched = REFERENCE_PREFIXES
        .iter()
        .find_map(|(old, new)| Some((reference.strip_prefix(old)?, new)));
    matched.map_or_else(
        || reference.to_owned(),
        |(name, new)| format!("{new}{name}"),
    )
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

fn convert_security(scheme: &mut Value) {
    if scheme["type"] == "basic" {
        *scheme = json!({"type": "http", "scheme": "basic"});
    }
    if scheme["type"] != "oauth2" {
        return;
    }
    let flow = match scheme["flow"].as_str() {
        Some("application") => "clientCredentials",
        Some("accessCode") => "authorizationCode",
        Some("password") => "password",
        _ => "implicit",
    };
    let mut details = Value::from_iter([(
        "scopes",
        scheme
            .get_mut("scopes")
            .map_or_else(|| json!({}), Value::take),
    )]);
    for field in ["authorizationUrl", "tokenUrl"] {
        if let Some(url) = scheme.get_mut(field) {
            details[field] = url.take();
        }
    }
    *scheme = json!({"type": "oauth2"});
    scheme["flows"][flow] = details;
}

/// Converts one schema from OpenAPI 3.0 to 3.1.
pub(super) fn upgrade_schema(schema: &mut Object) {
    if schema.remove("nullable") == Some(true.into())
        && let Some(kind @ Value::String(_)) = schema.get_mut("type")
    {
        *kind = json!([kind.take(), "null"]);
    }
    for (limit, exclusive) in [
        ("minimum", "exclusiveMinimum"),
        ("maximum", "exclusiveMaximum"),
    ] {
        if schema.get(exclusive).is_some_and(Value::is_boolean)
            && schema.remove(exclusive) == Some(true.into())
            && let Some(value) = schema.remove(limit)
        {
            schema.insert(exclusive.to_owned(), value);
        }
    }
}
