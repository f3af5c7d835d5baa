//! Durable calls: idempotency keys, start times and ordering keys.

use slimfaas_model::codec::Codec;
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::call::CallSecret;

use super::finished::FinishedItem;
use super::room::QueueAccount;
use super::{Queue, Txn, index};
use crate::state::queue::admission::Room;
use crate::state::queue::call::{Expiry, IdempotencyKey, KEY_BYTES, KeyRecord};
use crate::state::queue::command::Reply;
use crate::state::queue::request::{QueuedRequest, RequestPhase};
use crate::state::queue::share::{FinishedKind, QueueHolding};
use crate::state::tables::{Result, StateTable, TableReader, Tables, pair};

/// Expiries are rounded up to a multiple of this, so that a busy function causes few log entries
/// for them.
const EXPIRY_STEP_MS: u64 = 500;

/// Idempotency keys, and the expiry of keys and results.
impl Queue {
    /// Returns the reply to a request whose key is known.
    pub(super) fn check_key(
        &mut self,
        tables: &impl TableReader,
        key: &IdempotencyKey,
        function: &FunctionId,
    ) -> Result<Option<Reply>> {
        let reply = known_key(tables, key)?;
        if matches!(reply, Some(Reply::Duplicate { .. }))
            && let Some(number) = self.number_of(function)
        {
            self.function_mut(number)?.retained.duplicates += 1;
        }
        Ok(reply)
    }

    /// Stores a key, which counts as a part of the call `id` until its retention starts.
    pub(super) fn put_key(
        &mut self,
        tables: &mut impl Tables,
        key: IdempotencyKey,
        function: FunctionId,
        id: [u8; 16],
        secret: Option<CallSecret>,
    ) -> Result<()> {
        let record = KeyRecord {
            function: self.ensure_function(function),
            fingerprint: key.fingerprint,
            id,
            secret,
            entry: None,
        };
        self.function_mut(record.function)?.retained.keys += 1;
        tables.put(StateTable::Keys, &key.digest, &record.to_row())
    }

    /// Returns the reply to a request of a job whose key is known, or has no room.
    pub(crate) fn check_job_key(
        &mut self,
        tables: &impl TableReader,
        key: &IdempotencyKey,
        job: &FunctionId,
        client: ClientId,
    ) -> Result<Option<Reply>> {
        let keys = job_keys(job);
        if let Some(reply) = self.check_key(tables, key, &keys)? {
            return Ok(Some(reply));
        }

        let usage = self.usage(tables, QueueAccount::new(Room::Calls, &keys, client))?;
        let limit = usage.limit_reached(&self.meta.limits, KEY_BYTES);
        Ok(limit.map(Reply::Refused))
    }

    /// Stores the key of the run or schedule with this id, which `client` has requested.
    pub(crate) fn put_job_key(
        &mut self,
        tables: &mut impl Tables,
        key: IdempotencyKey,
        job: &FunctionId,
        id: [u8; 16],
        client: ClientId,
    ) -> Result<()> {
        self.put_key(tables, key, job_keys(job), id, None)?;
        self.retain_key(tables, key, client, Expiry::JobKey(key))
    }

    /// Starts the retention of a key, after which `expiry` runs. The key is accounted to `client`.
    pub(super) fn retain_key(
        &mut self,
        tables: &mut impl Tables,
        key: IdempotencyKey,
        client: ClientId,
        expiry: Expiry,
    ) -> Result<()> {
        let due_ms = self.expiry_ms(key.retention_ms);
        let Some(mut record) = key_record(tables, &key.digest)? else {
            return Ok(());
        };

        let item = key_item(key.digest, record);
        if let Some(entry) = record.entry {
            self.remove_finished(tables, item, entry)?;
        }
        record.entry = Some(self.add_finished(tables, item, client, due_ms, expiry)?);
        tables.put(StateTable::Keys, &key.digest, &record.to_row())
    }

    /// Returns the time at which something expires that is kept for `after_ms`.
    pub(super) fn expiry_ms(&self, after_ms: u64) -> u64 {
        let exact_ms = self.meta.clock_ms.saturating_add(after_ms);
        exact_ms
            .checked_next_multiple_of(EXPIRY_STEP_MS)
            .unwrap_or(exact_ms)
    }

    /// Sets a timer, and returns its sequence number.
    pub(super) fn put_expiry(
        &mut self,
        tables: &mut impl Tables,
        due_ms: u64,
        expiry: Expiry,
    ) -> Result<u64> {
        let order = self.take_order();
        tables.put(StateTable::Timers, &pair(due_ms, order), &expiry.to_row())?;
        Ok(order)
    }

    pub(super) fn run_expiry(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        expiry: Expiry,
    ) -> Result<()> {
        match expiry {
            Expiry::CallResult(id) => self.delete_result(txn, id),
            Expiry::Key(digest) => self.delete_key(txn.tables, digest),
            Expiry::JobKey(key) => self.renew_job_key(txn.tables, key),
            Expiry::Dispatch { function, .. } => self.dispatch(txn, function),
            Expiry::RoomCheck(flow) => {
                self.check_room(txn, flow)?;
                self.dispatch(txn, flow.function)
            }
        }
    }

    pub(super) fn delete_key(&mut self, tables: &mut impl Tables, digest: [u8; 16]) -> Result<()> {
        let Some(record) = key_record(tables, &digest)? else {
            return Ok(());
        };

        if let Some(entry) = record.entry {
            self.remove_finished(tables, key_item(digest, record), entry)?;
        }
        self.function_mut(record.function)?.retained.keys -= 1;
        tables.remove(StateTable::Keys, &digest)
    }

    /// Keeps a job's key for another period, which is the last one if its run is gone.
    fn renew_job_key(&mut self, tables: &mut impl Tables, key: IdempotencyKey) -> Result<()> {
        let Some(record) = key_record(tables, &key.digest)? else {
            return Ok(());
        };

        let next = if tables.contains(StateTable::JobRuns, &record.id)? {
            Expiry::JobKey(key)
        } else {
            Expiry::Key(key.digest)
        };
        // Without a delay, the timer would be due again within the same command.
        let key = IdempotencyKey {
            retention_ms: key.retention_ms.max(1),
            ..key
        };
        let client = record.entry.map(|entry| entry.client);
        self.retain_key(tables, key, client.unwrap_or_default(), next)
    }
}

/// Start times and ordering keys.
impl Queue {
    /// Adds a detached request to the line of its ordering key. Returns true if it must wait, and
    /// has entered a phase for that.
    pub(super) fn defer(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
    ) -> Result<bool> {
        if let Some(key) = queued.ordering() {
            let first = txn.tables.first(StateTable::Ordered, &key)?;
            let is_blocked = first.is_some_and(|(row_key, _)| row_key.starts_with(&key));
            txn.tables.put(
                StateTable::Ordered,
                &ordered_row_key(key, queued.order),
                &id.0,
            )?;
            if is_blocked {
                self.enter_phase(txn, id, queued, RequestPhase::Blocked, None)?;
                return Ok(true);
            }
        }
        self.delay_if_not_due(txn, id, queued)
    }

    /// Delays a detached request until its start time. Returns false if that has passed.
    fn delay_if_not_due(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
    ) -> Result<bool> {
        let due = self.start_ms(queued);
        if due <= self.meta.clock_ms {
            return Ok(false);
        }

        self.enter_phase(txn, id, queued, RequestPhase::Delayed, Some(due))?;
        Ok(true)
    }

    /// Removes a request from those that share its ordering key, and unblocks the oldest remaining
    /// one. The caller must dispatch the function's ready requests afterwards.
    pub(super) fn release_ordering(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        queued: &QueuedRequest,
    ) -> Result<()> {
        let Some(ordering_key) = queued.ordering() else {
            return Ok(());
        };
        txn.tables.remove(
            StateTable::Ordered,
            &ordered_row_key(ordering_key, queued.order),
        )?;

        let first = index::first_under(txn.tables, StateTable::Ordered, &ordering_key)?;
        let Some((id, mut oldest)) = first else {
            return Ok(());
        };
        // If the removed request was not the oldest, the oldest is under way already.
        if oldest.phase != RequestPhase::Blocked {
            return Ok(());
        }

        self.leave_phase(txn, &mut oldest)?;
        let is_delayed = self.delay_if_not_due(txn, id, &mut oldest)?;
        if !is_delayed {
            self.enter_phase(txn, id, &mut oldest, RequestPhase::Ready, None)?;
        }
        Ok(())
    }
}

/// Returns the reply to a request with this key, if the key is known.
pub(crate) fn known_key(tables: &impl TableReader, key: &IdempotencyKey) -> Result<Option<Reply>> {
    let Some(record) = key_record(tables, &key.digest)? else {
        return Ok(None);
    };
    if record.fingerprint != key.fingerprint {
        return Ok(Some(Reply::KeyReused));
    }
    Ok(Some(Reply::Duplicate {
        id: record.id,
        secret: record.secret,
    }))
}

fn key_record(tables: &impl TableReader, digest: &[u8; 16]) -> Result<Option<KeyRecord>> {
    tables.decoded(StateTable::Keys, digest)
}

/// Returns the id whose quota the keys of a job use. Callers may invent job names, so a namespace
/// has one.
fn job_keys(job: &FunctionId) -> FunctionId {
    FunctionId::new(&job.namespace, "").part(StoredPart::JobKeys)
}

fn key_item(digest: [u8; 16], record: KeyRecord) -> FinishedItem {
    FinishedItem {
        function: record.function,
        kind: FinishedKind::Key,
        name: digest,
        holding: QueueHolding::of_key(),
    }
}

fn ordered_row_key(key: [u8; 16], order: u64) -> Vec<u8> {
    [&key[..], &order.to_be_bytes()].concat()
}
