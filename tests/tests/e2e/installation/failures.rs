//! A failed installation says why within two minutes, and can be repeated or removed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::report;

use crate::e2e::nodes::{AddedNode, Partition};
use crate::e2e::quick_start::{NAMESPACE, QuickStart};

/// The time that the documentation promises. It consists of timeouts, not of computation.
const EXPLAINED_WITHIN: Duration = Duration::from_secs(120);

fn install(values: &str) -> Result<()> {
    let arguments = [
        "upgrade",
        "--install",
        "slimfaas",
        "--create-namespace",
        "--namespace",
        NAMESPACE,
    ];
    let defaults = "clusterWide=true,replicas=3,image.tag=dev,agent.image.tag=dev";
    Renderer::find()?
        .helm(&arguments, &[defaults, values])
        .map(drop)
}

/// Expects an installation with these `values` to fail, and Helm to print all of `causes`.
fn check_failure(values: &str, causes: &[&str]) -> Result<()> {
    let started_at = Instant::now();
    let error = install(values).err().context("the installation succeeds")?;
    let duration = started_at.elapsed();

    // The error starts with the command, which has the values.
    let error = format!("{error:#}");
    let (_command, printed) = error.split_once("\": ").context("Helm did not run")?;
    report::line(format_args!("after {duration:.0?}: {printed}"));

    for cause in causes {
        ensure!(printed.contains(cause), "{cause:?} is not in {printed}");
    }
    ensure!(duration <= EXPLAINED_WITHIN, "explained after {duration:?}");
    Ok(())
}

fn check_nothing_installed(start: &QuickStart) -> Result<()> {
    let kinds = "statefulsets,daemonsets,pods,persistentvolumeclaims,clusterrolebindings,\
                 validatingadmissionpolicies";
    let all = start
        .cluster
        .kubectl(&["get", kinds, "--namespace", NAMESPACE, "--output=name"])?;

    // Failed tests may have left the bindings of their own installations.
    let is_left = |name: &&str| name.contains("slimfaas") && !name.contains("e2e");
    let left: Vec<_> = all.lines().filter(is_left).collect();
    ensure!(left.is_empty(), "{left:?}");
    Ok(())
}

/// Installs with the right values, and uninstalls. The claims must outlast both.
fn check_correction(start: &QuickStart) -> Result<()> {
    install("replicas=3")?;
    let set = start.cluster.get(NAMESPACE, "statefulset", "slimfaas")?;
    assert_eq!(set["status"]["readyReplicas"], 3);

    Renderer::find()?.uninstall(NAMESPACE)?;
    let claims = start
        .cluster
        .list(NAMESPACE, "persistentvolumeclaims", "")?;
    assert_eq!(claims.len(), 3);
    start.check_no_programs_left()
}

#[test]
fn wrong_images_and_a_missing_storage_class_install_nothing() -> Result<()> {
    let Some(start) = QuickStart::prepare("wrong_image")? else {
        return Ok(());
    };

    let causes = ["no StorageClass absent", "one of slimfaas-cluster"];
    check_failure("persistence.storageClass=absent", &causes)?;
    check_nothing_installed(&start)?;

    check_failure("image.tag=absent", &["pull-image-slimfaas-absent failed"])?;
    check_nothing_installed(&start)?;
    Renderer::find()?.uninstall_with(NAMESPACE, &["--no-hooks"])?;

    check_failure(
        "agent.image.tag=absent",
        &["pull-image-slimfaas-agent-absent failed"],
    )?;
    check_nothing_installed(&start)?;
    check_correction(&start)
}

#[test]
fn an_agent_that_cannot_load_its_programs_is_quoted() -> Result<()> {
    let Some(start) = QuickStart::prepare("broken_agent")? else {
        return Ok(());
    };
    let no_cgroups = "agent.extraEnv[0].name=SLIMFAAS_CGROUP,agent.extraEnv[0].value=/absent";

    let causes = [
        "the agent on node-2",
        "cannot scan the cgroups below /absent",
    ];
    check_failure(no_cgroups, &causes)?;
    check_correction(&start)
}

#[test]
fn a_node_that_never_starts_its_agent_is_named_and_does_not_block_the_uninstall() -> Result<()> {
    let Some(start) = QuickStart::prepare("silent_node")? else {
        return Ok(());
    };
    // Only the agent tolerates the taint.
    let node = AddedNode::add(&["example.com/broken:NoSchedule"])?;
    let partition = Partition::start(&node.name)?;

    check_failure("replicas=3", &[&format!("the agent on {}", node.name)])?;

    Renderer::find()?.uninstall(NAMESPACE)?;
    drop(partition);
    drop(node);
    start.check_no_programs_left()
}
