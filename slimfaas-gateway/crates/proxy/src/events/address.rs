//! Decides which namespace an event is for, and what of it may leave the publisher's.
//!
//! A publication has one namespace, so the subscribers of others can neither read, delay nor fail
//! it. To cross a boundary, each side names the other: `shop` publishes `paid@billing`, and a
//! function of `billing` subscribes to `paid@shop`.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, request};
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::credentials;

use crate::authorize::tenancy::Tenancy;
use crate::authorize::visibility::is_inside;

/// The headers that describe an event or its delivery. Any other one may be a credential.
const SHARED_HEADERS: [&str; 6] = [
    "host",
    "idempotency-key",
    "traceparent",
    "tracestate",
    "x-forwarded-for",
    "x-forwarded-host",
];
const SHARED_PREFIXES: [&str; 4] = ["ce-", "content-", "kafka-", "slimfaas-"];

/// The prefix of the headers that the producer of a Kafka record has chosen.
const RECORD_HEADER_PREFIX: &str = "kafka-header-";

/// The subscriptions that one publication is for.
#[derive(Debug)]
pub(super) struct EventAddress {
    /// The namespace of the subscribers.
    pub(super) namespace: Arc<str>,
    /// The event as subscribers list it: `paid`, or `paid@shop` if it comes from `shop`.
    pub(super) subscription: Arc<str>,
    /// The publisher may be in another namespace, so its credentials are removed.
    pub(super) is_foreign: bool,
}

impl EventAddress {
    /// Resolves the `published` name. `pod_namespace` is the namespace of a publisher that is a
    /// tenant's pod; all other publishers belong to the gateway's namespace.
    pub(super) fn resolve(
        tenancy: &Tenancy,
        publisher: &Caller,
        pod_namespace: Option<&str>,
        published: &str,
    ) -> Self {
        let gateway_namespace = &**tenancy.gateway_namespace();
        let home = pod_namespace.unwrap_or(gateway_namespace);

        // The first `@` ends the name, so that a publisher cannot add a source of its choice.
        let (event, namespace) = match published.split_once('@') {
            Some(parts) if tenancy.is_cluster_wide() => parts,
            _ => (published, home),
        };

        let is_foreign = namespace != home;
        let subscription = if !is_foreign {
            event.to_owned()
        } else if is_inside(publisher, home) {
            format!("{event}@{home}")
        } else {
            // An untrusted pod, or one that relays a request, does not speak for its namespace.
            format!("{event}@{gateway_namespace}")
        };

        Self {
            namespace: namespace.into(),
            subscription: subscription.into(),
            is_foreign,
        }
    }
}

/// Removes the publisher's credentials from a head that is already rewritten for subscribers.
pub(super) fn remove_credentials(head: &mut request::Parts) {
    let mut shared = HeaderMap::new();
    for (name, value) in &head.headers {
        if name.as_str() == credentials::RECORD_HEADER_LIST {
            if let Some(entries) = shared_entries(value) {
                shared.append(name, entries);
            }
        } else if is_shared(name.as_str()) {
            shared.append(name, value.clone());
        }
    }
    head.headers = shared;

    let target = credentials::without_credentials(&head.uri.to_string());
    let target = target.strip_suffix('?').unwrap_or(&target);
    head.uri = target
        .parse()
        .expect("a target stays valid without some of its parameters");
}

fn is_shared(header: &str) -> bool {
    if let Some(name) = header.strip_prefix(RECORD_HEADER_PREFIX) {
        return !credentials::identifies_caller(name);
    }

    let mut prefixes = SHARED_PREFIXES.iter();
    SHARED_HEADERS.contains(&header) || prefixes.any(|prefix| header.starts_with(prefix))
}

/// Returns a list of a record's headers without the credentials, or `None` if nothing remains.
fn shared_entries(list: &HeaderValue) -> Option<HeaderValue> {
    let mut shared = Vec::new();
    for entry in list.to_str().ok()?.split(',') {
        let name = entry.split('=').next().unwrap_or_default();
        if !credentials::identifies_caller(&name.to_ascii_lowercase()) {
            shared.push(entry);
        }
    }

    if shared.is_empty() {
        return None;
    }
    HeaderValue::from_str(&shared.join(",")).ok()
}

#[cfg(test)]
mod tests {
    use slimfaas_config::Config;
    use slimfaas_config::namespace_label::NamespaceLabel;
    use slimfaas_model::access::visibility::Trust;
    use slimfaas_model::function::FunctionId;

    use super::*;

    #[test]
    fn an_event_leaves_its_namespace_only_under_the_name_of_its_source() {
        let tenancy = Tenancy::of(&Config {
            namespace: "own".to_owned(),
            namespace_label: Some(NamespaceLabel {
                key: "served".to_owned(),
                value: "true".to_owned(),
            }),
            ..Config::default()
        });
        let pod = |trust| Caller::Pod {
            workload: FunctionId::new("shop", "web"),
            trust,
        };
        let trusted = (pod(Trust::Trusted), Some("shop"));
        let untrusted = (pod(Trust::Untrusted), Some("shop"));
        let external = (Caller::Outside, None);

        for ((publisher, home), published, expected) in [
            (&trusted, "paid", ("shop", "paid")),
            (&trusted, "paid@shop", ("shop", "paid")),
            (&trusted, "paid@bank", ("bank", "paid@shop")),
            (&untrusted, "paid", ("shop", "paid")),
            (&untrusted, "paid@bank", ("bank", "paid@own")),
            (&external, "paid", ("own", "paid")),
            (&external, "paid@bank", ("bank", "paid@own")),
            (&external, "paid@shop@own", ("shop@own", "paid@own")),
        ] {
            let address = EventAddress::resolve(&tenancy, publisher, *home, published);
            assert_eq!((&*address.namespace, &*address.subscription), expected);
        }
    }

    #[test]
    fn the_listed_headers_of_a_record_cross_without_credentials() {
        for (list, expected) in [
            ("caf%E9=token,null", Some("caf%E9=token,null")),
            ("a=1,Authorization=secret,b=", Some("a=1,b=")),
            ("api%20key=secret", None),
        ] {
            let (mut head, ()) = http::Request::new(()).into_parts();
            head.headers
                .insert("kafka-headers", HeaderValue::from_static(list));

            remove_credentials(&mut head);

            let kept = head.headers.get("kafka-headers");
            assert_eq!(kept.map(|value| value.to_str().unwrap()), expected);
        }
    }

    #[test]
    fn a_gateway_of_one_namespace_takes_names_literally() {
        let address = EventAddress::resolve(&Tenancy::default(), &Caller::Outside, None, "paid@v2");
        assert_eq!(&*address.subscription, "paid@v2");
        assert!(!address.is_foreign);
    }
}
