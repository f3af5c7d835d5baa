//! Queries of the replicated state.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bytes::Bytes;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::{RequestId, RunId};
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::request::BodyFile;

use crate::raft::{StateImage, Store};
use crate::state::documents::{self, DocumentTotals};
use crate::state::inventory::StoreInventory;
use crate::state::jobs::plan::{self as jobs_plan, JobsView};
use crate::state::queue::call::IdempotencyKey;
use crate::state::queue::command::Reply;
use crate::state::queue::plan;
use crate::state::queue::request::QueuedRequest;
use crate::state::queue::share::QueueHolding;
use crate::state::tables::{StateTable, TableError, TableReader, pair, unpair};
use crate::types::{CallRecord, RequestRecord, StoreError};

/// Reads of the state as this node has applied it. They block: see [`Store::read_async`].
impl Store {
    /// Returns when the function's oldest request that waits for a slot became due, in milliseconds
    /// of log time.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn oldest_ready_ms(&self, function: &FunctionId) -> Result<Option<u64>, StoreError> {
        let Some(number) = self.function_number(function) else {
            return Ok(None);
        };
        self.read(|image| plan::oldest_ready_ms(image, number, self.clock_ahead_ms()))
    }

    /// Returns [`Store::oldest_ready_ms`] for each function that has a ready request.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn all_oldest_ready_ms(&self) -> Result<Vec<(FunctionId, u64)>, StoreError> {
        self.read(|image| {
            let mut oldest = Vec::new();
            for (number, function) in self.functions_with_ready() {
                if let Some(due_ms) = plan::oldest_ready_ms(image, number, self.clock_ahead_ms())? {
                    oldest.push((function, due_ms));
                }
            }
            Ok(oldest)
        })
    }

    /// Returns the state of a queued request, or `None` if it never existed or is done.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn queued_request(&self, id: RequestId) -> Result<Option<RequestRecord>, StoreError> {
        let queued = self.read(|image| plan::queued_request(image, id))?;
        Ok(queued.and_then(|queued| self.with_function(id, queued)))
    }

    /// Returns the result of a call if it has one, and its request if it is unfinished.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn call(&self, id: RequestId) -> Result<Option<CallRecord>, StoreError> {
        self.read(|image| match plan::result(image, id)? {
            Some(result) => Ok(Some(CallRecord::Ended(result))),
            None => {
                // A dead letter can outlive its result.
                let queued = plan::queued_request(image, id)?.filter(|queued| !queued.is_dead());
                Ok(queued.map(CallRecord::Queued))
            }
        })
    }

    /// Returns the reply to a request with this idempotency key, if the key is known.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn known_key(&self, key: &IdempotencyKey) -> Result<Option<Reply>, StoreError> {
        self.read(|image| plan::known_key(image, key))
    }

    /// Lists up to `max` delayed or blocked requests of a function, in the order in which they were
    /// stored.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn deferred(
        &self,
        function: &FunctionId,
        max: usize,
    ) -> Result<Vec<RequestRecord>, StoreError> {
        let (page, _next) = self.scan_index(StateTable::Deferred, function, 0, max)?;
        Ok(page)
    }

    /// Lists the `max` clients that hold most bytes in the queue of a function, the largest first.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn largest_holders(
        &self,
        function: &FunctionId,
        max: usize,
    ) -> Result<Vec<(ClientId, QueueHolding)>, StoreError> {
        let mut largest: Vec<(ClientId, QueueHolding)> = Vec::new();
        let Some(number) = self.function_number(function) else {
            return Ok(largest);
        };

        self.read(|image| {
            plan::holdings_of(image, number, |client, holding| {
                largest.push((client, holding));
                largest.sort_by_key(|(_, holding)| Reverse(holding.total().bytes));
                largest.truncate(max);
            })
        })?;
        Ok(largest)
    }

    /// Reads up to `max` requests of all functions, in id order from `from` on. Returns those of
    /// `functions`, and the start of the next page.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn requests(
        &self,
        functions: &[FunctionId],
        from: RequestId,
        max: usize,
    ) -> Result<(Vec<RequestRecord>, Option<RequestId>), StoreError> {
        let mut page = Vec::new();
        let numbers = functions.iter().filter_map(|id| self.function_number(id));
        let numbers: BTreeSet<u64> = numbers.collect();
        if numbers.is_empty() {
            return Ok((page, None));
        }

        self.read(|image| {
            let rows = plan::rows_from::<QueuedRequest>(image, StateTable::QueuedRequests, &from);
            for (position, row) in rows.enumerate() {
                let (id, queued) = row?;
                if position == max {
                    return Ok((page, Some(id)));
                }
                if numbers.contains(&queued.function) {
                    page.extend(self.with_function(id, queued));
                }
            }
            Ok((page, None))
        })
    }

    /// Returns the encoded [`slimfaas_model::queue::request::RequestPayload`] of a queued request.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn request(&self, id: RequestId) -> Result<Option<Bytes>, StoreError> {
        self.read(|image| match plan::queued_request(image, id)? {
            Some(queued) => plan::request(image, id, &queued).map(Some),
            None => Ok(None),
        })
    }

    /// Lists up to `max` body files in id order, starting at `from`. A shorter list is the last
    /// page.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn bodies(
        &self,
        from: RequestId,
        max: usize,
    ) -> Result<Vec<(RequestId, BodyFile)>, StoreError> {
        self.read(|image| {
            let rows = plan::rows_from(image, StateTable::Bodies, &from);
            rows.take(max).collect()
        })
    }

    /// Returns the body file of a queued request, or `None` if the request does not exist or has an
    /// inline body.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn body(&self, id: RequestId) -> Result<Option<BodyFile>, StoreError> {
        self.read(|image| image.decoded(StateTable::Bodies, &id.0))
    }

    /// Lists up to `max` dead letters of a function, oldest first, and the cursor of the next page.
    /// The first page has cursor zero.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn dead_letters(
        &self,
        function: &FunctionId,
        cursor: u64,
        max: usize,
    ) -> Result<(Vec<RequestRecord>, Option<u64>), StoreError> {
        self.scan_index(StateTable::Dead, function, cursor, max)
    }

    /// Returns a value that changes whenever the result of [`Store::jobs`] does: the node's id,
    /// which is new after a restore or a reset, and a counter.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn jobs_version(&self) -> Result<(u64, u64), StoreError> {
        Ok((self.me().node, self.read(jobs_plan::generation)?))
    }

    /// The runs and schedules of all jobs.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn jobs(&self) -> Result<JobsView, StoreError> {
        self.read(jobs_plan::view)
    }

    /// Returns the specification of a run, or `None` if the run is gone or has ended.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn job_spec(&self, id: RunId) -> Result<Option<Bytes>, StoreError> {
        self.read(|image| jobs_plan::spec(image, id))
    }

    /// The size of all API documents, and a number that changes with them.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn document_totals(&self) -> Result<DocumentTotals, StoreError> {
        self.read(documents::totals)
    }

    /// The functions that have an API document. Reads all documents.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn document_owners(&self) -> Result<BTreeSet<FunctionId>, StoreError> {
        self.read(documents::owners)
    }

    /// The API document of a function, as JSON.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn document(&self, function: &FunctionId) -> Result<Option<Vec<u8>>, StoreError> {
        self.read(|image| documents::text(image, function))
    }

    /// Counts everything that the state holds.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn inventory(&self) -> Result<StoreInventory, StoreError> {
        self.read(StoreInventory::take)
    }

    /// Returns a consistent view of the whole state, as of the current value of [`Store::applied`].
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn state(&self) -> Result<impl TableReader + use<>, StoreError> {
        self.image()
    }

    fn read<T>(
        &self,
        read: impl FnOnce(&StateImage) -> Result<T, TableError>,
    ) -> Result<T, StoreError> {
        read(&self.image()?).map_err(|error| self.corrupt(&error))
    }

    /// Lists up to `rows_max` requests of one function in the order of the index `table`, starting
    /// at the sequence number `first_order`. Also returns the start of the next page.
    fn scan_index(
        &self,
        table: StateTable,
        function: &FunctionId,
        first_order: u64,
        rows_max: usize,
    ) -> Result<(Vec<RequestRecord>, Option<u64>), StoreError> {
        let mut requests = Vec::new();
        let Some(function_number) = self.function_number(function) else {
            return Ok((requests, None));
        };

        self.read(|image| {
            for row in image.scan(table, &pair(function_number, first_order)) {
                let (key, value) = row?;
                let order = match unpair(&key) {
                    Some((owner, order)) if owner == function_number => order,
                    // Keys begin with the function's number, so its rows end here.
                    _ => break,
                };
                // A malformed row ends the list. The state machine reports it on reading it.
                let Ok(id) = <[u8; 16]>::try_from(&*value).map(RequestId) else {
                    break;
                };

                if let Some(queued) = plan::queued_request(image, id)?
                    && let Some(record) = self.with_function(id, queued)
                {
                    if requests.len() == rows_max {
                        return Ok((requests, Some(order)));
                    }
                    requests.push(record);
                }
            }
            Ok((requests, None))
        })
    }

    fn with_function(&self, id: RequestId, queued: QueuedRequest) -> Option<RequestRecord> {
        let function = self.function_of(queued.function)?;
        Some(RequestRecord {
            id,
            function,
            queued,
        })
    }
}
