//! The only source of randomness of a simulation, seeded.

use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The generator shared by a whole simulation. All users run on one thread, so the seed also fixes
/// their order.
#[derive(Clone, Debug)]
pub struct SharedRng(Arc<Mutex<StdRng>>);

impl SharedRng {
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(StdRng::seed_from_u64(seed))))
    }

    pub fn sample<T>(&self, sample: impl FnOnce(&mut StdRng) -> T) -> T {
        sample(&mut self.0.lock())
    }

    pub fn chance(&self, probability: f64) -> bool {
        self.sample(|rng| rng.random_bool(probability))
    }

    pub fn within(&self, range: RangeInclusive<u64>) -> u64 {
        self.sample(|rng| rng.random_range(range))
    }

    /// Picks an index of a slice of this length, which is not zero.
    pub fn index(&self, length: usize) -> usize {
        self.sample(|rng| rng.random_range(0..length))
    }

    pub fn one_of<'a, T>(&self, among: &'a [T]) -> Option<&'a T> {
        let last = among.len().checked_sub(1)?;
        Some(&among[self.sample(|rng| rng.random_range(0..=last))])
    }

    /// Picks each item with this probability.
    pub fn subset<T: Clone>(&self, among: &[T], probability: f64) -> Vec<T> {
        let mut picked = among.to_vec();
        picked.retain(|_| self.chance(probability));
        picked
    }

    /// Picks one item with a probability proportional to its weight.
    pub fn weighted<T: Clone>(&self, among: &[(u32, T)]) -> T {
        let total: u32 = among.iter().map(|(weight, _)| weight).sum();
        let mut at = self.sample(|rng| rng.random_range(0..total));
        for (weight, item) in among {
            match at.checked_sub(*weight) {
                None => return item.clone(),
                Some(rest) => at = rest,
            }
        }
        unreachable!("the weights sum up to the total")
    }
}
