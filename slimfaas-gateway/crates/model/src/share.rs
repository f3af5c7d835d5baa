//! The rule by which namespaces, functions and clients share a limited resource.
//!
//! A holder may take what the others leave, except a [`Headroom`] of it. Of 900 connections with a
//! headroom of a ninth, a first namespace can thus take 800, and a second one 89. Idle capacity is
//! usable, a newcomer finds room, and the largest holder is rejected first. This is the dynamic
//! threshold of shared switch buffers (Choudhury and Hahne, 1998).
//!
//! A holder's allowance is again a [`Share`], which its parts divide by the same rule. The top
//! level is always the namespace, since a tenant can have any number of functions and addresses.

use std::collections::BTreeMap;
use std::ops::{Add, Sub};

/// The part of the available room that a holder must leave free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Headroom {
    /// The usual headroom, with which a single holder loses little.
    Ninth = 9,
    /// For the connections of one function.
    Eighth = 8,
    /// For a holder that must stop before those with the usual headroom, or whose items are large.
    Quarter = 4,
    /// A holder never has more than it leaves free.
    Half = 2,
}

/// The limit of a resource or of one of its holders, and the amount in use, in any unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    limit: u64,
    used: u64,
}

impl Share {
    /// Describes a whole resource. `used` may exceed a `limit` that was lowered.
    pub const fn new(limit: u64, used: u64) -> Self {
        Self { limit, used }
    }

    /// Returns the share of a holder that has `held`, with the usual headroom.
    #[must_use]
    pub fn of(self, held: u64) -> Self {
        self.leaving(Headroom::Ninth, held)
    }

    /// Returns the share of a holder that has `held`, and must leave `headroom` to others.
    #[must_use]
    pub fn leaving(self, headroom: Headroom, held: u64) -> Self {
        let available = held.saturating_add(self.free());
        Self::new(available - available / headroom as u64, held)
    }

    /// Returns this share with a limit of at most `limit`.
    #[must_use]
    pub fn at_most(self, limit: u64) -> Self {
        Self::new(self.limit.min(limit), self.used)
    }

    /// Returns the amount that may be in use.
    pub fn limit(self) -> u64 {
        self.limit
    }

    /// Returns the amount in use.
    pub fn used(self) -> u64 {
        self.used
    }

    /// Returns whether more is in use than the limit allows, as after others have grown.
    pub fn is_exceeded(self) -> bool {
        self.used > self.limit
    }

    /// Returns the amount that can still be added.
    pub fn free(self) -> u64 {
        self.limit.saturating_sub(self.used)
    }

    /// Returns whether `amount` can be added.
    pub fn admits(self, amount: u64) -> bool {
        amount <= self.free()
    }
}

/// Returns the most that a single holder can have of `limit`, with the usual headroom.
pub fn largest_share(limit: u64) -> u64 {
    Share::new(limit, 0).of(0).free()
}

/// The amount that each holder has. A holder without any takes no memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tally<K, V = u64>(BTreeMap<K, V>);

impl<K, V> Default for Tally<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord, V: Copy + Default + PartialEq + Add<Output = V> + Sub<Output = V>> Tally<K, V> {
    /// Returns the amount of `holder`.
    pub fn held(&self, holder: &K) -> V {
        self.0.get(holder).copied().unwrap_or_default()
    }

    /// Adds to the amount of `holder`.
    pub fn add(&mut self, holder: K, amount: V) {
        if amount != V::default() {
            let held = self.0.entry(holder).or_default();
            *held = *held + amount;
        }
    }

    /// Subtracts an amount that was added before.
    pub fn remove(&mut self, holder: &K, amount: V) {
        match self.0.get_mut(holder) {
            Some(held) if *held != amount => *held = *held - amount,
            _ => drop(self.0.remove(holder)),
        }
    }

    /// Returns all holders with their amounts, in the order of the holders.
    pub fn iter(&self) -> impl Iterator<Item = (&K, V)> {
        self.0.iter().map(|(holder, held)| (holder, *held))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn each_holder_leaves_a_part_of_the_rest() {
        for (headroom, expected) in [
            (Headroom::Ninth, [800, 89, 10]),
            (Headroom::Quarter, [675, 169, 42]),
            (Headroom::Half, [450, 225, 113]),
        ] {
            let mut used = 0;
            for amount in expected {
                assert_eq!(Share::new(900, used).leaving(headroom, 0).free(), amount);
                used += amount;
            }
        }
    }

    fn headroom() -> impl Strategy<Value = Headroom> {
        prop::sample::select(vec![Headroom::Ninth, Headroom::Quarter, Headroom::Half])
    }

    fn amount() -> impl Strategy<Value = u64> {
        prop_oneof![0..20_u64, 0..2000_u64, any::<u64>(), Just(u64::MAX)]
    }

    proptest! {
        #[test]
        fn a_part_fits_its_whole_and_a_smaller_holder_has_no_less_room(
            (limit, used, one, other) in (amount(), amount(), amount(), amount()),
            headroom in headroom(),
        ) {
            let whole = Share::new(limit, used);
            let room = |held| whole.leaving(headroom, held).free();

            prop_assert!(room(one) <= whole.free());
            prop_assert!(room(one.min(other)) >= room(one.max(other)));
            prop_assert!(room(0) >= whole.free().div_ceil(2));
        }

        #[test]
        fn small_steps_reach_the_same_limit_as_one_large_step(
            (limit, others) in (0..2000_u64, 0..2000_u64),
            headroom in headroom(),
        ) {
            let share = |held| Share::new(limit, others + held).leaving(headroom, held);
            let reached = (0..=limit).find(|held| !share(*held).admits(1));

            prop_assert_eq!(reached, Some(share(0).free()));
        }

        #[test]
        fn no_number_of_functions_and_clients_takes_the_headroom_of_other_namespaces(
            calls in prop::collection::vec((0..20_u8, 0..20_u8, 1..3000_u64), 0..500),
        ) {
            let mut used = 0;
            let mut functions = Tally::default();
            let mut clients = Tally::default();
            for (function, client, wanted) in calls {
                let share = Share::new(9000, used)
                    .of(used)
                    .of(functions.held(&function))
                    .of(clients.held(&(function, client)));

                let amount = wanted.min(share.free());
                used += amount;
                functions.add(function, amount);
                clients.add((function, client), amount);
            }

            prop_assert!(Share::new(9000, used).of(0).admits(889));
        }

        #[test]
        fn a_tally_forgets_holders_without_an_amount(
            amounts in prop::collection::vec((0..4_u8, 0..4_u64), 0..20),
        ) {
            let mut tally = Tally::default();
            for (holder, amount) in &amounts {
                tally.add(*holder, *amount);
            }
            for (holder, amount) in &amounts {
                let before = tally.held(holder);
                tally.remove(holder, *amount);
                prop_assert_eq!(tally.held(holder), before - amount);
            }

            prop_assert_eq!(tally, Tally::default());
        }
    }
}
