//! Recognizes credentials by the names of headers and query parameters. Pure.

use slimfaas_model::percent;

const HIDDEN: &str = "(hidden)";

/// Parts of the names of credentials. Hiding too much does little harm, since a replay sends the original values.
const SECRET_PARTS: &[&str] = &[
    "assertion",
    "auth",
    "bearer",
    "cookie",
    "credential",
    "dpop",
    "hmac",
    "jwt",
    "key",
    "oidc",
    "pass",
    "pwd",
    "saml",
    "secret",
    "session",
    "signature",
    "ticket",
    "token",
];

/// Names of credentials that are also parts of harmless names. `Sec-WebSocket-Protocol` carries tokens of browsers.
const SECRET_NAMES: [&str; 5] = ["code", "otp", "sec-websocket-protocol", "sid", "sig"];

fn is_secret(name: &str) -> bool {
    SECRET_NAMES.contains(&name) || SECRET_PARTS.iter().any(|part| name.contains(part))
}

/// Returns the value of a header as text, without credentials. The name is in lower case.
pub(super) fn redact_header(name: &str, value: &[u8]) -> String {
    if is_secret(name) {
        return HIDDEN.to_owned();
    }
    // `Referer` and others contain URLs.
    redact_query(&String::from_utf8_lossy(value))
}

/// Returns a URL or request target without the credentials in its query.
pub(super) fn redact_query(target: &str) -> String {
    let Some((path, query)) = target.split_once('?') else { return target.to_owned() };
    let pairs = query.split('&').map(|pair| match pair.split_once('=') {
        Some((name, _)) if percent::decode(name).is_none_or(|name| is_secret(&name.to_ascii_lowercase())) => {
            format!("{name}={HIDDEN}")
        }
        _ => pair.to_owned(),
    });
    format!("{path}?{}", pairs.collect::<Vec<_>>().join("&"))
}
