//! A gateway with a function that logs each record it receives, and the analysis of that log.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context, Result};
use slimfaas_tests::process::Scratch;

use super::gateway::Gateway;

/// The local function `shop`, initially scaled to zero.
pub(super) struct RecordingFunction {
    pub(super) gateway: Gateway,
    file: PathBuf,
    _dir: Scratch,
}

/// Summary of the calls that the function received.
#[derive(Debug, Default)]
pub(super) struct Recorded {
    /// Offsets by partition.
    pub(super) offsets: BTreeMap<i32, BTreeSet<i64>>,
    pub(super) calls: usize,
    /// Calls that repeat a record because the gateway delivered a queued request again.
    pub(super) redelivered: usize,
    /// Calls that repeat a record because the connector sent it again.
    pub(super) sent_again: usize,
    /// Records that came before an earlier one of their key.
    pub(super) out_of_order: usize,
}

impl RecordingFunction {
    /// Starts the gateway. Each call of the function takes `millis` milliseconds.
    pub(super) fn start(millis: u32, annotations: &str) -> Result<Self> {
        let dir = Scratch::new("recorded")?;
        let file = dir.path().join("calls");
        let (binary, path) = (env!("CARGO_BIN_EXE_recorder"), file.display());
        let gateway = Gateway::local(&format!(
            "  shop:\n    command: [\"{binary}\", \"{path}\", \"{millis}\"]\n    annotations:\n      \
             SlimFaas/Function: \"true\"\n{annotations}"
        ))?;
        Ok(Self {
            gateway,
            file,
            _dir: dir,
        })
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}", self.gateway.address)
    }

    pub(super) fn calls(&self) -> Result<usize> {
        Ok(std::fs::read(&self.file)
            .unwrap_or_default()
            .iter()
            .filter(|byte| **byte == b'\n')
            .count())
    }

    pub(super) fn recorded(&self) -> Result<Recorded> {
        let text = std::fs::read_to_string(&self.file).unwrap_or_default();
        // The function may still be writing the last line.
        let (complete_lines, _) = text.rsplit_once('\n').unwrap_or_default();

        let mut found = Recorded::default();
        let (mut request_ids, mut last_of_key) = (BTreeSet::new(), BTreeMap::new());
        for line in complete_lines.lines() {
            let fields: Vec<&str> = line.split(' ').collect();
            let [partition, offset, key, request_id] = fields[..] else {
                anyhow::bail!("not a record: {line:?}")
            };
            let (partition, offset) = (
                partition.parse()?,
                offset.parse::<i64>().context("an offset")?,
            );
            found.calls += 1;
            let is_redelivery = request_id != "-" && !request_ids.insert(request_id);
            if found.offsets.entry(partition).or_default().insert(offset) {
                let last = last_of_key.insert(key, offset);
                found.out_of_order += usize::from(last.is_some_and(|last| last > offset));
            } else if is_redelivery {
                found.redelivered += 1;
            } else {
                found.sent_again += 1;
            }
        }
        Ok(found)
    }

    /// Counts the distinct records received.
    pub(super) fn records(&self) -> Result<usize> {
        Ok(self.recorded()?.offsets.values().map(BTreeSet::len).sum())
    }
}
