//! Cluster-wide gateways that can share a cluster, because namespaces join them by a label of their
//! own.

use anyhow::Result;
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::report;

use super::fixture::Fixture;

pub(super) const LABEL_KEY: &str = "slimfaas.io/served-by";

/// The Helm release in a gateway's namespace. Dropping it removes the cluster-scoped objects, so
/// drop it before that namespace, which has Helm's record of them.
pub(super) struct LabelledRelease {
    namespace: String,
}

impl LabelledRelease {
    /// Installs nothing: pass [`Self::values`] to the chart.
    pub(super) fn of(gateway: &Fixture) -> Self {
        Self {
            namespace: gateway.namespace.clone(),
        }
    }

    /// Returns the chart's values. A test that needs agents installs them separately.
    pub(super) fn values(&self) -> String {
        format!(
            "clusterWide=true,agent.enabled=false,namespaceLabel={}",
            self.label()
        )
    }

    pub(super) fn label(&self) -> String {
        format!("{LABEL_KEY}={}", self.namespace)
    }

    /// Gives the namespace of `tenant` the label.
    pub(super) fn join(&self, tenant: &Fixture) -> Result<()> {
        tenant.kubectl(&["label", "namespace", &tenant.namespace, &self.label()])?;
        Ok(())
    }
}

impl Drop for LabelledRelease {
    fn drop(&mut self) {
        let uninstalled = Renderer::find()
            .and_then(|chart| chart.uninstall_with(&self.namespace, &["--no-hooks"]));
        if let Err(error) = uninstalled {
            report::line(format_args!("failed to uninstall: {error:#}"));
        }
    }
}
