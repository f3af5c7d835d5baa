//! Queued requests on three gateways wake their function and survive the loss of the leader or of
//! the pod that has accepted them.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use slimfaas_tests::{http1, metrics, report};

use super::cluster::{TIMEOUT, wait};
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};

const CALLS: usize = 200;

#[test]
fn delivers_queued_requests_after_leader_crash() -> Result<()> {
    let Some(fixture) = Fixture::install(
        "asynchronous",
        &Install {
            replicas: 3,
            ..Install::default()
        },
    )?
    else {
        return Ok(());
    };
    // Long enough that the totals, which last for as long as the function is up, can be read.
    let idle = ("SlimFaas/TimeoutSecondBeforeSetReplicasMin", "600");
    let retries = (
        "SlimFaas/Configuration",
        r#"{"DefaultAsync":{"HttpTimeout":10,"TimeoutRetries":[1,1,1],"HttpStatusRetries":[500,503]}}"#,
    );
    fixture.apply(
        &Workload {
            annotations: &[FUNCTION, idle, retries],
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.wait_known("fibonacci")?;
    wait("a leader", TIMEOUT, || leader(&fixture))?;

    let mut accepted = BTreeSet::new();
    let mut refused = 0;
    for number in 0..CALLS {
        // Slow enough that many requests are still queued when the leader is killed.
        let answer = fixture.call("/async-function/fibonacci/slow?ms=100");
        match answer {
            Ok(answer) if answer.status == 202 => {
                let id = answer.header("slimfaas-element-id").context("an id")?;
                accepted.insert(id.to_owned());
            }
            // Between two leaders nothing is accepted; nothing is lost either.
            Ok(answer) => {
                ensure!(answer.status == 503, "{}", answer.head);
                refused += 1;
            }
            Err(_broken) => refused += 1,
        }
        if number == CALLS / 2 {
            let leader = wait("a leader", TIMEOUT, || leader(&fixture))?;
            fixture.kubectl(&["delete", "pod", &leader, "--grace-period=0", "--force"])?;
        }
    }
    report::line(format_args!(
        "{} of {CALLS} accepted, {refused} refused while there was no leader",
        accepted.len()
    ));
    ensure!(
        accepted.len() > CALLS / 2,
        "{} of {CALLS} were accepted",
        accepted.len()
    );
    // A restarted gateway may not have caught up yet, so the highest value counts.
    let outcome = wait("every accepted call is delivered", TIMEOUT, || {
        // Both numbers come from one scrape: a request delivered between two scrapes would be in
        // neither.
        let scrapes = scrapes(&fixture)?;
        let most = |name: &str| -> Result<u64> {
            let all = scrapes
                .iter()
                .map(|(_, text)| metrics::sum(text, name, &[]))
                .collect::<Result<Vec<_>>>()?;
            Ok(all.into_iter().max().unwrap_or(0))
        };
        let delivered = most("slimfaas_async_succeeded_total")?;
        let mut stored = 0;
        for state in ["ready", "in_flight", "retry_pending"] {
            stored += most(&format!("slimfaas_function_queue_{state}_items"))?;
        }
        Ok((stored == 0 && delivered > 0).then_some(delivered))
    });
    let delivered = outcome.with_context(|| stored(&fixture))?;
    let voters = metric_per_gateway(&fixture, "slimfaas_store_voters")?;
    report::line(format_args!(
        "{delivered} delivered; the gateways see {voters:?} voters"
    ));
    ensure!(
        delivered >= accepted.len() as u64,
        "{delivered} of {} were delivered",
        accepted.len()
    );
    fixture.wait_ready("slimfaas", 3)
}

#[test]
fn accepted_work_ends_with_its_container_and_with_its_pod() -> Result<()> {
    let install = Install {
        replicas: 3,
        ..Install::default()
    };
    let Some(fixture) = Fixture::install("accepted", &install)? else {
        return Ok(());
    };
    let policy = r#"{"DefaultAsync":{"HttpTimeout":3600,"TimeoutRetries":[1,1]}}"#;
    // The pod of a StatefulSet keeps its name throughout.
    let workload = Workload {
        kind: "StatefulSet",
        annotations: &[FUNCTION, ("SlimFaas/Configuration", policy)],
        ..Workload::default()
    };
    fixture.apply(&workload.yaml())?;

    wait("a stored call", TIMEOUT, || {
        let answer = fixture.call("/async-function/fibonacci/status/202")?;
        Ok((answer.status == 202).then_some(()))
    })?;
    wait_for_acceptances(&fixture, 1)?;

    wait("a crash", TIMEOUT, || {
        let answer = fixture.call("/function/fibonacci/crash")?;
        Ok((answer.status >= 500).then_some(()))
    })?;
    wait_for_acceptances(&fixture, 2)?;

    fixture.kubectl(&["rollout", "restart", "statefulset/fibonacci"])?;
    wait_for_acceptances(&fixture, 3)
}

/// Waits until the function has answered 202 to `expected` attempts.
fn wait_for_acceptances(fixture: &Fixture, expected: u64) -> Result<()> {
    let outcome = wait(&format!("{expected} accepted attempts"), TIMEOUT, || {
        let mut attempts = 0;
        for (_, text) in scrapes(fixture)? {
            attempts += metrics::sum(&text, "slimfaas_async_attempts_total", &["outcome=\"2xx\""])?;
        }
        Ok((attempts == expected).then_some(()))
    });
    outcome.with_context(|| stored(fixture))
}

/// Returns the pod that reports itself as the store's leader.
fn leader(fixture: &Fixture) -> Result<Option<String>> {
    for (name, text) in scrapes(fixture)? {
        if metrics::sum(&text, "slimfaas_store_leads", &[])? == 1 {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// Returns the value of `metric` on each reachable gateway.
fn metric_per_gateway(fixture: &Fixture, metric: &str) -> Result<Vec<u64>> {
    scrapes(fixture)?
        .iter()
        .map(|(_, text)| metrics::sum(text, metric, &[]))
        .collect()
}

/// Returns the pod name and the metrics of each reachable gateway.
fn scrapes(fixture: &Fixture) -> Result<Vec<(String, String)>> {
    let mut all = Vec::new();
    for pod in fixture.list("pods", "app.kubernetes.io/name=slimfaas")? {
        let (Some(name), Some(ip)) = (
            pod["metadata"]["name"].as_str(),
            pod["status"]["podIP"].as_str(),
        ) else {
            continue;
        };
        if let Ok(answer) = http1::get(SocketAddr::new(ip.parse()?, 5000), "/metrics") {
            all.push((name.to_owned(), answer.text()));
        }
    }
    Ok(all)
}

/// Returns the store metrics and logs of all gateways, for failure messages.
fn stored(fixture: &Fixture) -> String {
    let of_interest = |line: &&str| {
        [
            "slimfaas_store_",
            "slimfaas_async_",
            "slimfaas_function_queue_",
        ]
        .iter()
        .any(|name| line.starts_with(name))
    };
    let lines = |(name, text): (String, String)| {
        std::iter::once(name)
            .chain(text.lines().filter(of_interest).map(str::to_owned))
            .collect::<Vec<_>>()
    };
    let all = scrapes(fixture)
        .into_iter()
        .flatten()
        .flat_map(lines)
        .collect::<Vec<_>>()
        .join("\n");
    format!("{all}\n{}", fixture.gateway_logs())
}
