//! Protects against cross-site requests from browsers, by a request's headers.
//!
//! A connection identifies where a browser runs (a pod, a laptop), not the author of the page that sends the request.
//! `Origin` identifies pages of other sites. `Host` identifies pages whose domain was made to resolve to the gateway's
//! address (DNS rebinding), which the browser treats as the same site.

use std::net::IpAddr;
use std::sync::atomic::AtomicBool;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request;
use slimfaas_config::{ClusterSource, Config, CorsOrigins};

/// Fetch metadata headers, which browsers send to `localhost` and over TLS even without `Origin`.
const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_DEST: HeaderName = HeaderName::from_static("sec-fetch-dest");

/// Domains that only contain a cluster's Services. The first one is not a public top-level domain.
const SERVICE_DOMAINS: [&str; 2] = [".svc", ".svc.cluster.local"];

/// The reason why a request has only the permissions of an arbitrary web page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Untrusted {
    /// A page of an untrusted origin sent the request.
    #[error(
        "a web page of another site sent this request: to allow it, add the page's origin (the header Origin) to \
         SlimFaas__CorsAllowOrigin"
    )]
    Origin,
    /// `Host` has an unknown name, as in DNS rebinding.
    #[error("the header Host has an unknown name: if it is the gateway's, add it to SlimFaas__AllowedHosts")]
    Host,
    /// The dashboard's header is missing. The request may come from a link or form, with the user's login cookies.
    #[error("this port only serves the dashboard: send its header SlimFaas-Dashboard: 1, or use the gateway's port")]
    NotDashboard,
}

/// The origins that the operator trusts, and the gateway's own host names.
pub struct Pages {
    pub(crate) cors: CorsOrigins,
    /// Allowed host names in lower case; `.example.com` includes all subdomains.
    hosts: Vec<String>,
    /// Namespace of the gateway's Service; `None` in local mode.
    namespace: Option<String>,
    /// True once local mode has logged a rejection.
    pub(crate) has_reported: AtomicBool,
}

impl Pages {
    /// Reads the allowed origins and hosts from the configuration.
    pub fn new(config: &Config) -> Self {
        let is_local = config.cluster == ClusterSource::Local;
        Self {
            cors: config.cors.clone(),
            hosts: config.allowed_hosts.clone(),
            namespace: (!is_local).then(|| config.namespace.clone()),
            has_reported: AtomicBool::new(false),
        }
    }

    /// Returns whether requests are checked even if they are for public functions.
    pub(crate) fn checks_all(&self) -> bool {
        self.namespace.is_none()
    }

    /// Returns whether the request comes from a page that is neither the gateway's own nor of a listed origin.
    pub(crate) fn is_foreign(&self, head: &request::Parts) -> bool {
        let Some(origin) = head.headers.get(header::ORIGIN) else { return false };
        !self.is_own(origin, head) && !self.is_listed(origin)
    }

    /// Checks that an administrative request does not come from a web page other than the gateway's own.
    ///
    /// # Errors
    ///
    /// Fails if the host is unknown or the origin is another one, even a listed one.
    pub fn check_administration(&self, head: &request::Parts) -> Result<(), Untrusted> {
        self.check_host(head)?;
        match head.headers.get(header::ORIGIN) {
            Some(origin) if !self.is_own(origin, head) => Err(Untrusted::Origin),
            _ => Ok(()),
        }
    }

    /// Rejects cross-site requests in local mode: they must not reach the processes on a developer's machine.
    pub(crate) fn check_local(&self, head: &request::Parts) -> Result<(), Untrusted> {
        if !self.checks_all() {
            return Ok(());
        }
        self.check_host(head)?;
        let is_trusted = self.cors == CorsOrigins::Any || !self.is_foreign(head) && !is_embedded(&head.headers);
        if is_trusted { Ok(()) } else { Err(Untrusted::Origin) }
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

    fn is_own(&self, origin: &HeaderValue, head: &request::Parts) -> bool {
        let authority = origin.to_str().ok().and_then(|origin| origin.split_once("://")).map(|(_scheme, rest)| rest);
        let host = host(head);
        host.is_some_and(|host| authority.is_some_and(|own| own.eq_ignore_ascii_case(host)) && self.is_known(host))
    }

    fn is_listed(&self, origin: &HeaderValue) -> bool {
        match &self.cors {
            // `*` allows reading public responses, not acting as the workload that runs the browser.
            CorsOrigins::Any => false,
            CorsOrigins::Listed(listed) => listed.iter().any(|one| one.as_bytes() == origin.as_bytes()),
        }
    }

    /// Returns whether only the operator or the cluster's DNS can decide what this name resolves to.
    fn is_known(&self, host: &str) -> bool {
        let name = without_port(host).trim_end_matches('.').to_ascii_lowercase();
        let address = name.trim_start_matches('[').trim_end_matches(']');
        if let Ok(address) = address.parse::<IpAddr>() {
            // Browsers treat 0.0.0.0 as this machine, without marking the request as cross-site.
            return !address.to_canonical().is_unspecified();
        }
        let is_listed = |listed: &String| *listed == name || listed.starts_with('.') && name.ends_with(listed.as_str());
        let is_service = |namespace: &String| {
            let is_short = match name.split_once('.') {
                None => !name.is_empty(),
                Some((_service, rest)) => rest == namespace,
            };
            is_short || SERVICE_DOMAINS.iter().any(|domain| name.ends_with(domain))
        };
        name == "localhost"
            || name.ends_with(".localhost")
            || self.hosts.iter().any(is_listed)
            || self.namespace.as_ref().is_some_and(is_service)
    }
}

/// The requested host; HTTP/2 has it in the target.
fn host(head: &request::Parts) -> Option<&str> {
    let named = head.headers.get(header::HOST).map(|host| host.to_str().unwrap_or("?"));
    named.or_else(|| head.uri.authority().map(|authority| authority.as_str()))
}

fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        // An IPv6 address has brackets here, so other colons precede a port.
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    }
}

/// Returns whether a page of another site loads this as an image, script or frame, for which browsers send no `Origin`.
/// Following a link is allowed.
fn is_embedded(headers: &HeaderMap) -> bool {
    let is = |name: &HeaderName, value: &str| headers.get(name).is_some_and(|found| found == value);
    is(&FETCH_SITE, "cross-site") && !is(&FETCH_DEST, "document") && !headers.contains_key(header::ORIGIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the settings of a gateway in a cluster, in the namespace `functions`.
    fn cluster(cors: CorsOrigins) -> Pages {
        let (hosts, namespace) = (vec!["gateway.corp".to_owned()], Some("functions".to_owned()));
        Pages { cors, hosts, namespace, has_reported: AtomicBool::new(false) }
    }

    fn local(cors: CorsOrigins) -> Pages {
        let hosts = vec!["laptop".to_owned(), ".dev.example".to_owned()];
        Pages { cors, hosts, namespace: None, has_reported: AtomicBool::new(false) }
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
        let (cluster, local) = (cluster(CorsOrigins::Any), local(CorsOrigins::Any));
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
            ("slimfaas-0.slimfaas.functions.svc.cluster.local:5000", true, false),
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
            ("", false, false),
        ] {
            assert_eq!((cluster.is_known(host), local.is_known(host)), (in_cluster, on_laptop), "{host:?}");
        }
    }

    #[test]
    fn pages_of_other_sites_are_foreign() {
        let own = ("host", "slimfaas.functions:5000");
        for (headers, cors, expected) in [
            (&[own][..], CorsOrigins::Any, false),
            (&[own, ("origin", "http://slimfaas.functions:5000")], CorsOrigins::Any, false),
            (&[own, ("origin", "http://slimfaas.functions")], CorsOrigins::Any, true),
            (&[own, ("origin", "https://evil.example")], CorsOrigins::Any, true),
            (&[own, ("origin", "null")], CorsOrigins::Any, true),
            (&[own, ("origin", "")], CorsOrigins::Any, true),
            // The page's domain resolves to the gateway by now.
            (&[("host", "evil.example"), ("origin", "http://evil.example")], CorsOrigins::Any, true),
            (&[own, ("origin", "https://shop.example")], listed(&["https://shop.example"]), false),
            (&[own, ("origin", "https://evil.example")], listed(&["https://shop.example"]), true),
        ] {
            assert_eq!(cluster(cors).is_foreign(&head(headers)), expected, "{headers:?}");
        }
    }

    #[test]
    fn queues_are_administered_by_a_known_name_and_own_pages() {
        let (foreign, unknown) = (Err(Untrusted::Origin), Err(Untrusted::Host));
        let own = ("host", "slimfaas");
        for (headers, expected) in [
            (&[][..], Ok(())),
            (&[own], Ok(())),
            (&[own, ("origin", "http://slimfaas")], Ok(())),
            (&[own, ("origin", "https://shop.example")], foreign),
            (&[("host", "evil.example")], unknown),
        ] {
            let pages = cluster(listed(&["https://shop.example"]));
            assert_eq!(pages.check_administration(&head(headers)), expected, "{headers:?}");
        }
    }

    #[test]
    fn the_local_mode_serves_its_own_pages_and_listed_origins() {
        let (foreign, unknown) = (Err(Untrusted::Origin), Err(Untrusted::Host));
        let own = ("host", "localhost:30021");
        let embedded = ("sec-fetch-site", "cross-site");
        for (headers, cors, expected) in [
            (&[own][..], listed(&[]), Ok(())),
            (&[own, ("origin", "http://localhost:30021")], listed(&[]), Ok(())),
            (&[own, ("origin", "http://localhost:5173")], listed(&[]), foreign),
            (&[own, ("origin", "http://localhost:5173")], listed(&["http://localhost:5173"]), Ok(())),
            (&[own, ("origin", "https://evil.example")], listed(&[]), foreign),
            (&[own, ("origin", "https://evil.example")], CorsOrigins::Any, Ok(())),
            (&[own, embedded, ("origin", "http://127.0.0.1:5173")], listed(&["http://127.0.0.1:5173"]), Ok(())),
            (&[own, embedded, ("origin", "https://evil.example")], listed(&[]), foreign),
            (&[own, embedded, ("sec-fetch-dest", "image")], listed(&[]), foreign),
            (&[own, embedded, ("sec-fetch-dest", "empty")], listed(&[]), foreign),
            (&[own, embedded, ("sec-fetch-dest", "document")], listed(&[]), Ok(())),
            (&[own, ("sec-fetch-site", "same-origin"), ("sec-fetch-dest", "image")], listed(&[]), Ok(())),
            (&[("host", "evil.example")], listed(&[]), unknown),
            (&[("host", "evil.example"), ("origin", "http://evil.example")], CorsOrigins::Any, unknown),
        ] {
            assert_eq!(local(cors).check_local(&head(headers)), expected, "{headers:?}");
        }
        let anywhere = head(&[("host", "evil.example"), ("origin", "https://evil.example")]);
        assert_eq!(cluster(CorsOrigins::Any).check_local(&anywhere), Ok(()));
    }
}
