//! Recognizes the values that prove that a repeated request comes from the caller of the first one.
//! Pure.
//!
//! Everything that may tell callers apart scopes an idempotency key, but much of that is public. So
//! a proof needs an entry in the lists here.

/// Length from which the value of a cookie or a query parameter can be a secret.
const SECRET_BYTES_MIN: usize = 16;

/// Headers with a token, or with a user whom a proxy has authenticated.
const AUTHENTICATING_HEADERS: &[&str] = &[
    "authorization",
    "cf-access-jwt-assertion",
    "remote-user",
    "x-amzn-oidc-identity",
    "x-auth-request-email",
    "x-auth-request-user",
    "x-authentik-uid",
    "x-forwarded-email",
    "x-forwarded-user",
    "x-goog-authenticated-user-id",
    "x-ms-client-principal-id",
    "x-remote-user",
    "x-webauth-user",
];

/// Endings of the names of further headers with a secret.
const AUTHENTICATING_ENDINGS: [&str; 4] = ["access-token", "api-key", "apikey", "auth-token"];

/// Parts of the names of session cookies.
const SESSION_PARTS: [&str; 6] = ["auth", "identity", "jwt", "logged_in", "sess", "token"];

/// Prefixes of the `name=value` pairs that the gateway, load balancers, CDNs and analytics set, in
/// lower case. None may match the cookie of a login, such as `AWSELBAuthSessionCookie`.
const INFRASTRUCTURE_COOKIES: &[&str] = &[
    "__cf_bm=",
    "__cflb=",
    "__cfruid=",
    "_cfuvid=",
    "_ga=",
    "_ga_",
    "_gid=",
    "ak_bmsc=",
    "applicationgatewayaffinity",
    "arraffinity",
    "aslbsa",
    "awsalb",
    "awselb=",
    "awselbcors=",
    "bigipserver",
    "bm_sv=",
    "bm_sz=",
    "gcilb=",
    "gclb=",
    "incap_ses_",
    "ingresscookie=",
    "route=",
    "serverid=",
    "slimfaas-affinity-",
];

/// Returns whether a header, named in lower case, has a secret or an authenticated user.
pub(super) fn is_authenticating_header(name: &str) -> bool {
    let mut endings = AUTHENTICATING_ENDINGS.iter();
    AUTHENTICATING_HEADERS.contains(&name) || endings.any(|ending| name.ends_with(ending))
}

/// Returns whether the value of a `name=value` pair is long enough for a secret, unlike `code=US`.
pub(super) fn has_secret_value(pair: &[u8]) -> bool {
    let value = pair.splitn(2, |byte| *byte == b'=').nth(1);
    value.is_some_and(|value| value.len() >= SECRET_BYTES_MIN)
}

/// Returns whether a cookie's `name=value` pair has the secret of a session.
pub(super) fn is_session_cookie(pair: &[u8]) -> bool {
    let name = pair.split(|byte| *byte == b'=').next().unwrap_or_default();
    let value = &pair[name.len()..];
    let name = String::from_utf8_lossy(name).to_ascii_lowercase();

    let names_session =
        name.ends_with("sid") || SESSION_PARTS.iter().any(|part| name.contains(part));
    if names_session {
        has_secret_value(pair)
    } else {
        has_random_part(value)
    }
}

/// Returns whether a cookie's `name=value` pair says nothing about the user, and may change between
/// a request and its retry.
pub(super) fn is_infrastructure_cookie(pair: &[u8]) -> bool {
    let pair = pair.to_ascii_lowercase();
    let mut prefixes = INFRASTRUCTURE_COOKIES.iter();
    prefixes.any(|prefix| pair.starts_with(prefix.as_bytes()))
}

/// Returns whether a text has 32 hexadecimal digits that look random, as a UUID has.
pub(super) fn has_random_part(text: &[u8]) -> bool {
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
