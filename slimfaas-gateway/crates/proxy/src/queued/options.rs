//! Parses the headers with which a caller steers stored work: idempotency key, delay, ordering key
//! and callback. Pure.

use std::time::Duration;

use chrono::{DateTime, Utc};
use ring::digest::{self, Context, SHA256};
use slimfaas_model::callback::CallbackUrl;
use slimfaas_model::caller::Caller;
use slimfaas_model::credentials;
use slimfaas_model::function::FunctionId;

use crate::rejection::Rejection;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Longest delay of a call.
const DELAY_MAX: Duration = DAY.saturating_mul(30);

/// Default and longest retention of an idempotency key after the end of its call.
const KEY_RETENTION: Duration = DAY;

/// Maximum length of an idempotency key or an ordering key, in bytes.
const KEY_BYTES_MAX: usize = 255;

/// The headers of [`CallHeaders`], as they are written in messages.
const NAMES: [&str; 6] = [
    "Idempotency-Key",
    "SlimFaas-Idempotency-Ttl",
    "SlimFaas-Delay",
    "SlimFaas-Not-Before",
    "SlimFaas-Ordering-Key",
    "X-Callback-Url",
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
    /// Parses the options. `X-Callback-Url` is ignored unless the function `has_callbacks`.
    ///
    /// # Errors
    ///
    /// Returns a rejection that names the first header that is malformed, repeated or out of range.
    pub fn parse(
        headers: &[Header<'a>],
        has_callbacks: bool,
        now: impl FnOnce() -> DateTime<Utc>,
    ) -> Result<Self, Rejection> {
        let names = &NAMES[..NAMES.len() - usize::from(!has_callbacks)];
        let mut values = NAMES.map(|name| Field { name, value: None });
        for (name, value) in headers {
            let Some(at) = names
                .iter()
                .position(|known| known.eq_ignore_ascii_case(name))
            else {
                continue;
            };
            if values[at].value.replace(value).is_some() {
                return Err(values[at].invalid("only one such header"));
            }
        }
        let [key, ttl, delay, not_before, ordering, callback] = values;
        let ttl = ttl.read("seconds from 0 to 86400", |text| {
            seconds(text, KEY_RETENTION)
        })?;
        if delay.value.is_some() && not_before.value.is_some() {
            return Err(delay.invalid("either this header or SlimFaas-Not-Before"));
        }
        let delay = delay.read("seconds from 0 to 2592000 (30 days)", |text| {
            seconds(text, DELAY_MAX)
        })?;
        let not_before = not_before.read(
            "a time such as 2030-01-31T12:00:00Z, at most 30 days ahead",
            |text| {
                DateTime::parse_from_rfc3339(text)
                    .ok()
                    .map(|time| time.to_utc())
                    .filter(|time| *time <= now() + DELAY_MAX)
            },
        )?;
        let keys = "1 to 255 printable ASCII characters";
        Ok(Self {
            key: key
                .read(keys, parse_key)?
                .map(|key| (key, ttl.unwrap_or(KEY_RETENTION))),
            delay: delay.map(Delay::For).or(not_before.map(Delay::Until)),
            ordering: ordering.read(keys, parse_key)?,
            callback: callback.read(
                "an http or https URL without user and fragment, or a path",
                CallbackUrl::parse,
            )?,
        })
    }
}

#[derive(Clone, Copy)]
struct Field<'a> {
    name: &'static str,
    value: Option<&'a [u8]>,
}

impl<'a> Field<'a> {
    fn read<T>(
        self,
        expected: &str,
        parse: impl FnOnce(&'a str) -> Option<T>,
    ) -> Result<Option<T>, Rejection> {
        let parsed = self
            .value
            .map(|value| std::str::from_utf8(value).ok().and_then(parse));
        parsed
            .map(|parsed| parsed.ok_or_else(|| self.invalid(expected)))
            .transpose()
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
    Duration::try_from_secs_f64(text.parse().ok().filter(|_| is_decimal)?)
        .ok()
        .filter(|time| *time <= max)
}

/// The IETF draft puts a key in quotes, and most clients do not.
fn parse_key(text: &str) -> Option<&str> {
    let key = text
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'))
        .unwrap_or(text);
    ((1..=KEY_BYTES_MAX).contains(&key.len())
        && key.bytes().all(|byte| matches!(byte, b' '..=b'~')))
    .then_some(key)
}

/// An idempotency key whose request has not been read to its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScopedKey {
    /// Digest of the key, the function or job, and the caller's identity and credentials.
    pub digest: [u8; 16],
    /// Retention after the end of the call.
    pub retention: Duration,
    /// Digest of the method and the target.
    head: [u8; 16],
}

/// The parts of a request that scope its idempotency key.
pub struct KeyScope<'a> {
    /// The kind of stored work: `call`, `run` or `schedule`.
    pub kind: &'static str,
    /// The function or job.
    pub workload: &'a FunctionId,
    /// The authenticated caller.
    pub caller: &'a Caller,
    /// The request's method.
    pub method: &'a str,
    /// Path and query below the function or job.
    pub target: &'a str,
    /// All headers.
    pub headers: &'a [Header<'a>],
    /// Names of further headers that identify the caller, in lower case.
    pub identity_headers: &'a [String],
}

impl ScopedKey {
    /// Binds a key to its scope, so that one caller can neither suppress nor read the call of
    /// another.
    pub fn new((key, retention): (&str, Duration), scope: &KeyScope<'_>) -> Self {
        let KeyScope {
            kind,
            workload,
            caller,
            method,
            target,
            headers,
            identity_headers,
        } = scope;
        let (role, owner) = match caller {
            Caller::Pod { workload, .. } if !caller.is_external() => ("pod", Some(workload)),
            Caller::Job { job } => ("job", Some(job)),
            _ => ("", None),
        };
        let (namespace, name) = owner.map_or(("", ""), |owner| (&*owner.namespace, &*owner.name));
        let identifies = |name: &str| {
            credentials::identifies_caller(name) || identity_headers.iter().any(|it| it == name)
        };
        let mut identifying: Vec<_> = headers
            .iter()
            .filter(|(name, _)| identifies(name))
            .collect();
        // HTTP/2 clients split their cookies, and proxies reorder headers.
        let mut cookies: Vec<_> = (identifying.extract_if(.., |(name, _)| *name == "cookie"))
            .flat_map(|(_, value)| value.split(|byte| *byte == b';').map(<[u8]>::trim_ascii))
            .collect();
        identifying.sort_unstable();
        cookies.sort_unstable();
        let fixed = [
            kind,
            &*workload.namespace,
            &*workload.name,
            role,
            namespace,
            name,
            key,
        ]
        .map(str::as_bytes);
        let headers = identifying
            .into_iter()
            .flat_map(|(name, value)| [name.as_bytes(), value]);
        let cookies = cookies.into_iter().flat_map(|cookie| [b"cookie", cookie]);
        let query = credentials::in_query(target).flat_map(|pair| [b"?", pair.as_bytes()]);
        let digest = digest_of(fixed.into_iter().chain(headers).chain(cookies).chain(query));
        Self {
            digest,
            retention,
            head: digest_of([method.as_bytes(), target.as_bytes()]),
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

/// Returns the digest of an ordering key, which all callers of a function share.
pub(crate) fn ordering_digest(function: &FunctionId, key: &str) -> [u8; 16] {
    digest_of([&*function.namespace, &*function.name, key].map(str::as_bytes))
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
    use slimfaas_model::visibility::Trust;

    use super::*;

    fn parse<'a>(headers: &[(&'a str, &'a str)]) -> Result<CallHeaders<'a>, Rejection> {
        let headers: Vec<_> = headers
            .iter()
            .map(|(name, value)| (*name, value.as_bytes()))
            .collect();
        CallHeaders::parse(&headers, true, || DateTime::UNIX_EPOCH)
    }

    #[test]
    fn accepts_the_limits_and_names_the_header_beyond_them() {
        let (longest, too_long) = ("k".repeat(255), "k".repeat(256));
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
            let is_named = |result: Result<_, _>| matches!(result, Err(Rejection::Invalid(text)) if text.starts_with(name));
            valid
                .iter()
                .for_each(|value| assert!(parse(&[(name, value)]).is_ok(), "{name}: {value}"));
            invalid
                .iter()
                .for_each(|value| assert!(is_named(parse(&[(name, value)])), "{name}: {value}"));
            assert!(
                is_named(parse(&[(name, valid[0]), (name, valid[0])])),
                "{name} twice"
            );
        }
    }

    #[test]
    fn key_is_scoped_by_identity_and_credentials_only() {
        let workload = FunctionId::new("default", "f");
        let digest = |caller: &Caller, target: &str, headers: &[(&str, &str)]| {
            let headers: Vec<_> = headers
                .iter()
                .map(|(name, value)| (*name, value.as_bytes()))
                .collect();
            let (workload, headers, identity_headers) =
                (&workload, &headers[..], &["x-who".to_owned()][..]);
            let scope = KeyScope {
                kind: "call",
                workload,
                caller,
                method: "POST",
                target,
                headers,
                identity_headers,
            };
            ScopedKey::new(("k", DAY), &scope).digest
        };
        let outside = |headers: &[(&str, &str)]| digest(&Caller::Outside, "/", headers);
        let identifying = "authorization cookie x-api-key x-forwarded-user x-tenant-id ssl-client-subject-dn x-client-id \
                           x-ssl-client-s-dn x-consumer-custom-id x-org-id x-uid x-login x-who";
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
        let pod = |trust| {
            digest(
                &Caller::Pod {
                    workload: FunctionId::new("default", "kafka"),
                    trust,
                },
                "/",
                &[],
            )
        };
        assert_ne!(pod(Trust::Trusted), outside(&[]));
        assert_eq!(pod(Trust::Untrusted), outside(&[]));
    }
}
