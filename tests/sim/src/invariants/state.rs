//! The whole state of a node, decoded from its rows without the queries of the store.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::anyhow;
use bytes::Bytes;
use slimfaas_model::codec::{Codec, Reader};
use slimfaas_model::id::RequestId;
use slimfaas_store::state::queue::function::FunctionQueue;
use slimfaas_store::state::queue::request::{QueuedRequest, RequestPhase};
use slimfaas_store::state::tables::{StateTable, TableReader};

use super::logs;

#[derive(Default)]
pub struct FullState {
    pub checksum: u32,
    /// Log time in milliseconds.
    pub clock_ms: u64,
    /// The queues, by the number of their function.
    pub queues: BTreeMap<u64, FunctionQueue>,
    pub requests: BTreeMap<RequestId, QueuedRequest>,
    /// The calls that an idempotency key confirms.
    pub keys: BTreeSet<RequestId>,
    /// The calls that have a result.
    pub results: BTreeSet<RequestId>,
    /// A process is registered for deliveries, and is not shutting down.
    pub can_deliver: bool,
}

impl FullState {
    pub(super) fn read(tables: &impl TableReader) -> anyhow::Result<Self> {
        let mut state = Self {
            checksum: logs::state_checksum(tables)?,
            ..Self::default()
        };
        if let Some(meta) = tables.value(StateTable::Meta, b"queue")? {
            state.clock_ms = leading_fields(meta)?;
        }

        for row in tables.scan(StateTable::Functions, &[]) {
            let (key, value) = row?;
            let number = u64::from_be_bytes(key[..].try_into()?);
            state.queues.insert(number, leading_fields(value)?);
        }
        for row in tables.scan(StateTable::QueuedRequests, &[]) {
            let (key, value) = row?;
            let id = RequestId(key[..].try_into()?);
            state.requests.insert(id, leading_fields(value)?);
        }

        for row in tables.scan(StateTable::Keys, &[]) {
            let (_, value) = row?;
            let (_function, (_fingerprint, id)): (u64, ([u8; 16], _)) = leading_fields(value)?;
            state.keys.insert(RequestId(id));
        }
        for row in tables.scan(StateTable::Results, &[]) {
            let (key, _) = row?;
            state.results.insert(RequestId(key[..].try_into()?));
        }

        for row in tables.scan(StateTable::Nodes, &[]) {
            let (_, value) = row?;
            let (_incarnation, is_draining): ([u8; 8], bool) = leading_fields(value)?;
            state.can_deliver |= !is_draining;
        }
        Ok(state)
    }

    pub fn dead(&self, request_id: RequestId) -> bool {
        self.requests
            .get(&request_id)
            .is_some_and(|queued| matches!(queued.phase, RequestPhase::Dead { .. }))
    }
}

/// Decodes the start of a row, whose type may be private to the store.
fn leading_fields<T: Codec>(row: Bytes) -> anyhow::Result<T> {
    T::read(&mut Reader::new(row)).map_err(|error| anyhow!(error.0))
}
