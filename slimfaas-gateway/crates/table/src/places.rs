//! Limits on parallel calls that hold over all gateways together.
//!
//! A *place* is the right to have one call in flight. A limit of five is five places, and each belongs to one gateway, which
//! uses it without asking anybody. `concurrency_limit` moves places between gateways; here they are counted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use slimfaas_runtime::clock::{self, Instant};

use crate::view::{Endpoint, Function};

/// The gateways that share every limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gateways {
    /// In order. Never empty: it includes this one.
    names: Arc<[Arc<str>]>,
    own: usize,
}

impl Gateways {
    pub fn new(own: &Arc<str>, others: impl IntoIterator<Item = Arc<str>>) -> Self {
        let names: BTreeSet<Arc<str>> = others.into_iter().chain([Arc::clone(own)]).collect();
        let at = names.iter().position(|name| name == own).expect("it was inserted");
        Self { names: names.into_iter().collect(), own: at }
    }

    pub fn names(&self) -> &[Arc<str>] {
        &self.names
    }

    /// The names of all but this one.
    pub fn others(&self) -> impl Iterator<Item = &Arc<str>> {
        self.names.iter().enumerate().filter(|(at, _)| *at != self.own).map(|(_, name)| name)
    }

    /// This gateway's part of `limit`; the parts of all gateways add up to it. `of` spreads what is left over, so that no
    /// gateway gets it for every function.
    fn part(&self, limit: u32, of: &str) -> u32 {
        let count = u32::try_from(self.names.len()).unwrap_or(u32::MAX);
        let at = u32::try_from(self.own).unwrap_or(0);
        let turn = (crc32fast::hash(of.as_bytes()) % count + at) % count;
        limit / count + u32::from(turn < limit % count)
    }
}

/// This gateway's places of one limit. They change only while the function's [`Exchange`] is locked.
#[derive(Debug, Default)]
pub struct Permits {
    /// How many calls may be in flight.
    usable: AtomicU32,
    /// How many belong to this gateway, lent or not.
    own: AtomicU32,
}

impl Permits {
    pub fn usable(&self) -> u32 {
        self.usable.load(Ordering::SeqCst)
    }

    fn own(&self) -> u32 {
        self.own.load(Ordering::SeqCst)
    }

    fn set_usable(&self, usable: u32) {
        self.usable.store(usable, Ordering::SeqCst);
    }
}

/// The places of one function that are not where they belong.
#[derive(Debug, Default)]
pub struct Exchange {
    /// How often places were lent.
    pub lent: u64,
    /// How often places were regained: others may not get those that were set aside before.
    pub regained: u64,
    /// When this gateway last got places.
    pub received: Option<Instant>,
    borrowed: Vec<Borrowed>,
}

#[derive(Debug)]
struct Borrowed {
    from: Arc<str>,
    which: Which,
}

/// The limits that a place is of: of the function, of the endpoint with this id, or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Which {
    pub of_function: bool,
    pub endpoint: Option<u64>,
}

/// The limits that leave no room for another call: of the function, of its pods. `pod`: the call has to be to this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage<'a> {
    pub of_function: bool,
    pub of_pods: bool,
    pub pod: Option<&'a str>,
}

/// How the table divides limits.
#[derive(Debug)]
pub(crate) struct Division {
    pub(crate) gateways: Gateways,
    /// The others divide them among the same gateways, so no other gateway uses the places of a function or pod that appears.
    pub(crate) is_agreed: bool,
}

impl Division {
    pub(crate) fn sole() -> Self {
        Self { gateways: Gateways::new(&"".into(), []), is_agreed: true }
    }

    /// Divides the limits of a function that appeared or changed, or after a change of the gateways.
    pub(crate) fn apply(&self, function: &Function) {
        let mut exchange = function.live.exchange.lock();
        if !self.is_agreed {
            // Their owners may have left.
            exchange.borrowed.clear();
        }
        let parallel = function.spec.parallel;
        self.resize(&function.live.places, parallel.per_function, &function.id.name);
        for endpoint in &*function.endpoints {
            self.resize(&endpoint.places, parallel.per_pod, &endpoint.pod);
        }
    }

    fn resize(&self, places: &Permits, limit: Option<u32>, of: &str) {
        let own = limit.map_or(0, |limit| self.gateways.part(limit, of));
        let former = places.own.swap(own, Ordering::SeqCst);
        let usable = places.usable();
        places.set_usable(if self.is_agreed { (usable + own).saturating_sub(former) } else { usable.min(own) });
    }
}

/// How `concurrency_limit` moves the places of a function. `exchange` is the function's own.
impl Function {
    pub fn is_limited(&self) -> bool {
        self.spec.parallel.per_function.is_some() || self.spec.parallel.per_pod.is_some()
    }

    /// Whether calls wait for a place.
    pub fn awaits_place(&self) -> bool {
        !self.live.slot_queue.is_empty() || self.endpoints.iter().any(|endpoint| endpoint.turns.is_slot_awaited())
    }

    /// There may be a place for a waiting call.
    pub fn wake_for_place(&self) {
        self.live.slot_queue.notify_head();
        self.endpoints.iter().for_each(|endpoint| endpoint.turns.slot_freed());
    }

    /// What the next waiting call lacks. `None`: nothing.
    pub fn shortage(&self) -> Option<Shortage<'_>> {
        let parallel = self.spec.parallel;
        let is_awaited = |endpoint: &&Arc<Endpoint>| endpoint.turns.is_slot_awaited();
        let pod = self.live.slot_queue.is_empty().then(|| self.endpoints.iter().find(is_awaited)).flatten();
        let pod = pod.map(|endpoint| &*endpoint.pod);
        let is_full = |places: &Permits, in_flight| in_flight >= places.usable();
        let of_function = parallel.per_function.is_some() && is_full(&self.live.places, self.live.local_in_flight());
        let of_pods = parallel.per_pod.is_some()
            && self.endpoints_at(pod).all(|endpoint| is_full(&endpoint.places, endpoint.in_flight()));
        (of_function || of_pods).then_some(Shortage { of_function, of_pods, pod })
    }

    /// Whether this gateway has no place at all of a limit that a call lacks, in use or not.
    pub fn is_without(&self, shortage: &Shortage<'_>) -> bool {
        shortage.of_function && self.live.places.usable() == 0
            || shortage.of_pods && self.endpoints_at(shortage.pod).all(|endpoint| endpoint.places.usable() == 0)
    }

    fn endpoints_at(&self, pod: Option<&str>) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.endpoints.iter().filter(move |endpoint| pod.is_none_or(|pod| *endpoint.pod == *pod))
    }

    /// Each limit: its places, the calls in flight that need one, and the endpoint, if it is that of a pod.
    fn limits(&self) -> impl Iterator<Item = (&Permits, u32, Option<u64>)> {
        let parallel = self.spec.parallel;
        let whole = parallel.per_function.map(|_| (&self.live.places, self.live.local_in_flight(), None));
        let pods = self.endpoints.iter().filter(move |_| parallel.per_pod.is_some());
        whole.into_iter().chain(pods.map(|endpoint| (&endpoint.places, endpoint.in_flight(), Some(endpoint.id))))
    }

    /// Whether more calls are in flight than this gateway has places: the rest was given up, and they have not ended yet.
    pub fn is_over(&self) -> bool {
        self.limits().any(|(places, in_flight, _)| in_flight > places.usable())
    }

    /// Whether calls in flight use borrowed places.
    pub fn needs_borrowed(&self, exchange: &Exchange) -> bool {
        self.limits().any(|(places, in_flight, at)| in_flight + exchange.borrowed_at(at) > places.usable())
    }

    /// Whether other gateways may use places that belong to this one.
    pub fn has_lent(&self, exchange: &Exchange) -> bool {
        self.limits().any(|(places, _, at)| places.usable() < places.own() + exchange.borrowed_at(at))
    }

    /// Uses all its own places again: no other gateway does.
    pub fn regain(&self, exchange: &mut Exchange) {
        exchange.regained += 1;
        exchange.received = Some(clock::now());
        self.limits().for_each(|(places, _, at)| places.set_usable(places.own() + exchange.borrowed_at(at)));
    }

    /// Uses no places: others may use them all.
    pub fn suspend(&self) {
        let _exchange = self.live.exchange.lock();
        self.limits().for_each(|(places, ..)| places.set_usable(0));
    }

    /// Stops using places that belong to this gateway. Calls in flight may still need them; see [`Self::is_over`]. `None`:
    /// it has none. `is_free`: only places without a call.
    pub fn set_aside(&self, exchange: &Exchange, wanted: &Shortage<'_>, is_free: bool) -> Option<Which> {
        let spare = |(places, in_flight, at): (&Permits, u32, Option<u64>)| {
            let used = if is_free { in_flight } else { 0 };
            places.usable().saturating_sub(exchange.borrowed_at(at).max(used))
        };
        if wanted.of_function && spare((&self.live.places, self.live.local_in_flight(), None)) == 0 {
            return None;
        }
        let spare_at = |endpoint: &Endpoint| spare((&endpoint.places, endpoint.in_flight(), Some(endpoint.id)));
        let endpoint = match wanted.of_pods {
            true => Some(self.endpoints_at(wanted.pod).max_by_key(|at| spare_at(at)).filter(|at| spare_at(at) > 0)?),
            false => None,
        };
        let which = Which { of_function: wanted.of_function, endpoint: endpoint.map(|endpoint| endpoint.id) };
        self.places(which).for_each(|places| places.set_usable(places.usable() - 1));
        Some(which)
    }

    pub fn borrow(&self, exchange: &mut Exchange, from: &Arc<str>, which: Which) {
        exchange.borrowed.push(Borrowed { from: Arc::clone(from), which });
        exchange.received = Some(clock::now());
        self.places(which).for_each(|places| places.set_usable(places.usable() + 1));
    }

    /// Gives up the places that `gateway` lent; `None`: those of all.
    pub fn give_back(&self, exchange: &mut Exchange, gateway: Option<&str>) {
        for borrowed in exchange.borrowed.extract_if(.., |borrowed| gateway.is_none_or(|from| *borrowed.from == *from))
        {
            self.places(borrowed.which).for_each(|places| places.set_usable(places.usable().saturating_sub(1)));
        }
    }

    fn places(&self, which: Which) -> impl Iterator<Item = &Permits> {
        let endpoint = self.endpoints.iter().find(|endpoint| Some(endpoint.id) == which.endpoint);
        which.of_function.then_some(&self.live.places).into_iter().chain(endpoint.map(|endpoint| &endpoint.places))
    }
}

impl Exchange {
    /// How many places of an endpoint's limit are borrowed; `None`: of the function's.
    fn borrowed_at(&self, endpoint: Option<u64>) -> u32 {
        let counts = |borrowed: &&Borrowed| match endpoint {
            Some(_) => borrowed.which.endpoint == endpoint,
            None => borrowed.which.of_function,
        };
        u32::try_from(self.borrowed.iter().filter(counts).count()).unwrap_or(u32::MAX)
    }

    /// `from`: of this gateway; `None`: of any.
    pub fn has_borrowed(&self, from: Option<&str>) -> bool {
        self.borrowed.iter().any(|borrowed| from.is_none_or(|from| *borrowed.from == *from))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn parts_add_up_to_the_limit(count in 1..8_usize, limit in 0..1000_u32, of in "[a-z]{1,8}") {
            let names: Vec<Arc<str>> = (0..count).map(|number| format!("slimfaas-{number}").into()).collect();
            let parts = names.iter().map(|own| Gateways::new(own, names.clone()).part(limit, &of));
            let parts: Vec<u32> = parts.collect();
            prop_assert_eq!(parts.iter().sum::<u32>(), limit);
            prop_assert!(parts.iter().max().unwrap() - parts.iter().min().unwrap() <= 1);
        }
    }

    #[test]
    fn a_changed_limit_leaves_what_is_lent() {
        let places = Permits::default();
        let mut division = Division::sole();
        division.resize(&places, Some(4), "");
        places.set_usable(3);
        division.resize(&places, Some(6), "");
        assert_eq!((places.usable(), places.own()), (5, 6));
        division.resize(&places, Some(2), "");
        assert_eq!((places.usable(), places.own()), (1, 2));
        division.is_agreed = false;
        division.resize(&places, Some(5), "");
        assert_eq!((places.usable(), places.own()), (1, 5), "others may use the additional ones");
    }
}
