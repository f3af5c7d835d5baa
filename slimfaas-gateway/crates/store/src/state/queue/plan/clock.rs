//! Keeps calls, results and keys from being due early when the wall clocks were wrong.
//!
//! Delays and retention periods are durations, and are measured in log time. Only [`Start::At`]
//! names a time of the wall clocks, which the log time is ahead of after a wrong clock.
//!
//! Unlike other commands, these two visit all deferred requests, and a step also all timers, in one
//! entry. They are proposed only when most clocks have changed.

use slimfaas_model::codec::Codec;
use slimfaas_model::id::RequestId;

use super::{Queue, Txn, ids_in, index, is_expiry, shift_timer};
use crate::state::queue::call::{Expiry, IdempotencyKey, KeyRecord, Start};
use crate::state::queue::command::Reply;
use crate::state::queue::request::{QueuedRequest, RequestPhase};
use crate::state::tables::{Result, Row, StateTable, TableError, Tables, decode, pair, unpair};

impl Queue {
    /// Returns the milliseconds by which the log time is known to be ahead of the wall clocks.
    pub(crate) fn ahead_ms(&self) -> u64 {
        self.meta.ahead_ms
    }

    /// Returns the log time from which a request may start.
    pub(super) fn start_ms(&self, queued: &QueuedRequest) -> u64 {
        queued.due_ms(self.meta.ahead_ms)
    }

    /// Records how far the log time is ahead, and moves the timers of the calls that wait for a
    /// time of the wall clocks.
    pub(super) fn set_ahead(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        ahead_ms: u64,
    ) -> Result<Reply> {
        self.meta.ahead_ms = ahead_ms;

        for id in ids_in(txn.tables, StateTable::Deferred)? {
            let mut queued = index::queued_request(txn.tables, id, StateTable::Deferred, &id.0)?;
            let start_ms = Some(self.start_ms(&queued));
            if queued.phase == RequestPhase::Delayed && queued.timer_ms != start_ms {
                self.leave_phase(txn, &mut queued)?;
                self.enter_phase(txn, id, &mut queued, RequestPhase::Delayed, start_ms)?;
            }
        }
        Ok(Reply::Done)
    }

    /// Follows wall clocks that were set forward to `now_ms`. No time has passed, so everything
    /// that waits keeps its remaining time.
    pub(super) fn step_time(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        now_ms: u64,
    ) -> Result<Reply> {
        if now_ms <= self.meta.clock_ms {
            return Ok(Reply::Stale);
        }
        let step_ms = now_ms - self.meta.clock_ms;

        for id in ids_in(txn.tables, StateTable::Deferred)? {
            self.postpone_start(txn, id, step_ms)?;
        }

        let timers: Vec<Row> = txn
            .tables
            .scan(StateTable::Timers, &[])
            .collect::<Result<_>>()?;
        for (key, value) in timers {
            if is_expiry(&value) {
                let expiry = decode(StateTable::Timers, &key, value)?;
                postpone_expiry(txn.tables, &key, expiry, step_ms)?;
            } else {
                let id = index::id_in(StateTable::Timers, &key, &value)?;
                shift_timer(txn, id, step_ms)?;
            }
        }

        self.skip_time(txn, now_ms)
    }

    /// Turns a start in the future into a delay that ends `by_ms` later. It is unknown whether the
    /// clocks were wrong before or after their step, and only this choice is never early.
    fn postpone_start(
        &self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        by_ms: u64,
    ) -> Result<()> {
        let mut queued = index::queued_request(txn.tables, id, StateTable::Deferred, &id.0)?;
        let start_ms = self.start_ms(&queued);
        if start_ms <= self.meta.clock_ms {
            return Ok(());
        }

        let delay_ms = start_ms.saturating_add(by_ms) - queued.enqueued_ms;
        queued.extras.get_or_insert_default().options.start = Start::After(delay_ms);
        txn.put_request(id, &queued)
    }
}

/// Moves the timer of a result or a key, which has the row `key`, into the future.
fn postpone_expiry(tables: &mut impl Tables, key: &[u8], expiry: Expiry, by_ms: u64) -> Result<()> {
    let (due_ms, order) = unpair(key)
        .ok_or_else(|| TableError::corrupt(StateTable::Timers, key, "is not a pair of numbers"))?;
    let due_ms = due_ms.saturating_add(by_ms);

    match expiry {
        // A probe or a rate limit that is once too early loses nothing.
        Expiry::Dispatch { .. } | Expiry::RoomCheck(_) => return Ok(()),
        Expiry::CallResult(id) => {
            if let Some(mut result) = super::result(tables, id)? {
                result.expires_ms = due_ms;
                result.entry.timer_ms = due_ms;
                tables.put(StateTable::Results, &id.0, &result.to_row())?;
            }
        }
        Expiry::Key(digest) | Expiry::JobKey(IdempotencyKey { digest, .. }) => {
            if let Some(mut record) = tables.decoded::<KeyRecord>(StateTable::Keys, &digest)?
                && let Some(entry) = &mut record.entry
            {
                entry.timer_ms = due_ms;
                tables.put(StateTable::Keys, &digest, &record.to_row())?;
            }
        }
    }

    tables.remove(StateTable::Timers, key)?;
    tables.put(StateTable::Timers, &pair(due_ms, order), &expiry.to_row())
}
