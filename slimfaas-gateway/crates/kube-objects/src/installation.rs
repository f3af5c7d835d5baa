//! The names, labels and annotations by which node agents and `slimfaas check` recognize an
//! installation of gateways, and the namespaces that it serves. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

/// Name of the agents' DaemonSet, ServiceAccount and Secret.
pub const AGENT_NAME: &str = "slimfaas-agent";

/// Selects the ServiceAccounts of gateways, and the ClusterRoleBindings with their policies.
pub const INSTALLATION_LABEL: &str = "slimfaas.io/gateway=true";
/// Annotation of a gateway's ServiceAccount: the `KEY=VALUE` by which namespaces join.
pub const NAMESPACE_LABEL: &str = "slimfaas.io/namespace-label";
/// Annotation of a gateway's ClusterRoleBinding: its policy as JSON. Unlike a declaration, a policy
/// changes how agents treat pods, so it is on an object that neither tenants nor gateways can write.
pub const NAMESPACE_POLICY: &str = "slimfaas.io/namespace-policy";
/// Maximum length of a label as `KEY=VALUE`: a prefix of 253 bytes, and a name and a value of 63.
const LABEL_BYTES_MAX: usize = 253 + 1 + 63 + 1 + 63;

/// The ServiceAccount that the gateways of one installation run as.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Installation {
    /// Namespace of the ServiceAccount.
    pub namespace: Arc<str>,
    /// Name of the ServiceAccount.
    pub name: Arc<str>,
}

/// Returns the `KEY=VALUE` by which namespaces join an installation, from the `annotations` of its
/// ServiceAccount. Any tenant can declare any label, so this grants nothing.
///
/// Returns `None` if the installation serves only its own namespace. That includes a text that is
/// too long for any Namespace to have it as a label.
pub fn declared_label(annotations: &BTreeMap<String, String>) -> Option<&str> {
    let label = annotations.get(NAMESPACE_LABEL)?.trim();
    (1..=LABEL_BYTES_MAX)
        .contains(&label.len())
        .then_some(label)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_possible_label_is_declared() {
        let longest = format!("{}/{1}={1}", "p".repeat(253), "n".repeat(63));
        let oversized = format!("{longest}v");

        for (text, expected) in [
            (" preview=true ", Some("preview=true")),
            (longest.as_str(), Some(longest.as_str())),
            (oversized.as_str(), None),
            ("", None),
        ] {
            let annotations = [(NAMESPACE_LABEL.to_owned(), text.to_owned())].into();
            assert_eq!(declared_label(&annotations), expected);
        }
        assert_eq!(declared_label(&BTreeMap::new()), None);
    }
}
