//! The loads, and how well the rule served each when it was written.

use crate::scaling::reference::Metric;
use crate::scaling::replicas::Setup;
use crate::scaling::traces::{
    Arrival, bursts, heavy_tail, lognormal, poisson, short_or_long, step, uneven, wave,
};

/// The role that a load had in the design of the rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// Loads on which the constants were tuned.
    Tuned,
    /// Loads used for validation, which changed one constant.
    Checked,
    /// Loads that did not influence the rule.
    Fresh,
}

pub const GROUPS: &[Group] = &[Group::Tuned, Group::Checked, Group::Fresh];

impl Group {
    pub fn title(self) -> &'static str {
        match self {
            Self::Tuned => "loads that the rule was tuned on",
            Self::Checked => "loads that it was checked with",
            Self::Fresh => "loads that were not used for it",
        }
    }
}

/// A function and its calls.
pub struct ScalingLoad {
    pub name: &'static str,
    pub group: Group,
    pub setup: Setup,
    /// Result of the rule as designed, with seed 1.
    pub baseline: Baseline,
    /// The metric that an HPA scales on.
    pub metric: Metric,
    /// Generates the calls from a seed.
    pub arrivals: fn(u64) -> Vec<Arrival>,
}

/// A recorded result, which later versions of the rule may exceed by 20 %.
pub struct Baseline {
    pub late_percent: f64,
    pub p99_delay_seconds: f64,
    pub replica_hours: f64,
}

const fn baseline(late_percent: f64, p99_delay_seconds: f64, replica_hours: f64) -> Baseline {
    Baseline {
        late_percent,
        p99_delay_seconds,
        replica_hours,
    }
}

const fn setup(start_up: f64, limit: Option<u32>, cores: f64) -> Setup {
    Setup {
        start_up,
        cores,
        limit,
        ..Setup::DEFAULT
    }
}

const MANY: f64 = f64::INFINITY;

pub const LOADS: &[ScalingLoad] = &[
    ScalingLoad {
        name: "step from 10 to 100/s",
        group: Group::Tuned,
        setup: setup(4.0, Some(4), MANY),
        baseline: baseline(3.4, 3.7, 3.30),
        metric: Metric::Calls,
        arrivals: |seed| {
            poisson(
                seed,
                1200.0,
                step(10.0, 100.0, 300.0..600.0),
                lognormal(0.5, 0.7),
            )
        },
    },
    ScalingLoad {
        name: "bursts of 30 s",
        group: Group::Tuned,
        setup: setup(4.0, Some(4), MANY),
        baseline: baseline(6.3, 3.5, 3.73),
        metric: Metric::Calls,
        arrivals: |seed| {
            poisson(
                seed,
                2400.0,
                bursts(seed, 5.0, 60.0, 300.0, 30.0, 2400.0),
                lognormal(0.5, 0.7),
            )
        },
    },
    ScalingLoad {
        name: "a day in 20 minutes",
        group: Group::Tuned,
        setup: setup(4.0, Some(10), MANY),
        baseline: baseline(0.1, 0.4, 4.24),
        metric: Metric::Calls,
        arrivals: |seed| poisson(seed, 1200.0, wave(10.0, 150.0, 1200.0), lognormal(1.0, 0.7)),
    },
    ScalingLoad {
        name: "each minute another rate",
        group: Group::Tuned,
        setup: setup(4.0, Some(4), MANY),
        baseline: baseline(2.3, 2.4, 3.69),
        metric: Metric::Calls,
        arrivals: |seed| {
            poisson(
                seed,
                2400.0,
                uneven(seed, 15.0, 1.0, 2400.0),
                lognormal(0.5, 0.7),
            )
        },
    },
    ScalingLoad {
        name: "calls of 15 s, start 30 s",
        group: Group::Tuned,
        setup: setup(30.0, Some(1), MANY),
        baseline: baseline(4.0, 18.4, 8.76),
        metric: Metric::Calls,
        arrivals: |seed| {
            poisson(
                seed,
                3600.0,
                step(0.1, 0.4, 600.0..1800.0),
                lognormal(15.0, 0.5),
            )
        },
    },
    ScalingLoad {
        name: "2,000 calls at once, from zero, start 20 s",
        group: Group::Tuned,
        setup: Setup {
            replicas_min: 0,
            ..setup(20.0, Some(10), MANY)
        },
        baseline: baseline(100.0, 20.8, 0.34),
        metric: Metric::Calls,
        arrivals: |_| {
            (0..2000)
                .map(|call| Arrival {
                    at: 10.0 + f64::from(call) / 1000.0,
                    work: 0.1,
                })
                .collect()
        },
    },
    ScalingLoad {
        name: "limit 10 per pod, but one core",
        group: Group::Tuned,
        setup: setup(4.0, Some(10), 1.0),
        baseline: baseline(1.4, 2.1, 2.65),
        metric: Metric::Calls,
        arrivals: |seed| {
            poisson(
                seed,
                1500.0,
                step(5.0, 50.0, 300.0..900.0),
                lognormal(0.1, 0.7),
            )
        },
    },
    ScalingLoad {
        name: "no limit, one core",
        group: Group::Tuned,
        setup: setup(4.0, None, 1.0),
        baseline: baseline(0.1, 0.2, 2.71),
        metric: Metric::Cpu,
        arrivals: |seed| {
            poisson(
                seed,
                1500.0,
                step(5.0, 50.0, 300.0..900.0),
                lognormal(0.1, 0.7),
            )
        },
    },
    ScalingLoad {
        name: "no limit, four cores",
        group: Group::Tuned,
        setup: setup(4.0, None, 4.0),
        baseline: baseline(1.2, 1.9, 0.78),
        metric: Metric::Cpu,
        arrivals: |seed| {
            poisson(
                seed,
                1000.0,
                step(5.0, 100.0, 300.0..700.0),
                lognormal(0.1, 0.7),
            )
        },
    },
    ScalingLoad {
        name: "no limit, one core, calls of 20 ms or 2 s",
        group: Group::Tuned,
        setup: setup(4.0, None, 1.0),
        baseline: baseline(6.0, 6.3, 1.60),
        metric: Metric::Cpu,
        arrivals: |seed| {
            poisson(
                seed,
                1500.0,
                step(2.0, 20.0, 300.0..900.0),
                short_or_long(0.02, 2.0),
            )
        },
    },
    ScalingLoad {
        name: "no limit, calls wait for others",
        group: Group::Tuned,
        setup: setup(4.0, None, MANY),
        baseline: baseline(0.0, 0.0, 0.31),
        metric: Metric::Calls,
        arrivals: |seed| {
            poisson(
                seed,
                1000.0,
                step(5.0, 100.0, 300.0..700.0),
                lognormal(0.5, 0.7),
            )
        },
    },
    ScalingLoad {
        name: "database full for 5 minutes",
        group: Group::Tuned,
        setup: Setup {
            database: Some(8.0),
            ..setup(4.0, Some(10), MANY)
        },
        baseline: baseline(44.6, 78.3, 2.54),
        metric: Metric::Calls,
        arrivals: |seed| {
            poisson(
                seed,
                1500.0,
                step(10.0, 20.0, 300.0..600.0),
                lognormal(0.5, 0.7),
            )
        },
    },
    ScalingLoad {
        name: "saw teeth, start 12 s",
        group: Group::Checked,
        setup: setup(12.0, Some(8), MANY),
        baseline: baseline(8.7, 2.8, 4.42),
        metric: Metric::Calls,
        arrivals: |seed| {
            poisson(
                seed,
                1600.0,
                |t| 5.0 + 95.0 * (t % 400.0) / 400.0,
                lognormal(0.8, 0.7),
            )
        },
    },
    ScalingLoad {
        name: "bursts of 5 s, one call at a time",
        group: Group::Checked,
        setup: setup(3.0, Some(1), MANY),
        baseline: baseline(2.3, 3.0, 3.43),
        metric: Metric::Calls,
        arrivals: |seed| {
            poisson(
                seed,
                1800.0,
                bursts(seed, 1.0, 20.0, 60.0, 5.0, 1800.0),
                lognormal(0.3, 0.7),
            )
        },
    },
    ScalingLoad {
        name: "heavy tail, two cores",
        group: Group::Checked,
        setup: setup(6.0, None, 2.0),
        baseline: baseline(0.4, 0.3, 4.28),
        metric: Metric::Cpu,
        arrivals: |seed| {
            poisson(
                seed,
                1800.0,
                uneven(seed, 12.0, 0.8, 1800.0),
                heavy_tail(0.1, 30.0),
            )
        },
    },
    ScalingLoad {
        name: "calls of 90 s, start 60 s",
        group: Group::Checked,
        setup: setup(60.0, Some(2), MANY),
        baseline: baseline(1.0, 0.0, 13.43),
        metric: Metric::Calls,
        arrivals: |seed| {
            poisson(
                seed,
                5400.0,
                step(0.02, 0.15, 1200.0..3600.0),
                lognormal(90.0, 0.4),
            )
        },
    },
    ScalingLoad {
        name: "600/s, 16 cores",
        group: Group::Checked,
        setup: setup(10.0, None, 16.0),
        baseline: baseline(1.6, 7.2, 0.87),
        metric: Metric::Cpu,
        arrivals: |seed| {
            poisson(
                seed,
                300.0,
                step(200.0, 600.0, 120.0..260.0),
                lognormal(0.05, 0.7),
            )
        },
    },
    ScalingLoad {
        name: "from zero to 30/s, start 8 s",
        group: Group::Checked,
        setup: Setup {
            replicas_min: 0,
            ..setup(8.0, Some(10), MANY)
        },
        baseline: baseline(5.8, 10.2, 0.70),
        metric: Metric::Calls,
        arrivals: |seed| {
            poisson(
                seed,
                900.0,
                step(0.0, 30.0, 60.0..400.0),
                lognormal(1.0, 0.7),
            )
        },
    },
    ScalingLoad {
        name: "always 40/s",
        group: Group::Fresh,
        setup: setup(5.0, Some(5), MANY),
        baseline: baseline(0.6, 0.3, 1.94),
        metric: Metric::Calls,
        arrivals: |seed| poisson(seed, 1800.0, |_| 40.0, lognormal(0.3, 0.7)),
    },
    ScalingLoad {
        name: "one call a minute for 8 hours, then 20/s",
        group: Group::Fresh,
        setup: Setup {
            replicas_min: 0,
            ..setup(5.0, Some(10), MANY)
        },
        baseline: baseline(0.0, 0.5, 8.16),
        metric: Metric::Calls,
        arrivals: |seed| {
            let night = poisson(seed, 28_800.0, |_| 1.0 / 60.0, lognormal(0.4, 0.7));
            let day = poisson(seed, 600.0, |_| 20.0, lognormal(0.4, 0.7));
            let day = day.into_iter().map(|call| Arrival {
                at: 28_800.0 + call.at,
                ..call
            });
            night.into_iter().chain(day).collect()
        },
    },
    ScalingLoad {
        name: "a new version takes three times as long",
        group: Group::Fresh,
        setup: setup(6.0, Some(4), MANY),
        baseline: baseline(5.4, 6.0, 3.17),
        metric: Metric::Calls,
        arrivals: |seed| {
            let mut arrivals = poisson(seed, 2400.0, |_| 30.0, lognormal(0.2, 0.7));
            for call in arrivals.iter_mut().filter(|call| call.at > 900.0) {
                call.work *= 3.0;
            }
            arrivals
        },
    },
    ScalingLoad {
        name: "100/s for 5 s every 8 minutes",
        group: Group::Fresh,
        setup: setup(10.0, Some(5), 2.0),
        baseline: baseline(51.2, 17.2, 6.08),
        metric: Metric::Calls,
        arrivals: |seed| {
            poisson(
                seed,
                2400.0,
                |t| if t % 480.0 > 475.0 { 100.0 } else { 1.0 },
                lognormal(0.5, 0.7),
            )
        },
    },
    ScalingLoad {
        name: "from 0 to 400/s in 5 minutes, four cores",
        group: Group::Fresh,
        setup: setup(8.0, None, 4.0),
        baseline: baseline(2.7, 1.8, 1.31),
        metric: Metric::Cpu,
        arrivals: |seed| {
            poisson(
                seed,
                420.0,
                |t| 400.0 * (t / 300.0).min(1.0),
                lognormal(0.1, 0.7),
            )
        },
    },
    ScalingLoad {
        name: "uneven, start 45 s, limit 20, two cores",
        group: Group::Fresh,
        setup: setup(45.0, Some(20), 2.0),
        baseline: baseline(23.3, 35.5, 2.96),
        metric: Metric::Calls,
        arrivals: |seed| {
            poisson(
                seed,
                2400.0,
                uneven(seed, 25.0, 0.6, 2400.0),
                lognormal(0.15, 1.0),
            )
        },
    },
    ScalingLoad {
        name: "database full for 10 minutes, no limit",
        group: Group::Fresh,
        setup: Setup {
            database: Some(6.0),
            ..setup(6.0, None, MANY)
        },
        baseline: baseline(66.6, 668.7, 5.08),
        metric: Metric::Calls,
        arrivals: |seed| {
            poisson(
                seed,
                2400.0,
                step(15.0, 35.0, 600.0..1200.0),
                lognormal(0.25, 0.7),
            )
        },
    },
];
