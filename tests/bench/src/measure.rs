//! Measures load on running processes, and prints the results.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use xtask::terminal::{Colour, line, paint, progress};

use crate::load::{BenchLoad, Latencies};
use crate::process::BenchProcess;

/// Interval of the memory readings under load.
const SAMPLING_INTERVAL: Duration = Duration::from_millis(50);

const NANOS_PER_MICRO: f64 = 1e3;

/// The result of one load.
#[derive(Serialize)]
pub(crate) struct Sample {
    pub(crate) requests_per_second: f64,
    pub(crate) p50_micros: f64,
    pub(crate) p99_micros: f64,
    pub(crate) p999_micros: f64,
    /// CPU time per request of all processes together, in microseconds.
    pub(crate) cpu_micros: f64,
    /// Peak resident memory of each process, in MiB.
    pub(crate) memory_mib: Vec<f64>,
}

/// Runs the load, and measures the CPU time per request and the peak memory of `processes`, each
/// with its child processes.
pub(crate) fn measure(load: &BenchLoad, processes: &[BenchProcess]) -> Result<Sample> {
    let mut cpu_micros_before = 0.0;
    let is_load_finished = AtomicBool::new(false);
    let (latencies, memory_mib) = std::thread::scope(|scope| {
        let sampler = scope.spawn(|| sample_peak_memory(processes, &is_load_finished));
        // The callback runs after the warm-up, whose CPU time must not count.
        let latencies = load.run(|| {
            cpu_micros_before = cpu_micros(processes)?;
            Ok(())
        });
        // Stop the sampler even if the load failed, or the scope would never end.
        is_load_finished.store(true, Ordering::Relaxed);
        let peaks = sampler.join().expect("the sampler does not panic");
        (latencies, peaks)
    });

    let Latencies { histogram, elapsed } = latencies?;
    let request_count = histogram.len() as f64;
    let cpu_micros_used = cpu_micros(processes)? - cpu_micros_before;
    Ok(Sample {
        requests_per_second: request_count / elapsed.as_secs_f64(),
        p50_micros: histogram.value_at_quantile(0.5) as f64 / NANOS_PER_MICRO,
        p99_micros: histogram.value_at_quantile(0.99) as f64 / NANOS_PER_MICRO,
        p999_micros: histogram.value_at_quantile(0.999) as f64 / NANOS_PER_MICRO,
        cpu_micros: cpu_micros_used / request_count,
        memory_mib,
    })
}

/// Returns the highest [`memory`] of each process until `done` is set.
fn sample_peak_memory(processes: &[BenchProcess], done: &AtomicBool) -> Vec<f64> {
    // Listing all processes for each reading would take a tenth of two CPUs from the measured ones.
    // If a process has ended, the load fails.
    let trees: Vec<_> = processes
        .iter()
        .map(|process| process_tree(process).unwrap_or_default())
        .collect();

    let mut peaks = vec![0.0; processes.len()];
    while !done.load(Ordering::Relaxed) {
        for (peak, tree) in peaks.iter_mut().zip(&trees) {
            *peak = resident_mib(tree.keys().filter_map(|id| read_stat(*id))).max(*peak);
        }
        std::thread::sleep(SAMPLING_INTERVAL);
    }
    peaks
}

/// Resident memory in MiB of a process and its descendants.
pub(crate) fn memory(process: &BenchProcess) -> Result<f64> {
    Ok(resident_mib(process_tree(process)?.into_values()))
}

fn resident_mib(stats: impl Iterator<Item = ProcessStat>) -> f64 {
    let pages: u64 = stats.map(|stat| stat.resident_pages).sum();
    pages as f64 * rustix::param::page_size() as f64 / f64::from(1 << 20)
}

/// The memory of one process, without its descendants.
pub(crate) struct ProcessMemory {
    pub(crate) resident_mib: f64,
    /// The part that is not backed by files, which the kernel cannot reclaim.
    pub(crate) anonymous_mib: f64,
    /// The highest resident memory since the start.
    pub(crate) peak_mib: f64,
}

impl ProcessMemory {
    pub(crate) fn of(process: &BenchProcess) -> Result<Self> {
        let status = fs::read_to_string(format!("/proc/{}/status", process.id()))?;
        Ok(Self {
            resident_mib: status_mib(&status, "VmRSS:")?,
            anonymous_mib: status_mib(&status, "RssAnon:")?,
            peak_mib: status_mib(&status, "VmHWM:")?,
        })
    }
}

fn status_mib(status: &str, field: &str) -> Result<f64> {
    let kib = status
        .lines()
        .find_map(|line| line.strip_prefix(field)?.strip_suffix(" kB"))
        .context("a measured process has ended")?;
    Ok(kib.trim().parse::<f64>()? / 1024.0)
}

/// CPU time of the processes and their descendants.
fn cpu_micros(processes: &[BenchProcess]) -> Result<f64> {
    let mut ticks = 0;
    for process in processes {
        for stat in process_tree(process)?.into_values() {
            ticks += stat.user_ticks + stat.system_ticks;
        }
    }
    Ok(ticks as f64 / rustix::param::clock_ticks_per_second() as f64 * 1e6)
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct ProcessStat {
    parent: u32,
    user_ticks: u64,
    system_ticks: u64,
    resident_pages: u64,
}

/// Returns a process and its descendants, by their ids.
fn process_tree(root: &BenchProcess) -> Result<BTreeMap<u32, ProcessStat>> {
    let stats = all_processes()?;
    ensure!(
        stats.contains_key(&root.id()),
        "a measured process has ended"
    );

    let mut tree = BTreeMap::new();
    let mut unvisited = vec![root.id()];
    while let Some(id) = unvisited.pop() {
        tree.insert(id, stats[&id]);
        let children = stats.iter().filter(|(_, stat)| stat.parent == id);
        unvisited.extend(children.map(|(child, _)| *child));
    }
    Ok(tree)
}

fn all_processes() -> Result<BTreeMap<u32, ProcessStat>> {
    let entries = fs::read_dir("/proc").context("cannot list processes")?;
    let mut stats = BTreeMap::new();
    for entry in entries.flatten() {
        let Ok(id) = entry.file_name().to_string_lossy().parse() else {
            continue;
        };
        if let Some(stat) = read_stat(id) {
            stats.insert(id, stat);
        }
    }
    Ok(stats)
}

/// Returns `None` if the process has ended.
fn read_stat(id: u32) -> Option<ProcessStat> {
    parse_stat(&fs::read_to_string(format!("/proc/{id}/stat")).ok()?)
}

/// Parses `/proc/<id>/stat`, whose fields are numbered as in proc(5). The name in field 2 may
/// contain blanks and parentheses.
fn parse_stat(text: &str) -> Option<ProcessStat> {
    const FIRST: usize = 3;

    let (_, after_name) = text.rsplit_once(')')?;
    let fields: Vec<&str> = after_name.split_ascii_whitespace().collect();
    Some(ProcessStat {
        parent: fields.get(4 - FIRST)?.parse().ok()?,
        user_ticks: fields.get(14 - FIRST)?.parse().ok()?,
        system_ticks: fields.get(15 - FIRST)?.parse().ok()?,
        resident_pages: fields.get(24 - FIRST)?.parse().ok()?,
    })
}

/// Running processes that are compared with others.
pub(crate) struct BenchTarget<Kind> {
    /// Converts into the target's name in tables.
    pub(crate) kind: Kind,
    pub(crate) processes: Vec<BenchProcess>,
    pub(crate) addresses: Vec<SocketAddr>,
}

/// All samples of one target in one table.
#[derive(Serialize)]
pub(crate) struct BenchCase {
    table: String,
    target: &'static str,
    samples: Vec<Sample>,
}

impl BenchCase {
    fn new(table: &str, target: &'static str) -> Self {
        Self {
            table: table.to_owned(),
            target,
            samples: Vec::new(),
        }
    }

    fn add_sample(&mut self, load: &BenchLoad, processes: &[BenchProcess]) -> Result<()> {
        let Self { table, target, .. } = self;
        let sample = measure(load, processes).with_context(|| format!("{table}: {target}"))?;
        let rate = sample.requests_per_second;
        progress(&format!("{table}: {target:<12} {rate:>7.0}/s"));
        self.samples.push(sample);
        Ok(())
    }

    fn median(&self, value: fn(&Sample) -> f64) -> f64 {
        quantile(self.samples.iter().map(value), 0.5)
    }

    /// Returns the median of each round's own ratio of throughputs.
    fn throughput_relative_to(&self, other: &Self) -> f64 {
        let ratios = std::iter::zip(&self.samples, &other.samples)
            .map(|(sample, base)| sample.requests_per_second / base.requests_per_second);
        quantile(ratios, 0.5)
    }

    fn row(&self, gateway: Option<&Self>) -> Vec<String> {
        let ratio = match gateway {
            Some(gateway) => format!("{:.2}", self.throughput_relative_to(gateway)),
            None => String::new(),
        };
        vec![
            self.target.to_owned(),
            format!("{:.0}", self.median(|sample| sample.requests_per_second)),
            format!("{:.0}", self.median(|sample| sample.p50_micros)),
            format!("{:.0}", self.median(|sample| sample.p99_micros)),
            format!("{:.0}", self.median(|sample| sample.p999_micros)),
            format!("{:.1}", self.median(|sample| sample.cpu_micros)),
            format!(
                "{:.1}",
                self.median(|sample| sample.memory_mib.iter().sum())
            ),
            ratio,
        ]
    }
}

/// Measures the targets in alternation, so that other activity on the machine affects all alike.
/// `load_for` returns the load for a target, or `None` to skip it.
pub(crate) fn compare<Kind: Copy + Into<&'static str>>(
    table_title: &str,
    rounds: usize,
    targets: &mut [BenchTarget<Kind>],
    load_for: impl Fn(&BenchTarget<Kind>) -> Result<Option<BenchLoad>>,
) -> Result<Vec<BenchCase>> {
    let mut cases: Vec<_> = targets
        .iter()
        .map(|target| BenchCase::new(table_title, target.kind.into()))
        .collect();

    for round in 0..rounds {
        for position in 0..targets.len() {
            // Rotate the order in each round, so that no target always runs first.
            let index = (position + round) % targets.len();
            let target = &mut targets[index];
            for process in &mut target.processes {
                process.check_alive()?;
            }
            if let Some(load) = load_for(target)? {
                cases[index].add_sample(&load, &target.processes)?;
            }
        }
    }

    cases.retain(|case| !case.samples.is_empty());
    print_cases(&cases);
    Ok(cases)
}

/// Prints medians over the rounds.
fn print_cases(cases: &[BenchCase]) {
    let Some(first) = cases.first() else { return };
    let gateway = cases.iter().find(|case| case.target == "gateway");
    let rows = cases.iter().map(|case| case.row(gateway));

    let head = [
        "target",
        "req/s",
        "p50 µs",
        "p99 µs",
        "p99.9 µs",
        "CPU µs/req",
        "RSS MiB",
        "req/s ÷ gateway",
    ];
    print_table(&first.table, &head, &rows.collect::<Vec<_>>());
}

/// Prints a table with the first column aligned to the left, the others to the right.
pub(crate) fn print_table(title: &str, head: &[&str], rows: &[Vec<String>]) {
    line(&format!("\n{}", paint(Colour::Bold, title)));
    let head: Vec<String> = head.iter().map(|text| (*text).to_owned()).collect();
    let all_rows: Vec<_> = std::iter::once(&head).chain(rows).collect();

    let mut widths = vec![0; head.len()];
    for row in &all_rows {
        for (width, cell) in widths.iter_mut().zip(*row) {
            *width = cell.chars().count().max(*width);
        }
    }

    for row in all_rows {
        let mut text = format!("{:<width$}", row[0], width = widths[0]);
        for (cell, width) in row.iter().zip(&widths).skip(1) {
            text += &format!("  {cell:>width$}");
        }
        line(&text);
    }
}

/// Returns a table row with `name` and these quantiles of the latencies.
pub(crate) fn latency_row(name: &str, millis: &[f64], quantiles: &[f64]) -> Vec<String> {
    let mut row = vec![name.to_owned()];
    for &part in quantiles {
        row.push(format!("{:.2}", quantile(millis.iter().copied(), part)));
    }
    row
}

/// Returns the nearest-rank quantile, or NaN without values.
pub(crate) fn quantile(values: impl IntoIterator<Item = f64>, quantile: f64) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    #[expect(
        clippy::cast_sign_loss,
        clippy::cast_possible_truncation,
        reason = "a quantile of a length is an index"
    )]
    let rank = (values.len() as f64 * quantile).ceil() as usize;
    values
        .get(rank.saturating_sub(1))
        .copied()
        .unwrap_or(f64::NAN)
}

/// Times writes of 4 KiB with `fdatasync` on the disk of `dir`, in milliseconds each. This is the
/// lower bound for the latency of a durable operation.
pub(crate) fn time_disk_syncs(dir: &Path) -> Result<Vec<f64>> {
    const TMPFS_MAGIC: u64 = 0x0102_1994;
    const FILE_BYTES: u64 = 1 << 20;
    const WRITE_BYTES: usize = 4096;

    let filesystem_type = rustix::fs::statfs(dir)?.f_type;
    ensure!(
        u64::try_from(filesystem_type) != Ok(TMPFS_MAGIC),
        "{} is in memory: set TMPDIR to a disk",
        dir.display()
    );

    let file = File::create(dir.join("disk"))?;
    // Allocate the blocks first, so that the timed syncs only flush data.
    file.write_all_at(&vec![0; usize::try_from(FILE_BYTES)?], 0)?;
    file.sync_all()?;

    let mut millis = Vec::new();
    for offset in (0..FILE_BYTES).step_by(WRITE_BYTES) {
        let start = Instant::now();
        file.write_all_at(&[b'd'; WRITE_BYTES], offset)?;
        file.sync_data()?;
        millis.push(start.elapsed().as_secs_f64() * 1e3);
    }
    Ok(millis)
}

/// Writes all measurements, if a file is given.
pub(crate) fn write_json(file: Option<&Path>, measurements: &impl Serialize) -> Result<()> {
    let Some(file) = file else { return Ok(()) };
    fs::write(file, serde_json::to_string_pretty(measurements)?)
        .with_context(|| format!("cannot write {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_process_statistics_after_any_name() {
        let line = "1234 (a ) b) S 7 1234 1234 0 -1 4194560 100 200 0 0 31 11 5 6 20 0 1 0 100 \
                    1000000 345 18446744073";
        let expected = ProcessStat {
            parent: 7,
            user_ticks: 31,
            system_ticks: 11,
            resident_pages: 345,
        };

        assert_eq!(parse_stat(line), Some(expected));
        assert_eq!(parse_stat("1234 (short) S 7"), None);
    }

    #[test]
    fn quantiles_are_measured_values() {
        assert_eq!(quantile((1..=100).map(f64::from), 0.99), 99.0);
        assert_eq!(quantile([3.0, 1.0, 2.0], 0.5), 2.0);
        assert_eq!(quantile([7.0], 0.0), 7.0);
        assert!(quantile([], 0.5).is_nan());
    }
}
