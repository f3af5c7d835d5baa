//! Parses `SlimFaas__Services__PolicyKinds`: the kinds of network policies that the gateway cannot
//! read. Pure.

use crate::text::entries;
use crate::workload_kinds::is_name;

/// A kind of network policy besides the NetworkPolicy of Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub struct PluginPolicyKind {
    /// API group, such as `cilium.io`.
    pub group: String,
    /// API version, such as `v2`.
    pub version: String,
    /// The `kind` in manifests, such as `CiliumNetworkPolicy`.
    pub kind: String,
    /// Name of the resource in URLs and Roles, such as `ciliumnetworkpolicies`.
    pub plural: String,
    /// Whether its objects belong to a namespace.
    pub scope: ResourceScope,
}

/// The `scope` of a CustomResourceDefinition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub enum ResourceScope {
    /// Each object is in a namespace.
    Namespaced,
    /// The objects have no namespace.
    Cluster,
}

/// An entry does not name a kind.
#[derive(Debug, thiserror::Error)]
#[error(
    "allowed: custom resources with their scope, such as \
     cilium.io/v2/CiliumNetworkPolicy/ciliumnetworkpolicies/Namespaced"
)]
pub struct PluginPolicyKindError;

/// Parses a list of `group/version/Kind/resource/Scope`.
///
/// # Errors
/// Fails at the first invalid entry.
pub fn parse(text: &str) -> Result<Vec<PluginPolicyKind>, PluginPolicyKindError> {
    let mut kinds = Vec::new();
    for entry in entries(text) {
        let kind = parse_entry(entry).ok_or(PluginPolicyKindError)?;
        if !kinds.contains(&kind) {
            kinds.push(kind);
        }
    }
    Ok(kinds)
}

fn parse_entry(entry: &str) -> Option<PluginPolicyKind> {
    let parts: Vec<_> = entry.split('/').map(str::to_owned).collect();
    if !parts.iter().all(|part| is_name(part)) {
        return None;
    }

    let [group, version, kind, plural, scope] = parts.try_into().ok()?;
    let scope = match scope.as_str() {
        "Namespaced" => ResourceScope::Namespaced,
        "Cluster" => ResourceScope::Cluster,
        _ => return None,
    };
    Some(PluginPolicyKind {
        group,
        version,
        kind,
        plural,
        scope,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn needs_five_names_and_ignores_repeats() {
        for (text, expected) in [
            ("a.io/v1/A/as/Cluster, a.io/v1/B/bs/Namespaced", Some(2)),
            ("a.io/v1/A/as/Cluster, a.io/v1/A/as/Cluster", Some(1)),
            ("a.io/v1/A/as", None),
            ("a.io/v1/A/as/Global", None),
            ("a.io/v1/A/as?watch/Cluster", None),
        ] {
            assert_eq!(
                parse(text).ok().map(|kinds| kinds.len()),
                expected,
                "{text}"
            );
        }
    }
}
