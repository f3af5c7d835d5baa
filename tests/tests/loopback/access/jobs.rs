//! Runs and schedules of a job, which is public or private and has no further rules.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;
use slimfaas_tests::access::{
    CALLERS, Caller, Installation, Port, Role, Rules, differences, may_call,
};
use slimfaas_tests::api_server::JOB_REJECTION;

use crate::loopback::client::{Answer, eventually};

const JOB_RULES: [Rules; 2] = [Rules::Public, Rules::Private];

fn post(installation: &Installation, caller: Caller, path: &str, body: &str) -> Result<Answer> {
    let line = format!("POST {path}");
    let length = body.len();
    let rest = format!("Host: slimfaas\r\nContent-Length: {length}\r\n\r\n{body}");
    installation
        .begin(caller, Port::Gateway, Role::Anonymous, &line, &rest)?
        .answer()
}

/// Waits until all runs have ended, and returns them.
fn finished_runs(installation: &Installation) -> Result<Vec<Value>> {
    eventually("the end of all runs", Duration::from_secs(60), || {
        let list = installation.administer("GET /job/export")?;
        let runs: Vec<Value> = serde_json::from_slice(&list.body)?;
        let have_ended = runs.iter().all(|run| run["Status"] == "Failed");
        Ok(have_ended.then_some(runs))
    })
}

#[test]
fn a_run_follows_the_rule_at_its_intake_and_at_its_start() -> Result<()> {
    let installation = Installation::start()?;
    let mut cases_by_id = BTreeMap::new();
    let mut expected = BTreeSet::new();

    for after in JOB_RULES {
        // The runs wait for their dependency.
        installation.remove_replica()?;
        for before in JOB_RULES {
            installation.apply_job(before)?;
            for caller in CALLERS {
                let case = format!("{before:?}-{after:?}/{caller:?}");
                let answer = post(&installation, caller, "/job/export", "{}")?;
                assert_eq!(answer.status == 202, may_call(caller, before), "{case}");
                if answer.status != 202 {
                    continue;
                }

                let run: Value = serde_json::from_slice(&answer.body)?;
                cases_by_id.insert(run["Id"].to_string(), case.clone());
                if may_call(caller, after) {
                    expected.insert(case);
                }
            }
        }

        installation.apply_job(after)?;
        installation.add_replica();
        finished_runs(&installation)?;
    }

    // A run that was authorized has got as far as the API server.
    let mut reached = BTreeSet::new();
    for run in finished_runs(&installation)? {
        if run["Reason"].to_string().contains(JOB_REJECTION) {
            let case = cases_by_id.remove(&run["Id"].to_string());
            reached.insert(case.context("an unknown run")?);
        }
    }
    assert_eq!(differences(&reached, &expected), [""; 0]);
    Ok(())
}

#[test]
fn a_schedule_follows_the_rule_at_its_intake() -> Result<()> {
    let installation = Installation::start()?;
    let schedule = r#"{"Schedule": "0 0 29 2 *"}"#;

    for rules in JOB_RULES {
        installation.apply_job(rules)?;
        for caller in CALLERS {
            let status = post(&installation, caller, "/job-schedules/export", schedule)?.status;
            let case = format!("{rules:?}/{caller:?}: {status}");
            assert_eq!(status == 201, may_call(caller, rules), "{case}");
        }
    }
    Ok(())
}
