//! Counts everything that the replicated state holds, by kind.
//!
//! Pure. The status, backups, the checks of destructive commands, the deletion of a replaced store
//! and the shutdown of an ephemeral one all use this inventory. A new table does not compile until
//! `count_table` counts it, and a new kind until it has a name and a fate.

use std::collections::BTreeMap;
use std::fmt;

use slimfaas_model::codec::{self, Codec, Reader, Writer};
use slimfaas_model::function::{FunctionId, StoredPart};
use strum::{EnumCount, VariantArray};

use crate::state::documents;
use crate::state::jobs::plan::{JobRun, JobSchedule, RunPhase};
use crate::state::queue::function::FunctionQueue;
use crate::state::tables::{Result, StateTable, TableReader, decode};

/// A kind of stored state. The order is part of the backup format, so new kinds are appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumCount, VariantArray, strum::IntoStaticStr)]
pub enum StateKind {
    /// Calls that wait for a slot or a retry, or are being delivered. That includes stored events,
    /// and result callbacks to functions.
    QueuedCalls,
    /// Such calls in a paused queue.
    PausedCalls,
    /// Calls that wait for their start time.
    DelayedCalls,
    /// Calls that wait for an earlier one with their ordering key.
    BlockedCalls,
    /// Result callbacks to other servers.
    ResultCallbacks,
    /// Calls whose attempts have all failed.
    DeadLetters,
    /// Results of calls that have ended.
    Results,
    /// Idempotency keys of calls and jobs.
    IdempotencyKeys,
    /// Files with the body of a call or a result.
    LargeBodies,
    /// Queues that an operator has paused.
    PausedQueues,
    /// Job runs that do not exist in the orchestrator yet.
    QueuedJobRuns,
    /// Job runs that the orchestrator executes.
    StartedJobRuns,
    /// Job runs that have ended, or are being deleted.
    FinishedJobRuns,
    /// Job schedules that clients have created.
    JobSchedules,
    /// The last instant of each cron schedule that a function or a job defines.
    CronStates,
    /// API documents of functions.
    ApiDocuments,
}

/// The fate of a kind of state whose store is given up.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StateFate {
    /// A running store delivers it soon; otherwise it is lost.
    Deliverable,
    /// Waiting does not save it.
    Lost,
    /// A new store gets it from the functions and the orchestrator.
    Rebuilt,
}

impl StateKind {
    /// Returns the name in the JSON status.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns the singular and the plural for messages.
    fn nouns(self) -> (&'static str, &'static str) {
        match self {
            Self::QueuedCalls => ("queued call", "queued calls"),
            Self::PausedCalls => ("paused call", "paused calls"),
            Self::DelayedCalls => ("delayed call", "delayed calls"),
            Self::BlockedCalls => ("blocked call", "blocked calls"),
            Self::ResultCallbacks => ("result callback", "result callbacks"),
            Self::DeadLetters => ("dead letter", "dead letters"),
            Self::Results => ("result", "results"),
            Self::IdempotencyKeys => ("idempotency key", "idempotency keys"),
            Self::LargeBodies => ("large body", "large bodies"),
            Self::PausedQueues => ("paused queue", "paused queues"),
            Self::QueuedJobRuns => ("queued job run", "queued job runs"),
            Self::StartedJobRuns => ("started job run", "started job runs"),
            Self::FinishedJobRuns => ("finished job run", "finished job runs"),
            Self::JobSchedules => ("job schedule", "job schedules"),
            Self::CronStates => ("cron state", "cron states"),
            Self::ApiDocuments => ("API document", "API documents"),
        }
    }

    fn fate(self) -> StateFate {
        match self {
            Self::QueuedCalls | Self::ResultCallbacks | Self::QueuedJobRuns => {
                StateFate::Deliverable
            }
            Self::PausedCalls
            | Self::DelayedCalls
            | Self::BlockedCalls
            | Self::DeadLetters
            | Self::Results
            | Self::IdempotencyKeys
            | Self::LargeBodies
            | Self::PausedQueues
            | Self::StartedJobRuns
            | Self::JobSchedules => StateFate::Lost,
            Self::FinishedJobRuns | Self::CronStates | Self::ApiDocuments => StateFate::Rebuilt,
        }
    }

    fn of_run(run: &JobRun) -> Self {
        match run.phase {
            RunPhase::Started {
                is_created: true, ..
            } => Self::StartedJobRuns,
            RunPhase::Queued | RunPhase::Started { .. } => Self::QueuedJobRuns,
            RunPhase::Finished { .. } | RunPhase::Deleting { .. } => Self::FinishedJobRuns,
        }
    }

    fn of_schedule(schedule: &JobSchedule) -> Self {
        if schedule.is_requested() {
            Self::JobSchedules
        } else {
            Self::CronStates
        }
    }
}

/// The number of items of each kind. It is displayed like `2 dead letters, 1 result`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inventory {
    counts: Box<[u64; StateKind::COUNT]>,
}

impl Inventory {
    /// Counts the content of one function's queue, except its body files.
    pub fn of_queue(queue: &FunctionQueue) -> Self {
        let pending_kind = if queue.paused {
            StateKind::PausedCalls
        } else if queue.id.is_part(StoredPart::Callbacks) {
            StateKind::ResultCallbacks
        } else {
            StateKind::QueuedCalls
        };

        Self::from_iter([
            (pending_kind, queue.pending()),
            (StateKind::DelayedCalls, queue.retained.delayed),
            (StateKind::BlockedCalls, queue.retained.blocked),
            (StateKind::DeadLetters, queue.dead),
            (StateKind::Results, queue.retained.results),
            (StateKind::IdempotencyKeys, queue.retained.keys),
            (StateKind::PausedQueues, queue.paused.into()),
        ])
    }

    /// Returns the number of items of one kind.
    pub fn count(&self, kind: StateKind) -> u64 {
        self.counts[kind as usize]
    }

    /// Lists the kinds that have items, with their numbers.
    pub fn iter(&self) -> impl Iterator<Item = (StateKind, u64)> {
        let kinds = StateKind::VARIANTS.iter();
        kinds
            .map(|kind| (*kind, self.count(*kind)))
            .filter(|(_, count)| *count > 0)
    }

    /// Returns whether there are no items.
    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// Returns the part that is lost if the store is deleted now.
    #[must_use]
    pub fn loss(&self) -> Self {
        self.iter()
            .filter(|(kind, _)| kind.fate() != StateFate::Rebuilt)
            .collect()
    }

    /// Returns the number of items that a running store can be expected to deliver soon.
    pub fn deliverable(&self) -> u64 {
        self.iter()
            .filter(|(kind, _)| kind.fate() == StateFate::Deliverable)
            .map(|(_, count)| count)
            .sum()
    }

    fn add(&mut self, kind: StateKind, count: u64) {
        let total = &mut self.counts[kind as usize];
        *total = total.saturating_add(count);
    }
}

impl FromIterator<(StateKind, u64)> for Inventory {
    fn from_iter<I: IntoIterator<Item = (StateKind, u64)>>(items: I) -> Self {
        let mut inventory = Self::default();
        for (kind, count) in items {
            inventory.add(kind, count);
        }
        inventory
    }
}

impl fmt::Display for Inventory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return f.write_str("nothing");
        }

        for (index, (kind, count)) in self.iter().enumerate() {
            let separator = if index == 0 { "" } else { ", " };
            let (singular, plural) = kind.nouns();
            let noun = if count == 1 { singular } else { plural };
            write!(f, "{separator}{count} {noun}")?;
        }
        Ok(())
    }
}

/// A list of the counts in the order of the kinds. The kinds of later releases are ignored.
impl Codec for Inventory {
    fn write(&self, writer: &mut Writer) {
        self.counts.to_vec().write(writer);
    }

    fn read(reader: &mut Reader) -> codec::Result<Self> {
        let counts = Vec::<u64>::read(reader)?;
        Ok(StateKind::VARIANTS.iter().copied().zip(counts).collect())
    }
}

/// The inventory of a whole state.
#[derive(Debug, Default)]
pub struct StoreInventory {
    /// Everything that the state holds.
    pub total: Inventory,
    /// The part of each function and job. Body files are only in the total.
    pub owners: BTreeMap<FunctionId, Inventory>,
}

impl StoreInventory {
    /// Counts all tables. The cost grows with the functions, job runs, API documents and body
    /// files, but not with the calls.
    pub(crate) fn take(tables: &impl TableReader) -> Result<Self> {
        let mut inventory = Self::default();
        for &table in StateTable::VARIANTS {
            inventory.count_table(table, tables)?;
        }
        Ok(inventory)
    }

    /// This match must never get a wildcard.
    fn count_table(&mut self, table: StateTable, tables: &impl TableReader) -> Result<()> {
        match table {
            StateTable::Functions => {
                for queue in rows::<FunctionQueue>(tables, table) {
                    let queue = queue?;
                    for (kind, count) in Inventory::of_queue(&queue).iter() {
                        self.add(&queue.id, kind, count);
                    }
                }
            }
            StateTable::JobRuns => {
                for run in rows::<JobRun>(tables, table) {
                    let run = run?;
                    self.add(&run.job, StateKind::of_run(&run), 1);
                }
            }
            StateTable::JobSchedules => {
                for schedule in rows::<JobSchedule>(tables, table) {
                    let schedule = schedule?;
                    self.add(&schedule.job, StateKind::of_schedule(&schedule), 1);
                }
            }
            StateTable::Documents => {
                for function in documents::owners(tables)? {
                    self.add(&function, StateKind::ApiDocuments, 1);
                }
            }
            StateTable::Bodies => {
                for row in tables.scan(table, &[]) {
                    row?;
                    self.total.add(StateKind::LargeBodies, 1);
                }
            }

            // The rows of `Functions` have counters of these.
            StateTable::QueuedRequests | StateTable::Keys | StateTable::Results => {}
            // These are parts or indexes of items that are counted above.
            StateTable::Requests
            | StateTable::JobSpecs
            | StateTable::JobCallbacks
            | StateTable::Ready
            | StateTable::Held
            | StateTable::Postponed
            | StateTable::Accepted
            | StateTable::Unread
            | StateTable::Timers
            | StateTable::Dead
            | StateTable::Ordered
            | StateTable::Deferred
            | StateTable::Holdings
            | StateTable::Finished
            | StateTable::Flows
            | StateTable::Turns => {}
            // These describe the cluster itself.
            StateTable::Meta | StateTable::Nodes | StateTable::Replies => {}
        }
        Ok(())
    }

    fn add(&mut self, id: &FunctionId, kind: StateKind, count: u64) {
        self.total.add(kind, count);
        self.owners.entry(id.owner()).or_default().add(kind, count);
    }
}

fn rows<T: Codec>(tables: &impl TableReader, table: StateTable) -> impl Iterator<Item = Result<T>> {
    tables.scan(table, &[]).map(move |row| {
        let (key, value) = row?;
        decode(table, &key, value)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::queue::call::Retained;

    #[test]
    fn names_what_a_queue_would_lose_and_what_it_can_deliver() {
        let function = FunctionId::new("demo", "f");
        let busy = FunctionQueue {
            id: function.clone(),
            ready: 2,
            running: 1,
            ..FunctionQueue::default()
        };
        let paused = FunctionQueue {
            paused: true,
            ..busy.clone()
        };
        let callbacks = FunctionQueue {
            id: function.part(StoredPart::Callbacks),
            ..busy.clone()
        };
        let idle = FunctionQueue {
            dead: 1,
            retained: Retained {
                delayed: 2,
                blocked: 3,
                results: 4,
                keys: 1,
                ..Retained::default()
            },
            ..FunctionQueue::default()
        };

        for (queue, loss, deliverable) in [
            (FunctionQueue::default(), "nothing", 0),
            (busy, "3 queued calls", 3),
            (paused, "3 paused calls, 1 paused queue", 0),
            (callbacks, "3 result callbacks", 3),
            (
                idle,
                "2 delayed calls, 3 blocked calls, 1 dead letter, 4 results, 1 idempotency key",
                0,
            ),
        ] {
            let inventory = Inventory::of_queue(&queue);
            assert_eq!(inventory.loss().to_string(), loss);
            assert_eq!(inventory.deliverable(), deliverable, "{loss}");
        }
    }

    #[test]
    fn state_that_a_new_store_rebuilds_is_no_loss() {
        let inventory = Inventory::from_iter([
            (StateKind::CronStates, 1),
            (StateKind::ApiDocuments, 1),
            (StateKind::FinishedJobRuns, 1),
        ]);

        assert!(!inventory.is_empty());
        assert!(inventory.loss().is_empty());
    }

    #[test]
    fn reads_the_inventory_of_a_release_with_more_kinds() {
        let counts = vec![2_u64; StateKind::COUNT + 1];

        let inventory = Inventory::from_row(counts.to_row().into()).unwrap();

        assert_eq!(inventory.iter().count(), StateKind::COUNT);
        assert_eq!(
            Inventory::from_row(inventory.to_row().into()),
            Ok(inventory)
        );
    }
}
