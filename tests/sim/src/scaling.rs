//! Compares the gateway's demand rule (`slimfaas_scaler::demand`) with the autoscalers of Knative
//! and Kubernetes.
//!
//! `loads` has the loads, `replicas` simulates one function, `traces` makes calls, `gateways` and
//! `reference` decide. `cargo xtask sim --scaling` prints the tables of `docs/scaling.md`.

pub mod gateways;
pub mod loads;
pub mod reference;
pub mod replicas;
pub mod traces;

use std::fmt::Write;
use std::num::NonZero;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use crate::scaling::gateways::{Gateways, Peers};
use crate::scaling::loads::{LOADS, ScalingLoad};
use crate::scaling::reference::{Hpa, Kpa};
use crate::scaling::replicas::{Autoscaler, Service, Setup, simulate};

/// The scaling rule to simulate.
#[derive(Clone, Copy, Debug)]
pub enum Rule {
    Kpa,
    Hpa,
    /// The demand rule on this number of gateways.
    Demand(usize, Peers),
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
pub fn serve(load: &ScalingLoad, rule: Rule, seeds: u64) -> Service {
    let mut mean = Service::default();
    for seed in 1..=seeds {
        let gateways = if let Rule::Demand(gateways, _) = rule {
            gateways
        } else {
            1
        };
        let mut autoscaler: Box<dyn Autoscaler> = match rule {
            Rule::Kpa => Box::new(Kpa::default()),
            Rule::Hpa => Box::new(Hpa::new(load.metric)),
            Rule::Demand(_, peers) => Box::new(Gateways::new(peers, seed)),
        };
        let setup = Setup {
            gateways,
            ..load.setup
        };
        let service = simulate(setup, &(load.arrivals)(seed), autoscaler.as_mut(), seed);
        mean.late += service.late / seeds as f64;
        mean.p99 += service.p99 / seeds as f64;
        mean.replica_hours += service.replica_hours / seeds as f64;
        mean.changes += service.changes / seeds as f64;
    }
    mean
}

/// Serves each load by each rule, on all cores. The results are in the order of the loads.
pub fn serve_all(loads: &[&ScalingLoad], rules: &[Rule], seeds: u64) -> Vec<Vec<Service>> {
    let results = Mutex::new(vec![vec![Service::default(); rules.len()]; loads.len()]);
    let next = AtomicUsize::new(0);
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            scope.spawn(|| {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let (load, rule) = (index / rules.len(), index % rules.len());
                    let Some(one) = loads.get(load) else { return };
                    let service = serve(one, rules[rule], seeds);
                    results.lock().expect("no panic while it is held")[load][rule] = service;
                }
            });
        }
    });
    results.into_inner().expect("no panic while it is held")
}

/// The tables of `docs/scaling.md`, in Markdown.
pub fn tables(seeds: u64) -> String {
    let mut text = String::new();
    for group in loads::GROUPS {
        let loads: Vec<&ScalingLoad> = LOADS.iter().filter(|load| load.group == *group).collect();
        let results = serve_all(&loads, &[Rule::Kpa, Rule::Hpa, ONE_GATEWAY], seeds);
        let names = loads.iter().map(|load| load.name);
        table(
            &mut text,
            group.title(),
            &["KPA", "HPA", "SlimFaas"],
            names.zip(results),
        );
    }
    text.push_str(&several_gateways(seeds));
    text
}

/// Returns a table of the demand rule over all loads, with increasingly unreliable peers.
fn several_gateways(seeds: u64) -> String {
    let late = Peers {
        delay: 1,
        ..Peers::default()
    };
    let conditions = [
        ("one gateway", ONE_GATEWAY),
        ("two gateways", Rule::Demand(2, Peers::default())),
        (
            "two, which hear of each other a second late",
            Rule::Demand(2, late),
        ),
        (
            "the same, and a third of the messages is lost",
            Rule::Demand(2, Peers { lost: 0.33, ..late }),
        ),
        (
            "the same, and the leader changes each minute",
            Rule::Demand(
                2,
                Peers {
                    lost: 0.33,
                    term: Some(60.0),
                    ..late
                },
            ),
        ),
    ];
    let rules = conditions.map(|(_, rule)| rule);
    let results = serve_all(&LOADS.iter().collect::<Vec<_>>(), &rules, seeds);
    let mut text = "| gateways | late | replica-hours | changes |\n|---|---|---|---|\n".to_owned();
    for (index, (name, _)) in conditions.iter().enumerate() {
        let all = total(results.iter().map(|row| row[index]));
        let Service {
            late,
            replica_hours,
            changes,
            ..
        } = all;
        writeln!(
            text,
            "| {name} | {:.1} % | {replica_hours:.1} | {changes:.0} |",
            100.0 * late
        )
        .expect("a string grows");
    }
    text
}

fn table<'a>(
    text: &mut String,
    title: &str,
    rules: &[&str],
    rows: impl Iterator<Item = (&'a str, Vec<Service>)>,
) {
    let rows: Vec<_> = rows.collect();
    let columns = rules.iter().map(|rule| format!(" {rule} |"));
    writeln!(text, "| {title} |{}", columns.collect::<String>()).expect("a string grows");
    writeln!(text, "|---|{}", "---|".repeat(rules.len())).expect("a string grows");
    for (name, services) in &rows {
        let cells = services.iter().map(
            |Service {
                 late,
                 p99,
                 replica_hours,
                 changes,
             }| {
                format!(
                    " {:.1} % · {p99:.1} s · {replica_hours:.1} · {changes:.0} |",
                    100.0 * late
                )
            },
        );
        writeln!(text, "| {name} |{}", cells.collect::<String>()).expect("a string grows");
    }
    let totals = (0..rules.len()).map(|rule| {
        let Service {
            late,
            replica_hours,
            changes,
            ..
        } = total(rows.iter().map(|(_, services)| services[rule]));
        format!(
            " {:.1} % · {replica_hours:.1} h · {changes:.0} |",
            100.0 * late
        )
    });
    writeln!(text, "| **all** |{}\n", totals.collect::<String>()).expect("a string grows");
}

/// Sums replica-hours and changes over all loads, and averages the fraction of late calls.
fn total(services: impl ExactSizeIterator<Item = Service>) -> Service {
    let count = services.len() as f64;
    services.fold(Service::default(), |sum, one| Service {
        late: sum.late + one.late / count,
        p99: sum.p99.max(one.p99),
        replica_hours: sum.replica_hours + one.replica_hours,
        changes: sum.changes + one.changes,
    })
}
