//! Lets a client read its results in the order of its calls.
//!
//! The results of later calls may fill its share before a delayed or ordered call is due. The client
//! would then wait for the call, and the call for the client. So the earliest call whose result is
//! unread does not wait. Until that result is read, no other call takes its place.

use slimfaas_model::codec::Codec;
use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::ClientId;

use super::room::QueueAccount;
use super::{Queue, Txn, index};
use crate::state::queue::admission::{Room, response_bytes_max};
use crate::state::queue::call::CallResult;
use crate::state::queue::flow::{FlowId, ReadyClass};
use crate::state::queue::request::{AttemptKind, QueuedRequest, RequestPhase};
use crate::state::tables::{Result, StateTable, Tables};

impl Queue {
    /// Lists a new or replayed call, if its client must fetch the result.
    pub(super) fn add_unread(
        &mut self,
        tables: &mut impl Tables,
        id: RequestId,
        queued: &QueuedRequest,
    ) -> Result<()> {
        let Some(options) = queued.options() else {
            return Ok(());
        };
        if options.result.is_none() || options.callback.is_some() {
            return Ok(());
        }

        let mut key = self.unread_prefix(queued.function, queued.client)?;
        key.extend(queued.order.to_be_bytes());
        tables.put(StateTable::Unread, &key, &id.0)
    }

    /// Removes the call of a result from the list.
    pub(super) fn remove_unread(
        &mut self,
        tables: &mut impl Tables,
        result: &CallResult,
    ) -> Result<()> {
        let mut key = self.unread_prefix(result.function, result.entry.client)?;
        key.extend(result.call_order.to_be_bytes());
        tables.remove(StateTable::Unread, &key)
    }

    /// Ends the wait for room of a client's earliest unread call, if that is in `flow` and any
    /// response to it still fits. The caller must dispatch the function afterwards.
    pub(super) fn release_earliest_unread(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        flow: FlowId,
    ) -> Result<()> {
        let prefix = self.unread_prefix(flow.function, flow.client)?;
        let earliest = txn.tables.scan_prefix(StateTable::Unread, prefix).next();
        let Some((key, value)) = earliest.transpose()? else {
            return Ok(());
        };
        let id = index::id_in(StateTable::Unread, &key, &value)?;
        // A call that has ended has only its result.
        let Some(mut queued) = super::queued_request(txn.tables, id)? else {
            return Ok(());
        };

        let needs_room =
            queued.phase == RequestPhase::Ready && queued.ready_class() == ReadyClass::NeedsRoom;
        if !needs_room || queued.flow() != flow {
            return Ok(());
        }

        let function = self.function_mut(flow.function)?.id.clone();
        let account = QueueAccount::new(Room::Responses, &function, flow.client);
        let usage = self.usage(txn.tables, account)?;
        let limits = &self.meta.limits;
        if usage
            .limit_reached(limits, response_bytes_max(limits))
            .is_some()
        {
            return Ok(());
        }

        self.leave_phase(txn, &mut queued)?;
        queued.attempt_kind = AttemptKind::Paid;
        self.enter_phase(txn, id, &mut queued, RequestPhase::Ready, None)
    }

    /// Returns the start of a client's keys. They span the functions of a namespace, like its share.
    fn unread_prefix(&mut self, function: u64, client: ClientId) -> Result<Vec<u8>> {
        let tenant = client.tenant(&self.function_mut(function)?.id.namespace);
        Ok((ClientId::Tenant(tenant), client).to_row())
    }
}
