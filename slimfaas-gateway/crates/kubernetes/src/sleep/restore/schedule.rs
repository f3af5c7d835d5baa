//! Shares the time of a restore among the namespaces.
//!
//! The namespace that has used the least time gets the next pass (least attained service), and a
//! pass can at most double that time. So a slow namespace costs a quick one a single short pass.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use slimfaas_platform::clock::{self, Instant};
use tokio::time::{sleep, sleep_until, timeout};

/// Delay before each pass, in which the last writes of the gateways arrive.
const PASS_DELAY: Duration = Duration::from_secs(1);
/// Maximum duration of a tenant's first pass. The next one continues its work.
const PASS_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Maximum duration of any pass.
const PASS_TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// Complete passes before a namespace can be given up.
const PASSES_MIN: usize = 5;
/// Wait for a served namespace; enough to outlast a scale-down that never arrives.
const WAIT_MAX: Duration = Duration::from_secs(100);
/// Time after which a namespace is unfinished by its own fault. It takes about twenty slow
/// namespaces to leave one with less.
const FAIR_TIME: Duration = Duration::from_secs(30);
/// Maximum number of namespaces that send requests at once.
pub(super) const CONCURRENCY: usize = 4;

/// The relation of a namespace to the gateways, in the order of the first passes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NamespaceRank {
    /// It can fail the restore, so its time is not counted.
    Own,
    Served,
    /// No scale-down can arrive there.
    Unserved,
}

/// The result of a complete pass, with descriptions of what is left.
pub(super) enum PassOutcome {
    Restored,
    /// Another pass may get further.
    Unfinished(Vec<String>),
    /// Each remaining step will fail again, until a person changes something.
    Failed(Vec<String>),
}

/// The problems of each namespace that is not restored.
pub(super) type ProblemsByNamespace = BTreeMap<Arc<str>, Vec<String>>;

/// The namespaces that a run leaves behind.
#[derive(Default)]
pub(super) struct ScheduleOutcome {
    pub(super) unrestored: ProblemsByNamespace,
    /// Those of them that the deadline has cut short, because the others took the time.
    pub(super) starved: BTreeSet<Arc<str>>,
}

/// A namespace between its passes. The least one is next.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NamespaceProgress {
    time_used: Duration,
    rank: NamespaceRank,
    name: Arc<str>,
    complete_passes: usize,
}

impl NamespaceProgress {
    async fn delayed(self) -> Self {
        sleep(PASS_DELAY).await;
        self
    }

    fn has_had_fair_share(&self) -> bool {
        self.complete_passes >= PASSES_MIN || self.time_used >= FAIR_TIME
    }

    /// Runs a pass, which has no outcome if it times out.
    async fn run(mut self, pass: impl Future<Output = PassOutcome>) -> (Self, Option<PassOutcome>) {
        if self.rank == NamespaceRank::Own {
            return (self, timeout(PASS_TIMEOUT_MAX, pass).await.ok());
        }

        let started_at = clock::now();
        let limit = self.time_used.clamp(PASS_TIMEOUT_MIN, PASS_TIMEOUT_MAX);
        let outcome = timeout(limit, pass).await.ok();
        self.time_used += started_at.elapsed();
        (self, outcome)
    }
}

/// Repeats a `pass` for each namespace until it is restored or given up, or until the `deadline`.
pub(super) async fn run<F: Future<Output = PassOutcome>>(
    namespaces: Vec<(Arc<str>, NamespaceRank)>,
    deadline: Instant,
    pass: impl Fn(Arc<str>) -> F,
) -> ScheduleOutcome {
    let wait_until = clock::now() + WAIT_MAX;
    let mut left = ScheduleOutcome::default();
    let mut ready = BTreeSet::new();
    for (name, rank) in namespaces {
        left.unrestored
            .insert(Arc::clone(&name), vec!["timed out".to_owned()]);
        left.starved.insert(Arc::clone(&name));
        ready.insert(NamespaceProgress {
            time_used: Duration::ZERO,
            rank,
            name,
            complete_passes: 0,
        });
    }
    sleep(PASS_DELAY).await;

    let mut running = FuturesUnordered::new();
    let mut delayed = FuturesUnordered::new();
    loop {
        while running.len() < CONCURRENCY
            && let Some(next) = ready.pop_first()
        {
            let pass = pass(Arc::clone(&next.name));
            running.push(next.run(pass));
        }
        if running.is_empty() && delayed.is_empty() {
            return left;
        }

        let (mut namespace, outcome) = tokio::select! {
            biased;
            () = sleep_until(deadline) => return left,
            Some(namespace) = delayed.next() => {
                ready.insert(namespace);
                continue;
            }
            Some(finished) = running.next() => finished,
        };

        if outcome.is_some() {
            namespace.complete_passes += 1;
        }
        if namespace.has_had_fair_share() {
            left.starved.remove(&namespace.name);
        }

        let (problems, may_wait) = match outcome {
            None => {
                delayed.push(namespace.delayed());
                continue;
            }
            Some(PassOutcome::Restored) => {
                left.unrestored.remove(&namespace.name);
                left.starved.remove(&namespace.name);
                continue;
            }
            Some(PassOutcome::Unfinished(problems)) => {
                let is_served = namespace.rank != NamespaceRank::Unserved;
                (problems, is_served && clock::now() < wait_until)
            }
            Some(PassOutcome::Failed(problems)) => (problems, false),
        };

        left.unrestored
            .insert(Arc::clone(&namespace.name), problems);
        if may_wait || namespace.complete_passes < PASSES_MIN {
            delayed.push(namespace.delayed());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(160);
    const QUICK: Duration = Duration::from_millis(100);
    const ENDLESS: Duration = Duration::from_secs(3600);

    /// Expects that `shop` gets the three passes of this `cost` that it needs, although it is
    /// listed after a number of namespaces that never finish.
    async fn check(rank: NamespaceRank, cost: Duration, hostile: usize, hostile_cost: Duration) {
        let mut namespaces: Vec<(Arc<str>, _)> = (0..hostile)
            .map(|number| (format!("evil-{number}").into(), NamespaceRank::Served))
            .collect();
        namespaces.push(("shop".into(), rank));
        let passes = &Cell::new(0);
        let deadline = clock::now() + TIMEOUT;

        let ScheduleOutcome { unrestored, .. } = run(namespaces, deadline, |name| async move {
            if &*name == "shop" {
                sleep(cost).await;
                passes.set(passes.get() + 1);
                if passes.get() == 3 {
                    return PassOutcome::Restored;
                }
            } else {
                sleep(hostile_cost).await;
            }
            PassOutcome::Unfinished(Vec::new())
        })
        .await;

        assert!(clock::now() <= deadline + QUICK);
        assert!(!unrestored.contains_key("shop"));
        assert_eq!(unrestored.len(), hostile);
    }

    #[tokio::test(start_paused = true)]
    async fn restores_a_quick_namespace_beside_hundreds_of_slow_ones() {
        for hostile_cost in [QUICK, 9 * QUICK, ENDLESS] {
            check(NamespaceRank::Served, QUICK, 500, hostile_cost).await;
            check(NamespaceRank::Unserved, QUICK, 500, hostile_cost).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_many_slow_namespaces_starve_each_other() {
        for (count, cost, expected) in [
            (1, ENDLESS, 0),
            (10, ENDLESS, 0),
            (500, QUICK, 0),
            (500, 9 * QUICK, 500),
            (500, ENDLESS, 500),
        ] {
            let namespaces: Vec<(Arc<str>, _)> = (0..count)
                .map(|number| (format!("team-{number}").into(), NamespaceRank::Served))
                .collect();

            let left = run(namespaces, clock::now() + TIMEOUT, |_name| async move {
                sleep(cost).await;
                PassOutcome::Unfinished(Vec::new())
            })
            .await;

            assert_eq!(left.unrestored.len(), count);
            assert_eq!(left.starved.len(), expected, "{count} of {cost:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_namespace_gets_longer_passes() {
        check(NamespaceRank::Served, 50 * QUICK, 20, ENDLESS).await;
    }

    #[tokio::test(start_paused = true)]
    async fn no_number_of_tenants_fails_the_own_namespace_or_the_deadline() {
        check(NamespaceRank::Own, 50 * QUICK, 10_000, ENDLESS).await;
    }
}
