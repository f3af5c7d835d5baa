//! The replicated state: the queue, the jobs, the functions' API documents, and the batches that
//! were applied, so that none is applied twice.
//!
//! Pure. Each gateway applies the same log entries and gets the same rows in the ordered
//! [`tables`], which `raft` implements over its database.
//!
//! Reading order: [`tables`], [`entry`], [`queue`], [`jobs`], [`documents`], [`inventory`],
//! [`snapshot`], [`version`].

mod callback;
pub mod documents;
pub mod entry;
mod error_text;
pub mod inventory;
pub mod jobs;
pub mod queue;
mod reply;
mod share;
pub mod snapshot;
pub mod tables;
pub mod version;

use bytes::Bytes;
use slimfaas_model::codec::{Codec, record};
use slimfaas_model::id::{RequestId, RunId, ScheduleId};

use crate::state::entry::{Batch, BatchReply, decode_entry};
use crate::state::jobs::command::JobCommand;
use crate::state::jobs::plan::JobRegistry;
use crate::state::queue::call::IdempotencyKey;
use crate::state::queue::command::{Command, Reply, ScheduledWork, StateEffect};
use crate::state::queue::plan::{Queue, queued_request};
use crate::state::queue::request::PeerRun;
use crate::state::tables::{Result, StateTable, TableError, TableReader, Tables};

const VERSION_KEY: &[u8] = b"version";

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplicatedState {
    pub queue: Queue,
    pub jobs: JobRegistry,
    /// Latest cluster version whose rules this node has.
    supported: u32,
}

record! {
    /// The last batch of a node. A process sends one batch at a time, so it repeats no earlier one.
    struct LastBatch {
        from: PeerRun,
        number: u64,
        replies: Vec<Reply>,
    }
}

impl ReplicatedState {
    /// Loads a state whose cluster version is at most `supported`.
    pub(crate) fn load(tables: &impl TableReader, supported: u32) -> Result<Self> {
        // The version is checked first, since a later one may have rows that cannot be decoded.
        let version = tables.decoded(StateTable::Meta, VERSION_KEY)?;
        if let Some(version) = version {
            version::check_supported(version, supported)?;
        }

        let mut queue = Queue::load(tables)?;
        if let Some(version) = version {
            queue.set_version(version);
        }

        Ok(Self {
            queue,
            jobs: JobRegistry::load(tables)?,
            supported,
        })
    }

    /// Returns the cluster version, by whose rules the next command is applied.
    pub(crate) fn version(&self) -> u32 {
        self.queue.version()
    }

    fn raise_version(&mut self, version: u32, tables: &mut impl Tables) -> Result<Reply> {
        if version <= self.version() {
            return Ok(Reply::Stale);
        }
        version::check_supported(version, self.supported)?;

        self.queue.set_version(version);
        tables.put(StateTable::Meta, VERSION_KEY, &version.to_row())?;
        Ok(Reply::Done)
    }

    /// Applies the log entry with this index and content, and returns a reply for each batch.
    pub(crate) fn apply<T: Tables>(
        &mut self,
        index: u64,
        content: Bytes,
        tables: &mut T,
        effects: &mut Vec<StateEffect>,
    ) -> Result<Vec<BatchReply>> {
        let (now_ms, batches) =
            decode_entry(content).map_err(TableError::undecodable_entry(index))?;
        self.queue.advance(now_ms);

        let mut replies = Vec::with_capacity(batches.len());
        for mut batch in batches {
            // Payloads stay in the log, and their entry's index was unknown when they were encoded.
            for enqueue in batch.commands.iter_mut().flat_map(Command::enqueued) {
                enqueue.position.entry = index;
            }

            let effects_before_batch = effects.len();
            let by = batch.from;
            let reply = self.apply_batch(batch, tables, effects)?;
            replies.push(reply);

            for record in self.queue.take_died() {
                let record = Box::new(record);
                effects.push(StateEffect::DeadLettered { by, record });
            }

            // A process that the batch has removed will not ask for its replies again.
            for effect in &effects[effects_before_batch..] {
                if let StateEffect::PeerGone(run) = effect {
                    tables.remove(StateTable::Replies, &run.node.to_be_bytes())?;
                }
            }
        }
        Ok(replies)
    }

    /// Writes the changes in memory. To be called at the end of each entry.
    pub(crate) fn save(&mut self, tables: &mut impl Tables) -> Result<()> {
        self.queue.save(tables)
    }

    /// Continues the state of a backup in a new cluster; see [`Queue::resume`]. This is no apply
    /// rule.
    pub(crate) fn resume(mut self, now_ms: u64, tables: &mut impl Tables) -> Result<()> {
        for run in self.queue.peers() {
            tables.remove(StateTable::Replies, &run.node.to_be_bytes())?;
        }
        self.queue.resume(now_ms, tables)?;
        self.save(tables)
    }

    /// Applies a batch, or returns its stored replies if it was applied before.
    fn apply_batch<T: Tables>(
        &mut self,
        batch: Batch,
        tables: &mut T,
        effects: &mut Vec<StateEffect>,
    ) -> Result<BatchReply> {
        if batch.number == Batch::NOT_DEDUPLICATED {
            let replies = self.apply_commands(batch, tables, effects)?;
            return Ok(BatchReply::Applied(replies));
        }
        if !self.queue.is_up(batch.from) {
            return Ok(BatchReply::NotUp);
        }

        let Batch { from, number, .. } = batch;
        let key = from.node.to_be_bytes();
        if let Some(last) = tables.decoded::<LastBatch>(StateTable::Replies, &key)?
            && last.from == from
        {
            if number < last.number {
                return Ok(BatchReply::Settled);
            }
            if number == last.number {
                cov_mark::hit!(batch_is_not_applied_twice);
                return Ok(BatchReply::Applied(last.replies));
            }
        }

        let replies = self.apply_commands(batch, tables, effects)?;
        let last = LastBatch {
            from,
            number,
            replies,
        };
        tables.put(StateTable::Replies, &key, &last.to_row())?;
        Ok(BatchReply::Applied(last.replies))
    }

    fn apply_commands<T: Tables>(
        &mut self,
        batch: Batch,
        tables: &mut T,
        effects: &mut Vec<StateEffect>,
    ) -> Result<Vec<Reply>> {
        let now_ms = self.queue.clock_ms();
        batch
            .commands
            .into_iter()
            .map(|command| self.apply_command(command, now_ms, tables, effects))
            .collect()
    }

    /// Passes a command to its state machine. `now_ms` is the log time at the start of its batch.
    fn apply_command(
        &mut self,
        command: Command,
        now_ms: u64,
        tables: &mut impl Tables,
        effects: &mut Vec<StateEffect>,
    ) -> Result<Reply> {
        match command {
            Command::Version(version) => self.raise_version(version, tables),
            Command::Job(command) => self.apply_job(command, now_ms, tables, effects),
            Command::Document(command) => documents::apply(command, tables),
            // A correction of the time concerns both the schedules and the queue.
            Command::Clock {
                now_ms: corrected_ms,
                since_ms,
            }
            | Command::ClockStep {
                now_ms: corrected_ms,
                since_ms,
            } => {
                self.jobs
                    .correct_schedules(corrected_ms, since_ms, tables)?;
                self.queue.apply(command, tables, effects)
            }
            Command::KeyedJob { key, command } => self.keyed_job(key, command, tables, effects),
            Command::Tick {
                schedule,
                planned_ms,
                is_exclusive,
                work,
            } => self.tick(schedule, planned_ms, is_exclusive, work, tables, effects),
            // All other commands belong to the queue.
            command => self.queue.apply(command, tables, effects),
        }
    }

    /// Applies a command of the jobs, and queues the callback of a run that it ends.
    fn apply_job(
        &mut self,
        command: JobCommand,
        now_ms: u64,
        tables: &mut impl Tables,
        effects: &mut Vec<StateEffect>,
    ) -> Result<Reply> {
        if let JobCommand::Run(run) = &command
            && let Some(limit) = self.queue.check_run_callback(tables, run)?
        {
            return Ok(Reply::Refused(limit));
        }

        let ending = command.ending();
        let reply = self.jobs.apply(command, now_ms, tables)?;
        if reply == Reply::Done
            && let Some((id, outcome)) = ending
        {
            self.queue
                .call_back_from_run(id, outcome, tables, effects)?;
        }
        Ok(reply)
    }

    fn keyed_job(
        &mut self,
        key: IdempotencyKey,
        command: JobCommand,
        tables: &mut impl Tables,
        effects: &mut Vec<StateEffect>,
    ) -> Result<Reply> {
        let Some((id, job, client)) = command.requested() else {
            return Ok(Reply::Stale);
        };
        let job = job.clone();

        if let Some(reply) = self.queue.check_job_key(tables, &key, &job, client)? {
            return Ok(reply);
        }

        let reply = self.apply_job(command, self.queue.clock_ms(), tables, effects)?;
        if reply == Reply::Done {
            self.queue.put_job_key(tables, key, &job, id, client)?;
        }
        Ok(reply)
    }

    /// Queues the work of a schedule for an instant, at most once.
    fn tick(
        &mut self,
        id: ScheduleId,
        planned_ms: u64,
        is_exclusive: bool,
        work: ScheduledWork,
        tables: &mut impl Tables,
        effects: &mut Vec<StateEffect>,
    ) -> Result<Reply> {
        let now_ms = self.queue.clock_ms();
        let Some(schedule) = self.jobs.due(id, planned_ms, now_ms) else {
            return Ok(Reply::Stale);
        };

        // An exclusive schedule skips an instant while its previous work is unfinished.
        if is_exclusive
            && let Some(last_id) = schedule.last_work
            && self.is_unfinished(&work, last_id, tables)?
        {
            self.jobs
                .record_tick(id, planned_ms, Some(last_id), tables)?;
            return Ok(Reply::Skipped);
        }

        let (work_id, command) = match work {
            ScheduledWork::Run(run) => (run.id.0, Command::Job(JobCommand::Run(run))),
            ScheduledWork::Call(call) => (call.id.0, Command::Enqueue(call)),
        };
        let reply = self.apply_command(command, now_ms, tables, effects)?;

        // After a refusal the instant stays due, so that it can be proposed again.
        if reply == Reply::Done {
            self.jobs
                .record_tick(id, planned_ms, Some(work_id), tables)?;
        }
        Ok(reply)
    }

    /// Returns whether the run or call `id`, which is of the same kind as `work`, has yet to end.
    fn is_unfinished(
        &self,
        work: &ScheduledWork,
        id: [u8; 16],
        tables: &impl TableReader,
    ) -> Result<bool> {
        match work {
            ScheduledWork::Run(_) => Ok(self.jobs.is_unfinished(RunId(id))),
            ScheduledWork::Call(_) => {
                let queued = queued_request(tables, RequestId(id))?;
                Ok(queued.is_some_and(|queued| !queued.is_dead()))
            }
        }
    }
}

/// Copies those requests of an entry that are still needed to a table, before the entry is purged.
pub(crate) fn settle_requests(tables: &mut impl Tables, index: u64, content: &Bytes) -> Result<()> {
    let (_, batches) =
        decode_entry(content.clone()).map_err(TableError::undecodable_entry(index))?;

    for mut command in batches.into_iter().flat_map(|batch| batch.commands) {
        for enqueue in command.enqueued() {
            let Some(queued) = queued_request(tables, enqueue.id)? else {
                continue;
            };

            // A batch that was proposed twice is in two entries; its requests name the first.
            if queued.position.entry == index {
                tables.put(StateTable::Requests, &enqueue.id.0, &enqueue.request)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod format_tests;

#[cfg(test)]
mod tests {
    use slimfaas_model::function::FunctionId;
    use slimfaas_model::id::RequestId;
    use slimfaas_model::net::client::ClientId;

    use super::*;
    use crate::state::callback::CallbackTarget;
    use crate::state::entry::encode_entry;
    use crate::state::jobs::command::{NewRun, RunEnd};
    use crate::state::queue::command::Enqueue;
    use crate::state::queue::plan;
    use crate::state::queue::request::{AttemptEnd, LogPosition};
    use crate::test_util::cluster::{budget, job_share};
    use crate::test_util::tables::MemoryTables;

    const ME: PeerRun = PeerRun {
        node: 5,
        incarnation: 1,
    };

    #[derive(Default)]
    struct Machine {
        state: ReplicatedState,
        tables: MemoryTables,
        last: u64,
    }

    impl Machine {
        fn apply(&mut self, from: PeerRun, number: u64, commands: Vec<Command>) -> BatchReply {
            let batch = Batch {
                from,
                number,
                commands,
            };
            let entry = encode_entry(0, &[batch.encode()]);
            self.last += 1;
            self.tables.entries.insert(self.last, entry.clone());

            let replies = self
                .state
                .apply(self.last, entry, &mut self.tables, &mut Vec::new())
                .unwrap();
            self.state.save(&mut self.tables).unwrap();

            assert_eq!(
                ReplicatedState::load(&self.tables, self.state.supported).unwrap(),
                self.state
            );
            replies[0].clone()
        }
    }

    fn enqueue(number: u8) -> Command {
        let function = FunctionId::new("demo", "a");
        let request = vec![number; 10].into();
        let position = LogPosition::default();
        Command::Enqueue(Enqueue {
            id: RequestId([number; 16]),
            function,
            request,
            position,
            body_file: None,
            client: ClientId::Gateway,
        })
    }

    fn done() -> BatchReply {
        BatchReply::Applied(vec![Reply::Done])
    }

    #[test]
    fn applies_a_repeated_batch_once() {
        cov_mark::check!(batch_is_not_applied_twice);
        let mut machine = Machine::default();
        machine.apply(ME, 0, vec![Command::PeerUp(ME), budget("a", 1)]);
        assert_eq!(machine.apply(ME, 1, vec![enqueue(1)]), done());

        let end = AttemptEnd::Status(200);
        let complete = Command::Complete {
            id: RequestId([1; 16]),
            attempt: 1,
            end,
        };
        assert_eq!(machine.apply(ME, 0, vec![complete]), done());

        assert_eq!(machine.apply(ME, 1, vec![enqueue(1)]), done());
        assert_eq!(
            machine.state.queue.totals(),
            (0, 0),
            "the request was not stored again"
        );

        assert_eq!(machine.apply(ME, 3, vec![enqueue(2)]), done());
        assert_eq!(machine.apply(ME, 1, vec![enqueue(1)]), BatchReply::Settled);
        assert_eq!(machine.tables.count(StateTable::Replies), 1);
    }

    /// A node that took them for corruption would set aside an intact store.
    #[test]
    fn commands_of_another_version_are_not_corruption() {
        let mut machine = Machine::default();
        let mut batch = Batch {
            from: ME,
            number: 0,
            commands: vec![Command::Due],
        }
        .encode()
        .to_vec();
        *batch.last_mut().unwrap() = 0xff;

        let entry = encode_entry(0, &[batch.into()]);
        let error = machine
            .state
            .apply(7, entry, &mut machine.tables, &mut Vec::new())
            .unwrap_err();
        assert!(matches!(error, TableError::OtherVersion { .. }));
        assert!(
            error.to_string().starts_with(
                "log entry 7 has an unknown kind of Command: another version wrote it"
            )
        );

        machine
            .tables
            .put(StateTable::QueuedRequests, b"key", &[0xff])
            .unwrap();
        let read = machine
            .tables
            .decoded::<Reply>(StateTable::QueuedRequests, b"key");
        assert!(matches!(read, Err(TableError::OtherVersion { .. })));
    }

    #[test]
    fn a_refused_run_sends_its_callback() {
        let id = RunId([1; 16]);
        let callback_id = RequestId([2; 16]);
        let run = NewRun {
            id,
            job: FunctionId::new("demo", "report"),
            spec: Bytes::from_static(b"{}"),
            ttl_ms: 60_000,
            job_max: 99,
            total_max: 99,
            share: job_share(),
            callback: Some(Box::new(CallbackTarget {
                id: callback_id,
                queue: FunctionId::new("demo", "notify"),
                target: "/done".to_owned(),
                is_internal: false,
                context: Vec::new(),
            })),
        };
        let commands = [
            JobCommand::Run(run),
            JobCommand::Start { id, concurrency: 1 },
            JobCommand::Refused {
                id,
                end: RunEnd::failed("access denied"),
            },
        ];

        let mut machine = Machine::default();
        machine.apply(ME, 0, commands.map(Command::Job).into());

        let callback = queued_request(&machine.tables, callback_id).unwrap();
        assert!(callback.is_some());
        assert_eq!(machine.tables.count(StateTable::JobCallbacks), 0);
    }

    #[test]
    fn rejects_batches_of_unregistered_processes() {
        let mut machine = Machine::default();
        assert_eq!(machine.apply(ME, 1, vec![enqueue(1)]), BatchReply::NotUp);

        machine.apply(ME, 0, vec![Command::PeerUp(ME)]);
        assert_eq!(machine.apply(ME, 1, vec![enqueue(1)]), done());

        let next = PeerRun {
            incarnation: 2,
            ..ME
        };
        machine.apply(next, 0, vec![Command::PeerUp(next)]);
        assert_eq!(machine.apply(ME, 2, vec![enqueue(2)]), BatchReply::NotUp);
        assert_eq!(machine.apply(next, 1, vec![enqueue(2)]), done());

        machine.apply(next, 0, vec![Command::PeerDown(next)]);
        assert_eq!(machine.tables.count(StateTable::Replies), 0);
    }

    #[test]
    fn finds_requests_before_and_after_their_entry_is_purged() {
        let mut machine = Machine::default();
        machine.apply(ME, 0, vec![Command::Due, enqueue(1), enqueue(2)]);
        machine.apply(ME, 0, vec![enqueue(1), enqueue(3)]);
        machine.apply(ME, 0, vec![Command::Delete(RequestId([2; 16]))]);

        let request = |tables: &MemoryTables, number: u8| {
            let id = RequestId([number; 16]);
            queued_request(tables, id)
                .unwrap()
                .map(|queued| plan::request(tables, id, &queued).unwrap())
        };
        let expected = [
            Some(Bytes::from(vec![1; 10])),
            None,
            Some(Bytes::from(vec![3; 10])),
        ];
        assert_eq!(
            [1, 2, 3].map(|number| request(&machine.tables, number)),
            expected
        );

        for index in 1..=3 {
            let content = machine.tables.entries.get(&index).unwrap().clone();
            settle_requests(&mut machine.tables, index, &content).unwrap();
            machine.tables.entries.remove(&index);
            assert_eq!(
                [1, 2, 3].map(|number| request(&machine.tables, number)),
                expected,
                "without entry {index}"
            );
        }
        assert_eq!(machine.tables.count(StateTable::Requests), 2);

        machine.apply(ME, 0, vec![Command::Delete(RequestId([1; 16]))]);
        assert_eq!(machine.tables.count(StateTable::Requests), 1);
    }
}
