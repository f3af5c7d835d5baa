//! Freezes a process, pages its memory out as the node agent does, and verifies the memory after
//! the thaw. Usage: `pager POD`, the cgroup of a pod with the container `container`. The process
//! also reads the disk `/dev/zram1`.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::AtomicBool;

use anyhow::{Context, Result, ensure};
use slimfaas_agent::freezer::containers::Containers;

const BYTES: usize = 128 << 20;

fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let pod = arguments.next().context("no pod")?;
    if arguments.next().is_some() {
        use_memory(&pod)
    } else {
        page_out(Path::new(&pod))
    }
}

/// Returns a different word for each index: zram stores same-filled pages without using memory.
fn word(index: usize) -> u64 {
    (index as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

/// Fills memory, and checks it after the next line of the input.
fn use_memory(pod: &str) -> Result<()> {
    fs::write(
        format!("{pod}/container/cgroup.procs"),
        std::process::id().to_string(),
    )?;

    let words: Vec<u64> = (0..BYTES / 8).map(word).collect();
    // The kernel drops a block device's page cache when the device is closed.
    let mut disk = fs::File::open("/dev/zram1")?;
    std::io::copy(&mut disk, &mut std::io::sink())?;

    println_now("ready")?;
    std::io::stdin().lock().read_line(&mut String::new())?;

    let is_intact = words.into_iter().eq((0..BYTES / 8).map(word));
    ensure!(is_intact, "memory was lost");
    println_now("the memory came back")
}

fn println_now(line: &str) -> Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{line}")?;
    Ok(out.flush()?)
}

/// Starts the process that uses memory, and pages it out while it waits for input.
fn page_out(pod: &Path) -> Result<()> {
    let mut child = Command::new(std::env::current_exe()?)
        .arg(pod)
        .arg("use")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut output = BufReader::new(child.stdout.take().context("it has an output")?).lines();
    output.next().context("it has ended")??;

    let containers = Containers::find(pod, &["container".into()])?;
    freeze_and_page_out(&containers, &pod.join("container"))?;
    containers.thaw()?;

    writeln!(child.stdin.take().context("it has an input")?, "go on")?;
    println_now(&output.next().context("it has ended")??)
}

/// Pages out a frozen container, and checks that less than a quarter of its memory stays resident.
fn freeze_and_page_out(containers: &Containers, cgroup: &Path) -> Result<()> {
    let resident_before_mib = read_mib(cgroup, "memory.current")?;
    let cache_before_mib = page_cache_mib(cgroup)?;

    ensure!(containers.freeze()?, "failed to freeze the container");
    let is_cancelled = AtomicBool::new(false);
    let is_paged_out = containers.page_out(Path::new("/proc"), &is_cancelled)?;

    let resident_after_mib = read_mib(cgroup, "memory.current")?;
    let swapped_mib = read_mib(cgroup, "memory.swap.current")?;
    ensure!(
        is_paged_out && resident_after_mib < resident_before_mib / 4,
        "still in memory: {resident_after_mib} of {resident_before_mib} MiB, \
         {swapped_mib} MiB are in swap"
    );

    let swap_limit = fs::read_to_string(cgroup.join("memory.swap.max"))?;
    ensure!(
        swap_limit.trim() == "0",
        "swap is still enabled after paging out"
    );

    let cache_after_mib = page_cache_mib(cgroup)?;
    println_now(&format!(
        "paged out: {swapped_mib} of {resident_before_mib} MiB are in swap space, \
         {resident_after_mib} are left; {cache_after_mib} of {cache_before_mib} MiB of files stay"
    ))
}

fn read_mib(cgroup: &Path, file: &str) -> Result<u64> {
    let bytes: u64 = fs::read_to_string(cgroup.join(file))?.trim().parse()?;
    Ok(bytes >> 20)
}

/// Rounds to the nearest MiB, since `memory.stat` can lag by a batch of pages for each CPU.
fn page_cache_mib(cgroup: &Path) -> Result<u64> {
    let stat = fs::read_to_string(cgroup.join("memory.stat"))?;
    let bytes = stat
        .lines()
        .find_map(|line| line.strip_prefix("file "))
        .context("a kernel counts these")?;
    let half_mib = 1 << 19;
    Ok((bytes.parse::<u64>()? + half_mib) >> 20)
}
