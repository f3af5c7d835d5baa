//! Adds up what each namespace and client holds across all queues.

use slimfaas_model::net::client::{ClientId, Tenant};
use slimfaas_model::share::Tally;

use crate::state::queue::function::FunctionQueue;
use crate::state::queue::share::QueueHolding;

/// The data of each namespace and client in all queues. It follows from the [`FunctionQueue`]s, so
/// it is not stored. A client counts only where it is among the largest holders; the rest of a
/// queue is charged to the function's namespace.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct StoreLedger {
    pub(crate) store: QueueHolding,
    pub(super) tenants: Tally<Tenant, QueueHolding>,
    /// By [`ledger_key`].
    pub(super) clients: Tally<ClientId, QueueHolding>,
}

impl StoreLedger {
    pub(crate) fn add(&mut self, queue: &FunctionQueue) {
        let owner = Tenant::of(&queue.id.namespace);
        let mut rest = queue.held;
        for &(client, holding) in queue.holders.iter() {
            self.clients.add(ledger_key(client, owner), holding);
            if let ClientId::Tenant(tenant) = client {
                self.tenants.add(tenant, holding);
                rest = rest - holding;
            }
        }
        self.tenants.add(owner, rest);
        self.store = self.store + queue.held;
    }

    /// Removes a queue that has not changed since it was added.
    pub(crate) fn remove(&mut self, queue: &FunctionQueue) {
        let owner = Tenant::of(&queue.id.namespace);
        let mut rest = queue.held;
        for &(client, holding) in queue.holders.iter() {
            self.clients.remove(&ledger_key(client, owner), holding);
            if let ClientId::Tenant(tenant) = client {
                self.tenants.remove(&tenant, holding);
                rest = rest - holding;
            }
        }
        self.tenants.remove(&owner, rest);
        self.store = self.store - queue.held;
    }
}

/// Returns the account of a client of `tenant` across all queues. The gateway runs the schedules of
/// all namespaces, which must not have one share together.
pub(super) fn ledger_key(client: ClientId, tenant: Tenant) -> ClientId {
    match client {
        ClientId::Gateway => ClientId::Tenant(tenant),
        ClientId::Address(_) | ClientId::Tenant(_) => client,
    }
}
