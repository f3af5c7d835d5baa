//! Translates the variables of the .NET host (listen URLs and log levels) into options.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use slimfaas_model::problem::Problem;

use super::options::{LISTEN_ADDRESS, LOG_FILTER, PORTS};
use crate::text::quoted;

const URLS: &str = "ASPNETCORE_URLS";
const HTTP_PORTS: &str = "ASPNETCORE_HTTP_PORTS";

/// Log categories and their targets. Later directives override earlier ones.
const LOG_CATEGORIES: [(&str, &str); 3] = [
    ("Logging__LogLevel__Default", "slimfaas"),
    ("Logging__LogLevel__SlimFaas", "slimfaas"),
    ("Logging__LogLevel__SlimData", "slimfaas_store"),
];

/// The value that a .NET variable implies for an option.
pub(super) struct ImpliedOption {
    pub(super) variable: &'static str,
    pub(super) option: &'static str,
    pub(super) text: String,
}

/// Removes the .NET variables from `vars`, and returns the options that they imply. Unusable URLs
/// and levels only cause warnings: in local mode they may be meant for other processes.
pub(super) fn translate(
    vars: &mut BTreeMap<String, String>,
    warnings: &mut Vec<Problem>,
) -> Vec<ImpliedOption> {
    let urls = take(vars, URLS);
    let http_ports = take(vars, HTTP_PORTS);
    let mut implied = match (urls, http_ports) {
        (Some(urls), _) => listen_options(&urls, warnings),
        (None, Some(ports)) => {
            vec![ImpliedOption {
                variable: HTTP_PORTS,
                option: PORTS,
                text: ports.replace(';', ","),
            }]
        }
        (None, None) => Vec::new(),
    };

    if let Some(filter) = log_filter(vars, warnings) {
        implied.push(filter);
    }
    implied
}

/// Removes a variable in any spelling that .NET accepts.
fn take(vars: &mut BTreeMap<String, String>, variable: &str) -> Option<String> {
    let name = vars
        .keys()
        .find(|name| name.replace(':', "__").eq_ignore_ascii_case(variable))?
        .clone();
    vars.remove(&name)
}

/// Translates the semicolon-separated `ASPNETCORE_URLS` into the options for ports and listen
/// address. The gateway binds a single address, so only the first URL's host is used.
fn listen_options(urls: &str, warnings: &mut Vec<Problem>) -> Vec<ImpliedOption> {
    let mut hosts = Vec::new();
    let mut ports = Vec::new();
    for url in urls.split(';').map(str::trim).filter(|url| !url.is_empty()) {
        let Some((host, port)) = host_and_port(url) else {
            let message = format!(
                "{} is ignored; allowed: http://host:port (terminate TLS at an ingress)",
                quoted(url)
            );
            warnings.push(Problem::new(URLS, message));
            continue;
        };

        hosts.push(host);
        let port = port.to_string();
        if !ports.contains(&port) {
            ports.push(port);
        }
    }

    let Some(first_host) = hosts.first() else {
        return Vec::new();
    };

    let mut options = vec![ImpliedOption {
        variable: URLS,
        option: PORTS,
        text: ports.join(","),
    }];
    // A host such as `*` binds all addresses, and implies no option.
    if let Some(address) = listen_address(first_host) {
        options.push(ImpliedOption {
            variable: URLS,
            option: LISTEN_ADDRESS,
            text: address.to_string(),
        });
    }
    options
}

/// Returns the address that Kestrel binds for a host; `None` for a name that binds all addresses.
fn listen_address(host: &str) -> Option<IpAddr> {
    if host.eq_ignore_ascii_case("localhost") {
        return Some(Ipv4Addr::LOCALHOST.into());
    }
    host.parse().ok()
}

fn host_and_port(url: &str) -> Option<(&str, u16)> {
    let authority = url.strip_prefix("http://")?.trim_end_matches('/');
    let (host, port) = match authority.rsplit_once(':') {
        Some(parts) if !authority.ends_with(']') => parts,
        _ => (authority, "80"),
    };
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

/// Removes the `Logging__LogLevel__…` variables from `vars`, and translates them into one log
/// filter. Returns `None` if none of them has a valid level.
fn log_filter(
    vars: &mut BTreeMap<String, String>,
    warnings: &mut Vec<Problem>,
) -> Option<ImpliedOption> {
    // The gateway's own target always has a level, from which that of the libraries is derived.
    let mut levels = BTreeMap::from([("slimfaas", "info")]);
    let mut last_variable = None;
    for (variable, target) in LOG_CATEGORIES {
        let Some(text) = take(vars, variable) else {
            continue;
        };
        let Some(level) = log_level(&text) else {
            let allowed = "Trace, Debug, Information, Warning, Error, Critical or None";
            let message = format!("{text:?} is ignored; allowed: {allowed}");
            warnings.push(Problem::new(variable, message));
            continue;
        };

        levels.insert(target, level);
        last_variable = Some(variable);
    }

    // A warning about the filter can name only one of its variables.
    let variable = last_variable?;
    Some(ImpliedOption {
        variable,
        option: LOG_FILTER,
        text: filter_text(&levels),
    })
}

fn log_level(dotnet_level: &str) -> Option<&'static str> {
    match dotnet_level.trim().to_ascii_lowercase().as_str() {
        "trace" => Some("trace"),
        "debug" => Some("debug"),
        "information" => Some("info"),
        "warning" => Some("warn"),
        "error" | "critical" => Some("error"),
        "none" => Some("off"),
        _ => None,
    }
}

/// Writes the levels of log targets in the syntax of `RUST_LOG`.
fn filter_text(levels: &BTreeMap<&str, &str>) -> String {
    // Below `info`, libraries log every frame.
    let libraries = match levels["slimfaas"] {
        "trace" | "debug" => "info",
        level => level,
    };
    let directives: Vec<String> = levels
        .iter()
        .map(|(target, level)| format!("{target}={level}"))
        .collect();
    format!("{libraries},{}", directives.join(","))
}
