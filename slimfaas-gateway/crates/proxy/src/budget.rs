//! Budgets for resources that clients can exhaust: connections, buffered bytes, files.
//!
//! Each grant is accounted to a namespace, a client and a function. When a budget is exhausted,
//! grants of the namespace that holds most are revoked for namespaces that hold less. Within one
//! namespace this applies to clients, and within one client, such as an ingress, to functions.
//! A large grant that can wait first takes its turn instead: see `Grant::grow_in_turn`.

mod accounts;
pub mod body;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::net::client::Payer;
use slimfaas_model::share::{Headroom, Share};
use slimfaas_model::stats::BudgetState;
use slimfaas_platform::clock;
use tokio::sync::{Notify, SetOnce};

use self::accounts::{Accounts, GrantKey};

/// Retry interval while waiting: grants may have become unused.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(250);

/// Time for which a grant waits for its turn before grants in use are revoked for it.
const TURN_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The grants that take turns leave this part of a budget to the others: a quarter.
const TURN_HEADROOM_DIVISOR: u64 = 4;

pub use self::accounts::{Holding, Priority};

/// The grants that may be revoked to make room for another.
#[derive(Clone, Copy)]
enum Revoke {
    /// Those of a client that would still hold more.
    ByShares,
    /// Those of a client that holds more by twice the amount. Equal clients differ by one grant
    /// whenever the room does not divide evenly.
    ByClearMargin,
    /// Unused ones of a client that holds more now.
    OnlyUnused,
}

/// The rule by which a request for an amount gets room.
#[derive(Clone, Copy)]
struct RoomRule {
    /// The most that all grants may hold afterwards.
    ceiling: u64,
    revoke: Revoke,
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
    /// Sum of the grants that wait for their turn. They wait much longer, so they are counted apart.
    awaiting_turn: AtomicU64,
    used: AtomicU64,
    refused: AtomicU64,
    revoked: AtomicU64,
}

impl<F: Clone + Ord, H: Holding> Budget<F, H> {
    /// Creates a budget of `limit` units of a resource.
    pub fn new(limit: u64) -> Arc<Self> {
        Arc::new(Self {
            limit: AtomicU64::new(limit),
            accounts: Mutex::new(Accounts::new()),
            released: Notify::new(),
            growing: AtomicU64::new(0),
            awaiting_turn: AtomicU64::new(0),
            used: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            revoked: AtomicU64::new(0),
        })
    }

    /// Grants `amount` to a function of a client until the grant is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the amount does not fit and no grant can be revoked for it.
    pub fn take(
        self: &Arc<Self>,
        client: Payer,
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
        client: Payer,
        function: F,
        amount: u64,
        holding: Arc<H>,
        timeout: Duration,
    ) -> Result<Grant<F, H>, Exhausted> {
        self.retry_within(timeout, || {
            self.try_take(client, &function, amount, &holding)
        })
        .await
    }

    fn try_take(
        self: &Arc<Self>,
        client: Payer,
        function: &F,
        amount: u64,
        holding: &Arc<H>,
    ) -> Result<Grant<F, H>, Exhausted> {
        let mut accounts = self.accounts.lock();
        self.make_room(&mut accounts, client, function, amount, self.by_shares())?;
        let key = accounts.open(client, function, Arc::clone(holding));
        accounts.add(&key, amount);
        self.used.store(accounts.used(), Ordering::Relaxed);
        drop(accounts);

        Ok(Grant {
            budget: Arc::clone(self),
            key,
            amount,
            holding: Arc::clone(holding),
        })
    }

    /// Retries `attempt` until `timeout`: after each release, and also at intervals, since a grant
    /// that becomes unused can be revoked but sends no notification.
    async fn retry_within<T>(
        &self,
        timeout: Duration,
        mut attempt: impl FnMut() -> Result<T, Exhausted>,
    ) -> Result<T, Exhausted> {
        if let Ok(value) = attempt() {
            return Ok(value);
        }

        let deadline = clock::now() + timeout;
        loop {
            let retry_at = deadline.min(clock::now() + ATTEMPT_INTERVAL);
            let release = self.released.notified();
            let timed_out = tokio::time::timeout_at(retry_at, release).await.is_err();
            let is_past_deadline = timed_out && retry_at == deadline;

            match attempt() {
                Ok(value) => {
                    // One release may be enough for several waiting requests.
                    self.released.notify_one();
                    return Ok(value);
                }
                Err(exhausted) if is_past_deadline => {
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

    /// Revokes one grant of a client that holds more than `amount`, if there is such a client.
    pub fn revoke_above(&self, amount: u64) {
        let mut accounts = self.accounts.lock();
        if let Some(victim) = accounts.victim_above(amount)
            && let Some(holding) = accounts.close(&victim)
        {
            self.used.store(accounts.used(), Ordering::Relaxed);
            self.revoked.fetch_add(1, Ordering::Relaxed);
            holding.revoke();
        }
    }

    /// Returns whether a client or its namespace holds more than its share. That is the limit for
    /// grants that cannot be revoked.
    pub(crate) fn exceeds_share(&self, client: Payer) -> bool {
        let accounts = self.accounts.lock();
        let all = Share::new(self.limit(), accounts.used());
        let of_tenant = all.of(accounts.tenants.held(&client.tenant));
        let of_client = all.leaving(Headroom::Half, accounts.held_by(client));
        of_tenant.is_exceeded() || of_client.is_exceeded()
    }

    /// Returns whether a client holds more than half as much as the largest of its namespace.
    pub(crate) fn is_among_largest(&self, client: Payer) -> bool {
        let accounts = self.accounts.lock();
        let largest = accounts.largest_clients(client.tenant).next();
        largest.is_some_and(|(most, _)| accounts.held_by(client) > most / 2)
    }

    pub(crate) fn count_refusal(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the usage and counters for metrics.
    pub fn state(&self) -> BudgetState {
        BudgetState {
            used: self.used(),
            limit: self.limit(),
            refused: self.refused.load(Ordering::Relaxed),
            revoked: self.revoked.load(Ordering::Relaxed),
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

    fn by_shares(&self) -> RoomRule {
        RoomRule {
            ceiling: self.limit(),
            revoke: Revoke::ByShares,
        }
    }

    /// Revokes grants until `amount` fits.
    fn make_room(
        &self,
        accounts: &mut Accounts<F, H>,
        client: Payer,
        function: &F,
        amount: u64,
        rule: RoomRule,
    ) -> Result<(), Exhausted> {
        let limit = self.limit();
        if amount > rule.ceiling {
            return Err(Exhausted { limit });
        }

        let margin = match rule.revoke {
            Revoke::ByShares => amount,
            Revoke::ByClearMargin => 2 * amount,
            Revoke::OnlyUnused => 0,
        };
        while accounts.used().saturating_add(amount) > rule.ceiling {
            let Some(victim) = accounts.choose_victim(client, function, margin, limit) else {
                return Err(Exhausted { limit });
            };
            if matches!(rule.revoke, Revoke::OnlyUnused) && !accounts.is_unused(&victim) {
                return Err(Exhausted { limit });
            }
            if let Some(holding) = accounts.close(&victim) {
                self.revoked.fetch_add(1, Ordering::Relaxed);
                holding.revoke();
            }
        }
        Ok(())
    }
}

/// An amount of a budget, released when dropped.
pub struct Grant<F: Clone + Ord, H: Holding> {
    budget: Arc<Budget<F, H>>,
    key: GrantKey<F>,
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
        self.try_grow(by, self.budget.by_shares())
            .inspect_err(|_exhausted| self.budget.count_refusal())
    }

    /// Increases the amount like `grow`, but waits up to `timeout` for other grants to be released.
    pub(crate) async fn grow_within(
        &mut self,
        by: u64,
        timeout: Duration,
    ) -> Result<(), Exhausted> {
        let budget = Arc::clone(&self.budget);
        let attempt = |grant: &mut Self| grant.try_grow(by, budget.by_shares());
        self.wait_to_grow(by, timeout, &budget.growing, attempt)
            .await
    }

    /// Increases the amount like `grow_within`, but lets the grants in use finish: none is revoked
    /// before [`TURN_GRACE_PERIOD`] has passed. Of the waiting clients, those that hold least go first.
    ///
    /// A part of the budget stays free, or small grants would get their room by revoking these.
    pub(crate) async fn grow_in_turn(
        &mut self,
        by: u64,
        timeout: Duration,
    ) -> Result<(), Exhausted> {
        let budget = Arc::clone(&self.budget);
        let client = self.key.client;
        budget.accounts.lock().waiting.add(client, 1);
        scopeguard::defer! { budget.accounts.lock().waiting.remove(&client, 1); }

        let limit = budget.limit();
        let ceiling = limit - limit / TURN_HEADROOM_DIVISOR;
        let grace_end = clock::now() + TURN_GRACE_PERIOD;
        let attempt = |grant: &mut Self| {
            if budget.accounts.lock().has_waiter_before(client, by) {
                return Err(Exhausted { limit });
            }

            let revoke = if clock::now() < grace_end {
                Revoke::OnlyUnused
            } else {
                Revoke::ByClearMargin
            };
            grant.try_grow(by, RoomRule { ceiling, revoke })
        };
        self.wait_to_grow(by, timeout, &budget.awaiting_turn, attempt)
            .await
    }

    /// Repeats `attempt` for up to `timeout`. Grows without a wait while the `waiting` grants hold half of
    /// the budget: if all waited, none would be released.
    async fn wait_to_grow(
        &mut self,
        by: u64,
        timeout: Duration,
        waiting: &AtomicU64,
        attempt: impl Fn(&mut Self) -> Result<(), Exhausted>,
    ) -> Result<(), Exhausted> {
        let budget = Arc::clone(&self.budget);
        let others = waiting.fetch_add(self.amount, Ordering::Relaxed);
        let _waiting = scopeguard::guard(self.amount, |amount| {
            waiting.fetch_sub(amount, Ordering::Relaxed);
        });

        if others >= budget.limit() / 2 {
            return self.grow(by);
        }
        budget.retry_within(timeout, || attempt(self)).await
    }

    fn try_grow(&mut self, by: u64, rule: RoomRule) -> Result<(), Exhausted> {
        let budget = &*self.budget;
        let revoked = Exhausted {
            limit: budget.limit(),
        };

        let mut accounts = budget.accounts.lock();
        if !accounts.is_open(&self.key) {
            return Err(revoked);
        }
        budget.make_room(&mut accounts, self.key.client, &self.key.function, by, rule)?;
        // Making room may have revoked this grant.
        if !accounts.is_open(&self.key) {
            return Err(revoked);
        }

        accounts.add(&self.key, by);
        budget.used.store(accounts.used(), Ordering::Relaxed);
        self.amount += by;
        Ok(())
    }

    /// Returns the namespace and the address that are charged.
    pub fn client(&self) -> Payer {
        self.key.client
    }

    /// Returns the key of the account within the client.
    pub fn function(&self) -> &F {
        &self.key.function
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
        accounts.close(&self.key);
        self.budget.used.store(accounts.used(), Ordering::Relaxed);
        drop(accounts);
        self.budget.released.notify_one();
    }
}

/// Notifies the owner of a grant when it is revoked.
#[derive(Debug, Default)]
pub struct Revocation(SetOnce<()>);

impl Revocation {
    /// Returns whether the grant was revoked.
    pub fn is_revoked(&self) -> bool {
        self.0.initialized()
    }

    /// Resolves when the grant is revoked.
    pub async fn revoked(&self) {
        self.0.wait().await;
    }
}

impl Holding for Revocation {
    fn priority(&self, amount: u64) -> Priority {
        Priority::InUse(amount)
    }

    fn revoke(&self) {
        // A body with grants of two budgets may be revoked twice.
        let _ = self.0.set(());
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;
    use slimfaas_model::net::client::Tenant;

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
            Payer::new(None, Ipv4Addr::new(10, 0, 0, client).into()),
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
        assert_eq!(budget.state().refused, 2);
        assert_eq!(budget.state().revoked, 0);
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
        assert!(!light.holding().is_revoked());
        assert!(!newcomer.holding().is_revoked());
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
    fn many_small_clients_of_one_namespace_give_way_to_a_large_one_of_another() {
        let budget = Buffers::new(20);
        let take = |namespace, host| {
            let pod = Payer::new(Some(Tenant::of(namespace)), [10, 0, 0, host].into());
            budget.take(pod, "f", 1, Arc::default()).ok()
        };
        let _flood: Vec<_> = (0..20).map(|host| take("blog", host)).collect();

        let honest: Vec<_> = (0..20).filter_map(|_| take("shop", 100)).collect();

        assert_eq!(honest.len(), 10);
        assert!(take("blog", 21).is_none());
        assert!(honest.iter().all(|grant| !grant.holding().is_revoked()));
    }

    #[test]
    fn rejects_growth_of_the_client_with_most() {
        let budget = Buffers::new(10);
        let mut heavy = take(&budget, 1, "f", 5).unwrap();
        let mut light = take(&budget, 2, "f", 3).unwrap();

        heavy.grow(2).unwrap();
        assert!(heavy.grow(1).is_err());

        light.grow(1).unwrap();
        assert!(heavy.holding().is_revoked());
        assert!(heavy.grow(1).is_err());
        assert_eq!(light.amount(), 4);
        assert_eq!(budget.used(), 4);
    }

    #[test]
    fn revokes_unused_grants_first() {
        let budget = Budget::<(), Connected>::new(4);
        let priorities = [
            Priority::InUse(9),
            Priority::Unused(1),
            Priority::Unused(2),
            Priority::InUse(1),
        ];
        let open = priorities.map(|priority| connect(&budget, 1, priority).unwrap());

        let _later = connect_many(&budget, 1, Priority::InUse(0), 2);

        let revoked = open.each_ref().map(is_revoked);
        assert_eq!(revoked, [false, true, true, false]);
        assert!(
            connect(&budget, 1, Priority::InUse(0)).is_err(),
            "all are in use by the same client"
        );
    }

    const BUSY: Priority = Priority::InUse(1);
    const IDLE: Priority = Priority::Unused(1);

    type Connections = Arc<Budget<(), Connected>>;
    type Open = Grant<(), Connected>;

    struct Connected {
        priority: Priority,
        revocation: Revocation,
    }

    impl Holding for Connected {
        fn priority(&self, _amount: u64) -> Priority {
            self.priority
        }

        fn revoke(&self) {
            self.revocation.revoke();
        }
    }

    fn connect(budget: &Connections, client: u8, priority: Priority) -> Result<Open, Exhausted> {
        let holding = Arc::new(Connected {
            priority,
            revocation: Revocation::default(),
        });
        budget.take(
            Payer::new(None, Ipv4Addr::new(10, 0, 0, client).into()),
            (),
            1,
            holding,
        )
    }

    fn connect_many(budget: &Connections, client: u8, priority: Priority, count: u8) -> Vec<Open> {
        (0..count)
            .map(|_| connect(budget, client, priority).unwrap())
            .collect()
    }

    fn is_revoked(grant: &Open) -> bool {
        grant.holding().revocation.is_revoked()
    }

    fn count_revoked(grants: &[Open]) -> usize {
        grants.iter().filter(|grant| is_revoked(grant)).count()
    }

    #[test]
    fn revokes_unused_grants_of_any_client_first() {
        let budget = Budget::new(9);
        let busy = connect_many(&budget, 1, BUSY, 5);
        let idle = connect_many(&budget, 2, IDLE, 4);

        // The idle client gives way, though it holds less.
        let _newcomer = connect(&budget, 3, BUSY).unwrap();
        assert_eq!(count_revoked(&busy), 0);
        assert_eq!(count_revoked(&idle), 1);

        // Over its share, the idle client gives way to itself.
        let _more = connect(&budget, 2, IDLE).unwrap();
        assert_eq!(count_revoked(&busy), 0);
        assert_eq!(count_revoked(&idle), 2);
    }

    #[test]
    fn keeps_unused_grants_within_an_equal_share() {
        let budget = Budget::new(9);
        let kept = connect(&budget, 2, IDLE).unwrap();
        let busy = connect_many(&budget, 1, BUSY, 8);

        let further = connect(&budget, 2, BUSY).unwrap();

        assert!(!is_revoked(&kept));
        assert!(!is_revoked(&further));
        assert_eq!(count_revoked(&busy), 1);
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
                Payer::new(None, Ipv4Addr::new(10, 0, 0, client).into()),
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
                Payer::new(None, Ipv4Addr::new(10, 0, 0, 1).into()),
                "f",
                amount,
                Arc::default(),
                timeout,
            )
        };
        let first = take(&budget, 1, "f", 10).unwrap();

        let began = clock::now();
        assert!(take_within(1).await.is_err());
        assert_eq!(began.elapsed(), timeout);
        assert_eq!(budget.state().refused, 1);

        let release = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            drop(first);
        };
        // One release is enough for both.
        let (one, other, ()) = tokio::join!(take_within(5), take_within(5), release);
        assert!(one.is_ok());
        assert!(other.is_ok());
        assert_eq!(began.elapsed(), Duration::from_secs(3));
        assert_eq!(budget.state().refused, 1);
    }

    #[test]
    fn one_ipv6_network_is_one_client() {
        let budget = Buffers::new(10);
        let from = |address: &str, amount| {
            budget.take(
                Payer::new(None, address.parse().unwrap()),
                "f",
                amount,
                Arc::default(),
            )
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

    fn share(held: &[(u8, Held)], client: u8) -> u64 {
        held.iter()
            .filter(|(owner, _)| *owner == client)
            .map(|(_, grant)| grant.amount())
            .sum()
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

                let result = take(&budget, client, FUNCTIONS[usize::from(function)], amount);
                held.retain(|(_, grant)| !grant.holding().is_revoked());

                let others = (0..6).filter(|other| *other != client);
                let heaviest = others.map(|other| share(&held, other)).max().unwrap_or(0);
                match result {
                    Ok(grant) => held.push((client, grant)),
                    Err(_) => prop_assert!(share(&held, client) + amount >= heaviest),
                }

                let sum: u64 = held.iter().map(|(_, grant)| grant.amount()).sum();
                prop_assert_eq!(sum, budget.used());
                prop_assert!(sum <= 100);
            }
        }
    }
}
