//! The write-ahead log alone, on a disk that can lose and change data.

use std::sync::Arc;

use openraft::{CommittedLeaderId, EntryPayload};

use super::{LogFile, LogFrame, LogLayout, SLOT_BYTES};
use crate::StorageBackend;
use crate::raft::types::{EntryContent, LogEntry, LogId};
use crate::state::tables::TableError;
use crate::test_util::disk::SimulatedDisk;
use crate::tests::disk::{Half, SurvivingWrites};

/// Builds an entry whose content is derived from its index.
fn entry(term: u64, index: u64, bytes: usize) -> LogEntry {
    let log_id = LogId::new(CommittedLeaderId::new(term, 1), index);
    LogEntry { log_id, payload: EntryPayload::Normal(EntryContent(vec![index as u8; bytes].into())) }
}

fn open(disk: &SimulatedDisk, kept: Option<LogLayout>) -> (Arc<LogFile>, Option<u64>) {
    let (file, last) = LogFile::open(Box::new(disk.log()), kept, None).unwrap();
    (file, last.map(|last| last.index))
}

fn append(file: &LogFile, entries: &[LogEntry]) {
    let mut frame = LogFrame::default();
    entries.iter().for_each(|entry| frame.entry(entry));
    file.write(&mut frame).unwrap();
}

fn cut(file: &LogFile, from: u64) {
    let mut frame = LogFrame::default();
    frame.cut(from);
    file.write(&mut frame).unwrap();
}

/// Returns the term and index of every entry.
fn found(file: &Arc<LogFile>) -> Vec<(u64, u64)> {
    let (entries, is_cut) = file.pin().entries(0, u64::MAX, usize::MAX).unwrap();
    assert!(!is_cut);
    entries.iter().map(|entry| (entry.log_id.leader_id.term, entry.log_id.index)).collect()
}

fn corruption(disk: &SimulatedDisk, kept: LogLayout) -> Option<u64> {
    match LogFile::open(Box::new(disk.log()), Some(kept), None) {
        Err(TableError::CorruptLog { index, .. }) => Some(index),
        Err(error) => panic!("{error}"),
        Ok(_) => None,
    }
}

#[test]
fn reads_entries_as_written_and_overwritten() {
    let disk = SimulatedDisk::default();
    let (file, last) = open(&disk, None);
    assert_eq!(last, None);
    file.grow(SLOT_BYTES).unwrap();
    append(&file, &[entry(1, 0, 10), entry(1, 1, 10), entry(1, 2, 10)]);
    append(&file, &[entry(1, 3, 10)]);
    assert_eq!(found(&file), [(1, 0), (1, 1), (1, 2), (1, 3)]);
    cut(&file, 3);
    cut(&file, 2);
    assert_eq!(found(&file), [(1, 0), (1, 1)], "it ends where it was cut");
    append(&file, &[entry(2, 2, 10), entry(2, 3, 10)]);
    append(&file, &[entry(3, 3, 10)]);
    let expected = [(1, 0), (1, 1), (2, 2), (3, 3)];
    assert_eq!(found(&file), expected);
    let (some, is_cut) = file.pin().entries(1, 9, 1).unwrap();
    assert_eq!((some.len(), is_cut), (1, true));
    file.sync().unwrap();
    let (again, last) = open(&disk, Some(file.kept()));
    assert_eq!((found(&again), last), (expected.to_vec(), Some(3)));
    assert_eq!(again.pin().content(2).unwrap().unwrap(), [2; 10][..]);
    assert_eq!(again.pin().content(4).unwrap(), None);
}

#[test]
fn reuses_slots_without_readers() {
    let disk = SimulatedDisk::default();
    let (file, _) = open(&disk, None);
    let large = usize::try_from(SLOT_BYTES).unwrap() * 3 / 4;
    let mut reader = None;
    for index in 0..20 {
        file.grow(2 * SLOT_BYTES).unwrap();
        append(&file, &[entry(1, index, large)]);
        file.sync().unwrap();
        if index == 2 {
            reader = Some(file.pin());
        }
        if let Some(upto) = index.checked_sub(2) {
            file.purge(upto);
            file.release();
        }
        if index == 10 {
            assert_eq!(
                reader.as_ref().unwrap().content(0).unwrap().unwrap().len(),
                large,
                "the slot is kept for its reader"
            );
            reader = None;
        }
    }
    let slots = disk.log().len().unwrap() / SLOT_BYTES;
    assert!((8..=12).contains(&slots), "what was read is as much as eleven entries: {slots}");
    let (again, last) = open(&disk, Some(file.kept()));
    assert_eq!((found(&again), last), (vec![(1, 18), (1, 19)], Some(19)));
    again.purge(50);
    again.release();
    again.grow(SLOT_BYTES).unwrap();
    append(&again, &[entry(2, 51, 10)]);
    again.sync().unwrap();
    assert_eq!(open(&disk, Some(again.kept())).1, Some(51), "after the installation of a state");
}

/// Synced entries survive any partial write, and later entries follow them.
#[test]
fn recovers_from_unfinished_writes() {
    let outcomes = [
        SurvivingWrites::Nothing,
        SurvivingWrites::Everything,
        SurvivingWrites::Some(0),
        SurvivingWrites::Some(1),
        SurvivingWrites::Some(2),
    ];
    let torn = [SurvivingWrites::Torn(Half::First), SurvivingWrites::Torn(Half::Second)];
    for surviving in outcomes.into_iter().chain(torn) {
        let disk = SimulatedDisk::default();
        let (file, _) = open(&disk, None);
        file.grow(SLOT_BYTES).unwrap();
        append(&file, &[entry(1, 0, 100)]);
        file.sync().unwrap();
        let kept = file.kept();
        for index in 1..=6 {
            append(&file, &[entry(1, index, 100)]);
        }
        let disk = disk.after_power_failure(surviving);
        let (file, last) = open(&disk, Some(kept.clone()));
        let last = last.expect("what was synced is there");
        // This frame is as long as the one that it overwrites, whose successor may still be in the file.
        append(&file, &[entry(2, last + 1, 100)]);
        file.sync().unwrap();
        let (_, after) = open(&disk, Some(kept));
        assert_eq!(after, Some(last + 1), "{surviving:?}");
    }
}

#[test]
fn syncs_what_a_killed_process_wrote() {
    let disk = SimulatedDisk::default();
    let (file, _) = open(&disk, None);
    file.grow(SLOT_BYTES).unwrap();
    file.sync().unwrap();
    append(&file, &[entry(1, 0, 100)]);
    assert_eq!(open(&disk, Some(file.kept())).1, Some(0));
    let disk = disk.after_power_failure(SurvivingWrites::Nothing);
    assert_eq!(open(&disk, Some(file.kept())).1, Some(0));
}

#[test]
fn reports_the_entry_of_any_changed_synced_bit() {
    let disk = SimulatedDisk::default();
    let (file, _) = open(&disk, None);
    file.grow(SLOT_BYTES).unwrap();
    let early = file.kept();
    for index in 0..4 {
        append(&file, &[entry(1, index, 5)]);
        file.sync().unwrap();
    }
    let late = file.kept();
    let end = usize::try_from(late.end).unwrap();
    // All frames have the same length here, and end with padding.
    let (frame, padding) = (end / 4, frame_padding());
    for at in (0..end).filter(|at| at % frame < frame - padding) {
        for bit in 0..8 {
            let changed = disk.after_power_failure(SurvivingWrites::Nothing);
            let mut byte = [0];
            changed.log().read(at as u64, &mut byte).unwrap();
            changed.log().write(at as u64, &[byte[0] ^ 1 << bit]).unwrap();
            let entry = (at / frame) as u64;
            assert_eq!(corruption(&changed, late.clone()), Some(entry), "{at}.{bit}, and the database knows the end");
            // Otherwise the last frame might be one that was not synced.
            let expected = (entry < 3).then_some(entry);
            assert_eq!(corruption(&changed, early.clone()), expected, "{at}.{bit}, and later frames know it");
        }
    }
}

/// Returns the bytes of padding in a frame with one five-byte entry.
fn frame_padding() -> usize {
    let mut frame = LogFrame::default();
    frame.entry(&entry(1, 0, 5));
    let bytes = frame.sealed(0, 0, 0);
    let body = usize::try_from(u32::from_be_bytes([bytes[8], bytes[9], bytes[10], bytes[11]])).unwrap();
    bytes.len() - super::HEAD_BYTES - body
}

#[test]
fn ignores_the_entries_of_another_log() {
    let disk = SimulatedDisk::default();
    let (file, _) = open(&disk, None);
    file.grow(SLOT_BYTES).unwrap();
    append(&file, &[entry(1, 0, 10)]);
    file.sync().unwrap();
    let (other, last) = open(&disk, None);
    assert_eq!(last, None);
    other.grow(SLOT_BYTES).unwrap();
    assert_eq!(disk.log().len().unwrap(), SLOT_BYTES, "its space is used");
    append(&other, &[entry(1, 0, 10)]);
    assert_eq!(found(&other), [(1, 0)]);
}
