//! Decides whether the calls of a pod count as internal. Gateways and node agents share this rule.

use std::collections::BTreeMap;

use slimfaas_model::access::visibility::Trust;

/// Annotation that sets the trust level of a pod.
pub(super) const DEFAULT_TRUST: &str = "SlimFaas/DefaultTrust";
/// Alias of [`DEFAULT_TRUST`].
pub(super) const DEFAULT_TRUSTED: &str = "SlimFaas/DefaultTrusted";

/// Labels whose value is the name of a pod's application.
const NAME_LABELS: [&str; 4] = ["app.kubernetes.io/name", "app", "k8s-app", "istio"];

/// Application names of ingress controllers, tunnels and the gateways of service meshes.
/// General-purpose servers such as nginx are absent, since they also run applications that need
/// private functions.
const INGRESS_NAMES: &[&str] = &[
    "ambassador",
    "apisix",
    "caddy-ingress-controller",
    "cloudflared",
    "contour",
    "eastwestgateway",
    "egressgateway",
    "emissary-ingress",
    "haproxy-ingress",
    "ingress-nginx",
    "ingressgateway",
    "istio-eastwestgateway",
    "istio-egressgateway",
    "istio-ingress",
    "istio-ingressgateway",
    "kong",
    "kubernetes-ingress",
    "linkerd-gateway",
    "nginx-ingress",
    "nginx-ingress-controller",
    "traefik",
];

/// Labels of the pods that implement a Gateway of the Gateway API (GEP-1762), which often run in
/// its namespace.
const GATEWAY_LABELS: [&str; 2] = [
    "gateway.networking.k8s.io/gateway-name",
    "gateway.envoyproxy.io/owning-gateway-name",
];

/// Returns the trust level of any pod, function or not. `SlimFaas/DefaultTrust` decides, and an
/// invalid value is untrusted. Without it, only well-known ingress controllers are untrusted.
pub fn pod_trust(
    labels: &BTreeMap<String, String>,
    annotations: &BTreeMap<String, String>,
) -> Trust {
    let is_trusted = match [DEFAULT_TRUST, DEFAULT_TRUSTED].map(|key| annotations.get(key)) {
        [None, None] => !is_ingress(labels),
        values => values
            .into_iter()
            .flatten()
            .all(|text| text.trim().eq_ignore_ascii_case(Trust::Trusted.as_str())),
    };

    if is_trusted {
        Trust::Trusted
    } else {
        Trust::Untrusted
    }
}

/// Returns whether a pod has the labels of a well-known ingress controller.
pub fn is_ingress(labels: &BTreeMap<String, String>) -> bool {
    if GATEWAY_LABELS.iter().any(|key| labels.contains_key(*key)) {
        return true;
    }

    NAME_LABELS
        .into_iter()
        .filter_map(|key| labels.get(key))
        .any(|name| INGRESS_NAMES.contains(&name.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::annotations::tests::annotations as map;

    #[track_caller]
    fn check(labels: &[(&str, &str)], annotations: &[(&str, &str)], expected: Trust) {
        assert_eq!(pod_trust(&map(labels), &map(annotations)), expected);
    }

    #[test]
    fn the_gateways_of_service_meshes_are_untrusted() {
        for label in [
            ("istio", "eastwestgateway"),
            ("istio", "egressgateway"),
            ("app", "istio-eastwestgateway"),
            ("app", "istio-egressgateway"),
            ("app", "linkerd-gateway"),
        ] {
            check(&[label], &[], Trust::Untrusted);
        }
        check(&[("app", "istiod")], &[], Trust::Trusted);
    }

    #[test]
    fn ingress_controllers_are_untrusted_unless_annotated() {
        check(
            &[("app", "nginx"), ("team", "traefik")],
            &[],
            Trust::Trusted,
        );
        check(
            &[("app.kubernetes.io/name", "ingress-nginx")],
            &[],
            Trust::Untrusted,
        );
        check(
            &[("gateway.networking.k8s.io/gateway-name", "edge")],
            &[],
            Trust::Untrusted,
        );

        check(
            &[("app", "traefik")],
            &[(DEFAULT_TRUST, " trusted")],
            Trust::Trusted,
        );

        check(&[], &[(DEFAULT_TRUST, "Untrustd")], Trust::Untrusted);
        check(
            &[],
            &[(DEFAULT_TRUST, "Trusted"), (DEFAULT_TRUSTED, "Untrusted")],
            Trust::Untrusted,
        );
    }
}
