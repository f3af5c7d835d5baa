//! Migration: a manifest for three gateways of SlimFaas (.NET) works with this project's image and
//! Role.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::manifests::{deploy, objects};
use slimfaas_tests::{http1, metrics};

use super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::fixture::Fixture;
use super::functions::Workload;

/// Maximum time for three gateways to start in sequence, each ready at its second probe.
const ORDERED: Duration = Duration::from_secs(180);

#[test]
fn gateways_of_a_dotnet_manifest_form_one_store() -> Result<()> {
    let Some(mut fixture) = Fixture::empty("migration", ClusterAccess::Shared)? else {
        return Ok(());
    };
    fixture.apply(&role(&fixture.namespace)?)?;
    fixture.apply(include_str!("migration.yaml"))?;
    let ready = wait("three ready gateways", ORDERED, || {
        Ok((fixture.get("statefulset", "slimfaas")?["status"]["readyReplicas"] == 3).then_some(()))
    });
    ready.with_context(|| logs(&fixture))?;
    let gateways = gateways(&fixture)?;
    ensure!(gateways.len() == 3, "{gateways:?}");
    let united = wait("three gateways with one store", TIMEOUT, || {
        let mut leaders = 0;
        for gateway in &gateways {
            let text = http1::get(*gateway, "/metrics")?.text();
            if metrics::sum(&text, "slimfaas_store_voters", &[])? != 3 {
                return Ok(None);
            }
            leaders += metrics::sum(&text, "slimfaas_store_leads", &[])?;
        }
        Ok((leaders == 1).then_some(()))
    });
    united.with_context(|| logs(&fixture))?;

    fixture.apply(&Workload::default().yaml())?;
    for gateway in &gateways {
        // Each gateway has its own watch.
        fixture.address = *gateway;
        fixture.wait_known("fibonacci")?;
        assert_eq!(
            http1::post(*gateway, "/async-function/fibonacci/hello/x", b"")?.status,
            202
        );
    }
    assert_eq!(fixture.call("/function/fibonacci/hello/x")?.status, 200);
    assert!(
        fixture.call("/jobs/status")?.text().contains("report"),
        "the ConfigMap's jobs are known"
    );
    Ok(())
}

/// The Role that the migration guide names, and its binding.
fn role(namespace: &str) -> Result<String> {
    let mut items = objects(&std::fs::read_to_string(
        deploy().join("manifests/slimfaas.yaml"),
    )?)?;
    items.retain(|object| {
        let is_role = object["kind"] == "Role" || object["kind"] == "RoleBinding";
        is_role && object["metadata"]["name"] == "slimfaas"
    });

    for object in &mut items {
        object["metadata"]["namespace"] = json!(namespace);
        if object["kind"] == "RoleBinding" {
            object["subjects"][0]["namespace"] = json!(namespace);
        }
    }
    Ok(json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())
}

fn gateways(fixture: &Fixture) -> Result<Vec<SocketAddr>> {
    let address = |pod: &Value| -> Result<SocketAddr> {
        let ip = pod["status"]["podIP"]
            .as_str()
            .context("a ready pod has an address")?;
        Ok(SocketAddr::new(ip.parse()?, 5000))
    };
    fixture
        .list("pods", "app=slimfaas")?
        .iter()
        .map(address)
        .collect()
}

fn logs(fixture: &Fixture) -> String {
    fixture
        .kubectl(&["logs", "--selector=app=slimfaas", "--tail=100", "--prefix"])
        .unwrap_or_default()
}
