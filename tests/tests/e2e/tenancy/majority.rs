//! Only the store needs a majority of the gateways.

use anyhow::{Result, ensure};

use super::{ClusterWide, PORT, deployment, http_request, service};
use crate::e2e::cluster::TIMEOUT;
use crate::e2e::functions::FUNCTION;

const IDLE: (&str, &str) = ("SlimFaas/TimeoutSecondBeforeSetReplicasMin", "5");

#[test]
fn calls_and_wakes_work_with_one_of_three_gateways() -> Result<()> {
    ClusterWide::test("majority", &["replicas=3"], |installation| {
        let gateway = &installation.gateway;
        gateway.wait_ready("slimfaas", 3)?;

        let shop = installation.served_tenant("shop")?;
        shop.apply(&[deployment("orders", 1, &[FUNCTION, IDLE])])?;
        let staging = installation.served_tenant("staging")?;
        staging.apply(&[deployment("web", 1, &[]), service("web")])?;
        staging.ready_pod("web")?;
        staging.admin.kubectl(&[
            "annotate",
            "namespace",
            staging.namespace(),
            "SlimFaas/Group=staging",
            &format!("{}={}", IDLE.0, IDLE.1),
        ])?;

        let callers = installation.unserved_tenant("callers")?;
        let client = callers.client("client")?;
        for (tenant, name) in [(&shop, "orders"), (&staging, "web")] {
            tenant.admin.wait_replicas("Deployment", name, 0, TIMEOUT)?;
        }

        // The quota keeps the StatefulSet from replacing the two pods.
        gateway.kubectl(&["create", "quota", "none", "--hard=pods=0"])?;
        gateway.delete_pods(&["slimfaas-1", "slimfaas-2"], &[])?;
        gateway.wait_ready("slimfaas", 1)?;

        // The first call wakes the function, and the second finds it running.
        let orders = format!("/function/{}/hello/x", shop.qualified("orders"));
        for _ in 0..2 {
            let answer = client.get(&orders)?;
            ensure!(answer.status == 200, "{} {}", answer.status, answer.text());
        }

        let web = staging.admin.service_address("web", PORT)?;
        let request = http_request("GET", "/hello/x", &["host: web"], "");
        let answer = client.send(web, &request)?.answer()?;
        ensure!(answer.status == 200, "{} {}", answer.status, answer.text());

        let queued = format!("/async-function/{}/hello/x", shop.qualified("orders"));
        let answer = client.request("POST", &queued, &[], "")?;
        ensure!(answer.status == 503, "{} {}", answer.status, answer.text());
        Ok(())
    })
}
