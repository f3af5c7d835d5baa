//! The process metrics of Prometheus' client libraries. They come from `/proc`, and have no series
//! on other systems.

use std::fs::read_dir;

use procfs_core::FromRead as _;
use procfs_core::process::Stat;
use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::{Resource, getrlimit};
use slimfaas_platform::clock;
use slimfaas_platform::metrics::Instruments;

const MILLIS_PER_SECOND: f64 = 1000.0;

/// Declares the process metrics. The time of this call is reported as the start of the process.
pub(crate) fn register(instruments: &Instruments) {
    let started_ms = clock::unix_millis();

    instruments
        .observe(started_ms)
        .total(
            "process_cpu_seconds_total",
            "User and system CPU time.",
            |_| cpu_seconds(),
        )
        .value("process_resident_memory_bytes", "Resident memory.", |_| {
            read_stat().map(|stat| stat.rss * page_size() as u64)
        })
        .value("process_virtual_memory_bytes", "Virtual memory.", |_| {
            read_stat().map(|stat| stat.vsize)
        })
        .value("process_threads", "Threads.", |_| {
            read_stat().map(|stat| stat.num_threads)
        })
        .value("process_open_fds", "Open file descriptors.", |_| {
            read_dir("/proc/self/fd").ok().map(Iterator::count)
        })
        .value("process_max_fds", "Limit of open file descriptors.", |_| {
            getrlimit(Resource::Nofile).current
        })
        .value(
            "process_start_time_seconds",
            "Unix time of the start.",
            |started_ms| *started_ms as f64 / MILLIS_PER_SECOND,
        );
}

fn cpu_seconds() -> Option<f64> {
    let stat = read_stat()?;
    Some((stat.utime + stat.stime) as f64 / clock_ticks_per_second() as f64)
}

fn read_stat() -> Option<Stat> {
    Stat::from_file("/proc/self/stat").ok()
}
