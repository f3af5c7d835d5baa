//! A bit that flips in a node's Raft log while the node is down.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use slimfaas_tests::report::line;
use slimfaas_tests::wait::eventually;

use super::cluster::NODES;
use super::history::{Call, Kind};
use super::scenario::{PROGRESS_TIMEOUT, Scenario};

#[test]
fn a_flipped_bit_is_detected_logged_and_repaired() -> Result<()> {
    let mut scenario = Scenario::start("flipped-bit")?;
    scenario.load(512);
    scenario.wait_for_accepted(500)?;
    let leader = scenario.cluster.leader()?;
    let node = (leader + 1) % NODES;
    let needle = replicated_body(&scenario, node)?;
    scenario.kill(node)?;
    let dir = scenario.cluster.nodes[node].dir.clone();
    let file = dir.join("log.redb");
    let offsets = offsets(&file, needle.as_bytes())?;
    ensure!(
        !offsets.is_empty(),
        "the node's file does not hold {needle}"
    );
    // All but one of the pages are outdated copies, which are never read.
    offsets.iter().try_for_each(|offset| flip(&file, *offset))?;
    scenario.restart(node)?;
    scenario.cluster.wait_until_healthy()?;
    let aside = dir.join("log.redb.corrupt");
    ensure!(
        aside.exists(),
        "flipped a bit at each of {offsets:?}; no corruption was detected"
    );
    let output = scenario.cluster.nodes[node].output();
    let named = output
        .lines()
        .find(|line| line.contains("ERROR") && line.contains("corrupt"));
    let named = named.with_context(|| format!("the log does not name the corruption: {output}"))?;
    ensure!(
        named.contains(&*aside.to_string_lossy()),
        "the log does not say where the corrupt file is: {named}"
    );
    line(format_args!("crash/flipped-bit: {}", named.trim()));
    // Without the leader, the repaired node is needed for a quorum.
    scenario.kill(leader)?;
    scenario
        .wait_for_accepted(100)
        .context("the repaired node does not complete a quorum")?;
    scenario.restart(leader)?;
    scenario.cluster.wait_until_healthy()?;
    scenario.finish().map(drop)
}

/// Returns part of an acknowledged body, once `node` has it in its log and further writes after it:
/// corruption in the last write looks like an interrupted write.
fn replicated_body(scenario: &Scenario, node: usize) -> Result<String> {
    let events = scenario.history.events();
    let accepted = events
        .iter()
        .rfind(|event| event.call == Call::Enqueue && event.kind == Kind::Ok);
    for _ in 0..3 {
        scenario.wait_for_accepted(50)?;
        let index = scenario
            .cluster
            .metrics()?
            .iter()
            .map(|node| node.applied)
            .max()
            .unwrap_or(0);
        eventually("the node has caught up", PROGRESS_TIMEOUT, || {
            Ok((scenario.cluster.nodes[node].metrics()?.applied >= index).then_some(()))
        })?;
    }
    Ok(format!(
        ";{};",
        accepted.context("nothing was accepted")?.id
    ))
}

/// Returns one offset of `needle` for each page that contains it.
fn offsets(file: &Path, needle: &[u8]) -> Result<Vec<u64>> {
    const PAGE: usize = 4096;
    let bytes = std::fs::read(file)?;
    let mut found: Vec<u64> = Vec::new();
    for (number, page) in bytes.chunks(PAGE).enumerate() {
        let within = page
            .windows(needle.len())
            .position(|window| window == needle);
        found.extend(within.map(|at| (number * PAGE + at + 1) as u64));
    }
    Ok(found)
}

fn flip(file: &Path, at: u64) -> Result<()> {
    let open = || -> std::io::Result<File> { OpenOptions::new().read(true).write(true).open(file) };
    let file = open().with_context(|| format!("cannot open {}", file.display()))?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, at)?;
    file.write_all_at(&[byte[0] ^ 1], at)?;
    file.sync_all()?;
    Ok(())
}
