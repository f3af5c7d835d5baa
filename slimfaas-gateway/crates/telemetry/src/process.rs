//! The process metrics of Prometheus' client libraries. They come from `/proc`, and have no series on other systems.

use procfs_core::FromRead as _;
use procfs_core::process::Stat;
use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::{Resource, getrlimit};
use slimfaas_runtime::clock;
use slimfaas_runtime::metrics::{Instruments, Reader, Series};

pub(crate) fn register(instruments: &Instruments) {
    let started = clock::unix_millis() as f64 / 1000.0;
    instruments
        .observe(())
        .counter(
            "process_cpu_seconds_total",
            "User and system CPU time.",
            stat(|stat| (stat.utime + stat.stime) as f64 / clock_ticks_per_second() as f64),
        )
        .gauge("process_resident_memory_bytes", "Resident memory.", stat(|stat| stat.rss as f64 * page_size() as f64))
        .gauge("process_virtual_memory_bytes", "Virtual memory.", stat(|stat| stat.vsize as f64))
        .gauge("process_threads", "Threads.", stat(|stat| stat.num_threads as f64))
        .gauge("process_open_fds", "Open file descriptors.", |(), series| {
            series.single(std::fs::read_dir("/proc/self/fd").ok().map(Iterator::count));
        })
        .gauge("process_max_fds", "Limit of open file descriptors.", |(), series| {
            series.single(getrlimit(Resource::Nofile).current);
        })
        .gauge("process_start_time_seconds", "Unix time of the start.", move |(), series| series.single(started));
}

fn stat(read: fn(Stat) -> f64) -> impl Reader<()> {
    move |(): &(), series: &Series<'_>| series.single(Stat::from_file("/proc/self/stat").ok().map(read))
}
