//! `MOCK_KUBERNETES_FUNCTIONS`: a fixed list of functions that already run. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;
use slimfaas_model::net::address::BaseUrl;
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::{FunctionSpec, ScaleSpec};

use crate::annotations;
use crate::suggest;
use crate::text::describe_json_error;
use crate::url_template::{UrlError, UrlTemplate, UrlTemplates, UrlValues, is_host_name};

/// The name of the variable.
pub(crate) const KEY: &str = "MOCK_KUBERNETES_FUNCTIONS";

/// The parsed list of functions.
#[derive(Clone, Debug, PartialEq)]
pub struct FixedFunctions {
    /// Functions in the order of the document.
    pub functions: Vec<FixedFunction>,
    /// Ignored fields of the document.
    pub warnings: Vec<Problem>,
}

/// A function that runs at a fixed address and is not scaled.
#[derive(Clone, Debug, PartialEq)]
pub struct FixedFunction {
    /// Name under which the function is routed.
    pub name: String,
    /// Configuration, fixed at one replica.
    pub spec: FunctionSpec,
    /// Invalid annotations and ignored fields.
    pub problems: Vec<Problem>,
    /// Address and base path of the function.
    pub target: BaseUrl,
    /// URL for events, if it differs from `target`.
    pub direct_url: Option<BaseUrl>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct FunctionsDocument {
    functions: Vec<FixedEntry>,
    /// Names of gateways; not used.
    #[serde(rename = "Slimfaas", default)]
    _slimfaas: serde::de::IgnoredAny,
    #[serde(flatten)]
    unknown: BTreeMap<String, Value>,
}

const DOCUMENT_FIELDS: [&str; 2] = ["Functions", "Slimfaas"];

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct FixedEntry {
    name: String,
    /// Shorthand for the annotation `SlimFaas/NumberParallelRequest`.
    number_parallel_request: Option<Value>,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
    /// A template that replaces the base URL of all functions.
    url: Option<String>,
    #[serde(flatten)]
    unknown: BTreeMap<String, Value>,
}

const ENTRY_FIELDS: [&str; 4] = ["Name", "NumberParallelRequest", "Annotations", "Url"];

/// Annotations that have no effect on a fixed list.
const SCALING_ANNOTATIONS: [&str; 6] = [
    "SlimFaas/ReplicasMin",
    "SlimFaas/MinIdleReplicas",
    "SlimFaas/ReplicasAtStart",
    "SlimFaas/MinActiveReplicas",
    "SlimFaas/Schedule",
    "SlimFaas/Scale",
];

/// The reason why a function of the list is rejected. Each string is the function's name.
#[derive(Debug, thiserror::Error)]
enum FixedEntryError {
    #[error(
        "{0:?} is not a valid name: use letters, digits, '-', '.' and '_', at most 253 of them"
    )]
    Name(String),
    #[error("the address of {0:?}: {1}")]
    Address(String, UrlError),
    #[error(
        "the address of {0:?}: {1}, since a fixed list has no pods: set BASE_FUNCTION_URL to \
         something like http://{{function_name}}:5000, or give the function a Url"
    )]
    NeedsPod(String, UrlError),
}

/// Parses the list. Functions without a `Url` use `templates`.
///
/// # Errors
///
/// Reports malformed JSON, or all invalid addresses and invalid or duplicate names.
pub fn parse(
    text: &str,
    templates: &UrlTemplates,
    namespace: &str,
) -> Result<FixedFunctions, Vec<Problem>> {
    let document: FunctionsDocument = serde_json::from_str(text).map_err(|error| {
        let message = format!(
            "it must look like {EXAMPLE}: {}",
            describe_json_error(&error)
        );
        vec![Problem::new(KEY, message)]
    })?;

    let mut functions = Vec::with_capacity(document.functions.len());
    let mut errors = Vec::new();
    let mut seen_names = BTreeSet::new();
    for entry in document.functions {
        let is_unique = seen_names.insert(entry.name.clone());
        if !is_unique {
            let message = format!("there is more than one function {:?}", entry.name);
            errors.push(Problem::new(KEY, message));
        }

        match entry.resolve(templates, namespace) {
            Ok(function) => functions.push(function),
            Err(error) => errors.push(Problem::new(KEY, error.to_string())),
        }
    }
    if !errors.is_empty() {
        return Err(errors);
    }

    let warnings = unknown_fields(KEY, &document.unknown, &DOCUMENT_FIELDS);
    Ok(FixedFunctions {
        functions,
        warnings,
    })
}

const EXAMPLE: &str = r#"{"Functions":[{"Name":"fibonacci","NumberParallelRequest":1}]}"#;

impl FixedEntry {
    /// Expands the function's URLs and parses its annotations. Only an invalid name or URL for
    /// calls is an error; the function runs despite other problems.
    fn resolve(
        self,
        templates: &UrlTemplates,
        namespace: &str,
    ) -> Result<FixedFunction, FixedEntryError> {
        if !is_name(&self.name) {
            return Err(FixedEntryError::Name(self.name));
        }

        let values = UrlValues {
            function_name: &self.name,
            namespace,
            ..UrlValues::default()
        };
        let target = self.target(templates, &values)?;
        let (spec, mut problems) = self.spec();

        // Events need a URL of their own only if it differs from the one for calls.
        let direct_url = match self.pod_url(templates, &values) {
            Ok(url) => url.filter(|url| *url != target),
            Err(error) => {
                let message = format!("ignored: {error}; events use the address of calls");
                problems.push(Problem::new("SlimFaas__BaseFunctionPodUrl", message));
                None
            }
        };

        for key in SCALING_ANNOTATIONS {
            if self.annotations.contains_key(key) {
                let message = "ignored: a fixed list of functions is not scaled";
                problems.push(Problem::new(key, message));
            }
        }

        Ok(FixedFunction {
            name: self.name,
            spec: without_scaling(spec),
            problems,
            target,
            direct_url,
        })
    }

    /// Returns the URL for calls.
    fn target(
        &self,
        templates: &UrlTemplates,
        values: &UrlValues<'_>,
    ) -> Result<BaseUrl, FixedEntryError> {
        let target = match &self.url {
            Some(url) => UrlTemplate::parse(url).and_then(|template| template.target(values)),
            None => templates.calls.target(values),
        };

        target.map_err(|error| match error {
            UrlError::NoValue(_) if self.url.is_none() => {
                FixedEntryError::NeedsPod(self.name.clone(), error)
            }
            _ => FixedEntryError::Address(self.name.clone(), error),
        })
    }

    /// Expands the template for pods, unless the function's `Url` replaces both templates.
    fn pod_url(
        &self,
        templates: &UrlTemplates,
        values: &UrlValues<'_>,
    ) -> Result<Option<BaseUrl>, UrlError> {
        match &templates.pods {
            Some(template) if self.url.is_none() => template.target(values).map(Some),
            _ => Ok(None),
        }
    }

    fn spec(&self) -> (FunctionSpec, Vec<Problem>) {
        let mut texts = self.annotations.clone();
        if let Some(number) = &self.number_parallel_request {
            texts
                .entry("SlimFaas/NumberParallelRequest".to_owned())
                .or_insert_with(|| number.to_string());
        }

        let (spec, mut problems) = annotations::parse(&texts);
        problems.extend(unknown_fields(&self.name, &self.unknown, &ENTRY_FIELDS));
        (spec, problems)
    }
}

/// Fixes a function at its one existing replica, so that the scaler does nothing.
fn without_scaling(spec: FunctionSpec) -> FunctionSpec {
    // Triggers are still evaluated, so that queries can be tried out.
    let with_triggers = spec.scale.filter(|scale| !scale.triggers.is_empty());
    let scale = with_triggers.map(|scale| ScaleSpec {
        replicas_max: Some(1),
        by_demand: false,
        ..scale
    });

    FunctionSpec {
        replicas_min: 1,
        replicas_at_start: 1,
        schedule: None,
        scale,
        ..spec
    }
}

/// Returns whether the name fits one segment of a route.
fn is_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric()) && is_host_name(name)
}

fn unknown_fields(key: &str, unknown: &BTreeMap<String, Value>, expected: &[&str]) -> Vec<Problem> {
    unknown
        .keys()
        .map(|field| {
            let hint = suggest::did_you_mean(field, expected.iter().copied());
            Problem::new(key, format!("unknown field {field:?}, ignored{hint}"))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use slimfaas_model::spec::ConcurrencyLimits;

    use super::*;

    const BASE: &str = "http://{function_name}.{namespace}:5000/base/";

    fn list(text: &str, base: &str) -> Result<FixedFunctions, Vec<String>> {
        let base = UrlTemplates::parse(base, None).expect("a template");
        parse(text, &base, "demo").map_err(|problems| messages(&problems))
    }

    fn messages(problems: &[Problem]) -> Vec<String> {
        problems.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn parses_a_typical_example() {
        let text = r#"{"Functions":[{"Name":"fibonacci","NumberParallelRequest":1}],
            "Slimfaas":[{"Name":"slimfaas-1"}]}"#;

        let list = list(text, BASE).expect("valid");

        assert_eq!(list.warnings, []);
        let [function] = &list.functions[..] else {
            panic!("one function")
        };
        assert_eq!(function.name, "fibonacci");
        assert_eq!(function.problems, []);
        assert_eq!(function.target.address.to_string(), "fibonacci.demo:5000");
        assert_eq!(function.target.path.as_deref(), Some("/base"));

        let concurrency = ConcurrencyLimits {
            per_function: Some(1),
            ..ConcurrencyLimits::default()
        };
        assert_eq!(
            function.spec,
            FunctionSpec {
                replicas_min: 1,
                concurrency,
                ..FunctionSpec::default()
            }
        );
    }

    #[test]
    fn own_urls_and_annotations() {
        let text = r#"{"Functions":[
            {"Name":"a","Url":"http://127.0.0.1:81","Annotations":{
                "SlimFaas/DefaultVisibility":"Private",
                "SlimFaas/Scale":"{}","SlimFaas/ReplicasMin":"x"},"NumberParalelRequest":1},
            {"Name":"b","NumberParallelRequest":"1"}], "functions": []}"#;

        let list = list(text, BASE).expect("valid");

        assert_eq!(
            messages(&list.warnings),
            [
                "MOCK_KUBERNETES_FUNCTIONS: unknown field \"functions\", ignored; did you mean \
                 Functions?"
            ]
        );

        let [a, b] = &list.functions[..] else {
            panic!("two functions")
        };
        assert_eq!(a.target.address.to_string(), "127.0.0.1:81");
        assert_eq!(a.target.path, None);
        assert_eq!(a.spec.default_visibility.as_str(), "Private");
        assert_eq!(a.spec.replicas_min, 1);
        assert_eq!(a.spec.scale, None);
        assert_eq!(
            messages(&a.problems),
            [
                "SlimFaas/ReplicasMin: found \"x\"; allowed: a whole number from 0 to 10000; \
                 used instead: 0",
                "a: unknown field \"NumberParalelRequest\", ignored; did you mean \
                 NumberParallelRequest?",
                "SlimFaas/ReplicasMin: ignored: a fixed list of functions is not scaled",
                "SlimFaas/Scale: ignored: a fixed list of functions is not scaled",
            ]
        );

        assert_eq!(b.spec.concurrency, ConcurrencyLimits::default());
        assert_eq!(b.problems.len(), 1);
    }

    #[test]
    fn reports_every_error_at_once() {
        let text = r#"{"Functions":[
            {"Name":"a/b"},{"Name":"s","Url":"ftp://x"},{"Name":"d"},{"Name":"d"}]}"#;
        assert_eq!(
            list(text, BASE).unwrap_err(),
            [
                "MOCK_KUBERNETES_FUNCTIONS: \"a/b\" is not a valid name: use letters, digits, \
                 '-', '.' and '_', at most 253 of them",
                "MOCK_KUBERNETES_FUNCTIONS: the address of \"s\": it must start with http:// or \
                 https://",
                "MOCK_KUBERNETES_FUNCTIONS: there is more than one function \"d\"",
            ]
        );

        let without_url = r#"{"Functions":[{"Name":"a"}]}"#;
        assert_eq!(
            list(without_url, "http://{pod_ip}:{pod_port}").unwrap_err(),
            [
                "MOCK_KUBERNETES_FUNCTIONS: the address of \"a\": {pod_ip} has no value here, \
                 since a fixed list has no pods: set BASE_FUNCTION_URL to something like \
                 http://{function_name}:5000, or give the function a Url"
            ]
        );

        for text in [
            "",
            "[]",
            "{}",
            r#"{"Functions":[{}]}"#,
            r#"{"Functions":[{"Name":1}]}"#,
        ] {
            let errors = list(text, BASE).expect_err("malformed");
            assert_eq!(errors.len(), 1, "{text}");
            assert!(
                errors[0]
                    .starts_with("MOCK_KUBERNETES_FUNCTIONS: it must look like {\"Functions\":[{"),
                "{errors:?}"
            );
        }
    }
}
