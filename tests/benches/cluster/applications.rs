//! Compares cold starts of real applications with thawing their frozen pods.
//! `docs/reference/benchmarks.md` has the results.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::http1::Connection;
use slimfaas_tests::report;
use slimfaas_tests::tools;

use super::cluster::{TIMEOUT, wait};
use super::fixture::Fixture;
use super::freezable::{
    NEVER_PAGE_OUT, PAGE_OUT_AT_ONCE, QUIET, Zram, application, install, is_frozen, memory, pod_of,
    wait_frozen,
};

/// Environment variable with the number of thaws of each application.
const THAWS_VARIABLE: &str = "SLIMFAAS_FREEZE_WAKES";
const DEFAULT_THAWS: usize = 50;
const COLD_STARTS: usize = 5;
/// Pods of the same application that are frozen together.
const MANY_PODS: u64 = 30;
/// Maximum startup time of a JVM on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum time to freeze a pod and page out its memory.
const PAGE_OUT: Duration = Duration::from_secs(15);
/// Paging out has ended when at most `SETTLED_MIB` become available within `SETTLE_TIME`.
const SETTLED_MIB: u64 = 20;
const SETTLE_TIME: Duration = Duration::from_secs(5);

fn words(command: &[&str]) -> Vec<String> {
    command.iter().map(ToString::to_string).collect()
}

/// Returns the name and command of each application. The pods mount the binaries from this machine.
fn applications() -> Result<Vec<(&'static str, Vec<String>)>> {
    let node = "require('http').createServer((_, answer) => answer.end('[]')).listen(8080)";
    let python = "from wsgiref.simple_server import make_server as make\n\
                  def app(_, start):\n start('200 OK', []); return [b'[]']\n\
                  make('', 8080, app).serve_forever()";
    let fileserver = tools::find("fileserver")?.display().to_string();
    let java = tools::find("java")?.canonicalize()?.display().to_string();
    let jar = spring()?.display().to_string();

    Ok(vec![
        ("spring-boot", words(&[&java, "-jar", &jar])),
        ("node", words(&["/usr/bin/node", "-e", node])),
        ("python", words(&["/usr/bin/python3", "-c", python])),
        ("go", words(&[&fileserver, ":8080", "/etc/ssl"])),
    ])
}

/// Builds the Spring Boot application.
fn spring() -> Result<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let out = root.join("../target/applications");
    std::fs::create_dir_all(&out)?;
    let out = out.canonicalize()?;

    let status = Command::new("mvn")
        .args(["--quiet", "--batch-mode", "package"])
        .arg(format!("-Dout={}", out.display()))
        .current_dir(root.join("applications/spring"))
        .status()?;
    ensure!(status.success(), "Maven has failed");
    Ok(out.join("spring.jar"))
}

/// Returns the latency of one request through the gateway.
fn call(fixture: &Fixture, name: &str) -> Result<Duration> {
    let began = Instant::now();
    let answer = fixture.call(&format!("/function/{name}/"))?;
    ensure!(
        answer.status == 200,
        "{name}: {} {}",
        answer.status,
        answer.text()
    );
    Ok(began.elapsed())
}

/// Returns the memory that the device uses, in MiB.
fn zram_used() -> Result<u64> {
    let text = std::fs::read_to_string("/sys/block/zram0/mm_stat")?;
    let bytes: u64 = text
        .split_whitespace()
        .nth(2)
        .context("its third number")?
        .parse()?;
    Ok(bytes >> 20)
}

fn percentile_ms(times: &mut [Duration], percent: usize) -> f64 {
    times.sort_unstable();
    let index = (times.len() * percent / 100).min(times.len() - 1);
    times[index].as_secs_f64() * 1000.0
}

/// Runs all measurements, which takes about 25 minutes and 12 GiB of memory.
pub(super) fn compare() -> Result<()> {
    measure("frozen", NEVER_PAGE_OUT)?;
    measure_paged_out()?;
    measure_many_pods()
}

fn measure_paged_out() -> Result<()> {
    let _zram = Zram::start("16G")?;
    measure("paged out", PAGE_OUT_AT_ONCE)
}

/// Reports how fast each application thaws with the setting `page_out`. `state` labels the rows.
fn measure(state: &str, page_out: &str) -> Result<()> {
    let thaw_count = match std::env::var(THAWS_VARIABLE) {
        Ok(text) => text.parse::<usize>()?,
        Err(_) => DEFAULT_THAWS,
    };
    let applications = applications()?;
    let test_name = format!("applications-{}", state.replace(' ', "-"));
    let Some(fixture) = install(&test_name, &[QUIET, page_out])? else {
        return Ok(());
    };

    report::line(
        "| application | state | first byte, median | 99th percentile \
         | MiB resident before → after |",
    );
    let mut deployments = Vec::new();
    for (name, command) in &applications {
        // Cold starts do not depend on paging, so one of the runs measures them.
        if page_out == NEVER_PAGE_OUT {
            let columns = cold_starts(&fixture, name, command)?;
            report::line(format_args!("| {name} | cold | {columns} | |"));
        }
        deployments.push(Thaws::deploy(&fixture, name, command)?);
    }

    // Round-robin, since each application takes some seconds to be frozen again.
    for _ in 0..thaw_count {
        for deployment in &mut deployments {
            deployment.measure_one(&fixture, page_out)?;
        }
    }

    for deployment in deployments {
        deployment.report(&fixture, state)?;
    }
    Ok(())
}

/// The measurements of one application.
struct Thaws {
    name: &'static str,
    awake_kib: u64,
    frozen_kib: u64,
    times: Vec<Duration>,
}

impl Thaws {
    fn deploy(fixture: &Fixture, name: &'static str, command: &[String]) -> Result<Self> {
        fixture.apply(&application(name, command, 0)?.to_string())?;
        fixture.wait_known(name)?;
        call(fixture, name)?;

        let (resident, _swapped) = memory(fixture, name)?;
        Ok(Self {
            name,
            awake_kib: resident,
            frozen_kib: resident,
            times: Vec::new(),
        })
    }

    fn measure_one(&mut self, fixture: &Fixture, page_out: &str) -> Result<()> {
        wait_frozen(fixture, self.name)?;
        if page_out == PAGE_OUT_AT_ONCE {
            self.frozen_kib = wait_paged_out(fixture, self.name, self.awake_kib)?;
        }
        self.times.push(call(fixture, self.name)?);
        Ok(())
    }

    fn report(mut self, fixture: &Fixture, state: &str) -> Result<()> {
        let name = self.name;
        let container = &pod_of(fixture, name)?["status"]["containerStatuses"][0];
        ensure!(container["restartCount"] == 0, "{name} has restarted");

        let median = percentile_ms(&mut self.times, 50);
        let p99 = percentile_ms(&mut self.times, 99);
        report::line(format_args!(
            "| {name} | {state} | {median:.1} ms | {p99:.1} ms | {} → {} |",
            self.awake_kib / 1024,
            self.frozen_kib / 1024
        ));
        Ok(())
    }
}

/// Waits until at most half of `awake` KiB are resident, and returns how many are.
fn wait_paged_out(fixture: &Fixture, name: &str, awake: u64) -> Result<u64> {
    let mut began = Instant::now();
    let awaited = format!("the memory of {name} is paged out");
    wait(&awaited, TIMEOUT, || {
        let (resident, swapped) = memory(fixture, name)?;
        if resident * 2 <= awake && swapped > 0 {
            return Ok(Some(resident));
        }

        // Pages that a probe uses stay resident until the pod is called and frozen again.
        if began.elapsed() > PAGE_OUT {
            report::line(format_args!(
                "{name}: {resident} of {awake} KiB resident, {swapped} KiB swapped; retrying"
            ));
            call(fixture, name)?;
            began = Instant::now();
        }
        Ok(None)
    })
}

/// Median and 99th percentile of starts from zero.
fn cold_starts(fixture: &Fixture, name: &str, command: &[String]) -> Result<String> {
    let mut times = Vec::new();
    // A Deployment for each start: the gateway backs off when another client keeps scaling one to
    // zero.
    for start in 0..COLD_STARTS {
        let name = format!("{name}-{start}");
        fixture.apply(&application(&name, command, 0)?.to_string())?;
        fixture.wait_known(&name)?;
        times.push(call(fixture, &name)?);

        fixture.kubectl(&["delete", "deployment", &name])?;
        wait("it has stopped", TIMEOUT, || {
            let pods = fixture.list("pods", &format!("app={name}"))?;
            Ok(pods.is_empty().then_some(()))
        })?;
    }

    let median = percentile_ms(&mut times, 50);
    let slowest = percentile_ms(&mut times, 99);
    Ok(format!("{median:.0} ms | {slowest:.0} ms"))
}

/// Measures the memory of many frozen pods, and the time to thaw all of them at once.
fn measure_many_pods() -> Result<()> {
    let _zram = Zram::start("16G")?;
    let Some(fixture) = install("crowd", &[QUIET, PAGE_OUT_AT_ONCE])? else {
        return Ok(());
    };
    // The first application is Spring Boot.
    let (name, command) = applications()?.swap_remove(0);
    let manifests = many_pods(name, &command)?;

    // The pods' memory is measured as the drop in the machine's available memory.
    let available_before_mib = available_mib()?;
    fixture.apply(&manifests.to_string())?;
    wait("all pods are ready", START_TIMEOUT * 3, || {
        let ready = fixture.get("deployment", name)?["status"]["readyReplicas"].as_u64();
        Ok((ready == Some(MANY_PODS)).then_some(()))
    })?;
    let awake_mib = available_before_mib.saturating_sub(available_mib()?);

    wait("all pods are frozen", START_TIMEOUT, || {
        Ok(is_frozen(&fixture, name)?.then_some(()))
    })?;
    wait_until_memory_settles()?;
    let frozen_mib = available_before_mib.saturating_sub(available_mib()?);
    let compressed_mib = zram_used()?;

    let response_times = call_at_once(&fixture.list("pods", &format!("app={name}"))?)?;
    let slowest = response_times
        .iter()
        .max()
        .context("no pod has an address")?;
    report::line(format_args!(
        "{} pods: {awake_mib} MiB awake, {frozen_mib} MiB frozen, of which {compressed_mib} MiB \
         are compressed memory; called at once, all have answered after {slowest:?}",
        response_times.len()
    ));
    Ok(())
}

/// Returns the manifests of an application with [`MANY_PODS`] replicas.
fn many_pods(name: &str, command: &[String]) -> Result<Value> {
    let mut manifests = application(name, command, MANY_PODS)?;
    let pod = &mut manifests["items"][0]["spec"]["template"];
    // The minimum, so that all of them stay.
    pod["metadata"]["annotations"]["SlimFaas/ReplicasMin"] = json!(MANY_PODS.to_string());
    // They start at once, which takes longer than this probe allows.
    pod["spec"]["containers"][0]
        .as_object_mut()
        .context("a container")?
        .remove("livenessProbe");
    Ok(manifests)
}

fn available_mib() -> Result<u64> {
    let text = std::fs::read_to_string("/proc/meminfo")?;
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix("MemAvailable:"))
        .context("MemAvailable is missing")?;
    let kib: u64 = value.trim().trim_end_matches(" kB").parse()?;
    Ok(kib / 1024)
}

fn wait_until_memory_settles() -> Result<()> {
    let mut previous = available_mib()?;
    wait("their memory is paged out", START_TIMEOUT, || {
        std::thread::sleep(SETTLE_TIME);
        let current = available_mib()?;
        let freed = current.saturating_sub(previous);
        previous = current;
        Ok((freed <= SETTLED_MIB).then_some(()))
    })
}

/// Calls all pods concurrently, and returns the time until each has responded.
fn call_at_once(pods: &[Value]) -> Result<Vec<Duration>> {
    let addresses = pods
        .iter()
        .filter_map(|pod| pod["status"]["podIP"].as_str()?.parse().ok());

    let began = Instant::now();
    let calls: Vec<_> = addresses
        .map(|address| std::thread::spawn(move || call_pod(address, began)))
        .collect();
    calls
        .into_iter()
        .map(|call| call.join().expect("no caller panics"))
        .collect()
}

fn call_pod(address: IpAddr, began: Instant) -> Result<Duration> {
    let mut connection = Connection::open(SocketAddr::new(address, 8080))?;
    connection.send("GET / HTTP/1.1\r\nhost: e2e\r\nconnection: close\r\n\r\n")?;
    ensure!(connection.answer()?.status == 200);
    Ok(began.elapsed())
}
