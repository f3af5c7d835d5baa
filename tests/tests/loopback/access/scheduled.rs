//! The schedules in the annotations of functions and jobs. Their caller is the owner.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use slimfaas_tests::access::{Installation, RULES, Rules};
use slimfaas_tests::wait::wait_until;

const PATH: &str = "/admin/scheduled";

/// Starts a gateway that runs a job and stores a call under `rules` each minute. Its queue is
/// paused, so the calls wait.
fn start_paused(rules: Rules) -> Result<Installation> {
    let schedules = json!([{"Schedule": "* * * * *", "Path": PATH}]);
    let annotations = json!({"SlimFaas/ScheduledCalls": schedules.to_string()});

    let mut installation = Installation::start()?;
    installation.administer("POST /async-functions/app/pause")?;
    installation.apply_with(rules, &annotations)?;

    let job_schedules = json!([{"Schedule": "* * * * *", "Args": [PATH]}]);
    installation.apply_job_with_schedules(rules, &job_schedules)?;
    Ok(installation)
}

#[test]
fn the_schedules_of_the_owner_work_under_all_rules() -> Result<()> {
    // Each of the rules applies once at the intake, and once at the delivery. The gateways wait for
    // the next minute together.
    let mut cases = Vec::new();
    for (before, after) in RULES.into_iter().zip(RULES.into_iter().rev()) {
        cases.push((start_paused(before)?, after));
    }

    for (mut installation, after) in cases {
        wait_until("a call and a run", Duration::from_secs(180), || {
            let has_run = installation.job_arguments().contains(PATH);
            Ok(has_run && installation.queue("app")?["Ready"] != 0)
        })?;

        installation.apply(after)?;
        installation.administer("POST /async-functions/app/resume")?;
        installation.wait_until_empty("app")?;

        let expected = BTreeSet::from([PATH.to_owned()]);
        assert_eq!(installation.reached(), expected, "{after:?}");
        assert_eq!(installation.queue("app")?["Dead"], 0, "{after:?}");
    }
    Ok(())
}
