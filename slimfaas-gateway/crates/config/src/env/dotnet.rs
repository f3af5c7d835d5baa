//! Translates the variables of the .NET host (listen URLs and log levels) into options.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use slimfaas_model::problem::Problem;

use super::options::{LISTEN_ADDRESS, LOG_FILTER, PORTS};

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
    let mut implied = match (take(vars, URLS), take(vars, HTTP_PORTS)) {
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
    implied.extend(log_filter(vars, warnings));
    implied
}

/// Removes a variable in any spelling that .NET accepts.
fn take(vars: &mut BTreeMap<String, String>, known: &str) -> Option<String> {
    let name = vars
        .keys()
        .find(|name| name.replace(':', "__").eq_ignore_ascii_case(known))?
        .clone();
    vars.remove(&name)
}

fn listen_options(urls: &str, warnings: &mut Vec<Problem>) -> Vec<ImpliedOption> {
    let (mut first_host, mut ports) = (None, Vec::new());
    for url in urls.split(';').map(str::trim).filter(|url| !url.is_empty()) {
        let Some((host, port)) = host_and_port(url) else {
            let message = format!(
                "{url:?} is ignored; allowed: http://host:port (terminate TLS at an ingress)"
            );
            warnings.push(Problem::new(URLS, message));
            continue;
        };
        first_host = first_host.or(Some(host));
        let port = port.to_string();
        if !ports.contains(&port) {
            ports.push(port);
        }
    }
    // Kestrel binds all addresses for any other name.
    let address: Option<IpAddr> = match first_host {
        None => return Vec::new(),
        Some(host) if host.eq_ignore_ascii_case("localhost") => Some(Ipv4Addr::LOCALHOST.into()),
        Some(host) => host.parse().ok(),
    };
    let options = [(PORTS, ports.join(","))]
        .into_iter()
        .chain(address.map(|ip| (LISTEN_ADDRESS, ip.to_string())));
    options
        .map(|(option, text)| ImpliedOption {
            variable: URLS,
            option,
            text,
        })
        .collect()
}

fn host_and_port(url: &str) -> Option<(&str, u16)> {
    let authority = url.strip_prefix("http://")?.trim_end_matches('/');
    let (host, port) = authority
        .rsplit_once(':')
        .filter(|_| !authority.ends_with(']'))
        .unwrap_or((authority, "80"));
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

fn log_filter(
    vars: &mut BTreeMap<String, String>,
    warnings: &mut Vec<Problem>,
) -> Option<ImpliedOption> {
    let mut levels = BTreeMap::from([("slimfaas", "info")]);
    let mut used = None;
    for (variable, target) in LOG_CATEGORIES {
        let Some(text) = take(vars, variable) else {
            continue;
        };
        let level = match text.trim().to_ascii_lowercase().as_str() {
            "trace" => "trace",
            "debug" => "debug",
            "information" => "info",
            "warning" => "warn",
            "error" | "critical" => "error",
            "none" => "off",
            _ => {
                let allowed = "Trace, Debug, Information, Warning, Error, Critical or None";
                warnings.push(Problem::new(
                    variable,
                    format!("{text:?} is ignored; allowed: {allowed}"),
                ));
                continue;
            }
        };
        levels.insert(target, level);
        used = Some(variable);
    }
    // Below `info`, libraries log every frame.
    let libraries = match levels["slimfaas"] {
        "trace" | "debug" => "info",
        level => level,
    };
    let directives: Vec<String> = levels
        .iter()
        .map(|(target, level)| format!("{target}={level}"))
        .collect();
    let text = format!("{libraries},openraft=off,{}", directives.join(","));
    Some(ImpliedOption {
        variable: used?,
        option: LOG_FILTER,
        text,
    })
}
