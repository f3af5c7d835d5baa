//! Loads [`Config`] from environment variables.
//!
//! `schema` defines how an option is declared, `options` and `otlp` list all options, and `values`
//! parses them. `variables` finds an option under its names, and `resolve` settles the options that
//! depend on each other. `otel` reads the standard variables of OpenTelemetry.
//!
//! Invalid values are all reported at once and prevent startup. Unknown names that look like
//! options cause a warning. So does an invalid telemetry option, as OpenTelemetry specifies.

mod dotnet;
mod draft;
mod options;
mod otel;
mod otlp;
mod resolve;
mod schema;
#[cfg(test)]
mod tests;
mod unused;
mod values;
mod variables;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use slimfaas_model::problem::Problem;

use self::draft::ConfigDraft;
use self::options::{ADVANCED_OPTIONS, all_options, common_options};
use self::schema::EnvOption;
use self::unused::{UNUSED, UnusedOptions};
pub use self::values::{OptionError, hosts, origins};
use self::variables::{Assignment, assignments, decode, given_text, unread_warning};
use crate::settings::Config;
use crate::text::quoted;

/// The file in which Kubernetes provides a pod's namespace.
const NAMESPACE_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/namespace";

/// A valid configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct Loaded {
    /// Effective configuration, with defaults applied.
    pub config: Config,
    /// Names that are unknown, unused or given twice.
    pub warnings: Vec<Problem>,
}

/// The errors of an invalid configuration. The caller exits with status 64.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invalid {
    /// Invalid values that prevent startup.
    pub problems: Vec<Problem>,
    /// Names that are unknown, unused or given twice.
    pub warnings: Vec<Problem>,
}

impl std::error::Error for Invalid {}

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the environment has invalid options")?;
        for problem in &self.problems {
            write!(f, "\n  {problem}")?;
        }
        Ok(())
    }
}

/// Loads the configuration from this process's environment.
///
/// # Errors
///
/// Reports all invalid options at once.
pub fn from_process() -> Result<Loaded, Invalid> {
    from_variables(BTreeMap::new())
}

/// The default log of local mode, which shares the terminal with the functions: problems, and why
/// processes start and stop.
const LOCAL_LOG_FILTER: &str = concat!(
    "warn,slimfaas_local=info,slimfaas_scaler=info,",
    "slimfaas_gateway::app::shutdown=info,slimfaas_dispatch::backlog=info",
);

/// Loads the configuration for local mode, overriding the orchestrator in the environment.
///
/// # Errors
///
/// Reports all invalid options at once.
pub fn from_process_for_local() -> Result<Loaded, Invalid> {
    let mut given = BTreeMap::from([(options::ORCHESTRATOR.to_owned(), "Local".to_owned())]);

    // The log levels of the .NET host count as a given filter too.
    let mut variables = process_variables();
    add_dotnet_options(&mut variables, &mut Vec::new());
    if given_text(options::LOG_FILTER, &variables).is_none() {
        given.insert(options::LOG_FILTER.to_owned(), LOCAL_LOG_FILTER.to_owned());
    }

    from_variables(given)
}

/// Loads the configuration; `given` takes precedence over the process's variables.
fn from_variables(given: BTreeMap<String, String>) -> Result<Loaded, Invalid> {
    let (mut vars, not_utf8) = decode(std::env::vars_os());
    vars.extend(given);
    add_pod_namespace(&mut vars, std::fs::read_to_string(NAMESPACE_FILE).ok());
    load_onto(ConfigDraft::default(), vars, not_utf8)
}

/// Returns the variables that a manifest may refer to; those that are not UTF-8 are omitted.
pub fn process_variables() -> BTreeMap<String, String> {
    let (variables, _not_utf8) = decode(std::env::vars_os());
    variables
}

/// Uses the pod's namespace unless the operator sets one.
fn add_pod_namespace(vars: &mut BTreeMap<String, String>, pod_namespace: Option<String>) {
    if let Some(namespace) = pod_namespace
        && given_text(options::NAMESPACE, vars).is_none()
    {
        vars.insert(options::NAMESPACE.to_owned(), namespace);
    }
}

/// Replaces the variables of the .NET host by the options that they imply, unless the operator sets
/// those.
fn add_dotnet_options(vars: &mut BTreeMap<String, String>, warnings: &mut Vec<Problem>) {
    for implied in dotnet::translate(vars, warnings) {
        match given_text(implied.option, vars) {
            None => {
                vars.insert(implied.option.to_owned(), implied.text);
            }
            Some(given) if given == implied.text => {}
            Some(_) => {
                let message = format!("overridden by {}", implied.option);
                warnings.push(Problem::new(implied.variable, message));
            }
        }
    }
}

/// Loads the configuration from `vars`. An empty value counts as absent.
///
/// # Errors
///
/// Reports all invalid options at once.
pub fn load(vars: impl IntoIterator<Item = (String, String)>) -> Result<Loaded, Invalid> {
    load_onto(ConfigDraft::default(), vars, Vec::new())
}

/// Applies `vars` to `draft`, and validates the result. `earlier_problems` are reported with the
/// problems found here.
fn load_onto(
    mut draft: ConfigDraft,
    vars: impl IntoIterator<Item = (String, String)>,
    earlier_problems: Vec<Problem>,
) -> Result<Loaded, Invalid> {
    (draft.warnings, draft.problems) = earlier_problems
        .into_iter()
        .partition(|problem| otlp::is_telemetry_option(&problem.key));

    // An empty value counts as absent.
    let mut vars: BTreeMap<String, String> = vars
        .into_iter()
        .filter(|(_, text)| !text.trim().is_empty())
        .collect();
    add_dotnet_options(&mut vars, &mut draft.warnings);

    let used_names = apply_options(&mut draft, &vars);
    otel::apply(&mut draft, &vars);
    resolve::resolve_dependent_options(&mut draft);
    warn_of_unused_variables(&mut draft, &vars, &used_names);

    let ConfigDraft {
        config,
        problems,
        warnings,
        ..
    } = draft;
    if !problems.is_empty() {
        return Err(Invalid { problems, warnings });
    }
    Ok(Loaded { config, warnings })
}

/// Applies every option, and returns the names of the variables that set one.
fn apply_options<'v>(
    draft: &mut ConfigDraft,
    vars: &'v BTreeMap<String, String>,
) -> BTreeSet<&'v str> {
    let mut used_names = BTreeSet::new();
    for option in all_options() {
        let assignments = assignments(option, vars);
        apply_option(draft, option, &assignments);
        for assignment in assignments {
            used_names.extend(assignment.names);
        }
    }
    used_names
}

fn warn_of_unused_variables(
    draft: &mut ConfigDraft,
    vars: &BTreeMap<String, String>,
    used_names: &BTreeSet<&str>,
) {
    for (name, text) in vars {
        if !used_names.contains(name.as_str())
            && let Some(warning) = unread_warning(name, text)
        {
            draft.warnings.push(warning);
        }
    }
}

/// Applies the first of an option's assignments, or its default if there is none.
fn apply_option(draft: &mut ConfigDraft, option: &EnvOption, assignments: &[Assignment<'_>]) {
    let Some((first, overridden)) = assignments.split_first() else {
        return apply_default(draft, option);
    };

    let name = first.name();
    for other in overridden.iter().filter(|other| other.text != first.text) {
        let message = format!("ignored: {name} is set to another value and takes precedence");
        draft.warn(other.name(), message);
    }

    let Err(error) = option.value.parse(draft, &first.text) else {
        return;
    };
    if otlp::is_telemetry_option(option.name()) {
        draft
            .warnings
            .push(otel::invalid_value_warning(name, &error));
        apply_default(draft, option);
    } else if first.text.trim_start().starts_with(['{', '[']) && first.text.contains('"') {
        // A JSON document may contain environment variables and arguments.
        draft.reject(name, error.to_string());
    } else if matches!(error, OptionError::EventTargets(_)) {
        // The valid entries may have secrets in their paths.
        draft.reject(name, error.to_string());
    } else {
        draft.reject(name, format!("found {}; {error}", quoted(&first.text)));
    }
}

fn apply_default(draft: &mut ConfigDraft, option: &EnvOption) {
    option
        .value
        .parse(draft, option.default)
        .expect("a default is valid");
}

/// Returns the text of `docs/reference/configuration.md`.
pub fn reference() -> String {
    let mut page = include_str!("env/head.md").to_owned();
    page.extend(common_options().map(option_row));

    page.push_str(include_str!("env/advanced.md"));
    page.extend(ADVANCED_OPTIONS.iter().map(option_row));

    page.push_str(include_str!("env/unused.md"));
    page.extend(UNUSED.iter().map(unused_row));
    page
}

fn option_row(option: &EnvOption) -> String {
    let name = option.name();
    let other_names = code_list(option.names.iter().copied().skip(1));
    let allowed = option.value.allowed();
    let default = match option.default {
        "" => "not set".to_owned(),
        value => format!("`{value}`"),
    };

    format!(
        "| `{name}` | {other_names} | {allowed} | {default} | {} |\n",
        option.doc
    )
}

fn unused_row(unused: &UnusedOptions) -> String {
    format!("| {} | {} |\n", code_list(unused.names()), unused.why)
}

fn code_list(names: impl Iterator<Item = &'static str>) -> String {
    let spans: Vec<String> = names.map(|name| format!("`{name}`")).collect();
    spans.join(", ")
}
