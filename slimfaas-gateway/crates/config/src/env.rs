//! Loads [`Config`] from environment variables.
//!
//! `schema` defines how an option is declared, and `options` and `otlp` list all options. Invalid
//! values are all reported at once and prevent startup. Unknown names that look like options cause
//! a warning.

mod dotnet;
mod draft;
mod options;
mod otlp;
mod schema;
#[cfg(test)]
mod tests;
mod unused;
mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt::{self, Write as _};
use std::time::Duration;

use dotnet::ImpliedOption;
use draft::{ConfigDraft, OrchestratorKind};
use options::OPTIONS;
use otlp::{LOGS_OPTIONS, METRICS_OPTIONS, OTLP_OPTIONS, TRACES_OPTIONS};
use schema::{EnvOption, OptionValue};
use slimfaas_model::problem::Problem;
use unused::{UNUSED, UnusedOptions};
pub use values::{hosts, origins};

use crate::suggest;
use crate::text::quoted;
use crate::{Config, CorsOrigins, OrchestratorConfig, fixed_functions};

/// The file in which Kubernetes provides a pod's namespace.
const NAMESPACE_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/namespace";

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

/// All options, in the order of the reference page.
fn all_options() -> impl Iterator<Item = &'static EnvOption> {
    [
        OPTIONS,
        OTLP_OPTIONS,
        TRACES_OPTIONS,
        METRICS_OPTIONS,
        LOGS_OPTIONS,
    ]
    .into_iter()
    .flatten()
}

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
const LOCAL_LOG_FILTER: &str = "warn,openraft=off,slimfaas_local=info,slimfaas_scaler=info,\
    slimfaas_gateway::app=info,slimfaas_gateway::app::budgets=warn,slimfaas_gateway::app::dashboard=warn";

/// Loads the configuration for local mode, overriding the orchestrator in the environment.
///
/// # Errors
///
/// Reports all invalid options at once.
pub fn from_process_for_local() -> Result<Loaded, Invalid> {
    let mut given = BTreeMap::from([(options::ORCHESTRATOR.to_owned(), "Local".to_owned())]);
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
    decode(std::env::vars_os()).0
}

/// Uses the pod's namespace unless the operator sets one.
fn add_pod_namespace(vars: &mut BTreeMap<String, String>, pod_namespace: Option<String>) {
    if let Some(namespace) =
        pod_namespace.filter(|_| given_text(options::NAMESPACE, vars).is_none())
    {
        vars.insert(options::NAMESPACE.to_owned(), namespace);
    }
}

/// Replaces the variables of the .NET host by the options that they imply, unless the operator sets
/// those.
fn add_dotnet_options(vars: &mut BTreeMap<String, String>, warnings: &mut Vec<Problem>) {
    for ImpliedOption {
        variable,
        option,
        text,
    } in dotnet::translate(vars, warnings)
    {
        match given_text(option, vars) {
            None => _ = vars.insert(option.to_owned(), text),
            Some(given) if given == text => {}
            Some(_) => warnings.push(Problem::new(variable, format!("overridden by {option}"))),
        }
    }
}

/// Returns the value that `vars` has for the option `name`, under any of its names.
fn given_text(name: &str, vars: &BTreeMap<String, String>) -> Option<String> {
    let option = OPTIONS
        .iter()
        .find(|option| option.names[0] == name)
        .expect("it is an option");
    given(option, vars)
        .into_iter()
        .map(|given| given.text)
        .find(|text| !text.is_empty())
}

/// Returns the variables as text. A value that is not UTF-8 is a problem if its name is an option.
fn decode(
    vars: impl IntoIterator<Item = (OsString, OsString)>,
) -> (BTreeMap<String, String>, Vec<Problem>) {
    let mut texts = BTreeMap::new();
    let mut problems = Vec::new();
    for (name, value) in vars {
        let Ok(name) = name.into_string() else {
            continue;
        };
        match value.into_string() {
            Ok(text) => {
                texts.insert(name, text);
            }
            Err(_)
                if all_options()
                    .any(|option| option.names.iter().any(|known| is_same(known, &name))) =>
            {
                problems.push(Problem::new(name, "the value is not UTF-8 text"));
            }
            Err(_) => {}
        }
    }
    (texts, problems)
}

/// Loads the configuration from `vars`. An empty value counts as absent.
///
/// # Errors
///
/// Reports all invalid options at once.
pub fn load(vars: impl IntoIterator<Item = (String, String)>) -> Result<Loaded, Invalid> {
    load_onto(ConfigDraft::default(), vars, Vec::new())
}

fn load_onto(
    mut draft: ConfigDraft,
    vars: impl IntoIterator<Item = (String, String)>,
    mut problems: Vec<Problem>,
) -> Result<Loaded, Invalid> {
    let mut vars: BTreeMap<String, String> = vars
        .into_iter()
        .filter(|(_, text)| !text.trim().is_empty())
        .collect();
    let mut warnings = Vec::new();
    add_dotnet_options(&mut vars, &mut warnings);
    let mut read: BTreeSet<String> = BTreeSet::new();
    for option in all_options() {
        let given = given(option, &vars);
        read.extend(
            given
                .iter()
                .flat_map(|given| given.vars.iter().map(|name| (*name).to_owned())),
        );
        let Some(used) = given.first() else {
            option
                .value
                .parse(&mut draft, option.default)
                .expect("a default is valid");
            continue;
        };
        for other in given.iter().skip(1).filter(|other| other.text != used.text) {
            let message = format!(
                "ignored: {} is set to another value and takes precedence",
                used.vars[0]
            );
            warnings.push(Problem::new(other.vars[0], message));
        }
        if let Err(reason) = option.value.parse(&mut draft, &used.text) {
            problems.push(Problem::new(
                used.vars[0],
                format!("found {}; {reason}", quoted(&used.text)),
            ));
        }
    }
    warnings.append(&mut draft.warnings);
    choose_cluster(&mut draft, &mut problems, &mut warnings);
    choose_store(&mut draft.config);
    otlp::finish(&mut draft);
    check_nodes(&draft.config, &mut problems, &mut warnings);
    check_domains(&draft.config, &mut problems);
    warnings.extend(
        vars.iter()
            .filter(|(name, _)| !read.contains(*name))
            .filter_map(warn_about),
    );
    if problems.is_empty() {
        Ok(Loaded {
            config: draft.config,
            warnings,
        })
    } else {
        Err(Invalid { problems, warnings })
    }
}

/// An option's value in the environment.
struct Given<'v> {
    /// One variable, or those of a numbered list.
    vars: Vec<&'v str>,
    text: String,
}

/// All values of `option`, in order of precedence: current names before old ones.
fn given<'v>(option: &EnvOption, vars: &'v BTreeMap<String, String>) -> Vec<Given<'v>> {
    let mut all = Vec::new();
    for &known in option.names {
        if let Some((name, text)) = vars.get_key_value(known) {
            all.push(Given {
                vars: vec![name],
                text: text.trim().to_owned(),
            });
        }
        let other_case = vars
            .iter()
            .filter(|(name, _)| *name != known && is_same(known, name));
        all.extend(other_case.map(|(name, text)| Given {
            vars: vec![name],
            text: text.trim().to_owned(),
        }));
        if matches!(option.value, OptionValue::List(..)) && is_hierarchical(known) {
            all.extend(numbered(known, vars));
        }
    }
    all
}

/// Joins `Name__0`, `Name__1`, … into one comma-separated value.
fn numbered<'v>(known: &str, vars: &'v BTreeMap<String, String>) -> Option<Given<'v>> {
    let mut items: Vec<(u32, &str, &str)> = Vec::new();
    for (name, text) in vars {
        if let Some((start, number)) = name.rsplit_once("__")
            && is_same(known, start)
            && let Ok(number) = number.parse()
        {
            items.push((number, name, text.trim()));
        }
    }
    items.sort_unstable();
    let text: Vec<&str> = items.iter().map(|(_, _, text)| *text).collect();
    let vars: Vec<&str> = items.iter().map(|(_, name, _)| *name).collect();
    if vars.is_empty() {
        None
    } else {
        Some(Given {
            vars,
            text: text.join(","),
        })
    }
}

/// Hierarchical names are not case sensitive, as in .NET; others are.
fn is_same(known: &str, name: &str) -> bool {
    if is_hierarchical(known) {
        known.eq_ignore_ascii_case(name)
    } else {
        known == name
    }
}

fn is_hierarchical(name: &str) -> bool {
    name.contains("__")
}

/// The mount path of the volume in the manifests.
const KUBERNETES_STORE: &str = "/var/lib/slimfaas";

/// Default drain delay on Kubernetes. Cluster nodes stop routing to a terminating pod within a
/// second or two; load balancers may take longer.
const KUBERNETES_DRAIN_DELAY: Duration = Duration::from_secs(5);

/// The orchestrator and the fixed list determine the cluster. The list is validated here, so that
/// the start cannot fail later.
fn choose_cluster(
    draft: &mut ConfigDraft,
    problems: &mut Vec<Problem>,
    warnings: &mut Vec<Problem>,
) {
    let functions = draft.functions.take();
    draft.config.orchestrator = match (draft.orchestrator, functions) {
        (OrchestratorKind::Unset | OrchestratorKind::Fixed, Some(text)) => {
            // An invalid template was already reported.
            if let Ok(base) = draft.config.url_templates() {
                match fixed_functions::parse(&text, &base, &draft.config.namespace) {
                    Ok(list) => warnings.extend(list.warnings),
                    Err(errors) => problems.extend(errors),
                }
            }
            OrchestratorConfig::Fixed(text)
        }
        (OrchestratorKind::Fixed, None) => {
            let message = format!(
                "the orchestrator is Mock, but {} is not set",
                fixed_functions::KEY
            );
            problems.push(Problem::new(options::ORCHESTRATOR, message));
            OrchestratorConfig::Fixed(String::new())
        }
        (OrchestratorKind::Unset | OrchestratorKind::Kubernetes, None) => {
            OrchestratorConfig::Kubernetes
        }
        (OrchestratorKind::Local, None) => OrchestratorConfig::Local,
        (configured, Some(_)) => {
            let message = "ignored: another orchestrator is configured; to use the list, set SLIMFAAS_ORCHESTRATOR to Mock";
            warnings.push(Problem::new(fixed_functions::KEY, message));
            if configured == OrchestratorKind::Local {
                OrchestratorConfig::Local
            } else {
                OrchestratorConfig::Kubernetes
            }
        }
    };
    let is_local = draft.config.orchestrator == OrchestratorConfig::Local;
    let default = if is_local {
        CorsOrigins::Listed(Vec::new())
    } else {
        CorsOrigins::Any
    };
    draft.config.cors = draft.cors.take().unwrap_or(default);
    let is_kubernetes = draft.config.orchestrator == OrchestratorConfig::Kubernetes;
    let default = if is_kubernetes {
        KUBERNETES_DRAIN_DELAY
    } else {
        Duration::ZERO
    };
    draft.config.drain_delay = draft.drain_delay.unwrap_or(default);
}

/// Applies the orchestrator's default directory. In local mode, the manifest has it.
fn choose_store(config: &mut Config) {
    config.store_is_temporary = matches!(config.orchestrator, OrchestratorConfig::Fixed(_))
        && config.store_directory.is_none();
    config.store_is_ephemeral |= config.store_is_temporary;
    config.store_directory = match (&config.orchestrator, config.store_directory.take()) {
        (OrchestratorConfig::Kubernetes, None) => Some(KUBERNETES_STORE.into()),
        (OrchestratorConfig::Fixed(_), None) => {
            // The port separates the gateways of a machine, and stays the same across restarts.
            let port = config.listen.ports.iter().copied().find(|port| *port != 0);
            let instance = port.map_or_else(std::process::id, u32::from);
            Some(std::env::temp_dir().join(format!("slimfaas-{}-{instance}", config.pod_name)))
        }
        (OrchestratorConfig::Fixed(_), Some(dir)) if dir.as_os_str() == "none" => None,
        (_, dir) => dir,
    };
}

/// Rejects function domains in which every name is one of the gateway's.
fn check_domains(config: &Config, problems: &mut Vec<Problem>) {
    let rules = config.host_rules();
    for domain in config
        .function_domains
        .iter()
        .filter(|domain| rules.is_gateway(&format!("*.{domain}")))
    {
        let message = format!(
            "all names in {domain} are the gateway's, as Services or by SlimFaas__AllowedHosts; choose another domain, \
             or list the gateway's names one by one"
        );
        problems.push(Problem::new(options::FUNCTION_DOMAINS, message));
    }
}

fn check_nodes(config: &Config, problems: &mut Vec<Problem>, warnings: &mut Vec<Problem>) {
    if config.peer.nodes.is_empty() {
        return;
    }
    if !matches!(config.orchestrator, OrchestratorConfig::Fixed(_)) {
        let message = "ignored: it only applies to a fixed list of functions";
        warnings.push(Problem::new(options::PEER_NODES, message));
    } else if config.peer.key_file.is_none() {
        let message = "gateways need a shared key: set SlimFaas__Peer__KeyFile on all of them";
        problems.push(Problem::new(options::PEER_NODES, message));
    }
}

/// Returns the warning about a variable that no option uses, if it looks like one.
fn warn_about((name, text): (&String, &String)) -> Option<Problem> {
    if let Some(unused) = UNUSED
        .iter()
        .find(|unused| unused.names().any(|known| is_same(known, name)))
    {
        return Some(Problem::new(
            name,
            format!("this option has no effect: {}", unused.why),
        ));
    }
    let upper = name.to_ascii_uppercase().replace(':', "__");
    if !PREFIXES.iter().any(|prefix| upper.starts_with(prefix)) || is_service_variable(name, text) {
        return None;
    }
    let known = all_options().flat_map(|option| option.names.iter().copied());
    let known = known.chain(UNUSED.iter().flat_map(UnusedOptions::names));
    Some(Problem::new(
        name,
        format!(
            "unknown option, ignored{}",
            suggest::did_you_mean(name, known)
        ),
    ))
}

/// Kubernetes sets variables for each Service: for `slimfaas`, `SLIMFAAS_SERVICE_HOST`,
/// `SLIMFAAS_SERVICE_PORT_HTTP`, `SLIMFAAS_PORT=tcp://…`, `SLIMFAAS_PORT_5000_TCP_ADDR`.
fn is_service_variable(name: &str, text: &str) -> bool {
    if name.ends_with("_SERVICE_HOST")
        || name.ends_with("_SERVICE_PORT")
        || name.contains("_SERVICE_PORT_")
    {
        return true;
    }
    if name.ends_with("_PORT") && text.contains("://") {
        return true;
    }
    name.match_indices("_PORT_").any(|(at, port)| {
        let mut words = name[at + port.len()..].split('_');
        let is_number = words
            .next()
            .is_some_and(|w| !w.is_empty() && w.bytes().all(|b| b.is_ascii_digit()));
        is_number
            && matches!(words.next(), Some("TCP" | "UDP" | "SCTP"))
            && matches!(words.next(), None | Some("PROTO" | "PORT" | "ADDR"))
            && words.next().is_none()
    })
}

/// Returns the text of `docs/configuration.md`.
pub fn reference() -> String {
    let mut out = include_str!("env/head.md").to_owned();
    for EnvOption {
        names,
        default,
        doc,
        value,
    } in all_options()
    {
        let old: Vec<String> = names[1..].iter().map(|name| format!("`{name}`")).collect();
        let default = if default.is_empty() {
            "not set".to_owned()
        } else {
            format!("`{default}`")
        };
        let (name, old, allowed) = (names[0], old.join(", "), value.allowed());
        writeln!(out, "| `{name}` | {old} | {allowed} | {default} | {doc} |")
            .expect("writing to a string succeeds");
    }
    out.push_str(include_str!("env/unused.md"));
    for unused in UNUSED {
        let names: Vec<String> = unused.names().map(|name| format!("`{name}`")).collect();
        writeln!(out, "| {} | {} |", names.join(", "), unused.why)
            .expect("writing to a string succeeds");
    }
    out
}
