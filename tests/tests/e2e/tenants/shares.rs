//! Behind Traefik in a namespace of its own, and with the chart's defaults, a stranger who fills a
//! share keeps no other caller out.

use std::net::SocketAddr;

use anyhow::{Result, bail, ensure};
use slimfaas_tests::http1::Connection;
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::tools;

use super::setup::{deploy_traefik_for, ready_pod};
use crate::e2e::agents::cluster_cgroup;
use crate::e2e::cluster::{ClusterAccess, TIMEOUT, wait};
use crate::e2e::fixture::Fixture;
use crate::e2e::functions::Workload;

const TEST: &str = "shares";

/// The host that actors send.
const HOST: &str = "identity";
const TARGET: &str = "/async-function/orders/";

/// The chart's default size. A volume of the test cluster reports that of the whole disk.
const VOLUME: &str = "extraEnv[0].name=SlimFaas__Store__VolumeBytes,extraEnv[0].value=2GiB";

/// Body sizes of the stranger, each of which fills the room that the one before has left.
const BODY_BYTES: [usize; 4] = [1 << 20, 1 << 16, 1 << 12, 0];

/// Maximum number of calls of one size. It is several times the default share in MiB.
const CALLS_MAX: usize = 1000;

#[test]
fn a_stranger_who_fills_a_share_keeps_no_other_caller_out() -> Result<()> {
    if let Err(missing) = tools::find("traefik") {
        skip_or_fail("e2e", TEST, missing);
        return Ok(());
    }
    let Some(shop) = Fixture::empty(TEST, ClusterAccess::Shared)? else {
        return Ok(());
    };
    let Some(edge) = Fixture::empty("shares-edge", ClusterAccess::Held)? else {
        return Ok(());
    };
    let Some(cgroup) = cluster_cgroup(TEST) else {
        return Ok(());
    };

    let values = format!("ignoreAgent=true,ingress.enabled=true,ingress.host={HOST},{VOLUME}");
    let shop = shop.with_chart(1, &values)?;
    deploy_workloads(&shop, &edge)?;

    // The stranger is this machine, and the customer is a pod. No Service hides their addresses.
    let ingress = ready_pod(&edge, "traefik")?.at(5000);
    let customer_pod = ready_pod(&edge, "customer")?;
    let mut customer = customer_pod.enter(&cgroup)?;
    wait("a call through Traefik is stored", TIMEOUT, || {
        Ok((call(ingress, "", 0)? == 202).then_some(()))
    })?;

    for bytes in BODY_BYTES {
        fill(ingress, bytes)?;
    }
    for forged in ["192.0.2.7", &customer_pod.address.to_string()] {
        let status = call(ingress, &format!("X-Forwarded-For: {forged}\r\n"), 0)?;
        ensure!(status == 429, "the stranger got {status} as {forged}");
    }

    // The longer path makes this call larger than those that the stranger's share has rejected.
    let path = "x".repeat(1000);
    let status = customer.send(&format!("get {ingress} {TARGET}{path} -"))?;
    ensure!(
        status == "202",
        "the customer got {status}\n{}",
        shop.logs()
    );
    Ok(())
}

/// Deploys Traefik and the customer in `edge`, and in `shop` a function whose calls stay queued.
fn deploy_workloads(shop: &Fixture, edge: &Fixture) -> Result<()> {
    let role = include_str!("../groups/manifests/ingress-role.yaml");
    shop.apply(&role.replace("${INGRESS}", &edge.namespace))?;
    deploy_traefik_for(edge, &shop.namespace, &edge.cluster.two_nodes()?[0])?;

    let customer = Workload {
        name: "customer",
        replicas: 1,
        annotations: &[],
        ..Workload::default()
    };
    edge.apply(&customer.yaml())?;

    let never_ready = Workload {
        name: "orders",
        start_delay: 3_600_000,
        ..Workload::default()
    };
    shop.apply(&never_ready.yaml())?;
    shop.wait_known("orders")
}

/// Stores calls of this size, each under another forged address, until one is not accepted.
fn fill(ingress: SocketAddr, bytes: usize) -> Result<()> {
    for number in 0..CALLS_MAX {
        let forged = format!(
            "X-Forwarded-For: 198.18.{}.{}\r\n",
            number / 256,
            number % 256
        );

        // An early rejection can also reach the caller as a broken upload, or as Traefik's 502.
        if !matches!(call(ingress, &forged, bytes), Ok(202)) {
            return Ok(());
        }
    }
    bail!("the stranger has stored {CALLS_MAX} calls of {bytes} bytes")
}

fn call(ingress: SocketAddr, headers: &str, bytes: usize) -> Result<u16> {
    let mut connection = Connection::open_within(ingress, TIMEOUT)?;
    connection.send(format!(
        "POST {TARGET} HTTP/1.1\r\nHost: {HOST}\r\n{headers}Content-Length: {bytes}\r\n\r\n"
    ))?;
    connection.send(vec![b'x'; bytes])?;
    Ok(connection.answer()?.status)
}
