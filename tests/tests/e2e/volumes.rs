//! Acknowledged calls survive the replacement of pods, volumes and the StatefulSet.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::http1;

use super::release::{CALL, HelmRelease};

#[test]
fn helm_upgrade_keeps_queued_requests_by_default() -> Result<()> {
    HelmRelease::test("upgrade", 1, &[], |release| {
        let calls = release.enqueue(60)?;
        let refused = release
            .upgrade(&["persistence.enabled=false"])
            .err()
            .context("the volumes were changed")?;
        ensure!(
            format!("{refused:#}").contains("#change-the-storage"),
            "{refused:#}"
        );
        release.upgrade(&["podAnnotations.revision=two"])?;
        release.wait_ready()?;
        assert_eq!(
            release.fixture.get("pod", "slimfaas-0")?["metadata"]["annotations"]["revision"],
            "two"
        );
        release.allow_deliveries()?;
        release.wait_delivered(&calls)
    })
}

#[test]
fn ephemeral_gateways_that_terminate_together_deliver_first() -> Result<()> {
    // The test waits for less than the grace period, so the gateways must end early.
    let values = ["persistence.ephemeral=true,terminationGracePeriodSeconds=600"];
    HelmRelease::test("last-copy", 3, &values, |release| {
        let calls = release.enqueue(60)?;
        release
            .fixture
            .kubectl(&["scale", "statefulset/slimfaas", "--replicas=0"])?;
        release.wait_log("slimfaas-0", "terminating with the last copy")?;
        assert_eq!(http1::post(release.gateway(0)?, CALL, b"")?.status, 503);
        release.allow_deliveries()?;
        release.wait_delivered(&calls)?;
        release.wait_no_gateway()
    })
}

#[test]
fn an_empty_gateway_of_a_recreated_stateful_set_bootstraps_no_second_store() -> Result<()> {
    HelmRelease::test("second-store", 3, &[], |release| {
        let (calls, cluster) = (release.enqueue(20)?, release.recorded("cluster-id")?);
        let mut set = release.fixture.get("statefulset", "slimfaas")?;
        release.destroy(&[0])?;

        // The other pods are not even created, so only the record knows of them.
        set["spec"]["podManagementPolicy"] = json!("OrderedReady");
        set["spec"]["minReadySeconds"] = json!(3600);
        set["metadata"] = json!({"name": "slimfaas"});
        release.fixture.apply(&set.to_string())?;
        release.wait_log(
            "slimfaas-0",
            "waiting for peers that may have it: slimfaas-1, slimfaas-2",
        )?;

        release
            .fixture
            .kubectl(&["delete", "statefulset", "slimfaas", "--cascade=orphan"])?;
        release.upgrade(&[])?;
        release.wait_ready()?;
        assert_eq!(release.recorded("cluster-id")?, cluster);
        release.allow_deliveries()?;
        release.wait_delivered(&calls)
    })
}
