//! Parses the headers with which a caller steers stored work: idempotency key, delay, ordering key
//! and callback. Pure.

use std::time::Duration;

use chrono::{DateTime, Utc};
use slimfaas_model::access::callback::CallbackUrl;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::credentials;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::host::Host;
use slimfaas_model::spec::{AsyncOptions, CALL_DELAY_MAX, ExternalOptions, IdempotencyScope};

use super::applied::AppliedOptions;
use super::proof;
use crate::rejection::{OptionDenied, Rejection};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Default and longest retention of an idempotency key after the end of its call.
const KEY_RETENTION: Duration = DAY;

/// Maximum length of an idempotency key or an ordering key, in bytes.
const KEY_BYTES_MAX: usize = 255;

const IDEMPOTENCY_KEY: &str = "Idempotency-Key";

/// The valid values of the headers, as they are described in messages.
const EXPECTED_KEY: &str = "1 to 255 printable ASCII characters";
const EXPECTED_TTL: &str = "seconds from 0 to 86400";
const EXPECTED_DELAY: &str = "seconds from 0 to 2592000 (30 days)";
const EXPECTED_TIME: &str = "a time such as 2030-01-31T12:00:00Z, at most 30 days ahead";
const EXPECTED_URL: &str = "an http or https URL without user and fragment, or a path";

/// A header with its name in lower case.
pub type Header<'a> = (&'a str, &'a [u8]);

/// Lists all headers of a request.
pub fn header_list(headers: &http::HeaderMap) -> Vec<Header<'_>> {
    headers
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_bytes()))
        .collect()
}

/// The valid options in the headers of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallHeaders<'a> {
    /// The idempotency key, and its retention.
    pub key: Option<(&'a str, Duration)>,
    /// The earliest start.
    pub delay: Option<Delay>,
    /// The ordering key.
    pub ordering: Option<&'a str>,
    /// The target of the result.
    pub callback: Option<CallbackUrl>,
    /// The caller will not fetch the result.
    pub discards_result: bool,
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
    /// Parses the options that are `applied`. The `settings` decide which header has the idempotency
    /// key.
    ///
    /// # Errors
    ///
    /// Returns a rejection that names the first header that is malformed, repeated or out of range.
    pub fn parse(
        headers: &[Header<'a>],
        applied: AppliedOptions,
        settings: &AsyncOptions,
        now: impl FnOnce() -> DateTime<Utc>,
    ) -> Result<Self, Rejection> {
        let field = |name| Field::find(headers, name);
        let mut options = Self::default();

        if applied.key {
            let ttl = field("SlimFaas-Idempotency-Ttl")?;
            let retention = ttl.read(EXPECTED_TTL, |text| seconds(text, KEY_RETENTION))?;
            let key = field(key_header(headers, settings))?.read(EXPECTED_KEY, parse_key)?;
            if key.is_none() && retention.is_some() {
                return Err(ttl.invalid("an idempotency key too"));
            }
            options.key = key.map(|key| (key, retention.unwrap_or(KEY_RETENTION)));
        }
        if applied.callback {
            options.callback = field("X-Callback-Url")?.read(EXPECTED_URL, CallbackUrl::parse)?;
        }

        options.delay = parse_delay(field("SlimFaas-Delay")?, field("SlimFaas-Not-Before")?, now)?;
        options.ordering = field("SlimFaas-Ordering-Key")?.read(EXPECTED_KEY, parse_key)?;
        let discard =
            field("SlimFaas-Discard-Result")?.read("true or false", |text| text.parse().ok())?;
        options.discards_result = discard == Some(true);
        Ok(options)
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

/// An option's header, with its unparsed value if the request has it.
#[derive(Clone, Copy)]
struct Field<'n, 'a> {
    name: &'n str,
    value: Option<&'a [u8]>,
}

impl<'n, 'a> Field<'n, 'a> {
    /// Finds a header, and rejects a repeated one.
    fn find(headers: &[Header<'a>], name: &'n str) -> Result<Self, Rejection> {
        let mut field = Self { name, value: None };
        for (other, value) in headers {
            if other.eq_ignore_ascii_case(name) && field.value.replace(value).is_some() {
                return Err(field.invalid("only one such header"));
            }
        }
        Ok(field)
    }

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
    /// Digest of the method, the target and a preserved host.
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
    /// The function gets the caller's `Host`, so another host makes another request.
    pub preserves_host: bool,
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

        cookies.retain(|(_, pair)| !proof::is_infrastructure_cookie(pair));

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
            "?" => proof::has_secret_value(value),
            "cookie" => proof::is_session_cookie(value),
            _ if value.is_empty() => false,
            header => {
                proof::is_authenticating_header(header)
                    || self.identity_headers.iter().any(|name| name == header)
            }
        }
    }

    /// Returns the name of the site that the function gets in `Host`, if it is the caller's choice.
    fn site(&self) -> Option<Vec<u8>> {
        if !self.preserves_host {
            return None;
        }

        let mut headers = self.headers.iter();
        let (_, value) = headers.find(|(name, _)| *name == "x-forwarded-host")?;
        match std::str::from_utf8(value).ok().and_then(Host::parse) {
            // A retry may go to the address of another gateway.
            Some(host) if host.address().is_some() || host.name == "localhost" => None,
            Some(host) => Some(host.name.as_bytes().to_vec()),
            None => Some(value.to_vec()),
        }
    }
}

impl ScopedKey {
    /// Binds a key to its scope. By default, callers with different credentials can neither
    /// suppress nor read each other's calls.
    pub fn new((key, retention): (&str, Duration), scope: &KeyScope<'_>) -> Self {
        // The digest and the fingerprint are stored, so their parts and order must not change.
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
            || proof::has_random_part(key.as_bytes());

        // A request with a refreshed token in its query is still the same request.
        let target = match scope.extent {
            IdempotencyScope::Function => &credentials::without_credentials(scope.target),
            IdempotencyScope::Caller | IdempotencyScope::None => scope.target,
        };

        let site = scope.site();
        let mut head = vec![scope.method.as_bytes(), target.as_bytes()];
        head.extend(site.as_deref());

        Self {
            digest: digest_of(parts),
            retention,
            proves_caller: has_proof && scope.extent != IdempotencyScope::Function,
            head: digest_of(head),
        }
    }

    /// Returns the digest of the request with this body.
    pub fn fingerprint(&self, body: &[u8]) -> [u8; 16] {
        self.fingerprint_of_digest(blake3::hash(body).as_bytes())
    }

    /// Returns [`Self::fingerprint`] from the BLAKE3 hash of the body.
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

/// Returns the first half of the BLAKE3 hash of the parts, each with its length.
fn digest_of<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> [u8; 16] {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(&(part.len() as u32).to_be_bytes());
        hasher.update(part);
    }

    let mut digest = [0; 16];
    hasher.finalize_xof().fill(&mut digest);
    digest
}

#[cfg(test)]
mod tests {
    use slimfaas_model::access::visibility::Trust;
    use slimfaas_model::spec::FunctionSpec;

    use super::*;

    fn parse<'a>(headers: &[(&'a str, &'a str)]) -> Result<CallHeaders<'a>, Rejection> {
        let headers: Vec<_> = headers
            .iter()
            .map(|(name, value)| (*name, value.as_bytes()))
            .collect();
        let all = AppliedOptions {
            callback: true,
            ..AppliedOptions::STORED_EVENT
        };
        CallHeaders::parse(&headers, all, &AsyncOptions::default(), || {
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
            preserves_host: false,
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

    fn anonymous_key(key: &str, headers: &[(&str, &str)]) -> ScopedKey {
        let headers: Vec<_> = headers
            .iter()
            .map(|(name, value)| (*name, value.as_bytes()))
            .collect();
        let scope = KeyScope {
            kind: "call",
            extent: IdempotencyScope::Caller,
            workload: &FunctionId::new("default", "f"),
            caller: &Caller::Outside,
            preserves_host: true,
            method: "POST",
            target: "/",
            headers: &headers,
            identity_headers: &[],
        };
        ScopedKey::new((key, DAY), &scope)
    }

    #[test]
    fn only_secrets_and_authenticated_users_prove_a_caller() {
        for (header, is_proof) in [
            (("accept", "*/*"), false),
            (("authorization", "Bearer a"), true),
            (("authorization", ""), false),
            (("x-forwarded-user", "alice"), true),
            (("x-api-key", "k"), true),
            (("x-tenant-id", "acme"), false),
            (("x-client-id", "web"), false),
            (("x-user-agent", "grpc-web-javascript/0.1"), false),
            (("x-anonymous-consumer", "true"), false),
            (("x-idempotency-key", "invoice-2026-000007"), false),
            (("x-idempotency-token", "7"), false),
            (("ce-subject", "order"), false),
            (("cookie", "PHPSESSID=k7g0qs1m9vx2lr4t"), true),
            (("cookie", "connect.sid=k7g0qs1m9vx2lr4t"), true),
            (("cookie", "s=8e03978e40d543e8bc936894a57f9324"), true),
            (("cookie", "has_session=true; user_lang=en"), false),
            (("cookie", "cookieconsent=necessary,statistics"), false),
            (("cookie", "sidebar_state=expanded-and-pinned"), false),
        ] {
            let key = anonymous_key("order-7", &[header]);
            assert_eq!(key.proves_caller, is_proof, "{header:?}");
        }

        for (key, is_proof) in [
            ("8e03978e-40d5-43e8-bc93-6894a57f9324", true),
            ("kafka-8e03978e40d543e8bc936894a57f9324", true),
            ("00000000-0000-4000-a000-000000000007", false),
            ("2026-12-29-1234567890-1234567890-1234567", false),
        ] {
            assert_eq!(anonymous_key(key, &[]).proves_caller, is_proof, "{key}");
        }
    }

    #[test]
    fn all_cookies_scope_a_key_except_those_of_infrastructure() {
        let infrastructure = "AWSALB AWSALBCORS AWSELB INGRESSCOOKIE BIGipServerauth_pool _ga \
                              _ga_X1 __cf_bm ARRAffinity slimfaas-affinity-0a1b2c3d";
        let others = "sessionid s uid remember_me NSC_AAAC _gateway_id AWSELBAuthSessionCookie-0";

        for (names, is_scoping) in [(infrastructure, false), (others, true)] {
            for name in names.split(' ') {
                let token = ("authorization", "Bearer t");
                let with_cookie = outside(&[token, ("cookie", &format!("{name}=1"))]);
                assert_eq!(with_cookie != outside(&[token]), is_scoping, "{name}");
            }
        }
    }

    #[test]
    fn preserved_host_name_makes_another_request() {
        for (first, second, is_same) in [
            ("a.example", "b.example", false),
            ("a.example", "A.Example:443", true),
            ("10.0.0.1:5000", "localhost:30021", true),
        ] {
            let fingerprint =
                |host| anonymous_key("k", &[("x-forwarded-host", host)]).fingerprint(b"");
            assert_eq!(
                fingerprint(first) == fingerprint(second),
                is_same,
                "{second}"
            );
        }
    }

    #[test]
    fn stored_key_of_an_ordinary_request_never_changes() {
        let scope = KeyScope {
            kind: "call",
            extent: IdempotencyScope::Caller,
            workload: &FunctionId::new("default", "f"),
            caller: &Caller::Outside,
            preserves_host: false,
            method: "POST",
            target: "/a?b",
            headers: &[
                ("accept", b"*/*"),
                ("content-type", b"text/csv"),
                ("x-forwarded-for", b"192.0.2.1"),
                ("x-forwarded-host", b"a.example"),
            ],
            identity_headers: &[],
        };

        let key = ScopedKey::new(("order-7", DAY), &scope);

        assert_eq!(
            u128::from_be_bytes(key.digest),
            0x9191_cda5_b96c_fd51_4f4a_6fd7_ab96_0738
        );
        let fingerprint = u128::from_be_bytes(key.fingerprint(b"body"));
        assert_eq!(fingerprint, 0x99a0_714a_6e4f_0d3d_6f25_1910_2761_c149);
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

            let applied = AppliedOptions::of_queue(&FunctionSpec {
                async_options: settings.clone(),
                ..FunctionSpec::default()
            });
            let parsed = CallHeaders::parse(&headers, applied, &settings, || DateTime::UNIX_EPOCH);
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
                preserves_host: false,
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
                let mut headers = vec![(name, *value)];
                if name.ends_with("-Ttl") {
                    assert!(is_rejected_for(name, &headers), "a retention needs a key");
                    headers.push((IDEMPOTENCY_KEY, "k"));
                }
                assert!(parse(&headers).is_ok(), "{name}: {value}");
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
