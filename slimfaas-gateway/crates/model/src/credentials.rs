//! Recognizes credentials by the names of headers, cookies and query parameters. Pure.

use crate::percent;

const HIDDEN: &str = "(hidden)";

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
    SECRET_NAMES.contains(&name) || SECRET_PARTS.iter().any(|part| name.contains(part))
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
    if ANONYMOUS_HEADERS.contains(&name) {
        return false;
    }
    is_secret(name) || IDENTITY_PARTS.iter().any(|part| name.contains(part))
}

/// Parts of the names of headers whose value many users share.
const GROUP_PARTS: [&str; 4] = ["-org", "account", "customer", "tenant"];

/// Prefixes of the headers that describe an event or a record, such as `ce-partitionkey`.
const DATA_PREFIXES: [&str; 2] = ["ce-", "kafka-"];

/// Length from which a value counts as a secret if its name, such as `key` or `code`, is ambiguous.
const SECRET_BYTES_MIN: usize = 16;

/// Returns whether a header, named in lower case, has a secret, or a user whom a proxy has
/// authenticated. Other headers that [`identifies_caller`] accepts may have a well-known value.
pub fn authenticates_caller(name: &str, value: &[u8]) -> bool {
    if !identifies_caller(name) || DATA_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        return false;
    }
    if name.ends_with("key") && !name.contains("api") {
        return value.len() >= SECRET_BYTES_MIN;
    }
    is_secret(name) || name.contains("user") || !GROUP_PARTS.iter().any(|part| name.contains(part))
}

/// Returns whether a pair from [`in_query`] is long enough for a secret, unlike `code=US`.
pub fn has_secret_value(pair: &[u8]) -> bool {
    let value = pair.splitn(2, |byte| *byte == b'=').nth(1);
    value.is_some_and(|value| value.len() >= SECRET_BYTES_MIN)
}

/// Prefixes of the cookies that load balancers, CDNs and analytics set, in lower case. Their values
/// change between the requests of one client.
const INFRASTRUCTURE_COOKIES: &[&str] = &[
    "__cf",
    "_cfuvid",
    "_ga",
    "_gid",
    "ak_bmsc",
    "applicationgatewayaffinity",
    "arraffinity",
    "aslbsa",
    "awsalb",
    "awselb",
    "bigipserver",
    "bm_s",
    "gcilb",
    "gclb",
    "incap_ses",
    "ingresscookie",
    "nsc_",
    "route=",
    "serverid=",
];

/// Parts of the names of session cookies, besides those of [`SECRET_PARTS`].
const SESSION_PARTS: [&str; 5] = ["identity", "login", "sess", "sid", "user"];

/// The meaning of a cookie for the identity of its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CookieKind {
    /// The cookie names a session or has a secret.
    Session,
    /// The cookie belongs to a load balancer, a CDN or analytics.
    Infrastructure,
    /// The cookie's name does not tell.
    Unknown,
}

impl CookieKind {
    /// Classifies a `name=value` pair.
    pub fn of(pair: &[u8]) -> Self {
        let pair = String::from_utf8_lossy(pair).to_ascii_lowercase();
        let (name, value) = pair.split_once('=').unwrap_or((&pair, ""));

        let mut prefixes = INFRASTRUCTURE_COOKIES.iter();
        let is_session = is_secret(name) || SESSION_PARTS.iter().any(|part| name.contains(part));
        if is_session && !value.is_empty() {
            Self::Session
        } else if prefixes.any(|prefix| pair.starts_with(prefix)) {
            Self::Infrastructure
        } else {
            Self::Unknown
        }
    }
}

/// Returns whether a text has 32 hexadecimal digits that look random, as a UUID has.
pub fn has_random_part(text: &[u8]) -> bool {
    const DIGITS_MIN: usize = 32;
    const DISTINCT_DIGITS_MIN: u32 = 8;

    let mut runs = text.split(|byte| !byte.is_ascii_hexdigit() && *byte != b'-');
    runs.any(|run| {
        let digits = run.iter().filter_map(|byte| char::from(*byte).to_digit(16));
        let seen = digits
            .clone()
            .fold(0_u16, |seen, digit| seen | (1 << digit));
        // Decimal digits alone are a date or a counter.
        let has_letter = seen >> 10 != 0;
        digits.count() >= DIGITS_MIN && seen.count_ones() >= DISTINCT_DIGITS_MIN && has_letter
    })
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
    if is_secret(name) {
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
