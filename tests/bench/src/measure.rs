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

use crate::load::BenchLoad;
use crate::process::BenchProcess;

/// Interval of the memory readings under load.
const SAMPLING_INTERVAL: Duration = Duration::from_millis(50);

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

/// Runs the load and watches `processes`, each with its child processes.
pub(crate) fn measure(load: &BenchLoad, processes: &[BenchProcess]) -> Result<Sample> {
    let cpu = || {
        processes
            .iter()
            .map(|process| Ok(usage(process)?.0))
            .sum::<Result<f64>>()
    };
    let mut cpu_before = 0.0;
    let done = AtomicBool::new(false);
    let (latencies, memory_mib) = std::thread::scope(|scope| {
        let sampler = scope.spawn(|| {
            let mut highest = vec![0.0; processes.len()];
            while !done.load(Ordering::Relaxed) {
                for (highest, process) in highest.iter_mut().zip(processes) {
                    // If the process has ended, the load fails.
                    let (_, memory) = usage(process).unwrap_or_default();
                    *highest = memory.max(*highest);
                }
                std::thread::sleep(SAMPLING_INTERVAL);
            }
            highest
        });
        let latencies = load.run(|| {
            cpu_before = cpu()?;
            Ok(())
        });
        done.store(true, Ordering::Relaxed);
        (
            latencies,
            sampler.join().expect("the sampler does not panic"),
        )
    });
    let latencies = latencies?;
    let requests = latencies.histogram.len() as f64;
    let micros = |quantile| latencies.histogram.value_at_quantile(quantile) as f64 / 1e3;
    Ok(Sample {
        requests_per_second: requests / latencies.elapsed.as_secs_f64(),
        p50_micros: micros(0.5),
        p99_micros: micros(0.99),
        p999_micros: micros(0.999),
        cpu_micros: (cpu()? - cpu_before) / requests,
        memory_mib,
    })
}

/// Resident memory in MiB.
pub(crate) fn memory(process: &BenchProcess) -> Result<f64> {
    Ok(usage(process)?.1)
}

/// CPU time in microseconds and resident memory in MiB of a process with its child processes.
fn usage(process: &BenchProcess) -> Result<(f64, f64)> {
    let mut stats = BTreeMap::new();
    for entry in fs::read_dir("/proc")
        .context("cannot list processes")?
        .flatten()
    {
        let Some(id) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse::<u32>().ok())
        else {
            continue;
        };
        let stat = fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
        stats.extend(parse_stat(&stat).map(|stat| (id, stat)));
    }
    ensure!(
        stats.contains_key(&process.id()),
        "a measured process has ended"
    );
    let (mut ticks, mut pages) = (0, 0);
    let mut open = vec![process.id()];
    while let Some(id) = open.pop() {
        ticks += stats[&id][1] + stats[&id][2];
        pages += stats[&id][3];
        open.extend(
            stats
                .iter()
                .filter(|(_, child)| child[0] == u64::from(id))
                .map(|(child, _)| *child),
        );
    }
    let seconds = ticks as f64 / rustix::param::clock_ticks_per_second() as f64;
    Ok((
        seconds * 1e6,
        pages as f64 * rustix::param::page_size() as f64 / f64::from(1 << 20),
    ))
}

/// Parent, user ticks, system ticks and resident pages in `/proc/<id>/stat`. The name before them
/// may contain blanks and parentheses.
fn parse_stat(text: &str) -> Option<[u64; 4]> {
    let fields: Vec<&str> = text.rsplit_once(')')?.1.split_ascii_whitespace().collect();
    let field = |number: usize| fields.get(number - 3)?.parse().ok();
    Some([field(4)?, field(14)?, field(15)?, field(24)?])
}

/// Running processes that are compared with others.
pub(crate) struct BenchTarget {
    pub(crate) name: &'static str,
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

/// Measures the targets in alternation, so that other activity on the machine affects all alike.
/// `load` returns the load for a target, or `None` to skip it.
pub(crate) fn compare(
    table: &str,
    rounds: usize,
    targets: &mut [BenchTarget],
    load: impl Fn(&BenchTarget) -> Result<Option<BenchLoad>>,
) -> Result<Vec<BenchCase>> {
    let case = |target: &BenchTarget| BenchCase {
        table: table.to_owned(),
        target: target.name,
        samples: Vec::new(),
    };
    let mut cases: Vec<BenchCase> = targets.iter().map(case).collect();
    for round in 0..rounds {
        for position in 0..targets.len() {
            // Each round starts with another target: the first finds the machine in another state.
            let index = (position + round) % targets.len();
            let target = &mut targets[index];
            target
                .processes
                .iter_mut()
                .try_for_each(BenchProcess::check_alive)?;
            let Some(load) = load(target)? else { continue };
            let sample = measure(&load, &target.processes)
                .with_context(|| format!("{table}: {}", target.name))?;
            progress(&format!(
                "{table}: {:<12} {:>7.0}/s",
                target.name, sample.requests_per_second
            ));
            cases[index].samples.push(sample);
        }
    }
    cases.retain(|case| !case.samples.is_empty());
    show(&cases);
    Ok(cases)
}

/// Prints medians over the rounds. The last column is the median of each round's own ratio.
fn show(cases: &[BenchCase]) {
    let Some(first) = cases.first() else { return };
    let gateway = cases.iter().find(|case| case.target == "gateway");
    let rows = cases.iter().map(|case| {
        let median = |value: fn(&Sample) -> f64| quantile(case.samples.iter().map(value), 0.5);
        let pairs = gateway
            .into_iter()
            .flat_map(|gateway| case.samples.iter().zip(&gateway.samples));
        let ratio = quantile(
            pairs.map(|(own, gateway)| own.requests_per_second / gateway.requests_per_second),
            0.5,
        );
        vec![
            case.target.to_owned(),
            format!("{:.0}", median(|sample| sample.requests_per_second)),
            format!("{:.0}", median(|sample| sample.p50_micros)),
            format!("{:.0}", median(|sample| sample.p99_micros)),
            format!("{:.0}", median(|sample| sample.p999_micros)),
            format!("{:.1}", median(|sample| sample.cpu_micros)),
            format!("{:.1}", median(|sample| sample.memory_mib.iter().sum())),
            if ratio.is_nan() {
                String::new()
            } else {
                format!("{ratio:.2}")
            },
        ]
    });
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
    let width = |column: usize| {
        rows.iter()
            .chain([&head])
            .map(|row| row[column].chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..head.len()).map(width).collect();
    for row in [&head].into_iter().chain(rows) {
        let cells = row
            .iter()
            .zip(&widths)
            .skip(1)
            .map(|(text, width)| format!("  {text:>width$}"));
        line(&format!(
            "{:<width$}{}",
            row[0],
            cells.collect::<String>(),
            width = widths[0]
        ));
    }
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

/// Milliseconds that the disk of `dir` takes for each write of 4 KiB with `fdatasync`: the limit of
/// everything durable.
pub(crate) fn disk_syncs(dir: &Path) -> Result<Vec<f64>> {
    const TMPFS_MAGIC: u64 = 0x0102_1994;
    const FILE_BYTES: u64 = 1 << 20;
    let kind = rustix::fs::statfs(dir)?.f_type;
    ensure!(
        u64::try_from(kind) != Ok(TMPFS_MAGIC),
        "{} is in memory: set TMPDIR to a disk",
        dir.display()
    );
    let file = File::create(dir.join("disk"))?;
    // Allocated before, so that only data is synced.
    file.write_all_at(&vec![0; usize::try_from(FILE_BYTES)?], 0)?;
    file.sync_all()?;
    let sync = |offset| {
        let start = Instant::now();
        file.write_all_at(&[b'd'; 4096], offset)?;
        file.sync_data()?;
        Ok(start.elapsed().as_secs_f64() * 1e3)
    };
    (0..FILE_BYTES).step_by(4096).map(sync).collect()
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
        let line = "1234 (a ) b) S 7 1234 1234 0 -1 4194560 100 200 0 0 31 11 5 6 20 0 1 0 100 1000000 345 18446744073";
        assert_eq!(parse_stat(line), Some([7, 31, 11, 345]));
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
