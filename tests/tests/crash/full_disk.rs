//! A node whose disk is full: a small file system of its own.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::mount::{UnmountFlags, unmount};
use slimfaas_tests::process::{Scratch, run};
use slimfaas_tests::report::line;
use slimfaas_tests::require::skip_or_fail;

use super::cluster::poll;
use super::history::{Call, Event};
use super::namespaces::unavailable_reason;
use super::scenario::{SUITE, Scenario};

const DISK_BYTES: u64 = 640 << 20;
/// Bytes that the ballast file leaves free.
const FREE_BYTES: u64 = 8 << 20;
/// Bytes that a gateway keeps free by default.
const RESERVE_BYTES: u64 = 256 << 20;
const TIMEOUT: Duration = Duration::from_secs(180);

/// A file system in a file. Unmounted when dropped.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(image: &Path, at: &Path, scratch: &Path) -> Result<Self> {
        std::fs::File::create(image)?.set_len(DISK_BYTES)?;
        let tool = |name: &str, arguments: &[&std::ffi::OsStr]| -> Result<()> {
            let mut command = Command::new(name);
            let path = std::env::var("PATH").unwrap_or_default();
            command.env("PATH", format!("{path}:/usr/sbin:/sbin")).args(arguments);
            let (good, output) = run(name, &mut command, TIMEOUT, scratch)?;
            ensure!(good, "{name} failed: {output}");
            Ok(())
        };
        // No blocks reserved for root, since these tests run as root.
        tool("mkfs.ext4", &["-q".as_ref(), "-F".as_ref(), "-m".as_ref(), "0".as_ref(), image.as_ref()])?;
        std::fs::create_dir_all(at)?;
        tool("mount", &["-o".as_ref(), "loop".as_ref(), image.as_ref(), at.as_ref()])?;
        Ok(Self(at.to_owned()))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Detached at once; the file system goes when the last open file is closed.
        let _unmounted = unmount(&self.0, UnmountFlags::DETACH);
    }
}

#[test]
fn a_full_disk_stops_only_its_node() -> Result<()> {
    const NAME: &str = "a_full_disk_stops_only_its_node";
    if let Some(reason) = unavailable_reason() {
        skip_or_fail(SUITE, NAME, reason);
        return Ok(());
    }
    let mut scenario = Scenario::on_loopback("full-disk")?;
    let scratch = Scratch::new("disk")?;
    // Node 0 bootstraps the cluster, so it is the first leader.
    let dir = scenario.cluster.nodes[0].dir.clone();
    let disk = match SmallDisk::mount(&scratch.path().join("image"), &dir, scratch.path()) {
        Ok(disk) => disk,
        Err(error) => {
            skip_or_fail(SUITE, NAME, format_args!("cannot mount a small file system: {error:#}"));
            return Ok(());
        }
    };
    // With a reserve, the node would reject requests long before its disk is full.
    scenario.cluster.nodes[0].environment = vec![("SlimFaas__Queue__DiskReserveBytes".to_owned(), "0".to_owned())];
    scenario.cluster.start_all()?;
    scenario.load(4096);
    scenario.wait_for_accepted(500)?;
    let ballast = dir.join("ballast");
    fill(&ballast, FREE_BYTES)?;
    let leads = scenario.cluster.leader()? == 0;
    scenario.record_fault(0, "disk full");
    let (failed, output) = scenario.cluster.nodes[0].wait_for_exit(TIMEOUT)?;
    scenario.record_note(0, "ended");
    let error_line = output.lines().find(|line| line.contains("ERROR") && line.contains("No space left on device"));
    ensure!(failed, "the node with a full disk exited with status 0: {output}");
    let Some(error_line) = error_line else { anyhow::bail!("the log does not name the full disk: {output}") };
    line(format_args!("crash/full-disk: (leader: {leads}) {}", error_line.trim()));
    // A crash loop: the node may exit at once or later, but must not report corruption.
    for _ in 0..3 {
        scenario.record_note(0, "start, disk still full");
        let _ended_before_it_listened = scenario.cluster.start(0);
        std::thread::sleep(Duration::from_secs(1));
        scenario.record_fault(0, "kill -9");
        scenario.cluster.kill(0)?;
    }
    ensure!(!dir.join("store.redb.damaged").exists(), "a full disk was taken for corruption");
    std::fs::remove_file(&ballast)?;
    scenario.cluster.nodes[0].environment.clear();
    scenario.restart(0)?;
    scenario.cluster.wait_until_healthy()?;
    check_disk_reserve(&scenario, &ballast)?;
    let finished = scenario.finish();
    drop(disk);
    finished.map(drop)
}

/// Checks that a node with a nearly full disk responds with 507 until space is freed.
fn check_disk_reserve(scenario: &Scenario, ballast: &Path) -> Result<()> {
    let answered = |status: u16, since: u64| {
        let is_it = |event: &Event| {
            let from_it = event.note.as_deref() == Some("node-0");
            event.at > since && event.call == Call::Enqueue && event.status == Some(status) && from_it
        };
        Ok(scenario.history.events().iter().any(is_it).then_some(()))
    };
    fill(ballast, RESERVE_BYTES / 2)?;
    let full = scenario.record_note(0, "nearly full");
    poll("a 507", TIMEOUT, || answered(507, full))?;
    std::fs::remove_file(ballast)?;
    let freed = scenario.record_note(0, "space freed");
    poll("a 202 after space was freed", TIMEOUT, || answered(202, freed))
}

/// Fills the disk except for `free_bytes` bytes.
fn fill(ballast: &Path, free_bytes: u64) -> Result<()> {
    let file = std::fs::File::create(ballast)?;
    let free = rustix::fs::fstatvfs(&file)?;
    let bytes = (free.f_bavail * free.f_frsize).saturating_sub(free_bytes);
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes)?;
    Ok(())
}
