//! Runs and schedules of a job, which is public or private and has no further rules. The argument of
//! a run names its case, so the Jobs that the gateway tries to create show which cases it allows.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use slimfaas_tests::access::{CALLERS, Installation, Port, Role, Rules, differences, may_call};
use slimfaas_tests::wait::wait_until;

const JOB_RULES: [Rules; 2] = [Rules::Public, Rules::Private];

/// Posts `body` to `path` as each caller under each of the rules. Returns the cases that may
/// start a Job under the rules `after`.
fn submit(
    installation: &Installation,
    path: &str,
    mut body: Value,
    after: Rules,
) -> Result<BTreeSet<String>> {
    let line = format!("POST {path}");
    let mut expected = BTreeSet::new();
    for before in JOB_RULES {
        installation.apply_job(before)?;
        for caller in CALLERS {
            let case = format!("{before:?}-{after:?}/{caller:?}");
            body["Args"] = json!([case]);
            let length = body.to_string().len();
            let rest = format!("Host: slimfaas\r\nContent-Length: {length}\r\n\r\n{body}");

            let answer = installation
                .begin(caller, Port::Gateway, Role::Anonymous, &line, &rest)?
                .answer()?;
            let is_accepted = answer.status < 300;
            assert_eq!(is_accepted, may_call(caller, before), "{case}");

            if is_accepted && may_call(caller, after) {
                expected.insert(case);
            }
        }
    }
    Ok(expected)
}

/// Checks which submissions start a Job, for each visibility that the job can get after them.
fn check(path: &str, body: &Value) -> Result<()> {
    // The schedules of both gateways wait for the next minute together.
    let mut cases = Vec::new();
    for after in JOB_RULES {
        let installation = Installation::start()?;

        // The runs wait for their dependency until the rules have changed.
        installation.remove_replica()?;
        let expected = submit(&installation, path, body.clone(), after)?;
        installation.apply_job(after)?;
        installation.add_replica();

        cases.push((installation, expected));
    }

    for (installation, expected) in cases {
        let ending = wait_until("the end of all runs", Duration::from_secs(180), || {
            let have_started = installation.job_arguments().is_superset(&expected);
            let runs = installation.administer("GET /job/export")?;
            let runs: Vec<Value> = serde_json::from_slice(&runs.body)?;
            Ok(have_started && runs.iter().all(|run| run["Status"] == "Failed"))
        });

        let reached = installation.job_arguments();
        assert_eq!(differences(&reached, &expected), [""; 0]);
        ending?;
    }
    Ok(())
}

#[test]
fn a_run_follows_the_rule_at_its_intake_and_at_its_start() -> Result<()> {
    check("/job/export", &json!({}))
}

#[test]
fn a_schedule_and_its_runs_follow_the_rule() -> Result<()> {
    check("/job-schedules/export", &json!({"Schedule": "* * * * *"}))
}
