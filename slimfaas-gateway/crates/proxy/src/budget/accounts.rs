//! The grants of one budget by namespace, client and function, and the choice of the one to revoke.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;

use slimfaas_model::net::client::{Payer, Tenant};
use slimfaas_model::share::Tally;

/// Grants of one function that are compared to find one to revoke. Bounds the work if an attacker
/// holds thousands.
const COMPARED: usize = 32;

/// Clients that are searched for an unused grant, in order of what they hold.
const CLIENTS_COMPARED: usize = 8;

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

/// The position of a grant in the accounts.
pub(super) struct GrantKey<F> {
    pub(super) client: Payer,
    pub(super) function: F,
    id: u64,
}

pub(super) struct Accounts<F, H> {
    used: u64,
    pub(super) tenants: Tally<Option<Tenant>>,
    clients: BTreeMap<Payer, ClientAccount<F, H>>,
    /// The clients of each namespace in order of what they hold.
    by_held: BTreeSet<(Option<Tenant>, u64, IpAddr)>,
    /// The number of each client's grants that wait for their turn.
    pub(super) waiting: Tally<Payer>,
    /// The id of the next grant.
    next: u64,
}

struct ClientAccount<F, H> {
    held: u64,
    functions: BTreeMap<F, FunctionAccount<H>>,
}

struct FunctionAccount<H> {
    held: u64,
    grants: BTreeMap<u64, GrantEntry<H>>,
    /// Id of the grant at which the last comparison ended.
    compared_to: u64,
    /// Grants that the last full scan found unused, with the highest priority last.
    unused: Vec<RankedGrant>,
    /// Searches to skip before the next full scan, so that one costs [`COMPARED`] comparisons on
    /// average.
    scan_delay: usize,
}

struct GrantEntry<H> {
    amount: u64,
    holding: Arc<H>,
}

impl<H: Holding> GrantEntry<H> {
    fn rank(&self, id: u64) -> RankedGrant {
        RankedGrant {
            priority: self.holding.priority(self.amount),
            id,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RankedGrant {
    priority: Priority,
    id: u64,
}

/// The grant that a client would lose first.
struct Revocable<F> {
    key: GrantKey<F>,
    priority: Priority,
    /// The amount that the client holds for the grant's function.
    function_held: u64,
}

impl<F: Clone + Ord, H: Holding> Accounts<F, H> {
    pub(super) fn new() -> Self {
        Self {
            used: 0,
            tenants: Tally::default(),
            clients: BTreeMap::new(),
            by_held: BTreeSet::new(),
            waiting: Tally::default(),
            next: 0,
        }
    }

    pub(super) fn used(&self) -> u64 {
        self.used
    }

    pub(super) fn held_by(&self, client: Payer) -> u64 {
        self.clients.get(&client).map_or(0, |client| client.held)
    }

    /// Returns whether another client waits for its turn, and would hold no more than `client` even
    /// with `amount`. Clients of different namespaces are compared by what their namespaces hold.
    pub(super) fn has_waiter_before(&self, client: Payer, amount: u64) -> bool {
        let of_tenant = self.tenants.held(&client.tenant);
        let of_client = self.held_by(client);
        if of_tenant < amount {
            return false;
        }

        self.waiting.iter().any(|(&waiter, _)| {
            if waiter.tenant == client.tenant {
                waiter != client && self.held_by(waiter) + amount <= of_client
            } else {
                self.tenants.held(&waiter.tenant) + amount <= of_tenant
            }
        })
    }

    /// Returns the clients of a namespace with their amounts, the largest first.
    pub(super) fn largest_clients(
        &self,
        tenant: Option<Tenant>,
    ) -> impl Iterator<Item = (u64, Payer)> {
        let lowest = IpAddr::from([0; 4]);
        let range = (tenant, 0, lowest)..(tenant, u64::MAX, lowest);
        let clients = self.by_held.range(range).rev();
        clients.map(|&(tenant, held, address)| (held, Payer { tenant, address }))
    }

    /// Creates an empty grant.
    pub(super) fn open(&mut self, client: Payer, function: &F, holding: Arc<H>) -> GrantKey<F> {
        let id = self.next;
        self.next += 1;

        let of_client = self.clients.entry(client).or_insert_with(|| ClientAccount {
            held: 0,
            functions: BTreeMap::new(),
        });
        let of_function = of_client
            .functions
            .entry(function.clone())
            .or_insert_with(FunctionAccount::new);
        of_function
            .grants
            .insert(id, GrantEntry { amount: 0, holding });

        GrantKey {
            client,
            function: function.clone(),
            id,
        }
    }

    pub(super) fn is_open(&self, key: &GrantKey<F>) -> bool {
        self.function(key.client, &key.function)
            .is_some_and(|function| function.grants.contains_key(&key.id))
    }

    pub(super) fn is_unused(&self, key: &GrantKey<F>) -> bool {
        self.function(key.client, &key.function)
            .and_then(|function| function.grants.get(&key.id))
            .is_some_and(|grant| grant.rank(key.id).priority.is_unused())
    }

    fn function(&self, client: Payer, function: &F) -> Option<&FunctionAccount<H>> {
        self.clients.get(&client)?.functions.get(function)
    }

    /// Increases a grant, unless it was removed.
    pub(super) fn add(&mut self, key: &GrantKey<F>, amount: u64) {
        let Some(client) = self.clients.get_mut(&key.client) else {
            return;
        };
        let Some(function) = client.functions.get_mut(&key.function) else {
            return;
        };
        let Some(grant) = function.grants.get_mut(&key.id) else {
            return;
        };

        let Payer { tenant, address } = key.client;
        self.by_held.remove(&(tenant, client.held, address));
        grant.amount += amount;
        function.held += amount;
        client.held += amount;
        self.used += amount;
        self.tenants.add(tenant, amount);
        self.by_held.insert((tenant, client.held, address));
    }

    /// Removes a grant and returns its owner, or `None` if it was already removed.
    pub(super) fn close(&mut self, key: &GrantKey<F>) -> Option<Arc<H>> {
        let client = self.clients.get_mut(&key.client)?;
        let function = client.functions.get_mut(&key.function)?;
        let GrantEntry { amount, holding } = function.grants.remove(&key.id)?;

        let Payer { tenant, address } = key.client;
        self.by_held.remove(&(tenant, client.held, address));
        function.held -= amount;
        client.held -= amount;
        self.used -= amount;
        self.tenants.remove(&tenant, amount);

        if function.grants.is_empty() {
            client.functions.remove(&key.function);
        }
        if client.functions.is_empty() {
            self.clients.remove(&key.client);
        } else {
            self.by_held.insert((tenant, client.held, address));
        }
        Some(holding)
    }

    /// Chooses a grant to revoke so that `client` can get `amount`: one of the largest namespace, if
    /// that holds more than the client's. Otherwise, within the client's namespace:
    ///
    /// 1. an unused grant of a client that holds more;
    /// 2. an unused grant of `client`, if it exceeds an equal share of `limit`;
    /// 3. a grant in use of the client that holds most;
    /// 4. a grant of `client` that is unused, or whose function holds more than `function`.
    pub(super) fn choose_victim(
        &mut self,
        client: Payer,
        function: &F,
        amount: u64,
        limit: u64,
    ) -> Option<GrantKey<F>> {
        if let Some((largest, held)) = self.tenants.iter().max_by_key(|(_, held)| *held)
            && held > self.tenants.held(&client.tenant) + amount
            && let Some(grant) = self.revocable_above(*largest, 0)
        {
            return Some(grant.key);
        }

        let client_total = self.held_by(client) + amount;
        let function_account = self.function(client, function);
        let function_total = function_account.map_or(0, |account| account.held) + amount;
        let equal_share = limit / self.clients.len().max(1) as u64;

        // Rule 1. A grant in use is kept as the candidate for rule 3.
        let other_grant = match self.revocable_above(client.tenant, client_total) {
            Some(grant) if grant.priority.is_unused() => return Some(grant.key),
            in_use => in_use.map(|grant| grant.key),
        };
        let Some(own_grant) = self.revocable(client) else {
            return other_grant;
        };

        // Rule 2.
        if own_grant.priority.is_unused() && client_total > equal_share {
            return Some(own_grant.key);
        }

        // Rule 3.
        if other_grant.is_some() {
            return other_grant;
        }

        // Rule 4.
        let may_revoke_own = match own_grant.priority {
            Priority::Unused(_) => true,
            Priority::InUse(_) => own_grant.function_held > function_total,
            Priority::Pinned => false,
        };
        may_revoke_own.then_some(own_grant.key)
    }

    /// Chooses a grant of a client that holds more than `amount`.
    pub(super) fn victim_above(&mut self, amount: u64) -> Option<GrantKey<F>> {
        let &(tenant, ..) = self.by_held.iter().max_by_key(|(_, held, _)| *held)?;
        self.revocable_above(tenant, amount).map(|grant| grant.key)
    }

    /// Chooses among a namespace's clients that hold more than `amount`: an unused grant, or else a
    /// grant in use of the client that holds most.
    fn revocable_above(&mut self, tenant: Option<Tenant>, amount: u64) -> Option<Revocable<F>> {
        let mut first_in_use = None;
        for client in self.holding_more_than(tenant, amount) {
            let Some(grant) = self.revocable(client) else {
                continue;
            };
            match grant.priority {
                Priority::Unused(_) => return Some(grant),
                Priority::InUse(_) if first_in_use.is_none() => first_in_use = Some(grant),
                Priority::InUse(_) | Priority::Pinned => {}
            }
        }
        first_in_use
    }

    /// Returns the largest clients first. Clients with equal shares are not revoked for each other.
    fn holding_more_than(&self, tenant: Option<Tenant>, amount: u64) -> Vec<Payer> {
        self.largest_clients(tenant)
            .take_while(|(held, _)| *held > amount)
            .take(CLIENTS_COMPARED)
            .map(|(_, client)| client)
            .collect()
    }

    /// Chooses among the grants of the function for which a client holds most.
    fn revocable(&mut self, client: Payer) -> Option<Revocable<F>> {
        let functions = self.clients.get_mut(&client)?.functions.iter_mut();
        let (function, account) = functions.max_by_key(|(_, account)| account.held)?;
        let RankedGrant { priority, id } = account.candidate()?;

        Some(Revocable {
            key: GrantKey {
                client,
                function: function.clone(),
                id,
            },
            priority,
            function_held: account.held,
        })
    }
}

impl<H: Holding> FunctionAccount<H> {
    fn new() -> Self {
        Self {
            held: 0,
            grants: BTreeMap::new(),
            compared_to: 0,
            unused: Vec::new(),
            scan_delay: 0,
        }
    }

    /// The grant with the highest priority among the next few or, if these are all in use, an
    /// unused one.
    fn candidate(&mut self) -> Option<RankedGrant> {
        // Each search continues where the last one ended, and wraps around.
        let after = (Bound::Excluded(self.compared_to), Bound::Unbounded);
        let compared = self
            .grants
            .range(after)
            .chain(&self.grants)
            .take(COMPARED.min(self.grants.len()));

        let mut highest: Option<RankedGrant> = None;
        for (&id, grant) in compared {
            self.compared_to = id;
            let ranked = grant.rank(id);
            if highest.is_none_or(|highest| ranked.priority > highest.priority) {
                highest = Some(ranked);
            }
        }

        if highest.is_some_and(|highest| highest.priority.is_unused()) {
            return highest;
        }
        self.find_unused().or(highest)
    }

    /// Searches all grants for an unused one, which may follow thousands of calls that hang.
    fn find_unused(&mut self) -> Option<RankedGrant> {
        // Since the last scan, its grants may have been released or used again.
        while let Some(&RankedGrant { id, .. }) = self.unused.last() {
            let current = self.grants.get(&id).map(|grant| grant.rank(id));
            if current.is_some_and(|current| current.priority.is_unused()) {
                return current;
            }
            self.unused.pop();
        }

        if self.scan_delay > 0 {
            self.scan_delay -= 1;
            return None;
        }

        let all = self.grants.iter().map(|(id, grant)| grant.rank(*id));
        self.unused = all.filter(|grant| grant.priority.is_unused()).collect();
        self.unused.sort_unstable();
        self.scan_delay = (self.grants.len() / COMPARED).saturating_sub(self.unused.len());
        self.unused.last().copied()
    }
}
