//! Synthetic traces: the arrival time and the work of each call.

use std::f64::consts::PI;
use std::ops::Range;

use rand::distr::StandardUniform;

use crate::rng::SharedRng;

/// One call.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// Seconds since the start.
    pub at: f64,
    /// Seconds that a replica needs for it if nothing slows it down.
    pub work: f64,
}

/// Generates Poisson arrivals with a mean of `rate_at(t)` calls per second at time `t`. `draw_work`
/// draws the seconds of work of each call.
pub fn poisson(
    seed: u64,
    duration_seconds: f64,
    rate_at: impl Fn(f64) -> f64,
    draw_work: impl Fn(&SharedRng) -> f64,
) -> Vec<Arrival> {
    let rng = SharedRng::new(seed);
    let peak_rate = (0..=duration_seconds as u32)
        .map(|second| rate_at(f64::from(second)))
        .fold(0.0, f64::max);

    // Thinning: draw arrivals at the highest rate, and keep each in proportion to the current rate.
    let mut arrivals = Vec::new();
    let mut at = 0.0;
    loop {
        at += exponential(&rng, 1.0 / peak_rate);
        if at >= duration_seconds {
            return arrivals;
        }
        if uniform(&rng) * peak_rate <= rate_at(at) {
            arrivals.push(Arrival {
                at,
                work: draw_work(&rng),
            });
        }
    }
}

/// A rate that is `high` for some time, else `low`.
pub fn step(low: f64, high: f64, when: Range<f64>) -> impl Fn(f64) -> f64 {
    move |t| if when.contains(&t) { high } else { low }
}

/// Bursts of `length` seconds, after gaps of random lengths.
pub fn bursts(
    seed: u64,
    low: f64,
    high: f64,
    mean_gap: f64,
    length: f64,
    until: f64,
) -> impl Fn(f64) -> f64 {
    let rng = SharedRng::new(seed);
    let mut bursts = Vec::new();
    let mut at = 0.0;
    while at < until {
        at += exponential(&rng, mean_gap) + length;
        bursts.push(at..at + length);
    }

    move |t| {
        let is_burst = bursts.iter().any(|burst| burst.contains(&t));
        if is_burst { high } else { low }
    }
}

/// A wave, as the rate of a day.
pub fn wave(low: f64, high: f64, period: f64) -> impl Fn(f64) -> f64 {
    move |t| low + (high - low) * (1.0 - (2.0 * PI * t / period).cos()) / 2.0
}

/// Each minute has a rate of its own, lognormal and correlated. Counts by the minute of public
/// traces are as uneven.
pub fn uneven(seed: u64, mean: f64, sigma: f64, until: f64) -> impl Fn(f64) -> f64 {
    let rng = SharedRng::new(seed);
    let mut level = 0.0;
    let mut rates = Vec::new();
    for _minute in 0..(until / 60.0) as usize + 2 {
        // The weights keep the variance, since 0.7² + 0.51 = 1.
        level = 0.7 * level + 0.51_f64.sqrt() * sigma * normal(&rng);
        rates.push(mean * (level - sigma * sigma / 2.0).exp());
    }
    move |t| rates[(t / 60.0) as usize]
}

pub fn lognormal(mean: f64, sigma: f64) -> impl Fn(&SharedRng) -> f64 {
    move |rng| mean * (sigma * normal(rng) - sigma * sigma / 2.0).exp()
}

/// Pareto's distribution: a few calls are most of the work.
pub fn heavy_tail(least: f64, most: f64) -> impl Fn(&SharedRng) -> f64 {
    move |rng| most.min(least * (1.0 - uniform(rng)).powf(-1.0 / 1.5))
}

/// One of ten calls is long.
pub fn short_or_long(short: f64, long: f64) -> impl Fn(&SharedRng) -> f64 {
    move |rng| if uniform(rng) < 0.9 { short } else { long }
}

fn uniform(rng: &SharedRng) -> f64 {
    rng.sample(|rng| rand::RngExt::sample(rng, StandardUniform))
}

fn exponential(rng: &SharedRng, mean: f64) -> f64 {
    -(1.0 - uniform(rng)).ln() * mean
}

/// The standard normal distribution, by the ratio of uniform numbers (Kinderman and Monahan).
fn normal(rng: &SharedRng) -> f64 {
    let width = 4.0 * (-0.5_f64).exp() / 2.0_f64.sqrt();
    loop {
        let first = uniform(rng);
        let second = 1.0 - uniform(rng);
        let value = width * (first - 0.5) / second;
        if value * value / 4.0 <= -second.ln() {
            return value;
        }
    }
}
