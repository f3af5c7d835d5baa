//! Session affinity without shared state.
//!
//! A session names its replica by [`Endpoint::tag`], in a cookie or at the end of a header that the
//! function has issued. It stays there when replicas are added. Values without a tag are spread by
//! rendezvous hashing, which moves only the share of an added or removed replica. Clients can forge
//! both, and gain nothing but the choice of a replica.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use slimfaas_model::spec::AffinityKey;
use slimfaas_platform::clock::Tick;
use slimfaas_registry::pod::PodState;
use slimfaas_registry::view::{Endpoint, Function, stable_hash};

use crate::Gateway;
use crate::forward::wake::WaitingRequest;
use crate::rejection::Rejection;
use crate::upstream::slot::{self, Slot, SlotUse};
use crate::wire::headers::{X_FORWARDED_FOR, X_FORWARDED_PROTO};

/// Maximum wait for a replica that another gateway has found ready first.
const READINESS_LAG_MAX: Duration = Duration::from_secs(5);

/// Separator between a header's value and its tag.
const TAG_MARK: u8 = b'~';
const TAG_DIGITS: usize = 16;

/// The replica that a request asks for. Without either field, it starts a session on the least
/// loaded one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Affinity {
    tag: Option<u64>,
    /// Key for rendezvous hashing, used if there is no replica with the tag.
    key: Option<u64>,
}

/// The session of one request.
pub(crate) struct Session {
    pub(crate) affinity: Affinity,
    /// The tag in the request's cookie.
    cookie: Option<u64>,
    /// Values that the client has chosen. A response that echoes one gets no tag.
    chosen: Vec<(HeaderName, HeaderValue)>,
    is_https: bool,
}

impl Session {
    /// Reads the session from the headers for the function, and removes their tags. `None`: it has
    /// no affinity.
    pub(crate) fn extract(function: &Function, headers: &mut HeaderMap) -> Option<Self> {
        let keys = &function.spec.web.affinity;
        if keys.is_empty() {
            return None;
        }
        let is_https = headers
            .get(X_FORWARDED_PROTO)
            .is_some_and(|scheme| scheme == "https");
        let (mut affinity, mut cookie, mut chosen) = (None, None, Vec::new());
        for key in keys {
            let found = match key {
                AffinityKey::Cookie => {
                    cookie = cookie_tag(headers, &cookie_name(function));
                    cookie.map(|tag| Affinity {
                        tag: Some(tag),
                        key: client_key(headers),
                    })
                }
                AffinityKey::ClientIp => client_key(headers).map(|key| Affinity {
                    tag: None,
                    key: Some(key),
                }),
                AffinityKey::Header(name) => headers
                    .get_mut(name)
                    .filter(|value| !value.is_empty())
                    .map(|value| {
                        let tag = remove_tag(value);
                        chosen.extend(tag.is_none().then(|| (name.clone(), value.clone())));
                        Affinity {
                            tag,
                            key: Some(stable_hash(&[value.as_bytes()])),
                        }
                    }),
            };
            affinity = affinity.or(found);
        }
        Some(Self {
            affinity: affinity.unwrap_or_default(),
            cookie,
            chosen,
            is_https,
        })
    }

    /// Binds the session to the replica with `tag`, in the headers of its response.
    pub(crate) fn bind(&self, function: &Function, tag: u64, headers: &mut HeaderMap) {
        for key in &function.spec.web.affinity {
            match key {
                AffinityKey::Cookie if self.cookie != Some(tag) => {
                    // Browsers send cookies with the requests of other sites' pages only over TLS.
                    let scope = if self.is_https {
                        "SameSite=None; Secure"
                    } else {
                        "SameSite=Lax"
                    };
                    let cookie = format!(
                        "{}={tag:016x}; Path=/; HttpOnly; {scope}",
                        cookie_name(function)
                    );
                    headers.append(
                        header::SET_COOKIE,
                        HeaderValue::try_from(cookie).expect("the cookie is ASCII"),
                    );
                    // A shared cache would send all clients to this replica (RFC 9111 §5.2.2.4).
                    headers.append(
                        header::CACHE_CONTROL,
                        HeaderValue::from_static("no-cache=\"set-cookie\""),
                    );
                }
                AffinityKey::Header(name) => {
                    let is_echo = |value: &HeaderValue| {
                        self.chosen
                            .iter()
                            .any(|(of, own)| of == name && own == value)
                    };
                    if let Some(value) = headers
                        .get_mut(name)
                        .filter(|value| !value.is_empty() && !is_echo(value))
                    {
                        let tagged = [
                            value.as_bytes(),
                            &[TAG_MARK],
                            format!("{tag:016x}").as_bytes(),
                        ]
                        .concat();
                        *value = HeaderValue::from_bytes(&tagged)
                            .expect("a value with an ASCII suffix is a value");
                    }
                }
                AffinityKey::Cookie | AffinityKey::ClientIp => {}
            }
        }
    }
}

/// The choice of a replica for one request.
#[derive(Clone, Copy)]
pub(crate) struct Placement {
    pub(crate) kind: SlotUse,
    /// `None` if the function has no session affinity.
    pub(crate) affinity: Option<Affinity>,
}

impl Placement {
    /// A synchronous call without a session.
    pub(crate) const ANY: Self = Self {
        kind: SlotUse::Synchronous,
        affinity: None,
    };

    /// Takes a slot like [`slot::acquire`], at the session's replica if there is one. After a
    /// failed connection (`is_retry`), a session moves to a replica without a recent failure.
    pub(crate) async fn acquire(
        self,
        gateway: &Gateway,
        function: &Arc<Function>,
        now: Tick,
        is_retry: bool,
        timeout: Duration,
    ) -> Result<Option<Slot>, Rejection> {
        let waiting_max = gateway.limits.waiting_per_function;
        match self.affinity {
            None => {
                slot::acquire(
                    &gateway.registry,
                    function,
                    self.kind,
                    now,
                    waiting_max,
                    timeout,
                )
                .await
            }
            // Boxed to keep the future of other calls small.
            Some(affinity) => {
                Box::pin(affinity.acquire(gateway, function, self.kind, now, is_retry, timeout))
                    .await
            }
        }
    }

    /// Returns the endpoint to connect to. Sessions bypass a Service, which would choose any pod.
    pub(crate) fn endpoint(self, slot: &Slot) -> &Arc<Endpoint> {
        if self.affinity.is_some() {
            slot.endpoint.direct()
        } else {
            &slot.endpoint
        }
    }
}

impl Affinity {
    async fn acquire(
        self,
        gateway: &Gateway,
        function: &Arc<Function>,
        kind: SlotUse,
        now: Tick,
        is_retry: bool,
        timeout: Duration,
    ) -> Result<Option<Slot>, Rejection> {
        let (registry, waiting_max) = (&gateway.registry, gateway.limits.waiting_per_function);
        let mut current = Arc::clone(function);
        if !is_retry && self.is_starting(function) {
            let _waiting = WaitingRequest::enter(function, waiting_max)?;
            let ready = async {
                loop {
                    let changed = function.live.changed();
                    tokio::pin!(changed);
                    changed.as_mut().enable();
                    let Some(latest) = registry.view().function(&function.id).cloned() else {
                        return;
                    };
                    current = latest;
                    if !self.is_starting(&current) {
                        return;
                    }
                    changed.await;
                }
            };
            let _is_late = tokio::time::timeout(READINESS_LAG_MAX, ready)
                .await
                .is_err();
        }
        let is_usable =
            |endpoint: &&Arc<Endpoint>| !is_retry || endpoint.direct().avoided_until() <= now;
        let Some(endpoint) = self.choose(current.endpoints.iter().filter(is_usable)) else {
            return slot::acquire(registry, &current, kind, now, waiting_max, timeout).await;
        };
        let _waiting = kind
            .needs_permit(&current)
            .then(|| WaitingRequest::enter(function, waiting_max))
            .transpose()?;
        slot::acquire_at(registry, &function.id, endpoint, kind, timeout).await
    }

    fn choose<'e>(
        self,
        mut endpoints: impl Iterator<Item = &'e Arc<Endpoint>> + Clone,
    ) -> Option<&'e Arc<Endpoint>> {
        let all = endpoints.clone();
        endpoints
            .find(|endpoint| Some(endpoint.tag) == self.tag)
            .or_else(|| {
                let key = self.key?.to_le_bytes();
                all.max_by_key(|endpoint| stable_hash(&[&key, &endpoint.tag.to_le_bytes()]))
            })
    }

    /// Returns whether the session's replica exists, but is not ready as far as this gateway knows.
    fn is_starting(self, function: &Function) -> bool {
        let Some(tag) = self
            .tag
            .filter(|tag| function.endpoints.iter().all(|ready| ready.tag != *tag))
        else {
            return false;
        };
        let mut starting = function
            .pods
            .iter()
            .filter(|pod| matches!(pod.state, PodState::Starting | PodState::Pending(_)));
        starting.any(|pod| stable_hash(&[pod.name.as_bytes()]) == tag)
    }
}

/// Returns the name of a function's cookie. Functions may share a host, and an ingress may rewrite
/// their paths.
fn cookie_name(function: &Function) -> String {
    let id = stable_hash(&[
        function.id.namespace.as_bytes(),
        function.id.name.as_bytes(),
    ]);
    format!("slimfaas-affinity-{:08x}", id >> 32)
}

fn cookie_tag(headers: &HeaderMap, name: &str) -> Option<u64> {
    let lines = headers.get_all(header::COOKIE).iter();
    let mut cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    cookies.find_map(|cookie| {
        parse_tag(
            cookie
                .trim_ascii()
                .strip_prefix(name.as_bytes())?
                .strip_prefix(b"=")?,
        )
    })
}

/// Hashes the first address in `X-Forwarded-For`, which is the same through any proxy. The header
/// ends with the connection's own address.
fn client_key(headers: &HeaderMap) -> Option<u64> {
    let first = headers
        .get(X_FORWARDED_FOR)?
        .to_str()
        .ok()?
        .split(',')
        .next()?
        .trim();
    // Some proxies append the port.
    let address = first
        .parse::<SocketAddr>()
        .map_or_else(|_| first.to_owned(), |address| address.ip().to_string());
    Some(stable_hash(&[address.as_bytes()]))
}

/// Removes the tag at the end of a value, and returns it.
fn remove_tag(value: &mut HeaderValue) -> Option<u64> {
    let (own, suffix) = value
        .as_bytes()
        .split_at_checked(value.len().checked_sub(1 + TAG_DIGITS)?)?;
    let tag = parse_tag(suffix.strip_prefix(&[TAG_MARK])?)?;
    *value = HeaderValue::from_bytes(own).ok()?;
    Some(tag)
}

fn parse_tag(digits: &[u8]) -> Option<u64> {
    let digits = Some(digits)
        .filter(|digits| digits.len() == TAG_DIGITS && digits.iter().all(u8::is_ascii_hexdigit))?;
    u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
}

#[cfg(test)]
mod tests {
    use slimfaas_model::address::{Address, BaseUrl};
    use slimfaas_model::spec::UpstreamProtocol;

    use super::*;

    fn endpoints(count: u16) -> Vec<Arc<Endpoint>> {
        let endpoint = |number: u16| {
            let url = BaseUrl::http(Address::Socket(([10, 0, 0, 1], number).into()));
            Arc::new(Endpoint::new(
                &format!("shop-{number}").into(),
                url,
                UpstreamProtocol::Http1,
            ))
        };
        (0..count).map(endpoint).collect()
    }

    #[test]
    fn a_tag_outranks_the_key_while_its_replica_exists() {
        let all = endpoints(5);
        for endpoint in &all {
            let affinity = Affinity {
                tag: Some(endpoint.tag),
                key: Some(1),
            };
            assert_eq!(
                affinity.choose(all.iter()).map(|chosen| chosen.id),
                Some(endpoint.id)
            );
            assert!(
                affinity
                    .choose(all.iter().filter(|other| other.id != endpoint.id))
                    .is_some()
            );
        }
        assert!(Affinity::default().choose(all.iter()).is_none());
    }

    #[test]
    fn a_new_replica_takes_only_its_share_of_the_keys() {
        let all = endpoints(4);
        let chosen = |key, endpoints: &[Arc<Endpoint>]| {
            Affinity {
                tag: None,
                key: Some(key),
            }
            .choose(endpoints.iter())
            .expect("there are endpoints")
            .id
        };
        let moved: Vec<u64> = (0..4000)
            .filter(|key| chosen(*key, &all[..3]) != chosen(*key, &all))
            .collect();
        assert!(
            (900..1100).contains(&moved.len()),
            "{} keys moved",
            moved.len()
        );
        assert!(moved.iter().all(|key| chosen(*key, &all) == all[3].id));
    }

    /// Sessions must survive an upgrade of the gateways.
    #[test]
    fn tags_are_the_same_in_every_release() {
        assert_eq!(format!("{:016x}", endpoints(1)[0].tag), "8b6825da00fe7adc");
    }

    #[test]
    fn only_a_complete_tag_is_removed() {
        for (text, rest, tag) in [
            ("id~00000000000000ff", "id", Some(255)),
            (
                "id~000000000000000a~00000000000000ff",
                "id~000000000000000a",
                Some(255),
            ),
            ("id~+0000000000000ff", "id~+0000000000000ff", None),
            ("id-00000000000000ff", "id-00000000000000ff", None),
            ("~ff", "~ff", None),
        ] {
            let mut value = HeaderValue::from_static(text);
            assert_eq!(
                (remove_tag(&mut value), value),
                (tag, HeaderValue::from_static(rest))
            );
        }
    }
}
