//! Compares the gateway's demand rule (`slimfaas_scaler::demand`) with the autoscalers of Knative
//! and Kubernetes.
//!
//! `loads` has the loads, `replicas` simulates one function, `traces` makes calls, `gateways` and
//! `reference` decide. `cargo xtask sim --scaling` prints the results
//! (`docs/reference/benchmarks.md`).

pub mod gateways;
pub mod loads;
pub mod reference;
pub mod replicas;
pub mod traces;

use std::num::NonZero;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use parking_lot::Mutex;

use crate::scaling::gateways::{Gateways, Peers};
use crate::scaling::loads::{LOADS, ScalingLoad};
use crate::scaling::reference::{Hpa, Kpa};
use crate::scaling::replicas::{Autoscaler, ScalingStats, Setup, simulate};

/// The scaling rule to simulate.
#[derive(Clone, Copy, Debug)]
pub enum Rule {
    Kpa,
    Hpa,
    /// The demand rule on this number of gateways.
    Demand(usize, Peers),
}

impl Rule {
    fn gateways(self) -> usize {
        match self {
            Self::Demand(gateways, _) => gateways,
            Self::Kpa | Self::Hpa => 1,
        }
    }

    fn autoscaler(self, load: &ScalingLoad, seed: u64) -> Box<dyn Autoscaler> {
        match self {
            Self::Kpa => Box::new(Kpa::default()),
            Self::Hpa => Box::new(Hpa::new(load.metric)),
            Self::Demand(_, peers) => Box::new(Gateways::new(peers, seed)),
        }
    }
}

/// The demand rule on a single gateway.
pub const ONE_GATEWAY: Rule = Rule::Demand(
    1,
    Peers {
        delay: 0,
        lost: 0.0,
        term: None,
    },
);

/// Simulates one load with one rule, and returns the mean over `seeds` seeds.
pub fn serve(load: &ScalingLoad, rule: Rule, seeds: u64) -> ScalingStats {
    let setup = Setup {
        gateways: rule.gateways(),
        ..load.setup
    };

    let mut mean = ScalingStats::default();
    for seed in 1..=seeds {
        let mut autoscaler = rule.autoscaler(load, seed);
        let stats = simulate(setup, &(load.arrivals)(seed), autoscaler.as_mut(), seed);
        mean.late_fraction += stats.late_fraction / seeds as f64;
        mean.p99_delay_seconds += stats.p99_delay_seconds / seeds as f64;
        mean.replica_hours += stats.replica_hours / seeds as f64;
        mean.replica_changes += stats.replica_changes / seeds as f64;
    }
    mean
}

/// Serves each load by each rule, on all cores. The results are in the order of the loads.
pub fn serve_all(loads: &[&ScalingLoad], rules: &[Rule], seeds: u64) -> Vec<Vec<ScalingStats>> {
    let results = Mutex::new(vec![
        vec![ScalingStats::default(); rules.len()];
        loads.len()
    ]);
    on_all_cores(loads.len() * rules.len(), |index| {
        let load = index / rules.len();
        let rule = index % rules.len();
        let stats = serve(loads[load], rules[rule], seeds);
        results.lock()[load][rule] = stats;
    });
    results.into_inner()
}

/// Calls `task` once for each index below `count`.
fn on_all_cores(count: usize, task: impl Fn(usize) + Sync) {
    let next = AtomicUsize::new(0);
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| take_tasks(&next, count, &task));
        }
    });
}

fn take_tasks(next: &AtomicUsize, count: usize, task: &impl Fn(usize)) {
    loop {
        let index = next.fetch_add(1, Ordering::Relaxed);
        if index >= count {
            return;
        }
        task(index);
    }
}

/// The tables that `docs/reference/benchmarks.md` summarizes, in Markdown.
pub fn tables(seeds: u64) -> String {
    let mut text = String::new();
    for group in loads::GROUPS {
        let loads: Vec<&ScalingLoad> = LOADS.iter().filter(|load| load.group == *group).collect();
        text += &comparison_table(group.title(), &loads, seeds);
    }
    text.push_str(&several_gateways(seeds));
    text
}

/// Returns the demand rule with increasingly unreliable peers, each with its description.
fn peer_conditions() -> [(&'static str, Rule); 5] {
    let late = Peers {
        delay: 1,
        ..Peers::default()
    };
    let lossy = Peers { lost: 0.33, ..late };
    let unstable = Peers {
        term: Some(60.0),
        ..lossy
    };

    [
        ("one gateway", ONE_GATEWAY),
        ("two gateways", Rule::Demand(2, Peers::default())),
        (
            "two, which hear of each other a second late",
            Rule::Demand(2, late),
        ),
        (
            "the same, and a third of the messages is lost",
            Rule::Demand(2, lossy),
        ),
        (
            "the same, and the leader changes each minute",
            Rule::Demand(2, unstable),
        ),
    ]
}

/// Returns a table of the demand rule over all loads, for each of the [`peer_conditions`].
fn several_gateways(seeds: u64) -> String {
    let conditions = peer_conditions();
    let rules = conditions.map(|(_, rule)| rule);
    let results = serve_all(&LOADS.iter().collect::<Vec<_>>(), &rules, seeds);

    let mut text = "| gateways | late | replica-hours | changes |\n|---|---|---|---|\n".to_owned();
    for (index, (name, _)) in conditions.iter().enumerate() {
        let all = total(results.iter().map(|row| row[index]));
        text += &format!(
            "| {name} | {:.1} % | {:.1} | {:.0} |\n",
            100.0 * all.late_fraction,
            all.replica_hours,
            all.replica_changes
        );
    }
    text
}

/// Returns a table with a row for each load and a column for each rule.
fn comparison_table(title: &str, loads: &[&ScalingLoad], seeds: u64) -> String {
    let rules = [Rule::Kpa, Rule::Hpa, ONE_GATEWAY];
    let results = serve_all(loads, &rules, seeds);

    let mut text = format!("| {title} | KPA | HPA | SlimFaas |\n|---|---|---|---|\n");
    for (load, stats_by_rule) in loads.iter().zip(&results) {
        let cells: String = stats_by_rule.iter().map(load_cell).collect();
        text += &format!("| {} |{cells}\n", load.name);
    }

    text += "| **all** |";
    for rule in 0..rules.len() {
        text += &total_cell(&total(
            results.iter().map(|stats_by_rule| stats_by_rule[rule]),
        ));
    }
    text + "\n\n"
}

fn load_cell(stats: &ScalingStats) -> String {
    format!(
        " {:.1} % · {:.1} s · {:.1} · {:.0} |",
        100.0 * stats.late_fraction,
        stats.p99_delay_seconds,
        stats.replica_hours,
        stats.replica_changes
    )
}

fn total_cell(total: &ScalingStats) -> String {
    format!(
        " {:.1} % · {:.1} h · {:.0} |",
        100.0 * total.late_fraction,
        total.replica_hours,
        total.replica_changes
    )
}

/// Sums replica-hours and changes over all loads, and averages the fraction of late calls.
fn total(stats_by_load: impl ExactSizeIterator<Item = ScalingStats>) -> ScalingStats {
    let count = stats_by_load.len() as f64;
    stats_by_load.fold(ScalingStats::default(), |sum, one| ScalingStats {
        late_fraction: sum.late_fraction + one.late_fraction / count,
        p99_delay_seconds: sum.p99_delay_seconds.max(one.p99_delay_seconds),
        replica_hours: sum.replica_hours + one.replica_hours,
        replica_changes: sum.replica_changes + one.replica_changes,
        ..sum
    })
}
