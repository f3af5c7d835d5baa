//! `MOCK_KUBERNETES_FUNCTIONS`: a fixed list of functions that already run. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;
use slimfaas_model::address::BaseUrl;
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::{FunctionSpec, ScaleSpec};

use crate::annotations;
use crate::suggest;
use crate::url_template::{UrlError, UrlTemplate, UrlTemplates, UrlValues};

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
const SCALING: [&str; 6] = [
    "SlimFaas/ReplicasMin",
    "SlimFaas/MinIdleReplicas",
    "SlimFaas/ReplicasAtStart",
    "SlimFaas/MinActiveReplicas",
    "SlimFaas/Schedule",
    "SlimFaas/Scale",
];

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
        vec![Problem::new(
            KEY,
            format!("it must look like {EXAMPLE}: {error}"),
        )]
    })?;
    let mut functions = Vec::with_capacity(document.functions.len());
    let mut errors = Vec::new();
    let mut names = BTreeSet::new();
    for entry in document.functions {
        if !names.insert(entry.name.clone()) {
            errors.push(Problem::new(
                KEY,
                format!("there is more than one function {:?}", entry.name),
            ));
        }
        match entry.check(templates, namespace) {
            Ok(function) => functions.push(function),
            Err(message) => errors.push(Problem::new(KEY, message)),
        }
    }
    let warnings = unknown_fields(KEY, &document.unknown, &DOCUMENT_FIELDS);
    if errors.is_empty() {
        Ok(FixedFunctions {
            functions,
            warnings,
        })
    } else {
        Err(errors)
    }
}

const EXAMPLE: &str = r#"{"Functions":[{"Name":"fibonacci","NumberParallelRequest":1}]}"#;

impl FixedEntry {
    fn check(self, templates: &UrlTemplates, namespace: &str) -> Result<FixedFunction, String> {
        let Self {
            name,
            number_parallel_request,
            mut annotations,
            url,
            unknown,
        } = self;
        if !is_name(&name) {
            return Err(format!(
                "{name:?} is not a valid name: use letters, digits, '-', '.' and '_', at most 253 of them"
            ));
        }
        let template = match &url {
            None => Ok(templates.calls.clone()),
            Some(url) => UrlTemplate::parse(url),
        };
        let values = UrlValues {
            function_name: &name,
            namespace,
            ..UrlValues::default()
        };
        let target = template.and_then(|template| template.target(&values)).map_err(|error| match (error, &url) {
            (error @ UrlError::NoValue(_), None) => format!(
                "the address of {name:?}: {error}, since a fixed list has no pods: \
                 set BASE_FUNCTION_URL to something like http://{{function_name}}:5000, or give the function a Url"
            ),
            (error, _) => format!("the address of {name:?}: {error}"),
        })?;
        if let Some(number) = number_parallel_request {
            annotations
                .entry("SlimFaas/NumberParallelRequest".to_owned())
                .or_insert_with(|| number.to_string());
        }
        let (mut spec, mut problems) = annotations::parse(&annotations);
        problems.extend(unknown_fields(&name, &unknown, &ENTRY_FIELDS));
        let pod_template = templates.pods.as_ref().filter(|_| url.is_none());
        let direct_url = match pod_template
            .map(|template| template.target(&values))
            .transpose()
        {
            Ok(direct) => direct.filter(|direct| *direct != target),
            Err(error) => {
                let message = format!("ignored: {error}; events use the address of calls");
                problems.push(Problem::new("SlimFaas__BaseFunctionPodUrl", message));
                None
            }
        };
        for key in SCALING
            .into_iter()
            .filter(|key| annotations.contains_key(*key))
        {
            problems.push(Problem::new(
                key,
                "ignored: a fixed list of functions is not scaled",
            ));
        }
        // The requested replicas equal the existing ones, so that the scaler does nothing.
        (spec.replicas_min, spec.replicas_at_start, spec.schedule) = (1, 1, None);
        // Triggers are still evaluated, so that queries can be tried out.
        let with_triggers = spec.scale.filter(|scale| !scale.triggers.is_empty());
        spec.scale = with_triggers.map(|scale| ScaleSpec {
            replicas_max: Some(1),
            by_demand: false,
            ..scale
        });
        Ok(FixedFunction {
            name,
            spec,
            problems,
            target,
            direct_url,
        })
    }
}

/// Returns whether the name fits one segment of a route.
fn is_name(name: &str) -> bool {
    matches!(name.len(), 1..=253)
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_'))
}

fn unknown_fields(key: &str, unknown: &BTreeMap<String, Value>, known: &[&str]) -> Vec<Problem> {
    let message = |field: &String| {
        let hint = suggest::did_you_mean(field, known.iter().copied());
        Problem::new(key, format!("unknown field {field:?}, ignored{hint}"))
    };
    unknown.keys().map(message).collect()
}

#[cfg(test)]
mod tests {
    use slimfaas_model::spec::ConcurrencyLimits;

    use super::*;

    const BASE: &str = "http://{function_name}.{namespace}:5000/base/";

    fn list(text: &str, base: &str) -> Result<FixedFunctions, Vec<String>> {
        let base = UrlTemplates::parse(base, None).expect("a template");
        parse(text, &base, "demo")
            .map_err(|problems| problems.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn parses_a_typical_example() {
        let text = r#"{"Functions":[{"Name":"fibonacci","NumberParallelRequest":1}],"Slimfaas":[{"Name":"slimfaas-1"}]}"#;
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
            {"Name":"a","Url":"http://127.0.0.1:81","Annotations":{"SlimFaas/DefaultVisibility":"Private",
                "SlimFaas/Scale":"{}","SlimFaas/ReplicasMin":"x"},"NumberParalelRequest":1},
            {"Name":"b","NumberParallelRequest":"1"}], "functions": []}"#;
        let list = list(text, BASE).expect("valid");
        let shown =
            |problems: &[Problem]| problems.iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(
            shown(&list.warnings),
            [
                r#"MOCK_KUBERNETES_FUNCTIONS: unknown field "functions", ignored; did you mean Functions?"#
            ]
        );
        let [a, b] = &list.functions[..] else {
            panic!("two functions")
        };
        assert_eq!(a.target.address.to_string(), "127.0.0.1:81");
        assert_eq!(a.target.path, None);
        assert_eq!(a.spec.default_visibility.as_str(), "Private");
        assert_eq!((a.spec.replicas_min, &a.spec.scale), (1, &None));
        assert_eq!(
            shown(&a.problems),
            [
                "SlimFaas/ReplicasMin: found \"x\"; allowed: a whole number from 0 to 10000; used instead: 0",
                "a: unknown field \"NumberParalelRequest\", ignored; did you mean NumberParallelRequest?",
                "SlimFaas/ReplicasMin: ignored: a fixed list of functions is not scaled",
                "SlimFaas/Scale: ignored: a fixed list of functions is not scaled",
            ]
        );
        assert_eq!(b.spec.concurrency, ConcurrencyLimits::default());
        assert_eq!(b.problems.len(), 1);
    }

    #[test]
    fn reports_every_error_at_once() {
        let text = r#"{"Functions":[{"Name":"a/b"},{"Name":"s","Url":"ftp://x"},{"Name":"d"},{"Name":"d"}]}"#;
        assert_eq!(
            list(text, BASE),
            Err(vec![
                "MOCK_KUBERNETES_FUNCTIONS: \"a/b\" is not a valid name: use letters, digits, '-', '.' and '_', at most 253 \
                 of them"
                    .to_owned(),
                "MOCK_KUBERNETES_FUNCTIONS: the address of \"s\": it must start with http:// or https://".to_owned(),
                "MOCK_KUBERNETES_FUNCTIONS: there is more than one function \"d\"".to_owned(),
            ])
        );
        assert_eq!(
            list(r#"{"Functions":[{"Name":"a"}]}"#, "http://{pod_ip}:{pod_port}"),
            Err(vec![
                "MOCK_KUBERNETES_FUNCTIONS: the address of \"a\": {pod_ip} has no value here, since a fixed list \
                 has no pods: set BASE_FUNCTION_URL to something like http://{function_name}:5000, or \
                 give the function a Url"
                    .to_owned()
            ])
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
