//! Finds the variables that set an option, and warns about those that only look like options.

use std::collections::BTreeMap;
use std::ffi::OsString;

use slimfaas_model::problem::Problem;

use super::options::all_options;
use super::otel;
use super::schema::{EnvOption, OptionValue};
use super::unused::{UNUSED, UnusedOptions};
use crate::suggest;

/// Unknown names with these prefixes cause a warning. Compared in upper case.
const PREFIXES: &[&str] = &[
    "SLIMFAAS",
    "SLIMFASS",
    "SLIMDATA",
    "WORKERS__",
    "KESTREL__",
    "OPENTELEMETRY__",
    "OTEL_",
    "RAFTCLIENTHANDLER__",
    "DATA__",
    "LOGGING__",
    "ASPNETCORE_",
];

/// A value that the environment has for an option.
pub(super) struct Assignment<'v> {
    /// One variable, or those of a numbered list. Never empty.
    pub(super) names: Vec<&'v str>,
    pub(super) text: String,
}

impl<'v> Assignment<'v> {
    fn single(name: &'v str, text: &str) -> Self {
        Self {
            names: vec![name],
            text: text.trim().to_owned(),
        }
    }

    /// Returns the variable that messages name.
    pub(super) fn name(&self) -> &'v str {
        self.names[0]
    }
}

/// Returns the variables as text. A value that is not UTF-8 is a problem if its name is an option.
pub(super) fn decode(
    vars: impl IntoIterator<Item = (OsString, OsString)>,
) -> (BTreeMap<String, String>, Vec<Problem>) {
    let mut texts = BTreeMap::new();
    let mut problems = Vec::new();
    for (name, value) in vars {
        let Ok(name) = name.into_string() else {
            continue;
        };

        if let Ok(text) = value.into_string() {
            texts.insert(name, text);
        } else if option_names().any(|option| is_same(option, &name)) {
            problems.push(Problem::new(name, "the value is not UTF-8 text"));
        }
    }
    (texts, problems)
}

/// Returns the value that `vars` has for the option `name`, under any of its names.
pub(super) fn given_text(name: &str, vars: &BTreeMap<String, String>) -> Option<String> {
    let option = all_options()
        .find(|option| option.name() == name)
        .expect("the name is that of an option");

    assignments(option, vars)
        .into_iter()
        .map(|assignment| assignment.text)
        .find(|text| !text.is_empty())
}

/// Returns all values of `option` in order of precedence: current names before old ones, and the
/// exact spelling of a name before others.
pub(super) fn assignments<'v>(
    option: &EnvOption,
    vars: &'v BTreeMap<String, String>,
) -> Vec<Assignment<'v>> {
    let is_list = matches!(option.value, OptionValue::List(..));

    let mut assignments = Vec::new();
    for &option_name in option.names {
        if let Some((name, text)) = vars.get_key_value(option_name) {
            assignments.push(Assignment::single(name, text));
        }

        for (name, text) in vars {
            if name != option_name && is_same(option_name, name) {
                assignments.push(Assignment::single(name, text));
            }
        }

        if is_list && let Some(list) = numbered_list(option_name, vars) {
            assignments.push(list);
        }
    }
    assignments
}

/// Joins `Name__0`, `Name__1`, … into one comma-separated value.
fn numbered_list<'v>(
    option_name: &str,
    vars: &'v BTreeMap<String, String>,
) -> Option<Assignment<'v>> {
    let mut names: Vec<&str> = vars
        .keys()
        .map(String::as_str)
        .filter(|name| list_index(option_name, name).is_some())
        .collect();
    if names.is_empty() {
        return None;
    }

    names.sort_by_key(|name| list_index(option_name, name));
    let items: Vec<&str> = names.iter().map(|name| vars[*name].trim()).collect();
    Some(Assignment {
        names,
        text: items.join(","),
    })
}

/// Returns the index of a variable that is an item of the list `option_name`.
fn list_index(option_name: &str, name: &str) -> Option<u32> {
    let (list, index) = name.rsplit_once("__")?;
    if !is_hierarchical(option_name) || !is_same(option_name, list) {
        return None;
    }
    index.parse().ok()
}

/// Hierarchical names are not case sensitive, as in .NET; others are.
fn is_same(option_name: &str, name: &str) -> bool {
    if is_hierarchical(option_name) {
        option_name.eq_ignore_ascii_case(name)
    } else {
        option_name == name
    }
}

fn is_hierarchical(name: &str) -> bool {
    name.contains("__")
}

fn option_names() -> impl Iterator<Item = &'static str> {
    all_options()
        .flat_map(|option| option.names.iter().copied())
        .chain(otel::names())
}

/// Returns the warning about a variable that no option reads, if it looks like an option.
pub(super) fn unread_warning(name: &str, text: &str) -> Option<Problem> {
    if otel::names().any(|standard| standard == name) {
        return None;
    }

    for unused in UNUSED {
        if unused.names().any(|option| is_same(option, name)) {
            let message = format!("this option has no effect: {}", unused.why);
            return Some(Problem::new(name, message));
        }
    }

    let normalized = name.to_ascii_uppercase().replace(':', "__");
    let looks_like_option = PREFIXES.iter().any(|prefix| normalized.starts_with(prefix));
    if !looks_like_option || is_service_variable(name, text) {
        return None;
    }

    let candidates = option_names().chain(UNUSED.iter().flat_map(UnusedOptions::names));
    let hint = suggest::did_you_mean(name, candidates);
    Some(Problem::new(name, format!("unknown option, ignored{hint}")))
}

/// Kubernetes sets variables for each Service: for `slimfaas`, `SLIMFAAS_SERVICE_HOST`,
/// `SLIMFAAS_SERVICE_PORT_HTTP`, `SLIMFAAS_PORT=tcp://…`, `SLIMFAAS_PORT_5000_TCP_ADDR`.
fn is_service_variable(name: &str, text: &str) -> bool {
    if name.contains("_SERVICE_PORT_") {
        return true;
    }

    let words: Vec<&str> = name.split('_').collect();
    match words[..] {
        [.., "SERVICE", "HOST" | "PORT"] => true,
        [.., "PORT"] if text.contains("://") => true,
        [.., "PORT", port, protocol] | [.., "PORT", port, protocol, "PROTO" | "PORT" | "ADDR"] => {
            let is_number = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
            is_number && matches!(protocol, "TCP" | "UDP" | "SCTP")
        }
        _ => false,
    }
}
