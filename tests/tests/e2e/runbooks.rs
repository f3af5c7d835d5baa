//! Executes the runbooks in `docs/operations` as they are written.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use slimfaas_tests::process::{self, Scratch};

use super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::fixture::{Fixture, Install, repository};
use super::functions::{FUNCTION, Workload};
use super::release::HelmRelease;

/// Runs the first shell block of a section in `dir`, with the fixture's namespace in place of the
/// reader's.
fn execute(fixture: &Fixture, heading: &str, dir: &Scratch) -> Result<()> {
    let read = |page: &str| std::fs::read_to_string(repository().join("docs").join(page));
    let pages = [
        read("operations/operations.md")?,
        read("operations/upgrade.md")?,
        read("operations/uninstall.md")?,
    ];
    let section = pages
        .iter()
        .flat_map(|page| page.split("\n##"))
        .find_map(|section| {
            let (title, text) = section.split_once('\n')?;
            (title.trim_start_matches(['#', ' ']) == heading).then_some(text)
        });
    let block = section.and_then(|text| {
        let (_prose, rest) = text.split_once("```sh\n")?;
        rest.split_once("```")
    });
    let (commands, _) =
        block.with_context(|| format!("no commands under the heading {heading:?}"))?;

    let commands = commands.replace(
        "kubectl --namespace slimfaas",
        r#""$KUBECTL" --namespace "$NAMESPACE""#,
    );
    let script =
        format!(r#"kubectl() {{ command "$KUBECTL" --namespace "$NAMESPACE" "$@"; }}; {commands}"#);

    let mut shell = Command::new("sh");
    shell.args(["-exc", &script]).current_dir(dir.path());
    shell
        .env("KUBECTL", &fixture.cluster.kubectl)
        .env("NAMESPACE", &fixture.namespace);
    let (succeeded, output) = process::run("runbook", &mut shell, 2 * TIMEOUT, dir.path())?;
    ensure!(succeeded, "{heading}: {output}");
    Ok(())
}

fn wait_for_new_record(release: &HelmRelease, former: &str) -> Result<()> {
    wait("a new cluster id is recorded", TIMEOUT, || {
        Ok((release.recorded("cluster-id")? != former).then_some(()))
    })
}

#[test]
fn a_backup_under_load_is_restored_after_the_loss_of_all_volumes() -> Result<()> {
    HelmRelease::test("restore", 3, &[], |release| {
        let dir = Scratch::new("runbook")?;
        let cluster = release.recorded("cluster-id")?;
        let mut calls = release.enqueue(50)?;
        std::thread::scope(|scope| {
            let backup = scope.spawn(|| execute(&release.fixture, "Take a backup", &dir));
            // Bounded, so that a slow backup does not fill the queue.
            for _ in (0..100).take_while(|_| !backup.is_finished()) {
                release.enqueue(10)?;
            }
            backup.join().expect("the backup does not panic")
        })?;

        release.destroy(&[0, 1, 2])?;
        release.upgrade(&[])?;
        release.wait_log("slimfaas-0", "the former store is lost")?;
        wait_for_new_record(release, &cluster)?;
        release.wait_ready()?;
        let empty = release.recorded("cluster-id")?;

        execute(&release.fixture, "Restore a backup", &dir)?;
        wait_for_new_record(release, &empty)?;
        calls.extend(release.enqueue(10)?);
        release.allow_deliveries()?;
        release.wait_delivered(&calls)
    })
}

#[test]
fn the_survivor_is_recovered_after_the_loss_of_two_volumes() -> Result<()> {
    HelmRelease::test("recover", 3, &[], |release| {
        let dir = Scratch::new("runbook")?;
        let cluster = release.recorded("cluster-id")?;
        let mut calls = release.enqueue(50)?;
        execute(&release.fixture, "Status", &dir)?;
        release.destroy(&[1, 2])?;
        release.upgrade(&[])?;
        release.wait_log("slimfaas-0", "quorum lost")?;

        execute(&release.fixture, "Quorum loss", &dir)?;
        wait_for_new_record(release, &cluster)?;
        execute(&release.fixture, "Reset a member", &dir)?;
        execute(&release.fixture, "Upgrade and rollback", &dir)?;
        calls.extend(release.enqueue(10)?);
        release.allow_deliveries()?;
        release.wait_delivered(&calls)
    })
}

#[test]
fn the_record_restores_workloads_after_the_loss_of_all_gateways() -> Result<()> {
    let Some(fixture) = Fixture::install("by-hand", &Install::default())? else {
        return Ok(());
    };
    let web = Workload {
        name: "web",
        replicas: 2,
        annotations: &[
            FUNCTION,
            ("SlimFaas/TimeoutSecondBeforeSetReplicasMin", "2"),
        ],
        ..Workload::default()
    };
    fixture.apply(&web.yaml())?;
    fixture.wait_replicas("Deployment", "web", 0, TIMEOUT)?;
    fixture.kubectl(&["delete", "rolebinding/slimfaas", "statefulset/slimfaas"])?;

    execute(
        &fixture,
        "Restore with kubectl alone",
        &Scratch::new("runbook")?,
    )?;
    assert_eq!(fixture.replicas("Deployment", "web")?, 2);
    Ok(())
}

#[test]
fn one_command_starts_all_sleeping_functions() -> Result<()> {
    let Some(fixture) = Fixture::empty("uninstall", ClusterAccess::Shared)? else {
        return Ok(());
    };
    let heading = "Start all sleeping functions";
    let dir = Scratch::new("runbook")?;
    execute(&fixture, heading, &dir).context("without functions")?;
    let cases = [
        ("Deployment", "asleep", Some("true"), 0, 1),
        ("StatefulSet", "ledger", Some("True"), 0, 1),
        ("Deployment", "awake", Some("true"), 2, 2),
        ("Deployment", "disabled", Some("false"), 0, 0),
        ("Deployment", "plain", None, 0, 0),
    ];
    let manifests = cases.map(|(kind, name, value, replicas, _)| {
        let annotation = value.map(|value| ("SlimFaas/Function", value));
        Workload {
            kind,
            name,
            replicas,
            annotations: annotation.as_slice(),
            ..Workload::default()
        }
        .yaml()
    });
    // Only the requested replicas matter, so no pod needs to start.
    fixture.kubectl(&["create", "quota", "none", "--hard=pods=0"])?;
    fixture.apply(&manifests.concat())?;
    execute(&fixture, heading, &dir)?;
    for (kind, name, _, _, expected) in cases {
        assert_eq!(fixture.replicas(kind, name)?, expected, "{name}");
    }
    Ok(())
}
