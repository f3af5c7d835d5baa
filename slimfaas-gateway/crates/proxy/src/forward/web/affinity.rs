//! Session affinity without shared state.
//!
//! A session names its replica by [`Endpoint::tag`], in a cookie or at the end of a header that the
//! function has issued. It stays there when replicas are added, and while its replica drains.
//! Values without a tag are spread by rendezvous hashing, which moves only the share of an added or
//! removed replica. Clients can forge both, and gain nothing but the choice of a replica.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use slimfaas_model::hash::stable_hash;
use slimfaas_model::spec::AffinityKey;
use slimfaas_platform::clock;
use slimfaas_registry::Registry;
use slimfaas_registry::pod::PodState;
use slimfaas_registry::view::{Endpoint, Function};

use crate::context::gateway::Gateway;
use crate::rejection::Rejection;
use crate::upstream::slot::{self, CallAttempt, Slot, SlotTarget, SlotUse, WaitingRequest};
use crate::wire::headers::{self, X_FORWARDED_FOR, X_FORWARDED_PROTO};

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
    client_values: Vec<(HeaderName, HeaderValue)>,
    is_https: bool,
}

impl Session {
    /// Reads the session from the request headers, and strips the replica tags that the gateway
    /// appended to their values. Returns `None` if the function has no session affinity.
    pub(crate) fn extract(function: &Function, headers: &mut HeaderMap) -> Option<Self> {
        let keys = &function.spec.web.affinity;
        if keys.is_empty() {
            return None;
        }
        let is_https = headers
            .get(X_FORWARDED_PROTO)
            .is_some_and(|scheme| scheme == "https");
        let mut session = Self {
            affinity: Affinity::default(),
            cookie: None,
            client_values: Vec::new(),
            is_https,
        };

        // The first key that the request has decides, but the tags of all must be removed.
        let mut first_match = None;
        for key in keys {
            let found = match key {
                AffinityKey::Cookie => session.read_cookie(function, headers),
                AffinityKey::ClientIp => client_key(headers).map(|address_key| Affinity {
                    tag: None,
                    key: Some(address_key),
                }),
                AffinityKey::Header(name) => session.read_header(name, headers),
            };
            first_match = first_match.or(found);
        }

        session.affinity = first_match.unwrap_or_default();
        Some(session)
    }

    fn read_cookie(&mut self, function: &Function, headers: &HeaderMap) -> Option<Affinity> {
        let tag = cookie_tag(headers, &cookie_name(function))?;
        self.cookie = Some(tag);
        Some(Affinity {
            tag: Some(tag),
            key: client_key(headers),
        })
    }

    fn read_header(&mut self, name: &HeaderName, headers: &mut HeaderMap) -> Option<Affinity> {
        let value = headers.get_mut(name).filter(|value| !value.is_empty())?;
        let tag = remove_tag(value);
        if tag.is_none() {
            self.client_values.push((name.clone(), value.clone()));
        }
        Some(Affinity {
            tag,
            key: Some(stable_hash(&[value.as_bytes()])),
        })
    }

    /// Binds the session to the replica with `tag`, in the headers of its response.
    pub(crate) fn bind(&self, function: &Function, tag: u64, headers: &mut HeaderMap) {
        for key in &function.spec.web.affinity {
            match key {
                AffinityKey::Cookie if self.cookie != Some(tag) => {
                    self.set_cookie(function, tag, headers);
                }
                AffinityKey::Header(name) => self.append_tag(name, tag, headers),
                AffinityKey::Cookie | AffinityKey::ClientIp => {}
            }
        }
    }

    fn set_cookie(&self, function: &Function, tag: u64, headers: &mut HeaderMap) {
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

    /// Tags a session id that the function has issued.
    fn append_tag(&self, name: &HeaderName, tag: u64, headers: &mut HeaderMap) {
        let Some(value) = headers.get_mut(name) else {
            return;
        };
        let is_echo = self
            .client_values
            .iter()
            .any(|(header, chosen)| header == name && *chosen == *value);
        if value.is_empty() || is_echo {
            return;
        }

        let digits = format!("{tag:016x}");
        let tagged = [value.as_bytes(), &[TAG_MARK], digits.as_bytes()].concat();
        *value = HeaderValue::from_bytes(&tagged).expect("a value with an ASCII suffix is a value");
    }
}

/// The choice of a replica for one request.
#[derive(Clone, Copy)]
pub(crate) struct Placement {
    pub(crate) kind: SlotUse,
    /// `None` if the function has no session affinity.
    pub(crate) affinity: Option<Affinity>,
    pub(crate) attempt: CallAttempt,
}

impl Placement {
    /// A synchronous call without a session.
    #[cfg(test)]
    pub(crate) const ANY: Self = Self {
        kind: SlotUse::Synchronous,
        affinity: None,
        attempt: CallAttempt::First,
    };

    /// Takes a slot like [`slot::acquire`], at the session's replica if there is one. After
    /// `refusals` of its connections, a session moves to a replica without a recent failure.
    pub(crate) async fn acquire(
        self,
        gateway: &Gateway,
        function: &Arc<Function>,
        refusals: u32,
        timeout: Duration,
    ) -> Result<Option<Slot>, Rejection> {
        let waiting_max = gateway.limits.waiting_per_function;
        let registry = &gateway.registry;

        match self.affinity {
            None => {
                slot::acquire(
                    registry,
                    function,
                    self.kind,
                    self.attempt,
                    waiting_max,
                    timeout,
                )
                .await
            }
            Some(affinity) => {
                // Boxed to keep the future of other calls small.
                Box::pin(affinity.acquire(
                    gateway,
                    function,
                    self.kind,
                    self.attempt,
                    refusals,
                    timeout,
                ))
                .await
            }
        }
    }

    /// Returns whether the caller, and not the gateway, chooses the replica.
    pub(crate) fn is_bound(self) -> bool {
        self.affinity
            .is_some_and(|affinity| affinity != Affinity::default())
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
    /// Takes a slot at the session's replica, or at any replica if the request names none.
    ///
    /// Returns `Ok(None)` if the endpoint was removed during the wait; the caller then reloads the
    /// function and tries again.
    async fn acquire(
        self,
        gateway: &Gateway,
        function: &Arc<Function>,
        kind: SlotUse,
        attempt: CallAttempt,
        refusals: u32,
        timeout: Duration,
    ) -> Result<Option<Slot>, Rejection> {
        let registry = &gateway.registry;
        let waiting_max = gateway.limits.waiting_per_function;

        // Another gateway may have bound the session to a replica that is not ready here yet.
        let refreshed = if refusals == 0 && self.is_replica_starting(function) {
            let _waiting = WaitingRequest::enter(function, waiting_max)?;
            self.wait_for_replica(registry, function).await
        } else {
            Arc::clone(function)
        };

        // A retry avoids the endpoints whose last call has failed.
        let is_candidate =
            |endpoint: &&Arc<Endpoint>| refusals == 0 || endpoint.health.failures() == 0;
        let ready = refreshed.ready_endpoints.iter().filter(is_candidate);
        let uncordoned = refreshed.endpoints.iter().filter(is_candidate);
        match self.choose(ready, uncordoned) {
            Some(target) => {
                // Unlike `acquire`, `acquire_at` does not limit the requests that wait for a
                // permit.
                let _waiting = if kind.needs_permit(&refreshed) {
                    Some(WaitingRequest::enter(function, waiting_max)?)
                } else {
                    None
                };
                slot::acquire_at(registry, &function.id, target, kind, timeout).await
            }
            None => slot::acquire(registry, &refreshed, kind, attempt, waiting_max, timeout).await,
        }
    }

    /// Waits up to [`READINESS_LAG_MAX`] while the session's replica is starting, and returns the
    /// last seen state of the function. If the replica takes longer, the session moves.
    async fn wait_for_replica(
        self,
        registry: &Registry,
        function: &Arc<Function>,
    ) -> Arc<Function> {
        let deadline = clock::now() + READINESS_LAG_MAX;
        let mut last_seen = Arc::clone(function);
        loop {
            // Subscribe before reading the view, so that no change is missed.
            let changed = function.live.changed();
            tokio::pin!(changed);
            changed.as_mut().enable();

            let Some(updated) = registry.view().function(&function.id).cloned() else {
                return last_seen;
            };
            last_seen = updated;
            if !self.is_replica_starting(&last_seen) {
                return last_seen;
            }
            if tokio::time::timeout_at(deadline, changed).await.is_err() {
                return last_seen;
            }
        }
    }

    /// Returns the `ready` endpoint with the session's tag, or else the `uncordoned` one that its
    /// key hashes to. Only a tag tells an existing session from a new one.
    fn choose<'e>(
        self,
        mut ready: impl Iterator<Item = &'e Arc<Endpoint>>,
        uncordoned: impl Iterator<Item = &'e Arc<Endpoint>>,
    ) -> Option<SlotTarget<'e>> {
        if let Some(tagged) = ready.find(|endpoint| Some(endpoint.tag) == self.tag)
            && tagged.serves_sessions()
        {
            return Some(SlotTarget::Session(tagged));
        }

        let key = self.key?.to_le_bytes();
        uncordoned
            .max_by_key(|endpoint| stable_hash(&[&key, &endpoint.tag.to_le_bytes()]))
            .map(SlotTarget::Chosen)
    }

    /// Returns whether the session's replica exists, but is not ready as far as this gateway knows.
    fn is_replica_starting(self, function: &Function) -> bool {
        let Some(tag) = self.tag else { return false };
        if function.endpoints.iter().any(|ready| ready.tag == tag) {
            return false;
        }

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
        let after_name = cookie.trim_ascii().strip_prefix(name.as_bytes())?;
        parse_tag(after_name.strip_prefix(b"=")?)
    })
}

/// Hashes the first address in `X-Forwarded-For`, which is the same through any proxy. The header
/// ends with the connection's own address.
fn client_key(headers: &HeaderMap) -> Option<u64> {
    let chain = headers::text(headers, X_FORWARDED_FOR)?;
    let first = chain.split(',').next()?.trim();

    // Some proxies append the port.
    let address = first
        .parse::<SocketAddr>()
        .map_or_else(|_| first.to_owned(), |address| address.ip().to_string());
    Some(stable_hash(&[address.as_bytes()]))
}

/// Removes the tag at the end of a value, and returns it.
fn remove_tag(value: &mut HeaderValue) -> Option<u64> {
    let mark = value.len().checked_sub(1 + TAG_DIGITS)?;
    let (untagged, suffix) = value.as_bytes().split_at(mark);
    let tag = parse_tag(suffix.strip_prefix(&[TAG_MARK])?)?;
    *value = HeaderValue::from_bytes(untagged).ok()?;
    Some(tag)
}

fn parse_tag(digits: &[u8]) -> Option<u64> {
    if digits.len() != TAG_DIGITS || !digits.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
}

#[cfg(test)]
mod tests {
    use slimfaas_model::net::address::{Address, BaseUrl};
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

    /// Returns the id of the chosen endpoint, if none is cordoned.
    fn choose(affinity: Affinity, endpoints: &[Arc<Endpoint>]) -> Option<u64> {
        let target = affinity.choose(endpoints.iter(), endpoints.iter())?;
        Some(target.endpoint().id)
    }

    #[test]
    fn a_tag_outranks_the_key_while_its_replica_exists() {
        let all = endpoints(5);
        for endpoint in &all {
            let affinity = Affinity {
                tag: Some(endpoint.tag),
                key: Some(1),
            };
            assert_eq!(choose(affinity, &all), Some(endpoint.id));

            let mut others = all.clone();
            others.retain(|other| other.id != endpoint.id);
            assert!(choose(affinity, &others).is_some());
        }

        assert!(choose(Affinity::default(), &all).is_none());
    }

    fn chosen(key: u64, endpoints: &[Arc<Endpoint>]) -> u64 {
        let affinity = Affinity {
            tag: None,
            key: Some(key),
        };
        choose(affinity, endpoints).expect("there are endpoints")
    }

    #[test]
    fn a_new_replica_takes_only_its_share_of_the_keys() {
        let all = endpoints(4);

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
            assert_eq!(remove_tag(&mut value), tag);
            assert_eq!(value, rest);
        }
    }
}
