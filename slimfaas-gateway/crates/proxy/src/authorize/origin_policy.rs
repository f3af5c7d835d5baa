//! Protects against cross-site requests from browsers, by a request's headers.
//!
//! A connection identifies where a browser runs (a pod, a laptop), not the author of the page that
//! sends the request. `Origin` identifies pages of other sites. `Host` identifies pages whose
//! domain was made to resolve to the gateway's address (DNS rebinding), which the browser treats as
//! the same site.

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering};

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request;
use http::uri::Authority;
use slimfaas_config::{Config, CorsOrigins};
use slimfaas_model::net::host::{Host, HostRules};
use tokio::sync::watch;

use crate::rejection::Untrusted;

/// Fetch metadata headers, which browsers send to `localhost` and over TLS even without `Origin`.
const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_DEST: HeaderName = HeaderName::from_static("sec-fetch-dest");

/// The origins that the operator trusts, and the gateway's own host names.
pub struct OriginPolicy {
    pub(crate) cors: CorsOrigins,
    /// The origins of the pages that the processes of local mode serve. They count as listed.
    process_origins: Option<watch::Receiver<Vec<String>>>,
    hosts: HostRules,
    /// True once local mode has logged a rejection.
    has_reported: AtomicBool,
}

impl OriginPolicy {
    /// Reads the allowed origins and hosts from the configuration. Local mode adds the
    /// `process_origins`, which change with its manifest.
    pub fn new(config: &Config, process_origins: Option<watch::Receiver<Vec<String>>>) -> Self {
        Self {
            cors: config.cors.clone(),
            process_origins,
            hosts: config.host_rules(),
            has_reported: AtomicBool::new(false),
        }
    }

    /// Returns whether the gateway runs in local mode, where even requests for public functions are
    /// checked.
    pub(crate) fn is_local_mode(&self) -> bool {
        self.hosts.namespace.is_none()
    }

    /// Returns whether the request comes from a page that is neither the gateway's own nor of a
    /// listed origin.
    pub(crate) fn is_foreign(&self, head: &request::Parts) -> bool {
        let Some(origin) = head.headers.get(header::ORIGIN) else {
            return false;
        };
        !self.is_same_origin(origin, head) && !self.is_listed(origin)
    }

    /// Checks that an administrative request does not come from a web page other than the gateway's
    /// own.
    ///
    /// # Errors
    ///
    /// Fails if the host is unknown or the origin is another one, even a listed one.
    pub fn check_administration(&self, head: &request::Parts) -> Result<(), Untrusted> {
        self.check_host(head)?;
        match head.headers.get(header::ORIGIN) {
            Some(origin) if !self.is_same_origin(origin, head) => Err(Untrusted::Origin),
            _ => Ok(()),
        }
    }

    /// Rejects cross-site requests in local mode: they must not reach the processes on a
    /// developer's machine.
    pub(crate) fn check_local(&self, head: &request::Parts) -> Result<(), Untrusted> {
        if !self.is_local_mode() {
            return Ok(());
        }
        if host(head).is_some_and(|host| !self.is_served(host)) {
            return Err(Untrusted::Host);
        }

        let is_cross_site = self.is_foreign(head) || is_embedded(&head.headers);
        if is_cross_site && *self.cors_for(head) != CorsOrigins::Any {
            return Err(Untrusted::Origin);
        }
        Ok(())
    }

    /// Logs a rejection of [`Self::check_local`], whose response browsers hide from the page's
    /// developer. Only the first is logged, since a page can send thousands of requests.
    pub(crate) fn report(&self, head: &request::Parts, untrusted: Untrusted) {
        let has_reported = self.has_reported.swap(true, Ordering::Relaxed);
        if !has_reported {
            let origin = head.headers.get(header::ORIGIN);
            let host = head.headers.get(header::HOST);
            tracing::warn!(?origin, ?host, "rejected a request: {untrusted}");
        }
    }

    /// Returns the CORS policy for a request. In local mode, the pages of functions and processes
    /// may use the gateway's own host.
    pub(crate) fn cors_for(&self, head: &request::Parts) -> Cow<'_, CorsOrigins> {
        if !self.is_local_mode() {
            return Cow::Borrowed(&self.cors);
        }
        if self.is_from_local_function(head) {
            return Cow::Borrowed(&CorsOrigins::Any);
        }

        if let Some(origin) = head.headers.get(header::ORIGIN)
            && self.is_process_origin(origin)
            && let Ok(origin) = origin.to_str()
        {
            return Cow::Owned(CorsOrigins::Listed(vec![origin.to_owned()]));
        }
        Cow::Borrowed(&self.cors)
    }

    fn is_process_origin(&self, origin: &HeaderValue) -> bool {
        let origins = self.process_origins.as_ref();
        origins.is_some_and(|origins| origins.borrow().iter().any(|one| one == origin))
    }

    /// Returns whether a page of a function sent the request. Each has a site of its own, on the
    /// gateway's port.
    fn is_from_local_function(&self, head: &request::Parts) -> bool {
        let Some(page) = page_host(&head.headers) else {
            return false;
        };
        let Some(gateway) = host(head).and_then(Host::parse) else {
            return false;
        };

        let is_local_name =
            page.name == "localhost" || self.hosts.function_labels(&page.name).is_some();
        is_local_name && page.port == gateway.port
    }

    /// Checks `Host`, which every browser sends, against DNS rebinding.
    ///
    /// # Errors
    ///
    /// Fails if the host is not a known name of the gateway.
    pub fn check_host(&self, head: &request::Parts) -> Result<(), Untrusted> {
        match host(head) {
            Some(host) if !self.is_known(host) => Err(Untrusted::Host),
            _ => Ok(()),
        }
    }

    fn is_same_origin(&self, origin: &HeaderValue, head: &request::Parts) -> bool {
        let Some(host) = host(head).filter(|host| self.is_served(host)) else {
            return false;
        };

        // Forms send the origin `null` if their page has `Referrer-Policy: no-referrer`.
        if origin == "null" {
            return has_value(&head.headers, FETCH_SITE, "same-origin");
        }
        without_scheme(origin).is_some_and(|authority| authority.eq_ignore_ascii_case(host))
    }

    fn is_listed(&self, origin: &HeaderValue) -> bool {
        match &self.cors {
            // `*` allows reading public responses, not acting as the workload that runs the
            // browser.
            CorsOrigins::Any => false,
            CorsOrigins::Listed(listed) => {
                listed.iter().any(|one| one.as_bytes() == origin.as_bytes())
                    || self.is_process_origin(origin)
            }
        }
    }

    /// Returns whether only the operator or the cluster's DNS can decide what this name resolves
    /// to.
    fn is_known(&self, host: &str) -> bool {
        let Some(host) = Host::parse(host) else {
            return false;
        };
        match host.address() {
            // Browsers treat 0.0.0.0 as this machine, without marking the request as cross-site.
            Some(address) => !address.to_canonical().is_unspecified(),
            None => self.hosts.is_gateway(&host.name) || host.name.ends_with(".localhost"),
        }
    }

    /// Returns whether the name is known, or belongs to functions.
    fn is_served(&self, host: &str) -> bool {
        self.is_known(host)
            || Host::parse(host)
                .is_some_and(|host| self.hosts.function_labels(&host.name).is_some())
    }
}

/// The requested host; HTTP/2 has it in the target.
fn host(head: &request::Parts) -> Option<&str> {
    match head.headers.get(header::HOST) {
        // An unreadable host must not pass for a missing one.
        Some(host) => Some(host.to_str().unwrap_or("?")),
        None => head.uri.authority().map(Authority::as_str),
    }
}

/// Returns the host of the page that sent the request.
fn page_host(headers: &HeaderMap) -> Option<Host<'_>> {
    let url = headers
        .get(header::ORIGIN)
        .or_else(|| headers.get(header::REFERER))?;
    let authority = without_scheme(url)?.split('/').next()?;
    Host::parse(authority)
}

fn without_scheme(url: &HeaderValue) -> Option<&str> {
    let (_scheme, rest) = url.to_str().ok()?.split_once("://")?;
    Some(rest)
}

fn has_value(headers: &HeaderMap, name: HeaderName, expected: &str) -> bool {
    headers.get(name).is_some_and(|value| value == expected)
}

/// Returns whether a page of another site loads this as an image, script or frame, for which
/// browsers send no `Origin`. Following a link is allowed.
fn is_embedded(headers: &HeaderMap) -> bool {
    has_value(headers, FETCH_SITE, "cross-site")
        && !has_value(headers, FETCH_DEST, "document")
        && !headers.contains_key(header::ORIGIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the settings of a gateway in a cluster, in the namespace `functions`.
    fn cluster(cors: CorsOrigins) -> OriginPolicy {
        let hosts = HostRules {
            function_domains: vec!["apps.corp".to_owned()],
            gateway_names: vec!["gateway.corp".to_owned()],
            namespace: Some("functions".to_owned()),
            grants: None,
        };
        OriginPolicy {
            process_origins: None,
            cors,
            hosts,
            has_reported: AtomicBool::new(false),
        }
    }

    fn local(cors: CorsOrigins) -> OriginPolicy {
        let gateway_names = vec!["laptop".to_owned(), ".dev.example".to_owned()];
        let hosts = HostRules {
            function_domains: vec!["localhost".to_owned()],
            gateway_names,
            namespace: None,
            grants: None,
        };
        OriginPolicy {
            process_origins: None,
            cors,
            hosts,
            has_reported: AtomicBool::new(false),
        }
    }

    fn listed(origins: &[&str]) -> CorsOrigins {
        CorsOrigins::Listed(origins.iter().map(|origin| (*origin).to_owned()).collect())
    }

    fn head(headers: &[(&str, &str)]) -> request::Parts {
        let mut request = http::Request::post("/job/report");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).expect("a valid request").into_parts().0
    }

    #[test]
    fn knows_names_that_outsiders_cannot_register() {
        let cluster = cluster(CorsOrigins::Any);
        let local = local(CorsOrigins::Any);

        for (host, in_cluster, on_laptop) in [
            ("localhost:30021", true, true),
            ("LOCALHOST.", true, true),
            ("shop.localhost:1", true, true),
            ("127.0.0.1:30021", true, true),
            ("[::1]:30021", true, true),
            ("192.168.1.7", true, true),
            ("0.0.0.0:30021", false, false),
            ("[::]:30021", false, false),
            ("[::ffff:0.0.0.0]", false, false),
            ("slimfaas:5000", true, false),
            ("slimfaas.functions", true, false),
            ("slimfaas.functions.svc", true, false),
            (
                "slimfaas-0.slimfaas.functions.svc.cluster.local:5000",
                true,
                false,
            ),
            ("slimfaas.other", false, false),
            ("a.b.functions", false, false),
            ("gateway.corp", true, false),
            ("laptop:30021", true, true),
            ("a.dev.example", false, true),
            ("evil.example", false, false),
            ("localhost.evil.example", false, false),
            ("127.0.0.1.evil.example", false, false),
            ("slimfaas.functions.svc.evil.example", false, false),
            ("evildev.example", false, false),
            ("shop.apps.corp", false, false),
            ("", false, false),
        ] {
            assert_eq!(cluster.is_known(host), in_cluster, "{host:?}");
            assert_eq!(local.is_known(host), on_laptop, "{host:?}");
        }
    }

    #[test]
    fn pages_of_other_sites_are_foreign() {
        let own = ("host", "slimfaas.functions:5000");

        for (headers, cors, expected) in [
            (&[own][..], CorsOrigins::Any, false),
            (
                &[own, ("origin", "http://slimfaas.functions:5000")],
                CorsOrigins::Any,
                false,
            ),
            (
                &[own, ("origin", "http://slimfaas.functions")],
                CorsOrigins::Any,
                true,
            ),
            (
                &[own, ("origin", "https://evil.example")],
                CorsOrigins::Any,
                true,
            ),
            (&[own, ("origin", "null")], CorsOrigins::Any, true),
            (
                &[own, ("origin", "null"), ("sec-fetch-site", "same-origin")],
                CorsOrigins::Any,
                false,
            ),
            (&[own, ("origin", "")], CorsOrigins::Any, true),
            (
                &[
                    ("host", "shop.apps.corp"),
                    ("origin", "https://shop.apps.corp"),
                ],
                CorsOrigins::Any,
                false,
            ),
            (
                &[
                    ("host", "shop.apps.corp"),
                    ("origin", "https://blog.apps.corp"),
                ],
                CorsOrigins::Any,
                true,
            ),
            // The page's domain resolves to the gateway by now.
            (
                &[("host", "evil.example"), ("origin", "http://evil.example")],
                CorsOrigins::Any,
                true,
            ),
            (
                &[own, ("origin", "https://shop.example")],
                listed(&["https://shop.example"]),
                false,
            ),
            (
                &[own, ("origin", "https://evil.example")],
                listed(&["https://shop.example"]),
                true,
            ),
        ] {
            assert_eq!(
                cluster(cors).is_foreign(&head(headers)),
                expected,
                "{headers:?}"
            );
        }
    }

    #[test]
    fn queues_are_administered_by_a_known_name_and_own_pages() {
        let foreign = Err(Untrusted::Origin);
        let unknown = Err(Untrusted::Host);
        let own = ("host", "slimfaas");

        for (headers, expected) in [
            (&[][..], Ok(())),
            (&[own], Ok(())),
            (&[own, ("origin", "http://slimfaas")], Ok(())),
            (&[own, ("origin", "https://shop.example")], foreign),
            (&[("host", "evil.example")], unknown),
        ] {
            let origin_policy = cluster(listed(&["https://shop.example"]));
            assert_eq!(
                origin_policy.check_administration(&head(headers)),
                expected,
                "{headers:?}"
            );
        }
    }

    #[test]
    fn the_local_mode_serves_its_own_pages_and_listed_origins() {
        let foreign = Err(Untrusted::Origin);
        let unknown = Err(Untrusted::Host);
        let own = ("host", "localhost:30021");
        let embedded = ("sec-fetch-site", "cross-site");

        for (headers, cors, expected) in [
            (&[own][..], listed(&[]), Ok(())),
            (
                &[own, ("origin", "http://localhost:30021")],
                listed(&[]),
                Ok(()),
            ),
            (
                &[own, ("origin", "http://localhost:5173")],
                listed(&[]),
                foreign,
            ),
            (
                &[own, ("origin", "http://localhost:5173")],
                listed(&["http://localhost:5173"]),
                Ok(()),
            ),
            (
                &[own, ("origin", "https://evil.example")],
                listed(&[]),
                foreign,
            ),
            (
                &[own, ("origin", "https://evil.example")],
                CorsOrigins::Any,
                Ok(()),
            ),
            (
                &[own, embedded, ("origin", "http://127.0.0.1:5173")],
                listed(&["http://127.0.0.1:5173"]),
                Ok(()),
            ),
            (
                &[own, embedded, ("origin", "https://evil.example")],
                listed(&[]),
                foreign,
            ),
            (
                &[own, embedded, ("sec-fetch-dest", "image")],
                listed(&[]),
                foreign,
            ),
            (
                &[own, embedded, ("sec-fetch-dest", "empty")],
                listed(&[]),
                foreign,
            ),
            (
                &[own, embedded, ("sec-fetch-dest", "document")],
                listed(&[]),
                Ok(()),
            ),
            (
                &[
                    own,
                    ("sec-fetch-site", "same-origin"),
                    ("sec-fetch-dest", "image"),
                ],
                listed(&[]),
                Ok(()),
            ),
            (
                &[own, embedded, ("origin", "http://shop.localhost:30021")],
                listed(&[]),
                Ok(()),
            ),
            (
                &[own, embedded, ("referer", "http://shop.localhost:30021/a")],
                listed(&[]),
                Ok(()),
            ),
            (
                &[own, embedded, ("origin", "http://shop.localhost:5173")],
                listed(&[]),
                foreign,
            ),
            (
                &[own, embedded, ("origin", "http://192.0.2.1:30021")],
                listed(&[]),
                foreign,
            ),
            (&[("host", "evil.example")], listed(&[]), unknown),
            (
                &[("host", "evil.example"), ("origin", "http://evil.example")],
                CorsOrigins::Any,
                unknown,
            ),
        ] {
            assert_eq!(
                local(cors).check_local(&head(headers)),
                expected,
                "{headers:?}"
            );
        }

        let anywhere = head(&[("host", "evil.example"), ("origin", "https://evil.example")]);
        assert_eq!(cluster(CorsOrigins::Any).check_local(&anywhere), Ok(()));
    }

    #[test]
    fn a_rejection_names_the_option_and_the_key_of_the_manifest() {
        for (untrusted, option, key) in [
            (
                Untrusted::Origin,
                "SlimFaas__CorsAllowOrigin",
                "cluster.allowedOrigins",
            ),
            (
                Untrusted::Host,
                "SlimFaas__AllowedHosts",
                "cluster.allowedHosts",
            ),
        ] {
            let text = untrusted.to_string();
            assert!(text.contains(option) && text.contains(key), "{text}");
        }
    }
}
