//! Finds mistakes in the objects of a cluster, or in manifests. It does no I/O.
//!
//! `functions` passes the objects through the gateway's own index and plan, so it reports what a
//! gateway would. `placement` finds annotations that a gateway would not see, `installation`
//! examines the gateways and agents, and `permissions` their RBAC. All read the objects from
//! `inventory`.

mod finding;
mod functions;
mod gateway;
mod installation;
mod inventory;
mod manifest;
mod permissions;
mod placement;

use serde_json::Value;

pub use self::finding::{Finding, Severity};
pub use self::functions::ScalerRules;
use self::inventory::Inventory;
pub use self::inventory::Origin;
pub use self::manifest::{ManifestError, parse};
pub use self::permissions::Permission;

/// The objects under examination.
pub struct Examination {
    inventory: Inventory,
    findings: Vec<Finding>,
}

/// The result of an [`Examination`].
pub struct CheckReport {
    /// The mistakes, errors first.
    pub findings: Vec<Finding>,
    /// Number of workloads that run gateways.
    pub installations: usize,
    /// Number of functions.
    pub functions: usize,
}

impl Examination {
    /// Prepares the objects of a cluster, or those of manifests, which are in `namespace` unless
    /// they name one. On a cluster, a `namespace` that is not empty excludes the gateways that do
    /// not serve it.
    pub fn new(objects: Vec<Value>, origin: Origin, namespace: &str) -> Self {
        let mut findings = Vec::new();
        let inventory = Inventory::new(objects, origin, namespace, &mut findings);
        Self {
            inventory,
            findings,
        }
    }

    /// Returns the permissions that the gateways need.
    pub fn permissions(&self) -> Vec<Permission> {
        self.inventory
            .gateways
            .iter()
            .flat_map(permissions::needed)
            .collect()
    }

    /// Returns whether the Roles and bindings among the objects grant a permission.
    pub fn grants(&self, permission: &Permission) -> bool {
        permission.is_granted_by(&self.inventory.objects)
    }

    /// Applies all rules, given the permissions that the gateways lack.
    pub fn finish(self, denied: &[Permission], rules: ScalerRules) -> CheckReport {
        let inventory = self.inventory;
        let mut findings = self.findings;

        findings.extend(permissions::findings(denied));
        installation::examine(&inventory, &mut findings);
        placement::examine(&inventory, &mut findings);
        let functions = functions::examine(&inventory, rules, &mut findings);

        findings.sort();
        findings.dedup();
        CheckReport {
            findings,
            installations: inventory.gateways.len(),
            functions,
        }
    }
}
