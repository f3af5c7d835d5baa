//! The gateway shares functions with KEDA and with a HorizontalPodAutoscaler.
//! `docs/reference/benchmarks.md` has the results.

use anyhow::{Result, ensure};
use chrono::{TimeDelta, Utc};
use slimfaas_tests::report;

use super::autoscalers::{
    CONCURRENCY_LIMIT, Change, GATEWAY, LIMIT_CALLS, Phase, SCALE, calls, changes, deploy, example,
    install, runtime, summary,
};
use super::cluster::{TIMEOUT, wait};
use super::functions::FUNCTION;

/// Ten minutes of load, with pauses in which functions scale to zero.
const CHANGING: &[Phase] = &[
    (5, 60),
    (60, 90),
    (0, 150),
    (30, 60),
    (0, 150),
    (60, 60),
    (5, 30),
];

#[test]
#[ignore = "takes 10 minutes and needs KEDA: cargo xtask test --soak"]
fn gateway_and_autoscalers_do_not_undo_each_others_changes() -> Result<()> {
    let Some(fixture) = install("keda")? else {
        return Ok(());
    };
    let functions = [
        ("fibonacci1", "the HorizontalPodAutoscaler"),
        ("fibonacci3", "KEDA's HorizontalPodAutoscaler"),
    ];
    for (name, autoscaler) in functions {
        let idle = ("SlimFaas/TimeoutSecondBeforeSetReplicasMin", "45");
        deploy(
            &fixture,
            name,
            &[FUNCTION, CONCURRENCY_LIMIT, LIMIT_CALLS, SCALE, idle],
        )?;
        fixture.apply(&example(&fixture, name, name)?)?;
        wait(&format!("{autoscaler} is known"), TIMEOUT, || {
            let status = fixture.status(name)?;
            Ok(status["ScaledBy"]
                .as_str()
                .is_some_and(|by| by.starts_with(autoscaler))
                .then_some(()))
        })?;
    }
    let start = Utc::now();
    let [first, second] = functions.map(|(name, _)| calls(fixture.address, name, CHANGING));
    let (first, second) = runtime()?.block_on(async { tokio::join!(first, second) });
    let mut problems = Vec::new();
    for ((name, autoscaler), calls) in functions.into_iter().zip([first, second]) {
        let changes = changes(&fixture, name)?;
        let (late, p99, failed) = summary(&calls);
        let by_gateway = changes.iter().filter(|change| change.by == GATEWAY).count();
        report::line(format_args!(
            "{name} with {autoscaler}: {} calls, {} failed, {late:.1} % waited over 1 s, 99th percentile {p99:.1} s; \
             replicas changed {by_gateway} times by the gateway, {} times by the autoscaler, {} changes undone",
            calls.len(),
            failed.len(),
            changes.len() - by_gateway,
            undone(&changes)
        ));
        changes.iter().for_each(|change| change.show(start));
        problems.extend(
            failed
                .iter()
                .take(3)
                .map(|failure| format!("{name}: {failure}")),
        );
        if undone(&changes) > 0 {
            problems.push(format!(
                "{name}: the gateway and the autoscaler undo each other's changes"
            ));
        }
    }
    ensure!(problems.is_empty(), "{problems:#?}");
    Ok(())
}

/// Counts how often the gateway or the autoscaler reverted a change that the other had made within
/// the last minute. Waking a function from zero does not count.
fn undone(changes: &[Change]) -> usize {
    let is_undone = |pair: &&[Change]| {
        let [first, second] = pair else { return false };
        let is_other = (first.by == GATEWAY) != (second.by == GATEWAY);
        is_other
            && first.to > 0
            && second.to == first.from
            && second.at - first.at < TimeDelta::minutes(1)
    };
    changes.windows(2).filter(is_undone).count()
}
