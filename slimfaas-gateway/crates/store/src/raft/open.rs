//! Loads the state from the store's files, and builds what openraft needs of them.

use std::path::PathBuf;
use std::sync::Arc;

use rand::RngCore;
use redb::{Database, ReadableDatabase};
use slimfaas_model::codec::Reader;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::corruption::StoreFiles;
use super::database::{
    self, LogContents, RAFT, StateImage, StateTables, put_raft, raft_row, read_raft_row, required_number, row,
};
use super::log::{RaftLog, SavedLog};
use super::logfile::{LogFile, SLOT_BYTES};
use super::machine::{self, StateMachine};
use super::shared::StoreShared;
use super::types::Entropy;
use super::writer::{DiskLatency, StoreWriter, WriterHandle};
use crate::Effect;
use crate::state::ReplicatedState;
use crate::state::queue::plan::next_due_ms;
use crate::state::queue::request::PeerRun;
use crate::state::tables::{Result, TableError};

/// Version of the format in `docs/storage-format.md`.
const FORMAT: u8 = 2;

/// Divisor of the retained log that gives the most that a restart replays, but at least one slot.
const REPLAYED_PART: u64 = 32;

pub(super) struct OpenedStore {
    pub(super) log: RaftLog,
    pub(super) machine: StateMachine,
    pub(super) shared: Arc<StoreShared>,
    pub(super) disk: Arc<WriterHandle>,
    pub(super) database: Arc<Database>,
    pub(super) file: Arc<LogFile>,
    /// The writer thread, which ends when the last [`WriterHandle`] is dropped.
    pub(super) thread: Option<std::thread::JoinHandle<()>>,
    pub(super) task: JoinSet<()>,
    /// The node's id in the cluster, which it loses with its disk.
    pub(super) node: u64,
    pub(super) cluster: Option<u64>,
}

/// Execution context in which the store writes its files.
#[derive(Clone)]
pub enum DiskWriter {
    /// Writes on a dedicated thread, as in production.
    Thread,
    /// Writes in the caller's task, and blocks it.
    Inline,
    /// Writes in a task that sleeps for the latency of each sync, for simulations.
    Task(DiskLatency),
}

pub(super) fn open(
    files: StoreFiles,
    name: &str,
    log_bytes: u64,
    writer: DiskWriter,
    effects: mpsc::UnboundedSender<Effect>,
    mark: Option<PathBuf>,
) -> Result<OpenedStore> {
    let StoreFiles { database, file, last } = files;
    let (node, cluster) = prepare(&database, &file, name)?;
    let saved = SavedLog::read(&database, last)?;
    let generation = database::generation(&database.begin_read().map_err(TableError::database)?)?;
    let image = StateImage::now(&database, &file)?;
    let state = ReplicatedState::load(&image)?;
    let me = PeerRun { node, incarnation: Entropy.next_u64() };
    let shared = Arc::new(StoreShared::new(me, effects, mark));
    let applied = machine::applied(&image)?;
    let settled = image.raft_row(row::SETTLED, Reader::fixed)?.unwrap_or(0);
    shared.durable.send_replace(saved.last.or(saved.purged));
    shared.visible.send_replace(applied.0.map(|applied| applied.index));
    shared.next_due.send_replace(next_due_ms(&image)?);
    shared.reached(state.queue.clock_ms());
    let (frames, log_size) = file.extent();
    shared.retention.lock().restore(frames, log_size);
    *shared.applied.lock() = applied;
    let contents = LogContents::settled_below(settled, Arc::clone(&file));
    let ahead = (log_bytes / REPLAYED_PART).max(SLOT_BYTES);
    let disk_writer = StoreWriter::new(Arc::clone(&database), Arc::clone(&shared), state, generation, contents, ahead);
    let (mut thread, mut task) = (None, JoinSet::new());
    let disk = match writer {
        DiskWriter::Thread => {
            let (disk, running) = WriterHandle::thread(disk_writer).map_err(TableError::database)?;
            thread = Some(running);
            disk
        }
        DiskWriter::Inline => WriterHandle::inline(disk_writer),
        DiskWriter::Task(latency) => WriterHandle::task(disk_writer, latency, &mut task),
    };
    let disk = Arc::new(disk);
    let log = RaftLog::new(Arc::clone(&file), Arc::clone(&disk), Arc::clone(&shared), node, saved);
    let machine = StateMachine::new(Arc::clone(&database), Arc::clone(&file), Arc::clone(&disk), Arc::clone(&shared));
    Ok(OpenedStore { log, machine, shared, disk, database, file, thread, task, node, cluster })
}

/// Initializes a new file, rejects one of another version, and removes the rest of an interrupted snapshot.
fn prepare(database: &Database, file: &Arc<LogFile>, name: &str) -> Result<(u64, Option<u64>)> {
    let transaction = database.begin_write().map_err(TableError::database)?;
    let (node, cluster, generation) = {
        let mut raft = transaction.open_table(RAFT).map_err(TableError::database)?;
        match raft_row(&raft, row::FORMAT)? {
            Some(format) if format[..] == [FORMAT] => {}
            Some(_) => {
                return Err(TableError::OtherVersion {
                    location: "store.redb".to_owned(),
                    problem: "has an unknown format",
                });
            }
            None => {
                put_raft(&mut raft, row::FORMAT, &[FORMAT])?;
                put_raft(&mut raft, row::GENERATION, &0_u64.to_be_bytes())?;
                put_raft(&mut raft, row::NODE, &new_node(name).to_be_bytes())?;
                put_raft(&mut raft, row::LOG, &file.kept().encode())?;
            }
        }
        let cluster = read_raft_row(&raft, row::CLUSTER, Reader::fixed)?;
        (required_number(&raft, row::NODE)?, cluster, required_number(&raft, row::GENERATION)?)
    };
    database::remove_others(&transaction, generation)?;
    drop(StateTables::open(&transaction, generation, &LogContents::settled_below(0, Arc::clone(file)))?);
    transaction.commit().map_err(TableError::database)?;
    Ok((node, cluster))
}

/// Generates a node id. The upper half identifies the name, for operators. The random lower half makes each disk
/// another node: a pod that lost its disk must not vote as the node that it was.
fn new_node(name: &str) -> u64 {
    let half = u64::from(crc32fast::hash(name.as_bytes()));
    half << 32 | Entropy.next_u64() >> 32
}
