//! Documents as frameworks generate them: FastAPI (3.1), NestJS, ASP.NET Core (3.0), springdoc (3.1), and Swagger 2.

use std::convert::Infallible;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::document::{ApiDocument, Unusable};
use super::filter;
use super::merge::{self, MERGED_BYTES_MAX};

const DOCUMENTS: [(&str, &str); 5] = [
    ("catalog", include_str!("tests/documents/fastapi.json")),
    ("notices", include_str!("tests/documents/nestjs.json")),
    ("orders", include_str!("tests/documents/spring.json")),
    ("pets", include_str!("tests/documents/swagger2.json")),
    ("stock.warehouse", include_str!("tests/documents/aspnet.json")),
];

fn read(name: &str) -> ApiDocument {
    let (_, text) = DOCUMENTS.iter().find(|(known, _)| *known == name).unwrap();
    ApiDocument::read(text.as_bytes()).unwrap()
}

fn merge(documents: &[(&str, ApiDocument)]) -> Value {
    let names: Vec<&str> = documents.iter().map(|(name, _)| *name).collect();
    let Ok(text) = merge::merge(&names, |index| Ok::<_, Infallible>(Ok(documents[index].1.clone())));
    serde_json::from_str(&text).unwrap()
}

fn merged(names: &[&str], allows: impl Fn(&str) -> bool) -> Value {
    let documents = names.iter().map(|name| {
        let mut document = read(name);
        filter::retain(&mut document, &allows);
        (*name, document)
    });
    merge(&documents.collect::<Vec<_>>())
}

/// The targets of all references, except in data.
fn references(value: &Value, is_named: bool, found: &mut Vec<String>) {
    match value {
        Value::Array(list) => list.iter().for_each(|item| references(item, false, found)),
        Value::Object(object) => {
            for (name, value) in object {
                let is_data = matches!(&**name, "example" | "examples" | "default" | "enum" | "const");
                match value {
                    Value::String(target) if name == "$ref" && !is_named => found.push(target.clone()),
                    Value::Object(mapping) if name == "mapping" => {
                        found.extend(mapping.values().filter_map(Value::as_str).map(str::to_owned));
                    }
                    value if is_named || !is_data => references(value, name == "properties" && !is_named, found),
                    _ => {}
                }
            }
        }
        _ => {}
    }
}

#[track_caller]
fn check_references(document: &Value) {
    let mut found = Vec::new();
    references(document, false, &mut found);
    for target in found {
        assert!(target.strip_prefix('#').is_some_and(|pointer| document.pointer(pointer).is_some()), "{target}");
    }
}

#[test]
fn documents_of_all_frameworks_become_one() {
    let names = DOCUMENTS.map(|(name, _)| name);
    let merged = merged(&names, |_| true);
    check_references(&merged);
    assert_eq!(merged["openapi"], "3.1.1");
    assert_eq!(merged["tags"].as_array().unwrap().len(), names.len());
    let paths: Vec<&String> = merged["paths"].as_object().unwrap().keys().collect();
    assert_eq!(
        paths,
        [
            "/function/catalog/admin/products/{product_id}",
            "/function/catalog/products",
            "/function/catalog/products/{product_id}",
            "/function/catalog/products/{product_id}/image",
            "/function/notices/api/v1/notices",
            "/function/notices/api/v1/notices/{id}",
            "/function/orders/orders",
            "/function/orders/orders/internal/export",
            "/function/orders/orders/{id}",
            "/function/pets/v2/pets",
            "/function/pets/v2/pets/{id}",
            "/function/pets/v2/pets/{id}/photo",
            "/function/stock.warehouse/stock",
            "/function/stock.warehouse/stock/{sku}",
        ]
    );
    let schemas = &merged["components"]["schemas"];
    // Schemas of 3.0 are written as in 3.1.
    assert_eq!(schemas["stock.warehouse_StockItem"]["properties"]["updated"]["type"], json!(["string", "null"]));
    assert_eq!(schemas["stock.warehouse_StockItem"]["properties"]["count"]["exclusiveMinimum"], 0);
    // The top-level requirement belongs to each operation.
    let find = &merged["paths"]["/function/orders/orders/{id}"]["get"];
    assert_eq!(find["security"], json!([{"orders_key": []}]));
    assert_eq!((&find["operationId"], &find["tags"]), (&json!("orders_find"), &json!(["orders"])));
}

#[test]
fn swagger_2_becomes_openapi_3() {
    let merged = merged(&["pets"], |_| true);
    check_references(&merged);
    insta::assert_snapshot!(serde_json::to_string_pretty(&merged).unwrap());
}

#[test]
fn private_paths_leave_no_trace() {
    let merged =
        merged(&["catalog", "orders"], |path| path == "/products/{product_id}/image" || path == "/orders/{id}");
    check_references(&merged);
    let text = merged.to_string();
    for private in ["admin", "delete", "create", "Book", "token", "callback", "export", "list"] {
        assert!(!text.contains(private), "{private}: {text}");
    }
    assert!(text.contains("orders_Payment") && text.contains("catalog_HTTPValidationError"));
}

#[test]
fn links_lead_to_visible_operations() {
    let links =
        json!({"next": {"operationId": "two"}, "hidden": {"operationId": "three"}, "other": {"operationRef": "#/x"}});
    let item = |id: &str| json!({"get": {"operationId": id, "responses": {"200": {"links": links}}}});
    let document = json!({"openapi": "3.0.0", "paths": {"/1": item("one"), "/2": item("two"), "/3": item("three")}});
    let mut document = ApiDocument::new(document).unwrap();
    filter::retain(&mut document, |path| path != "/3");
    let merged = merge(&[("f", document)]);
    let links = &merged["paths"]["/function/f/1"]["get"]["responses"]["200"]["links"];
    assert_eq!(*links, json!({"next": {"operationId": "f_two"}}));
}

#[test]
fn a_function_without_visible_operations_does_not_appear() {
    let merged = merged(&["catalog", "pets"], |path| path.starts_with("/v2"));
    assert!(!merged.to_string().contains("catalog"));
    // Without the FastAPI document, the version need not be 3.1.
    assert_eq!(merged["openapi"], "3.0.3");
}

/// A document whose only path item is `item`.
fn with_item(item: &Value, servers: &Value) -> ApiDocument {
    let document = json!({
        "openapi": "3.0.0",
        "info": {"title": "a", "version": "1"},
        "servers": servers,
        "paths": {"/x": item},
        "components": {"schemas": {"A b": {"type": "string"}, "C": {"$ref": "other.json"}}},
    });
    ApiDocument::new(document).unwrap()
}

fn path_of(server: &Value) -> Option<String> {
    let document = with_item(&json!({"get": {}}), &json!([server]));
    document.paths.keys().next().cloned()
}

#[test]
fn paths_begin_with_that_of_the_first_server() {
    for (url, expected) in [
        ("/", Some("/x")),
        ("", Some("/x")),
        (".", Some("/x")),
        ("/api/", Some("/api/x")),
        ("https://example.com", Some("/x")),
        ("https://example.com:8443/api/v1?a=b", Some("/api/v1/x")),
        ("{scheme}://example.com/{version}", Some("/v2/x")),
        // The paths of another function.
        ("/../other", None),
        ("/%2e%2e/other", None),
        // Longer than any path that is useful.
        ("/{version}{version}{long}", Some("/x")),
    ] {
        let server = json!({"url": url, "variables": {"scheme": {"default": "https"}, "version": {"default": "v2"}, "long": {"default": "x".repeat(255)}}});
        assert_eq!(path_of(&server).as_deref(), expected, "{url}");
    }
}

#[test]
fn references_outside_the_document_become_empty_schemas() {
    let schema = |schema: &Value| {
        let response = json!({"description": "", "content": {"application/json": {"schema": schema}}});
        let mut document = with_item(&json!({"get": {"responses": {"200": response}}}), &json!([]));
        filter::retain(&mut document, |_| true);
        let merged = merge(&[("f", document)]);
        check_references(&merged);
        merged["paths"]["/function/f/x"]["get"]["responses"]["200"]["content"]["application/json"]["schema"].clone()
    };
    for (found, expected) in [
        (json!({"$ref": "#/components/schemas/A%20b"}), json!({"$ref": "#/components/schemas/f_A_b"})),
        (json!({"$ref": "#/components/schemas/C"}), json!({"$ref": "#/components/schemas/f_C"})),
        (json!({"$ref": "#/components/schemas/D"}), json!({})),
        (json!({"$ref": "#/components/responses/A%20b"}), json!({})),
        (json!({"$ref": "#/paths/~1x/get"}), json!({})),
        (json!({"$ref": "https://example.com/schema.json"}), json!({})),
        (json!({"$ref": 5}), json!({})),
        // Data, and a property with this name.
        (json!({"example": {"$ref": "#/no"}}), json!({"example": {"$ref": "#/no"}})),
        (json!({"properties": {"$ref": {"type": "string"}}}), json!({"properties": {"$ref": {"type": "string"}}})),
    ] {
        assert_eq!(schema(&found), expected, "{found}");
    }
}

#[test]
fn other_texts_are_no_documents() {
    for (text, expected) in [
        ("<!doctype html>", Unusable::NotJson),
        ("[]", Unusable::UnknownVersion),
        ("{}", Unusable::UnknownVersion),
        (r#"{"openapi": 3}"#, Unusable::UnknownVersion),
        (r#"{"swagger": "1.2"}"#, Unusable::UnknownVersion),
    ] {
        assert_eq!(ApiDocument::read(text.as_bytes()), Err(expected), "{text}");
    }
}

/// Many times the same, as text.
fn repeat(count: usize, member: impl Fn(usize) -> String) -> String {
    (0..count).map(member).collect::<Vec<_>>().join(",")
}

#[test]
fn small_documents_cannot_become_large_ones() {
    let large = format!("[{}]", repeat(1_000, |_| "{}".to_owned()));
    let many = |operation: &str| repeat(100, |number| format!("\"/{number}\":{operation}"));
    let (new, old) = (r#""openapi":"3.1.0""#, r#""swagger":"2.0""#);
    let operation = r#"{"get":{"responses":{"200":{"schema":{}}}}}"#;
    for text in [
        // One thing in many places.
        format!(
            r##"{{{new},"paths":{{{}}},"components":{{"pathItems":{{"a":{{"get":{{"x":{large}}}}}}}}}}}"##,
            many(r##"{"$ref":"#/components/pathItems/a"}"##)
        ),
        format!(r#"{{{new},"security":{large},"paths":{{{}}}}}"#, many(operation)),
        format!(r#"{{{old},"produces":{large},"paths":{{{}}}}}"#, many(operation)),
        format!(
            r##"{{{old},"parameters":{{"a":{{"x":{large}}}}},"paths":{{{}}}}}"##,
            many(r##"{"get":{"parameters":[{"$ref":"#/parameters/a"}]}}"##)
        ),
        // Much memory for little text.
        format!(r#"{{{new},"x":[{}]}}"#, repeat(200_000, |_| r#"{"a":0}"#.to_owned())),
        // More levels than some readers accept.
        format!(r#"{{{new},"x":{}{}}}"#, "[".repeat(60), "]".repeat(60)),
    ] {
        assert_eq!(ApiDocument::read(text.as_bytes()), Err(Unusable::TooComplex), "{}", &text[..200]);
    }
    let deep = format!(r#"{{{new},"x":{}{}}}"#, "[".repeat(10_000), "]".repeat(10_000));
    assert_eq!(ApiDocument::read(deep.as_bytes()), Err(Unusable::NotJson));
}

#[test]
fn references_may_form_a_cycle() {
    let mut document =
        with_item(&json!({"get": {"responses": {"200": {"$ref": "#/components/responses/R"}}}}), &json!([]));
    document.components.insert("responses".to_owned(), json!({"R": {"$ref": "#/components/responses/R"}}));
    filter::retain(&mut document, |_| true);
    check_references(&merge(&[("f", document)]));
}

#[test]
fn functions_cannot_replace_components_of_others() {
    let document = |name: &str, text: &str| {
        let schema = json!({"$ref": format!("#/components/schemas/{name}")});
        let response = json!({"description": "", "content": {"text/plain": {"schema": schema}}});
        let document = json!({
            "openapi": "3.0.0",
            "paths": {"/x": {"get": {"operationId": name, "responses": {"200": response}}}},
            "components": {"schemas": {name: {"description": text}}},
        });
        ApiDocument::new(document).unwrap()
    };
    let merged = merge(&[("shop", document("eu.Order", "bad")), ("shop.eu", document("Order", "good"))]);
    check_references(&merged);
    assert_eq!(merged["components"]["schemas"]["shop.eu_Order"]["description"], "good");
    assert_eq!(merged["components"]["schemas"]["shop_eu.Order"]["description"], "bad");
}

#[test]
fn functions_that_do_not_fit_are_missing() {
    let summary = "x".repeat(MERGED_BYTES_MAX / 3);
    let document = |summary: &str| with_item(&json!({"get": {"summary": summary}}), &json!([]));
    let merged = merge(&[
        ("a", document(&summary)),
        ("b", document(&summary)),
        ("c", document(&summary)),
        ("d", document("small")),
    ]);
    let paths: Vec<&String> = merged["paths"].as_object().unwrap().keys().collect();
    assert_eq!(paths, ["/function/a/x", "/function/b/x", "/function/d/x"]);
    assert!(merged["x-slimfaas-missing"]["c"].as_str().unwrap().contains("?function="));
}

/// Schemas that refer to components of one kind (`P0` to `P3`, of which `P3` does not exist), and have its text.
fn schema(kind: &'static str) -> impl Strategy<Value = Value> {
    let reference = move |number: u8| json!({"$ref": format!("#/components/schemas/{kind}{number}")});
    let leaf = prop_oneof![
        (0..4_u8).prop_map(reference),
        Just(json!({"type": "string", "description": kind, "example": {"$ref": "#/no"}})),
        Just(json!({"$ref": "elsewhere.json#/A"})),
        Just(json!(true)),
        Just(json!("no schema")),
    ];
    leaf.prop_recursive(3, 16, 3, move |inner| {
        let list = prop::collection::vec(inner.clone(), 0..3);
        prop_oneof![
            inner.clone().prop_map(|schema| json!({"type": "array", "items": schema})),
            (inner.clone(), inner).prop_map(|(one, two)| json!({"properties": {"$ref": one, "example": two}})),
            list.clone().prop_map(|list| json!({"allOf": list, "discriminator": {"propertyName": "kind"}})),
            (list, 0..4_u8).prop_map(move |(list, number)| {
                let mapping = json!({"a": format!("{kind}{number}"), "b": reference(number)["$ref"]});
                json!({"oneOf": list, "discriminator": {"propertyName": "kind", "mapping": mapping}})
            }),
        ]
    })
}

fn operation(kind: &'static str) -> impl Strategy<Value = Value> {
    (schema(kind), schema(kind), any::<bool>()).prop_map(move |(one, two, is_secure)| {
        json!({
            "operationId": kind,
            "parameters": [{"name": "a", "in": "query", "schema": one}, {"$ref": "#/components/parameters/none"}],
            "responses": {"200": {"$ref": format!("#/components/responses/{kind}")}, "400": {
                "description": kind,
                "content": {"application/json": {"schema": two}},
                "links": {"other": {"operationId": "secret"}},
            }},
            "security": if is_secure { json!([{kind: []}]) } else { json!([{"unknown": []}]) },
        })
    })
}

fn document() -> impl Strategy<Value = Value> {
    let schemas = |kind| prop::collection::vec(schema(kind), 3);
    (operation("open"), operation("secret"), schemas("open"), schemas("secret"), any::<bool>()).prop_map(
        |(open, secret, open_schemas, secret_schemas, is_new)| {
            let named = |kind: &'static str, schemas: Vec<Value>| {
                schemas.into_iter().enumerate().map(move |(number, schema)| (format!("{kind}{number}"), schema))
            };
            let schemas: serde_json::Map<_, _> =
                named("open", open_schemas).chain(named("secret", secret_schemas)).collect();
            let response = |kind: &str| {
                let reference = format!("#/components/schemas/{kind}0");
                json!({"description": kind, "content": {"text/plain": {"schema": {"$ref": reference}}}})
            };
            let scheme = |kind: &str| json!({"type": "apiKey", "in": "header", "name": kind});
            json!({
                "openapi": if is_new { "3.1.0" } else { "3.0.3" },
                "info": {"title": "a", "version": "1"},
                "paths": {"/a": {"get": open}, "/b": {"post": secret}},
                "components": {
                    "schemas": schemas,
                    "responses": {"open": response("open"), "secret": response("secret")},
                    "securitySchemes": {"open": scheme("open"), "secret": scheme("secret")},
                },
            })
        },
    )
}

proptest! {
    #[test]
    fn every_reference_resolves_and_nothing_private_remains(one in document(), other in document()) {
        for allows_secrets in [false, true] {
            let read = |document: &Value| {
                let mut document = ApiDocument::new(document.clone()).unwrap();
                filter::retain(&mut document, |path| path == "/a" || allows_secrets);
                document
            };
            let merged = merge(&[("one", read(&one)), ("two", read(&other))]);
            check_references(&merged);
            prop_assert_eq!(merged.to_string().contains("secret"), allows_secrets);
        }
    }

    /// Whatever a function puts at any place of its document, the others' stay usable.
    #[test]
    fn corrupt_documents_are_repaired(at in 0..DOCUMENTS.len(), place: prop::sample::Index, junk in junk()) {
        let (name, text) = DOCUMENTS[at];
        let mut document: Value = serde_json::from_str(text).unwrap();
        let mut place = place.index(count(&document));
        replace(&mut document, &mut place, &junk);
        if let Ok(mut document) = ApiDocument::new(document) {
            filter::retain(&mut document, |path| !path.contains("admin"));
            check_references(&merge(&[(name, document)]));
        }
    }
}

fn junk() -> impl Strategy<Value = Value> {
    prop::sample::select(vec![
        json!(null),
        json!(true),
        json!(7),
        json!("text"),
        json!([]),
        json!({}),
        json!([{"$ref": "#/components/schemas/no"}]),
        json!({"$ref": "#/components/parameters/no"}),
        json!({"a": {"$ref": "#/definitions/no"}}),
    ])
}

/// The values in a document, itself included.
fn count(value: &Value) -> usize {
    1 + match value {
        Value::Array(list) => list.iter().map(count).sum(),
        Value::Object(object) => object.values().map(count).sum::<usize>(),
        _ => 0,
    }
}

/// Replaces the value at `place`, counted as by [`count`].
fn replace(value: &mut Value, place: &mut usize, junk: &Value) {
    if *place == 0 {
        *value = junk.clone();
    }
    *place = place.wrapping_sub(1);
    match value {
        _ if *place == usize::MAX => {}
        Value::Array(list) => list.iter_mut().for_each(|item| replace(item, place, junk)),
        Value::Object(object) => object.values_mut().for_each(|item| replace(item, place, junk)),
        _ => {}
    }
}
