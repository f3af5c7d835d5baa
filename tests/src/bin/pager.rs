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

/// Fills memory, and checks it after the next line of the input.
fn use_memory(pod: &str) -> Result<()> {
    fs::write(
        format!("{pod}/container/cgroup.procs"),
        std::process::id().to_string(),
    )?;
    // The words differ, since zram stores same-filled pages without using memory.
    let word = |at: usize| (at as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let words: Vec<u64> = (0..BYTES / 8).map(word).collect();
    // The kernel drops a block device's page cache when the device is closed.
    let mut disk = fs::File::open("/dev/zram1")?;
    std::io::copy(&mut disk, &mut std::io::sink())?;
    println_now("ready")?;
    std::io::stdin().lock().read_line(&mut String::new())?;
    ensure!(
        words
            .iter()
            .enumerate()
            .all(|(at, found)| *found == word(at)),
        "memory was lost"
    );
    println_now("the memory came back")
}

fn println_now(line: &str) -> Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{line}")?;
    Ok(out.flush()?)
}

fn page_out(pod: &Path) -> Result<()> {
    let own = std::env::current_exe()?;
    let mut child = Command::new(own)
        .arg(pod)
        .arg("use")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut output = BufReader::new(child.stdout.take().context("it has an output")?).lines();
    output.next().context("it has ended")??;
    let read = |file: &str| fs::read_to_string(pod.join("container").join(file));
    let mebibytes = |file: &str| -> Result<u64> { Ok(read(file)?.trim().parse::<u64>()? >> 20) };
    let files = || -> Result<u64> {
        let stat = read("memory.stat")?;
        let bytes = stat
            .lines()
            .find_map(|line| line.strip_prefix("file "))
            .context("a kernel counts these")?;
        Ok(bytes.parse::<u64>()? >> 20)
    };
    let containers = Containers::find(pod, &["container".into()])?;
    let (before, files_before) = (mebibytes("memory.current")?, files()?);
    ensure!(containers.freeze()?, "it does not stop");
    let is_out = containers.page_out(Path::new("/proc"), &AtomicBool::new(false))?;
    let (after, swapped) = (
        mebibytes("memory.current")?,
        mebibytes("memory.swap.current")?,
    );
    ensure!(
        is_out && after < before / 4,
        "still in memory: {after} of {before} MiB, {swapped} MiB are out"
    );
    ensure!(
        read("memory.swap.max")?.trim() == "0",
        "the container may page out on its own"
    );
    println_now(&format!(
        "paged out: {swapped} of {before} MiB are in swap space, {after} are left; {} of {files_before} MiB of files stay",
        files()?
    ))?;
    containers.thaw()?;
    writeln!(child.stdin.take().context("it has an input")?, "go on")?;
    println_now(&output.next().context("it has ended")??)
}
