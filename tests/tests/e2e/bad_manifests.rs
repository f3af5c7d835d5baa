//! Mistakes in a manifest are reported as Kubernetes Events, and the function keeps working.

use std::time::Duration;

use anyhow::Result;

use super::cluster::{TIMEOUT, wait};
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};

#[test]
fn misconfigured_functions_work_and_get_events() -> Result<()> {
    let Some(fixture) = Fixture::install("bad_manifests", &Install::default())? else {
        return Ok(());
    };
    let min = ("SlimFaas/ReplicasMin", "many");
    let zone = (
        "SlimFaas/Schedule",
        r#"{"TimeZoneID":"Europe/Atlantis","Default":{"WakeUp":["07:00"]}}"#,
    );
    let typo = ("SlimFaas/ReplicasAtstart", "3");
    fixture.apply(
        &Workload {
            name: "odd",
            annotations: &[FUNCTION, min, zone, typo],
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.apply(
        &Workload {
            name: "portless",
            port: None,
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.apply(
        &Workload {
            name: "twin",
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.wait_known("twin")?;
    // The older workload is the function, and creation timestamps have a resolution of one second.
    std::thread::sleep(Duration::from_millis(1100));
    fixture.apply(
        &Workload {
            kind: "StatefulSet",
            name: "twin",
            ..Workload::default()
        }
        .yaml(),
    )?;

    for name in ["odd", "portless", "twin"] {
        fixture.wait_known(name)?;
        let answer = fixture.call(&format!("/function/{name}/hello/x"))?;
        assert_eq!(answer.status, 200, "{name}: {}", answer.head);
    }
    let reason = "InvalidConfiguration";
    fixture.wait_event(
        "Deployment",
        "odd",
        reason,
        "SlimFaas/ReplicasMin: found \"many\"",
    )?;
    fixture.wait_event("Deployment", "odd", reason, "Europe/Atlantis")?;
    fixture.wait_event(
        "Deployment",
        "odd",
        reason,
        "did you mean SlimFaas/ReplicasAtStart?",
    )?;
    fixture.wait_event(
        "Deployment",
        "portless",
        reason,
        "neither a Service nor a container declares the application's port; used instead: 8080",
    )?;
    fixture.wait_event(
        "StatefulSet",
        "twin",
        reason,
        "the Deployment of this name is older",
    )?;
    assert_eq!(fixture.status("twin")?["PodType"], "Deployment");

    // An annotation that becomes invalid keeps its last valid value.
    let annotate = |value: &str| {
        let patch = format!(
            r#"{{"spec":{{"template":{{"metadata":{{"annotations":{{"SlimFaas/ReplicasMin":"{value}"}}}}}}}}}}"#
        );
        fixture.kubectl(&["patch", "deployment", "odd", "--patch", &patch])
    };
    annotate("2")?;
    fixture.wait_replicas("deployment", "odd", 2, TIMEOUT)?;
    annotate("two")?;
    fixture.wait_event("Deployment", "odd", reason, "found \"two\"")?;
    assert_eq!(fixture.replicas("deployment", "odd")?, 2);
    wait("the status shows two replicas", TIMEOUT, || {
        Ok((fixture.status("odd")?["NumberRequested"] == 2).then_some(()))
    })
}
