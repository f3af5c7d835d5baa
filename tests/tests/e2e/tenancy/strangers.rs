//! The rules of `loopback::tenants` that depend on the chart, or on the addresses and identities of
//! real pods.

use anyhow::Result;
use serde_json::json;

use super::{ClusterWide, PodClient, deployment};
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::functions::FUNCTION;

fn wait_status(client: &PodClient, path: &str, expected: u16) -> Result<()> {
    wait(&format!("{path} answers {expected}"), TIMEOUT, || {
        Ok((client.get(path)?.status == expected).then_some(()))
    })
}

#[test]
fn only_a_named_namespace_reads_metrics_or_passes_a_policy() -> Result<()> {
    let monitoring = format!("e2e-strangers-platform-{}", std::process::id());
    let monitors = format!("agent.monitoring.callers={{{monitoring}/*}}");

    ClusterWide::test("strangers", &[&monitors], |installation| {
        let shop = installation.served_tenant("shop")?;
        let platform = installation.unserved_tenant("platform")?;
        let other = installation.unserved_tenant("other")?;
        assert_eq!(platform.namespace(), monitoring);

        shop.apply(&[deployment("orders", 1, &[FUNCTION])])?;
        let named = platform.client("client")?;
        let stranger = other.client("client")?;
        wait_status(&named, "/metrics", 200)?;
        assert_eq!(stranger.get("/metrics")?.status, 401);

        let call = format!("/function/{}/hello/x", shop.qualified("orders"));
        wait_status(&stranger, &call, 200)?;
        assert!(!stranger.get("/status-functions")?.text().contains("orders"));

        let peers = [platform.namespace(), &installation.gateway.namespace].map(|name| {
            let labels = json!({"kubernetes.io/metadata.name": name});
            json!({"namespaceSelector": {"matchLabels": labels}})
        });
        shop.apply(&[json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"name": "closed"},
            "spec": {"podSelector": {}, "ingress": [{"from": peers}]},
        })])?;
        wait_status(&stranger, &call, 404)?;
        assert_eq!(named.get(&call)?.status, 200);
        Ok(())
    })
}
