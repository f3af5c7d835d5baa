//! Parses the headers with which a caller steers stored work: idempotency key, delay, ordering key
//! and callback. Pure.

use std::time::Duration;

use chrono::{DateTime, Utc};
use ring::digest::{self, Context, SHA256};
use slimfaas_model::callback::CallbackUrl;
use slimfaas_model::caller::Caller;
use slimfaas_model::client::ClientAddress;
use slimfaas_model::credentials::{self, CookieKind};
use slimfaas_model::function::FunctionId;
use slimfaas_model::host::Host;
use slimfaas_model::spec::{AsyncOptions, CALL_DELAY_MAX, ExternalOptions, IdempotencyScope};

use crate::rejection::{OptionDenied, Rejection};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Default and longest retention of an idempotency key after the end of its call.
const KEY_RETENTION: Duration = DAY;

/// Maximum length of an idempotency key or an ordering key, in bytes.
const KEY_BYTES_MAX: usize = 255;

/// The headers of [`CallHeaders`], as they are written in messages.
const NAMES: [&str; 6] = [
    IDEMPOTENCY_KEY,
    IDEMPOTENCY_TTL,
    "SlimFaas-Delay",
    "SlimFaas-Not-Before",
    "SlimFaas-Ordering-Key",
    CALLBACK_URL,
];
const IDEMPOTENCY_KEY: &str = "Idempotency-Key";
const IDEMPOTENCY_TTL: &str = "SlimFaas-Idempotency-Ttl";
const CALLBACK_URL: &str = "X-Callback-Url";

/// The valid values of the headers, as they are described in messages.
const EXPECTED_KEY: &str = "1 to 255 printable ASCII characters";
const EXPECTED_TTL: &str = "seconds from 0 to 86400";
const EXPECTED_DELAY: &str = "seconds from 0 to 2592000 (30 days)";
const EXPECTED_TIME: &str = "a time such as 2030-01-31T12:00:00Z, at most 30 days ahead";
const EXPECTED_URL: &str = "an http or https URL without user and fragment, or a path";

/// The headers that change what a request asks for, or where its result goes. Others may differ
/// between a request and its retry.
const DEFINING_HEADERS: [&str; 15] = [
    "accept",
    "accept-language",
    "content-encoding",
    "content-language",
    "content-range",
    "content-type",
    "if-match",
    "if-none-match",
    "if-unmodified-since",
    "range",
    "slimfaas-ordering-key",
    "x-callback-url",
    "x-forwarded-host",
    "x-forwarded-prefix",
    "x-http-method-override",
];

/// A header with its name in lower case.
pub type Header<'a> = (&'a str, &'a [u8]);

/// The valid options in the headers of a request.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct CallHeaders<'a> {
    /// The idempotency key, and its retention.
    pub key: Option<(&'a str, Duration)>,
    /// The earliest start.
    pub delay: Option<Delay>,
    /// The ordering key.
    pub ordering: Option<&'a str>,
    /// The target of the result.
    pub callback: Option<CallbackUrl>,
}

/// The earliest start of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delay {
    /// A time after the call is stored.
    For(Duration),
    /// An instant, which may have passed.
    Until(DateTime<Utc>),
}

impl<'a> CallHeaders<'a> {
    /// Parses the options. `X-Callback-Url` is ignored unless the function `has_callbacks`. Its
    /// `settings` decide which header has the idempotency key, if any.
    ///
    /// # Errors
    ///
    /// Returns a rejection that names the first header that is malformed, repeated or out of range.
    pub fn parse(
        headers: &[Header<'a>],
        has_callbacks: bool,
        settings: &AsyncOptions,
        now: impl FnOnce() -> DateTime<Utc>,
    ) -> Result<Self, Rejection> {
        let key_name = key_header(headers, settings);
        let mut names = NAMES;
        names[0] = key_name;

        let relevant = headers.iter().filter(|(name, _)| {
            if name.eq_ignore_ascii_case(key_name) || name.eq_ignore_ascii_case(IDEMPOTENCY_TTL) {
                return settings.key_scope != IdempotencyScope::None;
            }
            has_callbacks || !name.eq_ignore_ascii_case(CALLBACK_URL)
        });
        let [key, ttl, delay, not_before, ordering, callback] = collect_fields(names, relevant)?;

        let ttl = ttl.read(EXPECTED_TTL, |text| seconds(text, KEY_RETENTION))?;
        let delay = parse_delay(delay, not_before, now)?;
        let key = key.read(EXPECTED_KEY, parse_key)?;
        Ok(Self {
            key: key.map(|key| (key, ttl.unwrap_or(KEY_RETENTION))),
            delay,
            ordering: ordering.read(EXPECTED_KEY, parse_key)?,
            callback: callback.read(EXPECTED_URL, CallbackUrl::parse)?,
        })
    }

    /// Returns whether the options can make a call wait.
    pub(crate) fn defers(&self) -> bool {
        self.delay.is_some() || self.ordering.is_some()
    }

    /// Checks the options of an external caller against those that its function has `allowed`.
    pub(crate) fn check_external(
        &self,
        allowed: ExternalOptions,
        now: DateTime<Utc>,
    ) -> Result<(), OptionDenied> {
        if self.ordering.is_some() && !allowed.allows_ordering {
            return Err(OptionDenied::Ordering);
        }
        let Some(delay) = self.delay else {
            return Ok(());
        };

        let max = allowed.delay_max.ok_or(OptionDenied::Delay)?;
        let is_too_long = match delay {
            Delay::For(duration) => duration > max,
            Delay::Until(time) => time > now + max,
        };
        if is_too_long {
            let max_secs = max.as_secs();
            return Err(OptionDenied::DelayTooLong { max_secs });
        }

        // Other callers may use the key, so only the function's own work may block it.
        if self.ordering.is_some() {
            return Err(OptionDenied::DelayedOrdering);
        }
        Ok(())
    }
}

/// Returns the name of the header with the idempotency key. The standard one takes precedence: the
/// Kafka connector sets it, and also forwards the headers of a record.
fn key_header<'n>(headers: &[Header<'_>], settings: &'n AsyncOptions) -> &'n str {
    let Some(own) = &settings.key_header else {
        return IDEMPOTENCY_KEY;
    };

    let has_standard_key = headers
        .iter()
        .any(|(name, _)| name.eq_ignore_ascii_case(IDEMPOTENCY_KEY));
    if has_standard_key {
        IDEMPOTENCY_KEY
    } else {
        own.as_str()
    }
}

/// Finds the value of each of `names`, and rejects a repeated one.
fn collect_fields<'n, 'h, 'a: 'h>(
    names: [&'n str; NAMES.len()],
    headers: impl Iterator<Item = &'h Header<'a>>,
) -> Result<[Field<'n, 'a>; NAMES.len()], Rejection> {
    let mut fields = names.map(|name| Field { name, value: None });
    for (name, value) in headers {
        let position = names
            .iter()
            .position(|option| option.eq_ignore_ascii_case(name));
        let Some(position) = position else { continue };

        let field = &mut fields[position];
        if field.value.is_some() {
            return Err(field.invalid("only one such header"));
        }
        field.value = Some(value);
    }
    Ok(fields)
}

fn parse_delay(
    delay: Field<'_, '_>,
    not_before: Field<'_, '_>,
    now: impl FnOnce() -> DateTime<Utc>,
) -> Result<Option<Delay>, Rejection> {
    if delay.value.is_some() && not_before.value.is_some() {
        return Err(delay.invalid("either this header or SlimFaas-Not-Before"));
    }

    if let Some(duration) = delay.read(EXPECTED_DELAY, |text| seconds(text, CALL_DELAY_MAX))? {
        return Ok(Some(Delay::For(duration)));
    }
    not_before.read(EXPECTED_TIME, |text| {
        let time = DateTime::parse_from_rfc3339(text).ok()?.to_utc();
        if time > now() + CALL_DELAY_MAX {
            return None;
        }
        Some(Delay::Until(time))
    })
}

/// One of [`NAMES`], with its unparsed value if the request has it.
#[derive(Clone, Copy)]
struct Field<'n, 'a> {
    name: &'n str,
    value: Option<&'a [u8]>,
}

impl<'a> Field<'_, 'a> {
    fn read<T>(
        self,
        expected: &str,
        parse: impl FnOnce(&'a str) -> Option<T>,
    ) -> Result<Option<T>, Rejection> {
        let Some(value) = self.value else {
            return Ok(None);
        };
        match std::str::from_utf8(value).ok().and_then(parse) {
            Some(parsed) => Ok(Some(parsed)),
            None => Err(self.invalid(expected)),
        }
    }

    fn invalid(self, expected: &str) -> Rejection {
        Rejection::Invalid(format!("{}: expected {expected}", self.name))
    }
}

/// Parses a decimal number of seconds.
fn seconds(text: &str, max: Duration) -> Option<Duration> {
    let is_decimal = text
        .bytes()
        .all(|byte| byte.is_ascii_digit() || byte == b'.');
    if !is_decimal {
        return None;
    }

    let duration = Duration::try_from_secs_f64(text.parse().ok()?).ok()?;
    if duration > max {
        return None;
    }
    Some(duration)
}

/// The IETF draft puts a key in quotes, and most clients do not.
fn parse_key(text: &str) -> Option<&str> {
    let key = text
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'))
        .unwrap_or(text);

    let is_printable = key.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    if !is_printable || key.is_empty() || key.len() > KEY_BYTES_MAX {
        return None;
    }
    Some(key)
}

/// An idempotency key whose request has not been read to its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScopedKey {
    /// Digest of the key, the function or job, and the caller's identity and credentials.
    pub digest: [u8; 16],
    /// Retention after the end of the call.
    pub retention: Duration,
    /// A request with this digest comes from the first one's caller, so it may get the status URL.
    pub(crate) proves_caller: bool,
    /// Digest of the method, the target and the [`DEFINING_HEADERS`].
    head: [u8; 16],
}

/// The parts of a request that scope its idempotency key.
pub struct KeyScope<'a> {
    /// The kind of stored work: `call`, `run`, `schedule`, or `event:` and the name of an event.
    pub kind: &'a str,
    /// The requests among which the key is unique.
    pub extent: IdempotencyScope,
    /// The function or job.
    pub workload: &'a FunctionId,
    /// The authenticated caller.
    pub caller: &'a Caller,
    /// The caller's address.
    pub address: ClientAddress,
    /// The request's method.
    pub method: &'a str,
    /// Path and query below the function or job.
    pub target: &'a str,
    /// All headers.
    pub headers: &'a [Header<'a>],
    /// Names of further headers that identify the caller, in lower case.
    pub identity_headers: &'a [String],
}

impl<'a> KeyScope<'a> {
    /// Returns the role, namespace and name of the caller. They are empty for an external one.
    fn identity(&self) -> [&'a str; 3] {
        // No caller has this role, so keys stay apart when a function changes their scope.
        if self.extent == IdempotencyScope::Function {
            return ["any", "", ""];
        }

        match self.caller {
            Caller::Pod { workload, .. } if !self.caller.is_external() => {
                ["pod", &workload.namespace, &workload.name]
            }
            Caller::Job { job } => ["job", &job.namespace, &job.name],
            _ => [""; 3],
        }
    }

    /// Returns the credentials in headers, cookies and query, each with the name of its source.
    fn credentials(&self) -> Vec<Header<'a>> {
        if self.extent == IdempotencyScope::Function {
            return Vec::new();
        }

        let mut found = Vec::new();
        let mut cookies = Vec::new();
        for &(name, value) in self.headers {
            if !self.identifies_caller(name) {
                continue;
            }
            if name == "cookie" {
                let pairs = value.split(|byte| *byte == b';');
                cookies.extend(pairs.map(|pair| (name, pair.trim_ascii())));
            } else {
                found.push((name, value));
            }
        }

        // A token names its user, so a cookie beside it is more likely a load balancer's than a
        // session. The password of `Basic` is often shared by all users of a site.
        let has_token = found.iter().any(|(name, value)| {
            let scheme = value.split(|byte| *byte == b' ').next().unwrap_or_default();
            *name == "authorization" && !scheme.eq_ignore_ascii_case(b"basic")
        });
        cookies.retain(|(_, pair)| match CookieKind::of(pair) {
            CookieKind::Session => true,
            CookieKind::Infrastructure => false,
            CookieKind::Unknown => !has_token,
        });

        // HTTP/2 clients split their cookies, and proxies reorder headers.
        found.sort_unstable();
        cookies.sort_unstable();

        found.extend(cookies);
        found.extend(credentials::in_query(self.target).map(|pair| ("?", pair.as_bytes())));
        found
    }

    fn identifies_caller(&self, header: &str) -> bool {
        credentials::identifies_caller(header)
            || self.identity_headers.iter().any(|name| name == header)
    }

    /// Returns whether an item of [`Self::credentials`] is something that strangers cannot send.
    fn is_proof(&self, (source, value): Header<'_>) -> bool {
        match source {
            "?" => credentials::has_secret_value(value),
            "cookie" => {
                CookieKind::of(value) == CookieKind::Session || credentials::has_random_part(value)
            }
            _ if value.is_empty() => false,
            header => {
                credentials::authenticates_caller(header, value)
                    || self.identity_headers.iter().any(|name| name == header)
            }
        }
    }

    /// Returns the [`DEFINING_HEADERS`] of the request, sorted by name.
    fn defining_headers(&self) -> Vec<Header<'a>> {
        let mut found = Vec::new();
        for &(name, value) in self.headers {
            // A retry may go to the address of another gateway.
            let is_gateway_address = name == "x-forwarded-host" && is_address(value);
            if DEFINING_HEADERS.contains(&name) && !is_gateway_address {
                found.push((name, value));
            }
        }

        found.sort_by_key(|(name, _)| *name);
        found
    }
}

/// Returns whether a value of `Host` names a machine instead of a site.
fn is_address(host: &[u8]) -> bool {
    let host = std::str::from_utf8(host).ok().and_then(Host::parse);
    host.is_some_and(|host| host.address().is_some() || host.name == "localhost")
}

impl ScopedKey {
    /// Binds a key to its scope. By default, one caller can neither suppress nor read the call of
    /// another.
    pub fn new((key, retention): (&str, Duration), scope: &KeyScope<'_>) -> Self {
        // The digest is stored, so its parts and their order must not change.
        let FunctionId { namespace, name } = scope.workload;
        let identity = scope.identity();
        let credentials = scope.credentials();
        let mut parts: Vec<&[u8]> = [scope.kind, &**namespace, &**name]
            .into_iter()
            .chain(identity)
            .chain([key])
            .map(str::as_bytes)
            .collect();
        parts.extend(credentials.iter().copied().flat_map(header_parts));

        let [role, ..] = identity;
        let has_proof = !role.is_empty()
            || credentials
                .iter()
                .any(|credential| scope.is_proof(*credential))
            || credentials::has_random_part(key.as_bytes());
        // Strangers can guess this key. Their address keeps them from using it up, but is no proof,
        // since many clients may share it.
        let address = scope.address.to_string();
        if !has_proof {
            parts.push(address.as_bytes());
        }

        // A request with a refreshed token in its query is still the same request.
        let target = match scope.extent {
            IdempotencyScope::Function => &credentials::without_credentials(scope.target),
            IdempotencyScope::Caller | IdempotencyScope::None => scope.target,
        };

        let mut head = vec![scope.method.as_bytes(), target.as_bytes()];
        head.extend(scope.defining_headers().into_iter().flat_map(header_parts));

        Self {
            digest: digest_of(parts),
            retention,
            proves_caller: has_proof && scope.extent != IdempotencyScope::Function,
            head: digest_of(head),
        }
    }

    /// Returns the digest of the request with this body.
    pub fn fingerprint(&self, body: &[u8]) -> [u8; 16] {
        self.fingerprint_of_digest(digest::digest(&SHA256, body).as_ref())
    }

    /// Returns [`Self::fingerprint`] from the SHA-256 of the body.
    pub fn fingerprint_of_digest(&self, body: &[u8]) -> [u8; 16] {
        digest_of([&self.head[..], body])
    }
}

fn header_parts((name, value): Header<'_>) -> [&[u8]; 2] {
    [name.as_bytes(), value]
}

/// The callers that share ordering keys. External callers cannot block internal ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OrderingScope {
    Internal,
    External,
}

/// Returns the digest of an ordering key.
pub(crate) fn ordering_digest(function: &FunctionId, scope: OrderingScope, key: &str) -> [u8; 16] {
    let mut parts = vec![&*function.namespace, &*function.name, key];
    if scope == OrderingScope::External {
        parts.push("external");
    }
    digest_of(parts.into_iter().map(str::as_bytes))
}

/// Returns the first half of the SHA-256 of the parts, each with its length.
fn digest_of<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> [u8; 16] {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u32).to_be_bytes());
        context.update(part);
    }
    *context
        .finish()
        .as_ref()
        .first_chunk()
        .expect("SHA-256 has 32 bytes")
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use slimfaas_model::visibility::Trust;

    use super::*;

    const ADDRESS: ClientAddress = ClientAddress::Peer(IpAddr::V4(Ipv4Addr::LOCALHOST));

    fn parse<'a>(headers: &[(&'a str, &'a str)]) -> Result<CallHeaders<'a>, Rejection> {
        let headers: Vec<_> = headers
            .iter()
            .map(|(name, value)| (*name, value.as_bytes()))
            .collect();
        CallHeaders::parse(&headers, true, &AsyncOptions::default(), || {
            DateTime::UNIX_EPOCH
        })
    }

    fn is_rejected_for(name: &str, headers: &[(&str, &str)]) -> bool {
        matches!(parse(headers), Err(Rejection::Invalid(text)) if text.starts_with(name))
    }

    fn digest(caller: &Caller, target: &str, headers: &[(&str, &str)]) -> [u8; 16] {
        let headers: Vec<_> = headers
            .iter()
            .map(|(name, value)| (*name, value.as_bytes()))
            .collect();
        let scope = KeyScope {
            kind: "call",
            extent: IdempotencyScope::Caller,
            workload: &FunctionId::new("default", "f"),
            caller,
            address: ADDRESS,
            method: "POST",
            target,
            headers: &headers,
            identity_headers: &["x-who".to_owned()],
        };
        ScopedKey::new(("k", DAY), &scope).digest
    }

    fn outside(headers: &[(&str, &str)]) -> [u8; 16] {
        digest(&Caller::Outside, "/", headers)
    }

    fn pod(trust: Trust) -> [u8; 16] {
        let workload = FunctionId::new("default", "kafka");
        digest(&Caller::Pod { workload, trust }, "/", &[])
    }

    fn anonymous_key(key: &str, address: ClientAddress, headers: &[(&str, &str)]) -> ScopedKey {
        let headers: Vec<_> = headers
            .iter()
            .map(|(name, value)| (*name, value.as_bytes()))
            .collect();
        let scope = KeyScope {
            kind: "call",
            extent: IdempotencyScope::Caller,
            workload: &FunctionId::new("default", "f"),
            caller: &Caller::Outside,
            address,
            method: "POST",
            target: "/",
            headers: &headers,
            identity_headers: &[],
        };
        ScopedKey::new((key, DAY), &scope)
    }

    #[test]
    fn key_without_a_proof_belongs_to_its_address() {
        let other = ClientAddress::Forwarded(Ipv4Addr::LOCALHOST.into());

        for (key, header, is_proof) in [
            ("order-7", ("accept", "*/*"), false),
            ("order-7", ("authorization", "Bearer a"), true),
            ("order-7", ("authorization", ""), false),
            ("order-7", ("x-forwarded-user", "alice"), true),
            ("order-7", ("x-tenant-id", "acme"), false),
            ("order-7", ("x-partition-key", "eu"), false),
            ("order-7", ("x-api-key", "k"), true),
            ("order-7", ("ce-subject", "order"), false),
            ("order-7", ("cookie", "PHPSESSID=a"), true),
            ("order-7", ("cookie", "theme=dark; AWSALB=a"), false),
            ("8e03978e-40d5-43e8-bc93-6894a57f9324", ("a", ""), true),
            ("kafka-8e03978e40d543e8bc936894a57f9324", ("a", ""), true),
            ("00000000-0000-4000-a000-000000000007", ("a", ""), false),
            ("2026-12-29-1234567890-1234567890-1234567", ("a", ""), false),
        ] {
            let first = anonymous_key(key, ADDRESS, &[header]);
            let elsewhere = anonymous_key(key, other, &[header]);

            assert_eq!(first.proves_caller, is_proof, "{key} {header:?}");
            assert_eq!(first == elsewhere, is_proof, "{key} {header:?}");
        }
    }

    #[test]
    fn cookies_count_if_they_may_name_the_user() {
        for (authorization, cookie, is_scoping) in [
            ("Bearer t", "AWSALB", false),
            ("Bearer t", "lb", false),
            ("Bearer t", "sessionid", true),
            ("Basic dTpw", "AWSALBCORS", false),
            ("Basic dTpw", "s", true),
        ] {
            let with_value = |value| {
                let pair = format!("{cookie}={value}");
                outside(&[("authorization", authorization), ("cookie", &pair)])
            };
            assert_eq!(with_value(1) != with_value(2), is_scoping, "{cookie}");
        }
    }

    #[test]
    fn defining_headers_make_another_request() {
        for (name, first, second, is_same) in [
            ("x-forwarded-host", "a.example", "b.example", false),
            ("x-forwarded-host", "10.0.0.1:5000", "localhost:30021", true),
            ("content-type", "text/csv", "text/plain", false),
            ("x-callback-url", "/function/a", "/function/b", false),
            ("x-request-id", "1", "2", true),
            ("slimfaas-delay", "9", "8", true),
        ] {
            let fingerprint =
                |value| anonymous_key("k", ADDRESS, &[(name, value)]).fingerprint(b"");
            assert_eq!(fingerprint(first) == fingerprint(second), is_same, "{name}");
        }
    }

    #[test]
    fn external_callers_get_only_what_the_function_allows() {
        let nothing = ExternalOptions::default();
        let both = ExternalOptions {
            delay_max: Some(Duration::from_secs(60)),
            allows_ordering: true,
        };
        let too_long = Err(OptionDenied::DelayTooLong { max_secs: 60 });
        let delay = |seconds| ("slimfaas-delay", seconds);
        let not_before = |time| ("slimfaas-not-before", time);
        let ordering = ("slimfaas-ordering-key", "a");

        for (allowed, headers, expected) in [
            (nothing, vec![("idempotency-key", "a")], Ok(())),
            (nothing, vec![delay("1")], Err(OptionDenied::Delay)),
            (nothing, vec![ordering], Err(OptionDenied::Ordering)),
            (both, vec![delay("60")], Ok(())),
            (both, vec![delay("60.1")], too_long),
            (both, vec![not_before("1970-01-01T00:01:00Z")], Ok(())),
            (both, vec![not_before("1970-01-01T00:01:01Z")], too_long),
            (both, vec![ordering], Ok(())),
            (
                both,
                vec![ordering, delay("1")],
                Err(OptionDenied::DelayedOrdering),
            ),
        ] {
            let options = parse(&headers).unwrap();
            let checked = options.check_external(allowed, DateTime::UNIX_EPOCH);
            assert_eq!(checked, expected, "{headers:?}");
        }
    }

    #[test]
    fn function_chooses_the_header_of_its_keys_or_has_none() {
        let own = ("x-github-delivery", &b"own"[..]);
        let standard = ("idempotency-key", &b"standard"[..]);
        let invalid = ("idempotency-key", &b""[..]);
        let invalid_ttl = ("slimfaas-idempotency-ttl", &b"soon"[..]);

        for (key_scope, headers, expected) in [
            (IdempotencyScope::Caller, vec![own], Some("own")),
            (
                IdempotencyScope::Caller,
                vec![own, standard],
                Some("standard"),
            ),
            (IdempotencyScope::Caller, vec![standard], Some("standard")),
            (IdempotencyScope::None, vec![own, standard], None),
            (IdempotencyScope::None, vec![invalid, invalid_ttl], None),
        ] {
            let settings = AsyncOptions {
                key_header: own.0.parse().ok(),
                key_scope,
                ..AsyncOptions::default()
            };

            let parsed = CallHeaders::parse(&headers, true, &settings, || DateTime::UNIX_EPOCH);
            let key = parsed.unwrap().key.map(|(key, _)| key);
            assert_eq!(key, expected, "{key_scope} {headers:?}");
        }
    }

    #[test]
    fn key_of_a_whole_function_ignores_callers_and_credentials() {
        let key = |extent, caller, target, headers| {
            let scope = KeyScope {
                kind: "call",
                extent,
                workload: &FunctionId::new("default", "f"),
                caller,
                address: ADDRESS,
                method: "POST",
                target,
                headers,
                identity_headers: &[],
            };
            ScopedKey::new(("k", DAY), &scope)
        };
        let job = Caller::Job {
            job: FunctionId::new("shop", "report"),
        };
        let token = [("authorization", &b"t"[..])];
        let wide = IdempotencyScope::Function;

        let anonymous = key(wide, &Caller::Outside, "/?a=1", &[]);
        assert_eq!(anonymous, key(wide, &job, "/?a=1&token=q", &token));
        assert_ne!(anonymous, key(wide, &Caller::Outside, "/?a=2", &[]));

        let narrow = key(IdempotencyScope::Caller, &Caller::Outside, "/?a=1", &[]);
        assert_ne!(anonymous.digest, narrow.digest);
    }

    #[test]
    fn stored_digest_keeps_the_order_of_its_parts() {
        let caller = Caller::Job {
            job: FunctionId::new("shop", "report"),
        };
        let headers = [
            ("x-who", "w"),
            ("cookie", "sid=2; auth=1"),
            ("authorization", "t"),
        ];
        let parts = "call default f job shop report k authorization t x-who w \
                     cookie auth=1 cookie sid=2 ? token=q";

        let expected = digest_of(parts.split(' ').map(str::as_bytes));
        assert_eq!(digest(&caller, "/?token=q", &headers), expected);
    }

    #[test]
    fn accepts_the_limits_and_names_the_header_beyond_them() {
        let longest = "k".repeat(255);
        let too_long = "k".repeat(256);

        for (name, valid, invalid) in [
            (
                "Idempotency-Key",
                vec![&*longest, "\"a b\""],
                vec!["", "\"\"", &*too_long, "é", "a\tb"],
            ),
            (
                "SlimFaas-Idempotency-Ttl",
                vec!["0", "86400"],
                vec!["86401", "1h"],
            ),
            (
                "SlimFaas-Delay",
                vec!["0", "0.25", "2592000"],
                vec!["", "-1", "+1", "1e3", "NaN", ".", "2592001"],
            ),
            (
                "SlimFaas-Not-Before",
                vec!["1969-01-01T00:00:00Z", "1970-01-31T02:00:00+02:00"],
                vec!["1970-01-31T00:00:01Z", "1970-01-02T00:00:00", "5"],
            ),
            ("SlimFaas-Ordering-Key", vec!["a"], vec!["", &*too_long]),
            (
                "X-Callback-Url",
                vec!["https://a.test", "/function/f"],
                vec!["ftp://a", "a.test", "http://u@a/", ""],
            ),
        ] {
            for value in &valid {
                assert!(parse(&[(name, value)]).is_ok(), "{name}: {value}");
            }
            for value in &invalid {
                assert!(is_rejected_for(name, &[(name, value)]), "{name}: {value}");
            }
            assert!(
                is_rejected_for(name, &[(name, valid[0]), (name, valid[0])]),
                "{name} twice"
            );
        }
    }

    #[test]
    fn key_is_scoped_by_identity_and_credentials_only() {
        let identifying = "authorization cookie x-api-key x-forwarded-user x-tenant-id \
                           ssl-client-subject-dn x-client-id x-ssl-client-s-dn \
                           x-consumer-custom-id x-org-id x-uid x-login x-who";
        for name in identifying.split_whitespace() {
            assert_ne!(outside(&[(name, "a")]), outside(&[(name, "b")]), "{name}");
        }

        for name in [
            "user-agent",
            "x-request-id",
            "x-ms-client-request-id",
            "traceparent",
            "x-forwarded-for",
            "slimfaas-ordering-key",
        ] {
            assert_eq!(outside(&[(name, "a")]), outside(&[]), "{name}");
        }

        assert_eq!(
            outside(&[("cookie", "a=1; b=2")]),
            outside(&[("cookie", "b=2"), ("cookie", "a=1")])
        );

        for (names, is_scoping) in [
            ("token apiKey api_key accessToken sig", true),
            ("author keyword monkey", false),
        ] {
            for name in names.split(' ') {
                assert_eq!(
                    digest(&Caller::Outside, &format!("/?{name}=a"), &[]) != outside(&[]),
                    is_scoping,
                    "{name}"
                );
            }
        }

        assert_ne!(pod(Trust::Trusted), outside(&[]));
        assert_eq!(pod(Trust::Untrusted), outside(&[]));
    }
}
