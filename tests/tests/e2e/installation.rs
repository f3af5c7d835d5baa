//! The default installation of the quick start, beyond its page: by plain manifests, with tenants,
//! with most gateways down, and with a store that is added later.

mod failures;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::transcript::Page;

use super::cluster::{Cluster, TIMEOUT, wait};
use super::demo::{Demo, DemoCaller, FUNCTIONS, GATEWAY};
use super::quick_start::{NAMESPACE, QuickStart};

const INSTALL_GUIDE: &str = "docs/operations/kubernetes.md";
const UNINSTALL_GUIDE: &str = "docs/operations/uninstall.md";
const REFERENCE: &str = "docs/reference/kubernetes.md";
const TENANTS: [&str; 2] = ["shop", "staging"];

/// Keeps the StatefulSet from replacing a gateway.
const NO_NEW_GATEWAYS: &str = "\
apiVersion: v1
kind: ResourceQuota
metadata: {name: no-new-gateways}
spec:
  hard: {pods: 0}
  scopeSelector:
    matchExpressions: [{scopeName: PriorityClass, operator: In, values: [slimfaas-slimfaas]}]
";

#[test]
fn plain_manifests_run_the_demo_and_their_removal_restores_what_sleeps() -> Result<()> {
    let Some(start) = QuickStart::prepare("plain_manifests")? else {
        return Ok(());
    };
    let installation = Page::read(INSTALL_GUIDE)?
        .section("## Install with kubectl", "## Admin token and dashboard")?;
    let removal = Page::read(UNINSTALL_GUIDE)?
        .section("## Uninstall with kubectl", "## Restore without a gateway")?;

    start.install_ingress_controller()?;
    start.follow(&installation)?;
    let outside = start.outside("slimfaas.example.com")?;
    let demo = start.check_demo(&outside)?;

    start.slimfaas(&["sleep", "fibonacci3", "--namespace", NAMESPACE])?;
    let mistyped = start.slimfaas(&["restore-workloads", "--installation", "slimfas"]);
    let error = mistyped.err().context("a restore of nothing succeeds")?;
    ensure!(
        format!("{error:#}").contains("found no gateways"),
        "{error:#}"
    );
    assert_eq!(demo.replicas("fibonacci3")?, 0);

    start.follow(&removal)?;
    assert_ne!(demo.replicas("fibonacci3")?, 0);
    start.check_no_programs_left()
}

#[test]
fn plain_names_stay_within_each_tenant() -> Result<()> {
    let Some(start) = QuickStart::prepare("plain_names")? else {
        return Ok(());
    };
    start.install_ingress_controller()?;
    start.install_gateways()?;

    let beside_gateways = Demo::deploy(&start.cluster, NAMESPACE)?;
    beside_gateways.wait_known(&start.outside_of_quick_start()?)?;
    std::thread::scope(|scope| {
        let tenants = TENANTS.map(|name| scope.spawn(|| check_tenant(&start, name)));
        tenants
            .into_iter()
            .try_for_each(|tenant| tenant.join().expect("a tenant's check does not panic"))
    })?;

    for name in FUNCTIONS {
        assert_eq!(beside_gateways.replicas(name)?, 0, "{name} was called");
    }
    Ok(())
}

fn check_tenant(start: &QuickStart, namespace: &str) -> Result<()> {
    const NEW_PODS: usize = 8;

    let cluster = &start.cluster;
    cluster.kubectl(&["create", "namespace", namespace])?;
    cluster.kubectl(&[
        "label",
        "namespace",
        namespace,
        "slimfaas.io/served-by=default",
    ])?;
    let demo = Demo::deploy(cluster, namespace)?;
    demo.start_caller(&start.host)?;
    demo.wait_known(&DemoCaller::Pod)?;

    demo.check_calls(&DemoCaller::Pod)?;

    // The kubelet reports a pod's address only after its program has started.
    let url = format!("{GATEWAY}/function/fibonacci1/hello/x");
    for number in 0..NEW_PODS {
        let printed = demo.first_call(&start.host, &format!("new-{number}"), &[&url])?;
        let greeting = format!("Hello x from fibonacci1.{namespace}-");
        ensure!(printed.starts_with(&greeting), "{namespace}: {printed}");
    }
    Ok(())
}

#[test]
fn one_gateway_of_three_serves_synchronous_calls_and_wakes() -> Result<()> {
    const QUEUED: &str = "/async-function/fibonacci1/hello/x";

    let Some(start) = QuickStart::prepare("one_of_three")? else {
        return Ok(());
    };
    start.install_ingress_controller()?;
    start.install_gateways()?;
    let outside = start.outside_of_quick_start()?;
    let demo = Demo::deploy(&start.cluster, NAMESPACE)?;
    demo.wait_known(&outside)?;
    demo.expect(200, &outside, "/function/fibonacci1/hello/x", &[])?;

    start.cluster.apply(NAMESPACE, NO_NEW_GATEWAYS)?;
    kill_leader_and_a_peer(&start.cluster)?;
    // The ingress controller has forgotten the two once the survivor answers every request.
    demo.wait_known(&outside)?;
    demo.expect(503, &outside, QUEUED, &[])?;

    for name in ["fibonacci1", "fibonacci2", "fibonacci3"] {
        let path = format!("/function/{name}/hello/x");
        demo.check_greeting(name, &demo.expect(200, &outside, &path, &[])?)?;
    }
    demo.expect(204, &outside, "/wake-function/fibonacci4", &[])?;
    wait("fibonacci4 is woken", TIMEOUT, || {
        Ok((demo.replicas("fibonacci4")? == 1).then_some(()))
    })?;

    // The annotation ends the controller's backoff.
    demo.kubectl(&["delete", "resourcequota/no-new-gateways"])?;
    demo.kubectl(&["annotate", "statefulset/slimfaas", "example.com/retry=now"])?;
    wait("calls are queued again", TIMEOUT, || {
        demo.expect(202, &outside, QUEUED, &[]).map(|_| Some(()))
    })
}

fn kill_leader_and_a_peer(cluster: &Cluster) -> Result<()> {
    wait("the quota is in effect", TIMEOUT, || {
        let quota = cluster.get(NAMESPACE, "resourcequota", "no-new-gateways")?;
        Ok(quota["status"]["used"].is_object().then_some(()))
    })?;

    let lease = cluster.get(NAMESPACE, "lease", "slimfaas")?;
    let holder = lease["spec"]["holderIdentity"]
        .as_str()
        .context("no leader")?;
    let mut gateways = ["slimfaas-0", "slimfaas-1", "slimfaas-2"];
    gateways.sort_by_key(|name| !holder.starts_with(name));
    ensure!(holder.starts_with(gateways[0]), "{holder} leads");

    cluster.delete_pods(NAMESPACE, &gateways[..2], &["--now"])
}

#[test]
fn adding_a_store_fails_no_call_and_keeps_the_report() -> Result<()> {
    const QUEUED: &str = "/async-function/fibonacci1/hello/x";
    const CALL: &str = "/function/fibonacci1/hello/x";

    let Some(start) = QuickStart::prepare("add_store")? else {
        return Ok(());
    };
    start.install_ingress_controller()?;
    start.install_gateways_with("persistence.enabled=false,replicas=2")?;
    let outside = start.outside_of_quick_start()?;
    let demo = Demo::deploy(&start.cluster, NAMESPACE)?;
    demo.wait_known(&outside)?;

    for path in [QUEUED, "/job/nightly"] {
        let refusal = demo.expect(503, &outside, path, &["--data", "{}"])?.body;
        ensure!(refusal.contains("#change-the-storage"), "{refusal}");
    }
    let report = create_report(&start)?;

    let change = Page::read(REFERENCE)?.section("### Change the storage", "## Workloads")?;
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let caller = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                demo.expect(200, &outside, CALL, &[])?;
                std::thread::sleep(Duration::from_millis(100));
            }
            anyhow::Ok(())
        });

        let changed = start.follow(&change);
        is_done.store(true, Ordering::Relaxed);
        changed.and(caller.join().expect("the caller does not panic"))
    })?;

    wait("calls are queued", TIMEOUT, || {
        demo.expect(202, &outside, QUEUED, &[]).map(|_| Some(()))
    })?;
    let kept = start
        .cluster
        .get(NAMESPACE, "configmap", "slimfaas-report")?;
    assert_eq!(kept["metadata"]["uid"], report["metadata"]["uid"]);
    assert_eq!(kept["metadata"]["ownerReferences"][0]["kind"], "Service");
    Ok(())
}

/// Lets the gateways observe a group, and returns the ConfigMap in which they have stored that.
fn create_report(start: &QuickStart) -> Result<Value> {
    let cluster = &start.cluster;
    let annotations = json!({"SlimFaas/Group": "staging", "SlimFaas/DryRun": "true"});
    let namespace = json!({
        "apiVersion": "v1", "kind": "Namespace",
        "metadata": {"name": "staging", "annotations": annotations},
    });
    cluster.overwrite(&namespace.to_string())?;
    Demo::deploy(cluster, "staging")?;
    wait("the report has the group", TIMEOUT, || {
        let report = start.slimfaas(&["report", "--namespace", NAMESPACE])?;
        Ok(report.contains("staging").then_some(()))
    })?;

    // A gateway stores the report when it stops.
    for command in ["restart", "status"] {
        cluster.kubectl(&[
            "rollout",
            command,
            "statefulset/slimfaas",
            "--namespace",
            NAMESPACE,
        ])?;
    }
    wait("the report is stored", TIMEOUT, || {
        cluster
            .get(NAMESPACE, "configmap", "slimfaas-report")
            .map(Some)
    })
}
