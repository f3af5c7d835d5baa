//! Recognizes credentials by the names of headers and query parameters. Pure.

use std::sync::LazyLock;

use aho_corasick::AhoCorasick;

use crate::net::percent;

const HIDDEN: &str = "(hidden)";

/// The header in which the Kafka connector lists those headers of a record that get no HTTP header
/// of their own, as `name=value,name`. Any entry may be a credential.
pub const RECORD_HEADER_LIST: &str = "kafka-headers";

/// Parts of the names of credentials. Hiding too much does little harm, since a replay sends the
/// original values.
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

/// Names of credentials that are also parts of harmless names. `Sec-WebSocket-Protocol` carries
/// tokens of browsers.
const SECRET_NAMES: [&str; 5] = ["code", "otp", "sec-websocket-protocol", "sid", "sig"];

fn is_secret(name: &str) -> bool {
    static PARTS: LazyLock<AhoCorasick> = LazyLock::new(|| searcher(SECRET_PARTS));

    SECRET_NAMES.contains(&name) || PARTS.is_match(name)
}

fn searcher(parts: &[&str]) -> AhoCorasick {
    AhoCorasick::new(parts).expect("a few short words fit an automaton")
}

/// Parts of the names of headers in which an authenticating proxy passes on its user.
const IDENTITY_PARTS: &[&str] = &[
    "-dn",
    "-org",
    "-sub",
    "-uid",
    "account",
    "cert",
    "client-id",
    "consumer",
    "customer",
    "email",
    "identity",
    "login",
    "principal",
    "tenant",
    "user",
];

/// Headers whose names resemble those of credentials or identities, but are neither.
const ANONYMOUS_HEADERS: [&str; 4] = [
    "user-agent",
    "sec-fetch-user",
    "idempotency-key",
    "slimfaas-ordering-key",
];

/// Endings that mark a query parameter as a credential even without a separator before them.
const SECRET_ENDINGS: [&str; 5] = ["apikey", "password", "secret", "signature", "token"];

/// Returns whether a header, named in lower case, may tell one caller from another.
pub fn identifies_caller(name: &str) -> bool {
    static PARTS: LazyLock<AhoCorasick> = LazyLock::new(|| searcher(IDENTITY_PARTS));

    if ANONYMOUS_HEADERS.contains(&name) {
        return false;
    }
    is_secret(name) || PARTS.is_match(name)
}

/// Returns the `name=value` pairs of a request target's query that are credentials: `access_token`
/// and `apiKey`, but not `author` or `monkey`.
pub fn in_query(target: &str) -> impl Iterator<Item = &str> {
    let (_path, query) = target.split_once('?').unwrap_or_default();
    query.split('&').filter(|pair| is_credential_pair(pair))
}

/// Returns a request target without the credentials in its query.
pub fn without_credentials(target: &str) -> String {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let pairs: Vec<&str> = query
        .split('&')
        .filter(|pair| !is_credential_pair(pair))
        .collect();
    format!("{path}?{}", pairs.join("&"))
}

fn is_credential_pair(pair: &str) -> bool {
    let Some((name, _value)) = pair.split_once('=') else {
        return false;
    };

    let name = name.to_ascii_lowercase();
    let last_word = name.rsplit(['-', '_', '.']).next().unwrap_or_default();
    SECRET_NAMES.contains(&name.as_str())
        || SECRET_PARTS.contains(&last_word)
        || SECRET_ENDINGS.iter().any(|ending| name.ends_with(ending))
}

fn is_secret_parameter(name: &str) -> bool {
    percent::decode(name).is_none_or(|name| is_secret(&name.to_ascii_lowercase()))
}

/// Returns the value of a header as text, without credentials. The name is in lower case.
pub fn redact_header(name: &str, value: &[u8]) -> String {
    if is_secret(name) || name == RECORD_HEADER_LIST {
        return HIDDEN.to_owned();
    }

    // `Referer` and others contain URLs.
    let value = String::from_utf8_lossy(value);
    if name == "x-callback-url" {
        redact_callback(&value)
    } else {
        redact_query(&value)
    }
}

/// Returns the target of a result callback without its secret, which may be anywhere in the path or
/// query of a URL.
pub fn redact_callback(target: &str) -> String {
    match target.split_once("://") {
        Some((scheme, rest)) if !target.starts_with('/') => {
            let authority = rest.split(['/', '?']).next().unwrap_or_default();
            format!("{scheme}://{authority}/{HIDDEN}")
        }
        _ => redact_query(target),
    }
}

/// Returns a URL or request target without the credentials in its query.
pub fn redact_query(target: &str) -> String {
    let Some((path, query)) = target.split_once('?') else {
        return target.to_owned();
    };

    let pairs = query.split('&').map(|pair| match pair.split_once('=') {
        Some((name, _)) if is_secret_parameter(name) => format!("{name}={HIDDEN}"),
        _ => pair.to_owned(),
    });
    format!("{path}?{}", pairs.collect::<Vec<_>>().join("&"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hides_the_listed_headers_of_a_record() {
        assert_eq!(redact_header("kafka-headers", b"api%20key=1"), HIDDEN);
        assert_eq!(redact_header("kafka-header-region", b"eu"), "eu");
    }
}
