//! Frozen pods release their requests, so that a node holds more functions than fit awake.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_model::resources::quantity;
use slimfaas_tests::report;

use crate::e2e::cluster::{ClusterAccess, TIMEOUT, wait};
use crate::e2e::fixture::Fixture;
use crate::e2e::freezable::{PAGE_OUT_AT_ONCE, QUIET, Zram, function, pod_of, wait_frozen};
use crate::e2e::load::Load;

/// Functions on the node, each of which requests 30 % of its free capacity.
const FUNCTIONS: [&str; 10] = [
    "/function/f0",
    "/function/f1",
    "/function/f2",
    "/function/f3",
    "/function/f4",
    "/function/f5",
    "/function/f6",
    "/function/f7",
    "/function/f8",
    "/function/f9",
];

#[test]
fn a_node_holds_three_times_as_many_frozen_functions_by_cpu() -> Result<()> {
    overcommit("cpu")
}

#[test]
#[ignore = "changes the machine's swap space: cargo xtask test --soak"]
fn a_node_holds_three_times_as_many_frozen_functions_by_memory() -> Result<()> {
    let _zram = Zram::start("1G")?;
    overcommit("memory")
}

fn overcommit(resource: &str) -> Result<()> {
    let agent = [QUIET, PAGE_OUT_AT_ONCE, "freezing.enabled=true"];
    let test = format!("release_{resource}");
    let Some(fixture) = Fixture::with_agents_and(ClusterAccess::Exclusive, &test, &agent)? else {
        return Ok(());
    };
    let fixture = fixture.with_chart(3, "releaseRequests.enabled=true")?;
    let [spare, node] = fixture.cluster.two_nodes()?;
    let cordon = Cordon::new(&fixture, &spare)?;
    let scenario = || {
        let request = free(&fixture, &node, resource)? * 3 / 10;
        let request = if resource == "cpu" {
            format!("{}m", request / 1_000_000)
        } else {
            (request / 1_000_000_000).to_string()
        };
        for name in names() {
            fixture.apply(&releasing(name, &json!({resource: request})).to_string())?;
        }
        wait_released(&fixture, resource)?;
        let on_node =
            |name| pod_of(&fixture, name).is_ok_and(|pod| pod["spec"]["nodeName"] == node);
        ensure!(names().all(on_node));

        let loads = FUNCTIONS.map(|path| Load::new(fixture.address, path, 8).with_clients(2));
        let (replaced, outcomes) = std::thread::scope(|scope| {
            let clients = loads.each_ref().map(|load| load.start(scope));
            let replaced = replaces_starved_pods(&fixture, cordon, resource, &request);
            (
                replaced,
                loads
                    .iter()
                    .zip(clients)
                    .map(|(load, clients)| load.stop(clients))
                    .collect::<Result<Vec<_>>>(),
            )
        });
        let outcomes = outcomes?;
        let failures: Vec<_> = outcomes
            .iter()
            .flat_map(|outcome| &outcome.failures)
            .collect();
        ensure!(failures.is_empty(), "{failures:#?}");
        let calls: u64 = outcomes.iter().map(|outcome| outcome.requests).sum();
        let slowest = outcomes
            .iter()
            .map(|outcome| outcome.slowest)
            .max()
            .unwrap_or_default();
        report::line(format_args!(
            "e2e/requests: 10 functions where 3 fit by {resource}: {calls} calls, the slowest {slowest:.0?}; {} replaced",
            replaced?
        ));
        wait_released(&fixture, resource)?;
        ineligible_functions_say_why(&fixture)
    };
    scenario().with_context(|| {
        format!(
            "{}{}",
            fixture
                .kubectl(&["get", "pods", "-owide"])
                .unwrap_or_default(),
            fixture.logs()
        )
    })
}

/// Waits until pods starve on the full node, and are replaced once another has room. Returns their
/// number.
fn replaces_starved_pods(
    fixture: &Fixture,
    cordon: Cordon<'_>,
    resource: &str,
    request: &str,
) -> Result<usize> {
    let surged = || {
        Ok::<_, anyhow::Error>(
            names()
                .map(|name| fixture.replicas("deployment", name))
                .sum::<Result<u64>>()?
                - 10,
        )
    };
    wait("seven replacements wait for a node", TIMEOUT, || {
        Ok((surged()? >= 7).then_some(()))
    })?;
    // A pod is never evicted before its replacement is ready.
    let replaced = || -> Result<Vec<&str>> {
        let was = |name| {
            Ok(fixture
                .events("Deployment", name)?
                .iter()
                .any(|(reason, _)| reason == "Replaced")
                .then_some(name))
        };
        names().filter_map(|name| was(name).transpose()).collect()
    };
    ensure!(replaced()?.is_empty());
    // A deferred resize would count, and keep even a gateway off the node.
    let [_, node] = fixture.cluster.two_nodes()?;
    wait("the node is not overbooked", TIMEOUT, || {
        free(fixture, &node, resource).map(Some)
    })?;
    drop(cordon);
    let name = wait("a pod is replaced", TIMEOUT, || {
        Ok(replaced()?.first().copied())
    })?;
    wait(
        "the function has one pod with its requests again",
        TIMEOUT,
        || {
            let pods = fixture.list("pods", &format!("app={name}"))?;
            ensure!(
                pods.len() == 1 && fixture.replicas("deployment", name)? == 1,
                "{} pods",
                pods.len()
            );
            Ok((allocated(&pods[0], resource) == quantity::parse(request)).then_some(()))
        },
    )?;
    let restored = |name| {
        pod_of(fixture, name).is_ok_and(|pod| {
            pod["metadata"]["generation"].as_u64() > Some(1)
                && allocated(&pod, resource) == quantity::parse(request)
        })
    };
    ensure!(
        names().any(restored),
        "no pod has got its requests back in place"
    );
    Ok(replaced()?.len())
}

fn ineligible_functions_say_why(fixture: &Fixture) -> Result<()> {
    let small = json!({"cpu": "10m", "memory": "64Mi"});
    let (mut guaranteed, mut single) =
        (releasing("guaranteed", &small), releasing("single", &small));
    guaranteed["items"][0]["spec"]["template"]["spec"]["containers"][0]["resources"] =
        json!({"limits": {"cpu": "100m", "memory": "64Mi"}, "requests": {"cpu": "100m"}});
    single["items"][0]["spec"]["strategy"] = json!({"type": "Recreate"});
    for (name, manifest, reason) in [
        ("guaranteed", guaranteed, "Guaranteed"),
        ("single", single, "RollingUpdate"),
    ] {
        fixture.apply(&manifest.to_string())?;
        fixture.wait_event("Deployment", name, "InvalidConfiguration", reason)?;
    }
    Ok(())
}

fn names() -> impl Iterator<Item = &'static str> {
    FUNCTIONS
        .iter()
        .map(|path| path.trim_start_matches("/function/"))
}

fn releasing(name: &str, requests: &Value) -> Value {
    let mut objects = function(name, &json!({"resources": {"requests": requests}}));
    let annotations = &mut objects["items"][0]["spec"]["template"]["metadata"]["annotations"];
    annotations["SlimFaas/ReleaseRequests"] = json!("true");
    // Longer than any pause of the load.
    annotations["SlimFaas/TimeoutSecondBeforeSetReplicasMin"] = json!("4");
    objects
}

/// Waits until each function has one frozen pod, whose kubelet has confirmed the release.
fn wait_released(fixture: &Fixture, resource: &str) -> Result<()> {
    let field = if resource == "cpu" {
        "CpuMillis"
    } else {
        "MemoryBytes"
    };
    for name in names() {
        wait(
            &format!("{name} has released its {resource}"),
            TIMEOUT + Duration::from_secs(120),
            || {
                let status = fixture.status(name)?;
                ensure!(
                    status["NumberRequested"] == 1
                        && status["ReleasedRequests"][field].as_u64() > Some(0),
                    "{status}"
                );

                // The Deployment controller removes a surplus pod a moment after the scale-down.
                let deployment = fixture.get("deployment", name)?;
                Ok((deployment["status"]["replicas"] == 1).then_some(()))
            },
        )?;
        wait_frozen(fixture, name)?;
        ensure!(pod_of(fixture, name)?["status"]["containerStatuses"][0]["restartCount"] == 0);
    }
    Ok(())
}

/// Returns a resource of the pod's first container as the kubelet has admitted it, in billionths.
fn allocated(pod: &Value, resource: &str) -> Option<u128> {
    quantity::parse(pod["status"]["containerStatuses"][0]["allocatedResources"][resource].as_str()?)
}

/// Returns the capacity of a node that no pod requests, in billionths. Waits for the pods of
/// earlier tests to end.
fn free(fixture: &Fixture, node: &str, resource: &str) -> Result<u128> {
    let get = |arguments: &[&str]| -> Result<Value> {
        Ok(serde_json::from_str(&fixture.cluster.kubectl(
            &[&["get", "--output=json"], arguments].concat(),
        )?)?)
    };
    let amount = |value: &Value| {
        value[resource]
            .as_str()
            .and_then(quantity::parse)
            .unwrap_or(0)
    };
    wait("no namespace is being deleted", TIMEOUT, || {
        let namespaces = get(&["namespaces", "--field-selector=status.phase=Terminating"])?;
        Ok((namespaces["items"] == json!([])).then_some(()))
    })?;
    let pods = get(&[
        "pods",
        "--all-namespaces",
        &format!("--field-selector=spec.nodeName={node},status.phase=Running"),
    ])?;
    let containers = pods["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|pod| pod["spec"]["containers"].as_array());
    let requested: u128 = containers
        .flatten()
        .map(|container| amount(&container["resources"]["requests"]))
        .sum();
    amount(&get(&["node", node])?["status"]["allocatable"])
        .checked_sub(requested)
        .context("more is requested")
}

/// Keeps new pods off a node until it is dropped.
pub(super) struct Cordon<'a>(&'a Fixture, &'a str);

impl<'a> Cordon<'a> {
    pub(super) fn new(fixture: &'a Fixture, node: &'a str) -> Result<Self> {
        fixture
            .cluster
            .kubectl(&["cordon", node])
            .map(|_| Self(fixture, node))
    }
}

impl Drop for Cordon<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.0.cluster.kubectl(&["uncordon", self.1]) {
            report::line(format_args!("failed to uncordon {}: {error:#}", self.1));
        }
    }
}
