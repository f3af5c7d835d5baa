//! The OpenAPI document of the gateway's own routes: `/openapi/gateway.json`. It is the same on
//! every gateway, and names no function.
//!
//! `gateway.yaml` describes the operations. `schemas` derives their bodies from the types that the
//! handlers serialize.
//!
//! Pure.

pub(super) mod schemas;

use serde_json::Value;

use super::parts::Object;

/// Returns the document.
pub(crate) fn document() -> Value {
    let mut document = without_schemas();
    document["info"]["version"] = env!("CARGO_PKG_VERSION").into();
    document["components"]["schemas"] = schemas::of_all_routes().into();
    document
}

/// Parses the part of the document that is written by hand.
pub(super) fn without_schemas() -> Value {
    // The file is trusted, and its many aliases would soon exceed the default budget.
    let options = serde_saphyr::options! { budget: None };
    let mut document: Object =
        serde_saphyr::from_str_with_options(include_str!("gateway.yaml"), options)
            .expect("gateway.yaml is valid YAML");

    document.remove("x-shared");
    document.into()
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::parts::reachable;
    use super::*;

    #[track_caller]
    pub(crate) fn assert_references_resolve(mut paths: Object, mut components: Object) {
        let referenced = reachable(&mut paths, &mut components);
        assert!(!referenced.is_empty());
        for id in referenced {
            let component = &components[id.section][&id.name];
            assert!(component.is_object(), "{} is missing", id.reference());
        }
    }

    #[test]
    fn every_reference_resolves() {
        let document = document();
        let paths = document["paths"].as_object().unwrap();
        let components = document["components"].as_object().unwrap();
        assert_references_resolve(paths.clone(), components.clone());
    }
}
