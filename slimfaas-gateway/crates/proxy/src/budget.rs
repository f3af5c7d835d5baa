//! Budgets for resources that clients can exhaust: connections, buffered bytes, files.
//!
//! Each grant is accounted to a client and a function. When a budget is exhausted, grants of the
//! client that holds most are revoked for clients that hold less. Within one client, such as an
//! ingress, this applies to functions.

pub mod body;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::stats::BudgetState;
use slimfaas_platform::clock;
use tokio::sync::Notify;

/// Grants of one function that are compared to find one to revoke. Bounds the work if an attacker
/// holds thousands.
const COMPARED: usize = 32;

/// Clients that are searched for an unused grant, in order of what they hold.
const CLIENTS_COMPARED: usize = 8;

/// Retry interval while waiting: grants may have become unused.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(250);

/// The owner of a grant, which the budget can revoke.
pub trait Holding: Send + Sync {
    /// Returns the revocation priority of a grant of `amount`. Runs with the budget locked, so it
    /// must be cheap.
    fn priority(&self, amount: u64) -> Priority;

    /// Releases the resource at once: the budget already counts it as free.
    fn revoke(&self);
}

/// Revocation order of grants: the greatest is revoked first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// The grant is never revoked: it cannot be released early, and will be released soon.
    Pinned,
    /// The grant is in use, and is revoked only for clients that hold less.
    InUse(u64),
    /// The grant is unused, such as an idle connection. It is revoked before grants in use, even
    /// for the same client.
    Unused(u64),
}

impl Priority {
    fn is_unused(self) -> bool {
        matches!(self, Self::Unused(_))
    }
}

/// The budget is exhausted, and no other client holds more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the budget of {limit} is exhausted")]
pub struct Exhausted {
    /// The budget's limit, in the unit of its resource.
    pub limit: u64,
}

/// A total that clients share fairly. `F` keys the accounts within a client, and `H` owns a grant.
pub struct Budget<F, H> {
    limit: AtomicU64,
    accounts: Mutex<Accounts<F, H>>,
    /// Wakes a waiter when a grant is released.
    released: Notify,
    /// Sum of the grants that wait to grow.
    growing: AtomicU64,
    used: AtomicU64,
    refused: AtomicU64,
    revoked: AtomicU64,
}

impl<F: Clone + Ord, H: Holding> Budget<F, H> {
    /// Creates a budget of `limit` units of a resource.
    pub fn new(limit: u64) -> Arc<Self> {
        let accounts = Mutex::new(Accounts {
            used: 0,
            clients: BTreeMap::new(),
            by_held: BTreeSet::new(),
            next: 0,
        });
        let zero = || AtomicU64::new(0);
        let (limit, released) = (AtomicU64::new(limit), Notify::new());
        Arc::new(Self {
            limit,
            accounts,
            released,
            growing: zero(),
            used: zero(),
            refused: zero(),
            revoked: zero(),
        })
    }

    /// Grants `amount` to a function of a client until the grant is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the amount does not fit and no grant can be revoked for it.
    pub fn take(
        self: &Arc<Self>,
        client: IpAddr,
        function: F,
        amount: u64,
        holding: Arc<H>,
    ) -> Result<Grant<F, H>, Exhausted> {
        self.try_take(client, &function, amount, &holding)
            .inspect_err(|_exhausted| self.count_refusal())
    }

    /// Grants `amount` like `take`, but waits up to `timeout` for other grants to be released.
    pub(crate) async fn take_within(
        self: &Arc<Self>,
        client: IpAddr,
        function: F,
        amount: u64,
        holding: Arc<H>,
        timeout: Duration,
    ) -> Result<Grant<F, H>, Exhausted> {
        self.within(timeout, || {
            self.try_take(client, &function, amount, &holding)
        })
        .await
    }

    fn try_take(
        self: &Arc<Self>,
        client: IpAddr,
        function: &F,
        amount: u64,
        holding: &Arc<H>,
    ) -> Result<Grant<F, H>, Exhausted> {
        let account = account_of(client);
        let id = {
            let mut accounts = self.accounts.lock();
            self.make_room(&mut accounts, account, function, amount)?;
            let id = accounts.next;
            accounts.next += 1;
            accounts.open(account, function.clone(), id, Arc::clone(holding));
            accounts.add(account, function, id, amount);
            self.used.store(accounts.used, Ordering::Relaxed);
            id
        };
        let (budget, function, holding) = (Arc::clone(self), function.clone(), Arc::clone(holding));
        Ok(Grant {
            budget,
            client: account,
            function,
            id,
            amount,
            holding,
        })
    }

    /// Retries `attempt` after each release and at intervals.
    async fn within<T>(
        &self,
        timeout: Duration,
        mut attempt: impl FnMut() -> Result<T, Exhausted>,
    ) -> Result<T, Exhausted> {
        if let Ok(taken) = attempt() {
            return Ok(taken);
        }
        let deadline = clock::now() + timeout;
        loop {
            let next = deadline.min(clock::now() + ATTEMPT_INTERVAL);
            let is_over = tokio::time::timeout_at(next, self.released.notified())
                .await
                .is_err()
                && next == deadline;
            match attempt() {
                Ok(taken) => {
                    // One release may be enough for several waiting requests.
                    self.released.notify_one();
                    return Ok(taken);
                }
                Err(exhausted) if is_over => {
                    self.count_refusal();
                    return Err(exhausted);
                }
                Err(_exhausted) => {}
            }
        }
    }

    /// Changes the limit. Grants beyond it are revoked at the next request.
    pub fn set_limit(&self, limit: u64) {
        self.limit.store(limit, Ordering::Relaxed);
    }

    /// The amount that a client holds.
    pub(crate) fn held_by(&self, client: IpAddr) -> u64 {
        self.accounts
            .lock()
            .clients
            .get(&account_of(client))
            .map_or(0, |client| client.held)
    }

    /// Returns whether a client holds more than half as much as the one that holds most.
    pub(crate) fn is_among_largest(&self, client: IpAddr) -> bool {
        let most = self
            .accounts
            .lock()
            .by_held
            .last()
            .map_or(0, |(held, _)| *held);
        self.held_by(client) > most / 2
    }

    fn count_refusal(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the usage and counters for metrics.
    pub fn state(&self) -> BudgetState {
        let [refused, revoked] =
            [&self.refused, &self.revoked].map(|count| count.load(Ordering::Relaxed));
        BudgetState {
            used: self.used(),
            limit: self.limit(),
            refused,
            revoked,
        }
    }

    /// Returns the current limit.
    pub fn limit(&self) -> u64 {
        self.limit.load(Ordering::Relaxed)
    }

    /// Returns the sum of all grants.
    pub fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    fn make_room(
        &self,
        accounts: &mut Accounts<F, H>,
        client: IpAddr,
        function: &F,
        amount: u64,
    ) -> Result<(), Exhausted> {
        let limit = self.limit();
        while accounts.used.saturating_add(amount) > limit {
            let victim = if amount > limit {
                None
            } else {
                accounts.victim(client, function, amount, limit)
            };
            let Some((client, function, id)) = victim else {
                return Err(Exhausted { limit });
            };
            if let Some(holding) = accounts.close(client, &function, id) {
                self.revoked.fetch_add(1, Ordering::Relaxed);
                holding.revoke();
            }
        }
        Ok(())
    }
}

/// IPv6 clients are accounted by their /64 network.
fn account_of(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((u128::from(address) & !u128::from(u64::MAX)).into()),
        address @ IpAddr::V4(_) => address,
    }
}

/// An amount of a budget, released when dropped.
pub struct Grant<F: Clone + Ord, H: Holding> {
    budget: Arc<Budget<F, H>>,
    client: IpAddr,
    function: F,
    id: u64,
    amount: u64,
    holding: Arc<H>,
}

impl<F: Clone + Ord, H: Holding> Grant<F, H> {
    /// Increases the granted amount.
    ///
    /// # Errors
    ///
    /// Fails if the grant was revoked or the budget is exhausted.
    pub fn grow(&mut self, by: u64) -> Result<(), Exhausted> {
        self.try_grow(by)
            .inspect_err(|_exhausted| self.budget.count_refusal())
    }

    /// Increases the amount like `grow`, but waits up to `timeout` for other grants to be released.
    /// Does not wait while waiting grants hold half of the budget: if all waited, none would be
    /// released.
    pub(crate) async fn grow_within(
        &mut self,
        by: u64,
        timeout: Duration,
    ) -> Result<(), Exhausted> {
        let budget = Arc::clone(&self.budget);
        let others = budget.growing.fetch_add(self.amount, Ordering::Relaxed);
        let _growing = Growing(&budget.growing, self.amount);
        if others >= budget.limit() / 2 {
            return self.grow(by);
        }
        budget.within(timeout, || self.try_grow(by)).await
    }

    fn try_grow(&mut self, by: u64) -> Result<(), Exhausted> {
        let budget = &*self.budget;
        let revoked = Exhausted {
            limit: budget.limit(),
        };
        let mut accounts = budget.accounts.lock();
        if !accounts.is_open(self.client, &self.function, self.id) {
            return Err(revoked);
        }
        budget.make_room(&mut accounts, self.client, &self.function, by)?;
        // Making room may have revoked this grant.
        if !accounts.is_open(self.client, &self.function, self.id) {
            return Err(revoked);
        }
        accounts.add(self.client, &self.function, self.id, by);
        budget.used.store(accounts.used, Ordering::Relaxed);
        self.amount += by;
        Ok(())
    }

    /// The account: an IPv4 address or an IPv6 network.
    pub fn client(&self) -> IpAddr {
        self.client
    }

    /// Returns the key of the account within the client.
    pub fn function(&self) -> &F {
        &self.function
    }

    /// Returns the granted amount.
    pub fn amount(&self) -> u64 {
        self.amount
    }

    /// Returns the owner of the grant.
    pub fn holding(&self) -> &Arc<H> {
        &self.holding
    }
}

impl<F: Clone + Ord, H: Holding> Drop for Grant<F, H> {
    fn drop(&mut self) {
        let mut accounts = self.budget.accounts.lock();
        accounts.close(self.client, &self.function, self.id);
        self.budget.used.store(accounts.used, Ordering::Relaxed);
        drop(accounts);
        self.budget.released.notify_one();
    }
}

/// Subtracts an amount from [`Budget::growing`] when dropped.
struct Growing<'a>(&'a AtomicU64, u64);

impl Drop for Growing<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

/// Notifies the owner of a grant when it is revoked.
#[derive(Debug, Default)]
pub struct Revocation {
    is_revoked: AtomicBool,
    changed: Notify,
}

impl Revocation {
    /// Returns whether the grant was revoked.
    pub fn is_revoked(&self) -> bool {
        self.is_revoked.load(Ordering::Acquire)
    }

    /// Resolves when the grant is revoked.
    pub async fn revoked(&self) {
        let changed = self.changed.notified();
        tokio::pin!(changed);
        changed.as_mut().enable();
        if !self.is_revoked() {
            changed.await;
        }
    }
}

impl Holding for Revocation {
    fn priority(&self, amount: u64) -> Priority {
        Priority::InUse(amount)
    }

    fn revoke(&self) {
        self.is_revoked.store(true, Ordering::Release);
        self.changed.notify_waiters();
    }
}

struct Accounts<F, H> {
    used: u64,
    clients: BTreeMap<IpAddr, ClientAccount<F, H>>,
    /// Clients in order of what they hold.
    by_held: BTreeSet<(u64, IpAddr)>,
    /// The id of the next grant.
    next: u64,
}

struct ClientAccount<F, H> {
    held: u64,
    functions: BTreeMap<F, FunctionAccount<H>>,
}

struct FunctionAccount<H> {
    held: u64,
    grants: BTreeMap<u64, (u64, Arc<H>)>,
    /// Id of the grant at which the last comparison ended.
    compared_to: u64,
    /// Grants that the last full scan found unused, with the highest priority last.
    unused: Vec<(Priority, u64)>,
    /// Searches to skip before the next full scan, so that one costs [`COMPARED`] comparisons on
    /// average.
    scan_delay: usize,
}

impl<F: Clone + Ord, H: Holding> Accounts<F, H> {
    fn open(&mut self, client: IpAddr, function: F, id: u64, holding: Arc<H>) {
        let client = self.clients.entry(client).or_insert_with(|| ClientAccount {
            held: 0,
            functions: BTreeMap::new(),
        });
        let function = client
            .functions
            .entry(function)
            .or_insert_with(|| FunctionAccount {
                held: 0,
                grants: BTreeMap::new(),
                compared_to: 0,
                unused: Vec::new(),
                scan_delay: 0,
            });
        function.grants.insert(id, (0, holding));
    }

    fn is_open(&self, client: IpAddr, function: &F, id: u64) -> bool {
        self.function(client, function)
            .is_some_and(|function| function.grants.contains_key(&id))
    }

    fn function(&self, client: IpAddr, function: &F) -> Option<&FunctionAccount<H>> {
        self.clients.get(&client)?.functions.get(function)
    }

    fn add(&mut self, address: IpAddr, function: &F, id: u64, amount: u64) {
        let Some(client) = self.clients.get_mut(&address) else {
            return;
        };
        let Some(function) = client.functions.get_mut(function) else {
            return;
        };
        let Some((held, _)) = function.grants.get_mut(&id) else {
            return;
        };
        *held += amount;
        function.held += amount;
        self.by_held.remove(&(client.held, address));
        client.held += amount;
        self.by_held.insert((client.held, address));
        self.used += amount;
    }

    /// Removes a grant and returns its owner, or `None` if it was already removed.
    fn close(&mut self, address: IpAddr, name: &F, id: u64) -> Option<Arc<H>> {
        let client = self.clients.get_mut(&address)?;
        let function = client.functions.get_mut(name)?;
        let (amount, holding) = function.grants.remove(&id)?;
        function.held -= amount;
        self.by_held.remove(&(client.held, address));
        client.held -= amount;
        self.used -= amount;
        if function.grants.is_empty() {
            client.functions.remove(name);
        }
        if client.functions.is_empty() {
            self.clients.remove(&address);
        } else {
            self.by_held.insert((client.held, address));
        }
        Some(holding)
    }

    /// Chooses a grant to revoke for one of `amount`: an unused one of clients that hold more; else
    /// an unused one of the same client if it exceeds an equal share of `limit`; else one in use of
    /// the client that holds most.
    fn victim(
        &mut self,
        client: IpAddr,
        function: &F,
        amount: u64,
        limit: u64,
    ) -> Option<(IpAddr, F, u64)> {
        let own = self.clients.get(&client).map_or(0, |client| client.held) + amount;
        let own_function = self
            .function(client, function)
            .map_or(0, |function| function.held)
            + amount;
        // Clients with equal shares are not revoked for each other.
        let heavier = self
            .by_held
            .iter()
            .rev()
            .take_while(|(held, _)| *held > own)
            .take(CLIENTS_COMPARED);
        let compared: Vec<IpAddr> = heavier
            .map(|(_, address)| *address)
            .chain([client])
            .collect();
        let is_over_share = own > limit / self.clients.len().max(1) as u64;
        let mut in_use = None;
        for address in compared {
            let functions = self
                .clients
                .get_mut(&address)
                .map(|client| client.functions.iter_mut());
            let Some((name, largest)) =
                functions.and_then(|all| all.max_by_key(|(_, function)| function.held))
            else {
                continue;
            };
            match largest.candidate() {
                Some((id, Priority::Unused(_)))
                    if address != client || is_over_share || in_use.is_none() =>
                {
                    return Some((address, name.clone(), id));
                }
                Some((id, Priority::InUse(_)))
                    if address != client || largest.held > own_function =>
                {
                    in_use.get_or_insert_with(|| (address, name.clone(), id));
                }
                _ => {}
            }
        }
        in_use
    }
}

impl<H: Holding> FunctionAccount<H> {
    /// The grant with the highest priority among the next few or, if these are all in use, an
    /// unused one.
    fn candidate(&mut self) -> Option<(u64, Priority)> {
        let after = (Bound::Excluded(self.compared_to), Bound::Unbounded);
        let compared = self
            .grants
            .range(after)
            .chain(&self.grants)
            .take(COMPARED.min(self.grants.len()));
        let mut first = None;
        for (&id, (amount, holding)) in compared {
            self.compared_to = id;
            let priority = holding.priority(*amount);
            if first.is_none_or(|(_, highest)| priority > highest) {
                first = Some((id, priority));
            }
        }
        first
            .filter(|(_, priority)| priority.is_unused())
            .or_else(|| self.find_unused())
            .or(first)
    }

    /// Searches all grants for an unused one, which may follow thousands of calls that hang.
    fn find_unused(&mut self) -> Option<(u64, Priority)> {
        while let Some(&(_, id)) = self.unused.last() {
            match self
                .grants
                .get(&id)
                .map(|(amount, holding)| holding.priority(*amount))
            {
                Some(priority) if priority.is_unused() => return Some((id, priority)),
                _ => self.unused.pop(),
            };
        }
        if self.scan_delay > 0 {
            self.scan_delay -= 1;
            return None;
        }
        let all = self
            .grants
            .iter()
            .map(|(id, (amount, holding))| (holding.priority(*amount), *id));
        self.unused = all.filter(|(priority, _)| priority.is_unused()).collect();
        self.unused.sort_unstable();
        self.scan_delay = (self.grants.len() / COMPARED).saturating_sub(self.unused.len());
        self.unused.last().map(|&(priority, id)| (id, priority))
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;

    type Buffers = Budget<&'static str, Revocation>;
    type Held = Grant<&'static str, Revocation>;

    fn take(
        budget: &Arc<Buffers>,
        client: u8,
        function: &'static str,
        amount: u64,
    ) -> Result<Held, Exhausted> {
        budget.take(
            Ipv4Addr::new(10, 0, 0, client).into(),
            function,
            amount,
            Arc::default(),
        )
    }

    #[test]
    fn grants_until_exhausted_and_again_after_release() {
        let budget = Buffers::new(10);
        let first = take(&budget, 1, "f", 10).unwrap();
        assert_eq!(
            take(&budget, 1, "f", 1).err(),
            Some(Exhausted { limit: 10 })
        );
        assert!(take(&budget, 2, "f", 11).is_err());
        drop(first);
        assert_eq!(budget.used(), 0);
        assert!(take(&budget, 1, "f", 10).is_ok());
        assert_eq!((budget.state().refused, budget.state().revoked), (2, 0));
    }

    #[test]
    fn revokes_grants_of_the_client_with_most() {
        let budget = Buffers::new(10);
        let heavy = [
            take(&budget, 1, "f", 3).unwrap(),
            take(&budget, 1, "g", 5).unwrap(),
        ];
        let light = take(&budget, 2, "f", 2).unwrap();
        let newcomer = take(&budget, 3, "f", 2).unwrap();
        assert_eq!(
            heavy.each_ref().map(|grant| grant.holding().is_revoked()),
            [false, true]
        );
        assert!(!light.holding().is_revoked() && !newcomer.holding().is_revoked());
        assert_eq!(budget.used(), 7);
        // A revoked grant was already released.
        drop(heavy);
        assert_eq!(budget.used(), 4);
    }

    #[test]
    fn revokes_grants_of_the_function_with_most_within_a_client() {
        let budget = Buffers::new(10);
        let flooded = [
            take(&budget, 1, "flooded", 4).unwrap(),
            take(&budget, 1, "flooded", 4).unwrap(),
        ];
        let other = take(&budget, 1, "other", 3).unwrap();
        assert_eq!(
            flooded
                .iter()
                .filter(|grant| grant.holding().is_revoked())
                .count(),
            1
        );
        assert!(
            take(&budget, 1, "flooded", 4).is_err(),
            "it would hold most"
        );
        assert!(!other.holding().is_revoked());
    }

    #[test]
    fn rejects_growth_of_the_client_with_most() {
        let budget = Buffers::new(10);
        let mut heavy = take(&budget, 1, "f", 5).unwrap();
        let mut light = take(&budget, 2, "f", 3).unwrap();
        heavy.grow(2).unwrap();
        assert!(heavy.grow(1).is_err());
        light.grow(1).unwrap();
        assert!(heavy.holding().is_revoked() && heavy.grow(1).is_err());
        assert_eq!((light.amount(), budget.used()), (4, 4));
    }

    #[test]
    fn revokes_unused_grants_first() {
        let budget = Budget::<(), Connected>::new(4);
        let connect = |priority| {
            let holding = Arc::new(Connected(priority, Revocation::default()));
            budget.take(Ipv4Addr::LOCALHOST.into(), (), 1, holding)
        };
        let priorities = [
            Priority::InUse(9),
            Priority::Unused(1),
            Priority::Unused(2),
            Priority::InUse(1),
        ];
        let open = priorities.map(|priority| connect(priority).unwrap());
        let later = [
            connect(Priority::InUse(0)).unwrap(),
            connect(Priority::InUse(0)).unwrap(),
        ];
        let revoked = open.each_ref().map(|grant| grant.holding().1.is_revoked());
        assert_eq!(revoked, [false, true, true, false]);
        assert!(
            connect(Priority::InUse(0)).is_err(),
            "all are in use by the same client"
        );
        drop(later);
    }

    struct Connected(Priority, Revocation);

    impl Holding for Connected {
        fn priority(&self, _amount: u64) -> Priority {
            self.0
        }

        fn revoke(&self) {
            self.1.revoke();
        }
    }

    fn connect(
        budget: &Arc<Budget<(), Connected>>,
        client: u8,
        is_unused: bool,
    ) -> Grant<(), Connected> {
        let priority = if is_unused {
            Priority::Unused(1)
        } else {
            Priority::InUse(1)
        };
        let holding = Arc::new(Connected(priority, Revocation::default()));
        budget
            .take(Ipv4Addr::new(10, 0, 0, client).into(), (), 1, holding)
            .unwrap()
    }

    #[test]
    fn revokes_unused_grants_of_any_client_first() {
        let budget = Budget::new(9);
        let connect = |client, is_unused| connect(&budget, client, is_unused);
        let revoked = |grants: &[Grant<(), Connected>]| {
            grants
                .iter()
                .filter(|grant| grant.holding().1.is_revoked())
                .count()
        };
        let busy: Vec<_> = (0..5).map(|_| connect(1, false)).collect();
        let idle: Vec<_> = (0..4).map(|_| connect(2, true)).collect();
        let newcomer = connect(3, false);
        assert_eq!(
            (revoked(&busy), revoked(&idle)),
            (0, 1),
            "the idle client gives way, though it holds less"
        );
        let more = connect(2, true);
        assert_eq!(
            (revoked(&busy), revoked(&idle)),
            (0, 2),
            "over its share, the idle client gives way to itself"
        );
        drop((newcomer, more));
    }

    #[test]
    fn keeps_unused_grants_within_an_equal_share() {
        let budget = Budget::new(9);
        let connect = |client, is_unused| connect(&budget, client, is_unused);
        let kept = connect(2, true);
        let busy: Vec<_> = (0..8).map(|_| connect(1, false)).collect();
        let further = connect(2, false);
        assert!(!kept.holding().1.is_revoked() && !further.holding().1.is_revoked());
        assert_eq!(
            busy.iter()
                .filter(|grant| grant.holding().1.is_revoked())
                .count(),
            1
        );
    }

    #[test]
    fn never_revokes_pinned_grants() {
        struct Pinned;
        impl Holding for Pinned {
            fn priority(&self, _amount: u64) -> Priority {
                Priority::Pinned
            }
            fn revoke(&self) {
                panic!("it was revoked");
            }
        }
        let budget = Budget::<(), Pinned>::new(4);
        let from = |client, amount| {
            budget.take(
                Ipv4Addr::new(10, 0, 0, client).into(),
                (),
                amount,
                Arc::new(Pinned),
            )
        };
        let _held = from(1, 3).unwrap();
        assert!(from(2, 2).is_err());
        assert!(from(2, 1).is_ok());
    }

    #[test]
    fn a_lower_limit_applies_to_the_next_request() {
        let budget = Buffers::new(10);
        let heavy = take(&budget, 1, "f", 8).unwrap();
        budget.set_limit(4);
        assert!(!heavy.holding().is_revoked());
        assert!(take(&budget, 2, "f", 2).is_ok());
        assert!(heavy.holding().is_revoked());
    }

    #[tokio::test(start_paused = true)]
    async fn waits_for_a_release_until_the_timeout() {
        let budget = Buffers::new(10);
        let timeout = Duration::from_secs(2);
        let take_within = |amount| {
            budget.take_within(
                Ipv4Addr::new(10, 0, 0, 1).into(),
                "f",
                amount,
                Arc::default(),
                timeout,
            )
        };
        let first = take(&budget, 1, "f", 10).unwrap();
        let began = clock::now();
        assert!(take_within(1).await.is_err());
        assert_eq!((began.elapsed(), budget.state().refused), (timeout, 1));
        let release = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            drop(first);
        };
        // One release is enough for both.
        let (one, other, ()) = tokio::join!(take_within(5), take_within(5), release);
        assert!(one.is_ok() && other.is_ok());
        assert_eq!(
            (began.elapsed(), budget.state().refused),
            (Duration::from_secs(3), 1)
        );
    }

    #[test]
    fn one_ipv6_network_is_one_client() {
        let budget = Buffers::new(10);
        let from = |address: &str, amount| {
            budget.take(address.parse().unwrap(), "f", amount, Arc::default())
        };
        let held = [
            from("2001:db8::1", 5).unwrap(),
            from("2001:db8::2", 5).unwrap(),
        ];
        assert!(from("2001:db8::3", 1).is_err());
        assert!(from("2001:db8:0:1::1", 1).is_ok());
        drop(held);
    }

    #[tokio::test]
    async fn a_revocation_resolves_at_once_and_afterwards() {
        let revocation = Revocation::default();
        let woken = async { tokio::join!(revocation.revoked(), async { revocation.revoke() }) };
        woken.await;
        revocation.revoked().await;
    }

    proptest! {
        /// A client is only rejected if no other client holds more, and the sum never exceeds the
        /// limit.
        #[test]
        fn only_the_heaviest_client_is_refused(
            steps in prop::collection::vec((0_u8..6, 0_u8..3, 1_u64..40, any::<bool>()), 1..200)
        ) {
            const FUNCTIONS: [&str; 3] = ["f", "g", "h"];
            let budget = Buffers::new(100);
            let mut held: Vec<(u8, Held)> = Vec::new();
            for (client, function, amount, releases) in steps {
                held.retain(|(_, grant)| !grant.holding().is_revoked());
                if releases && !held.is_empty() {
                    held.swap_remove(usize::from(client) % held.len());
                    continue;
                }
                let taken = take(&budget, client, FUNCTIONS[usize::from(function)], amount);
                held.retain(|(_, grant)| !grant.holding().is_revoked());
                let share = |of: u8| {
                    let own = held.iter().filter(|(owner, _)| *owner == of);
                    own.map(|(_, grant)| grant.amount()).sum::<u64>()
                };
                let heaviest = (0..6).filter(|other| *other != client).map(share).max().unwrap_or(0);
                prop_assert!(taken.is_ok() || share(client) + amount >= heaviest, "refused beside {heaviest}");
                held.extend(taken.ok().map(|grant| (client, grant)));
                let sum: u64 = held.iter().map(|(_, grant)| grant.amount()).sum();
                prop_assert_eq!(sum, budget.used());
                prop_assert!(sum <= 100);
            }
        }
    }
}
