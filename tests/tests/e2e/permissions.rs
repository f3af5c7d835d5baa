//! The gateway's Role grants exactly the permissions that the API server's audit log shows in use.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use serde_json::Value;
use slimfaas_tests::require::skip_or_fail;

use super::cluster::{AUDIT_LOG, TIMEOUT, audit_log, wait};
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};

/// A set of permissions, each an API group, a resource with its subresource, and a verb.
type Permissions = BTreeSet<(String, String, String)>;

#[test]
fn the_role_holds_exactly_the_verbs_that_are_used() -> Result<()> {
    let jobs = r#"{"Configurations": {"report":
        {"Image": "slimfaas:dev", "Visibility": "Public", "TtlSecondsAfterFinished": 10}}}"#;
    let install = Install {
        env: &[("SLIMFAAS_JOBS_CONFIGURATION", jobs)],
        ..Install::default()
    };
    let Some(fixture) = Fixture::install("permissions", &install)? else {
        return Ok(());
    };
    let Some(log) = audit_log() else {
        skip_or_fail("e2e", "permissions", format_args!("{AUDIT_LOG} is not set"));
        return Ok(());
    };
    // Exercises every API request that a gateway makes.
    let idle = ("SlimFaas/TimeoutSecondBeforeSetReplicasMin", "2");
    let workloads = [("Deployment", "fibonacci"), ("StatefulSet", "ledger")];
    for (kind, name) in workloads {
        fixture.apply(
            &Workload {
                kind,
                name,
                annotations: &[FUNCTION, idle],
                ..Workload::default()
            }
            .yaml(),
        )?;
        fixture.wait_known(name)?;
    }
    // Twice, since the second Event of a kind is counted into the first.
    for _ in 0..2 {
        for (kind, name) in workloads {
            assert_eq!(
                fixture.call(&format!("/function/{name}/hello/x"))?.status,
                200
            );
            fixture.wait_replicas(kind, name, 0, TIMEOUT)?;
        }
    }
    // A scale-down that leaves a replica chooses its victim.
    let annotations = [FUNCTION, idle, ("SlimFaas/ReplicasMin", "1")];
    let surplus = Workload {
        name: "surplus",
        replicas: 2,
        annotations: &annotations,
        ..Workload::default()
    };
    fixture.apply(&surplus.yaml())?;
    fixture.wait_replicas("Deployment", "surplus", 1, TIMEOUT)?;
    // After a broken release, the last working version starts.
    fixture.kubectl(&["scale", "deployment/fibonacci", "--replicas=1"])?;
    fixture.kubectl(&["set", "env", "deployment/fibonacci", "RELEASE=2"])?;
    fixture.wait_replicas("Deployment", "fibonacci", 0, TIMEOUT)?;
    fixture.kubectl(&["set", "image", "deployment/fibonacci", "*=missing:dev"])?;
    fixture.wait_event("Deployment", "fibonacci", "RolloutFailed", "")?;
    assert_eq!(fixture.call("/function/fibonacci/hello/x")?.status, 200);
    // A run is created, listed, read and deleted.
    let id = super::jobs::run(&fixture, "report", r#"{"Args": ["example-job", "done"]}"#)?;
    super::jobs::wait_status(&fixture, "report", &id, "Succeeded")?;
    assert_eq!(
        fixture.call(&format!("/job/report/{id}/logs"))?.text(),
        "done\n"
    );
    wait("the run is forgotten", TIMEOUT, || {
        Ok(super::jobs::rows(&fixture, "report")?
            .is_empty()
            .then_some(()))
    })?;
    // A restore marks the gateways, and deletes the records.
    fixture.kubectl(&["exec", "slimfaas-0", "--", "slimfaas", "restore-workloads"])?;
    let granted = granted(&fixture.get("role", "slimfaas")?)?;
    let (used, refused) = wait("every permission is used", TIMEOUT, || {
        let (used, refused) = used(&fixture, &std::fs::read_to_string(&log)?)?;
        Ok((used.is_superset(&granted)).then_some((used, refused)))
    })
    .with_context(|| format!("granted: {granted:#?}"))?;
    assert_eq!(refused, Permissions::new());
    assert_eq!(used, granted);
    Ok(())
}

fn granted(role: &Value) -> Result<Permissions> {
    let words = |rule: &Value, key: &str| -> Vec<String> {
        let list = rule[key].as_array().into_iter().flatten();
        list.filter_map(|word| word.as_str().map(str::to_owned))
            .collect()
    };
    let mut permissions = Permissions::new();
    for rule in role["rules"].as_array().context("a Role has rules")? {
        for group in words(rule, "apiGroups") {
            for resource in words(rule, "resources") {
                permissions.extend(
                    words(rule, "verbs")
                        .into_iter()
                        .map(|verb| (group.clone(), resource.clone(), verb)),
                );
            }
        }
    }
    Ok(permissions)
}

/// Returns the permissions that the gateway's service account used, and those that it was denied.
fn used(fixture: &Fixture, log: &str) -> Result<(Permissions, Permissions)> {
    let user = format!("system:serviceaccount:{}:slimfaas", fixture.namespace);
    let (mut used, mut refused) = (Permissions::new(), Permissions::new());
    for line in log.lines().filter(|line| line.contains(&user)) {
        // The last line may be half written.
        let Ok(event) = serde_json::from_str::<Value>(line) else {
            continue;
        };
        let object = &event["objectRef"];
        if event["user"]["username"] != user.as_str() || object.is_null() {
            continue;
        }
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let resource = match object["subresource"].as_str() {
            Some(subresource) => format!("{}/{subresource}", text(&object["resource"])),
            None => text(&object["resource"]),
        };
        let permission = (text(&object["apiGroup"]), resource, text(&event["verb"]));
        if event["responseStatus"]["code"] == 403 {
            refused.insert(permission.clone());
        }
        // A server-side apply that creates its object needs both verbs.
        if event["responseStatus"]["code"] == 201 {
            let (group, resource, _) = permission.clone();
            used.insert((group, resource, "create".to_owned()));
        }
        used.insert(permission);
    }
    Ok((used, refused))
}
