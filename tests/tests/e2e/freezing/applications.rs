//! Real applications, frozen and started anew: `cargo xtask cluster compare cold-starts`. The results are in
//! `docs/freezing.md`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::report;
use slimfaas_tests::tools;

use super::{SOON, deploy, function, install, is_frozen, pod_of, uninstall, wait_frozen};
use crate::e2e::cluster::wait;
use crate::e2e::fixture::Fixture;

/// Wakes of each application; 50 by default.
const WAKES: &str = "SLIMFAAS_FREEZE_WAKES";
const COLD_STARTS: usize = 5;
/// Pods of the same application that are frozen together.
const CROWD: u64 = 30;
const NEVER: (&str, &str) = ("SLIMFAAS_PAGE_OUT_SECONDS", "1000000");
const AT_ONCE: (&str, &str) = ("SLIMFAAS_PAGE_OUT_SECONDS", "0");
const QUIET: (&str, &str) = ("SLIMFAAS_FREEZE_QUIET_SECONDS", "1");
/// For a JVM on a busy machine.
const START: Duration = Duration::from_secs(300);

/// Name and command. Their programs are those of this machine, whose directories the pods mount.
fn applications() -> Result<Vec<(&'static str, Vec<String>)>> {
    let words = |command: &[&str]| command.iter().map(|word| (*word).to_owned()).collect();
    let node = "require('http').createServer((_, answer) => answer.end('[]')).listen(8080)";
    let python = "from wsgiref.simple_server import make_server as make\n\
                  def app(_, start):\n start('200 OK', []); return [b'[]']\n\
                  make('', 8080, app).serve_forever()";
    let fileserver = tools::find("fileserver")?;
    Ok(vec![
        ("spring-boot", words(&["/usr/bin/java", "-jar", &spring()?.display().to_string()])),
        ("node", words(&["/usr/bin/node", "-e", node])),
        ("python", words(&["/usr/bin/python3", "-c", python])),
        ("go", words(&[&fileserver.display().to_string(), ":8080", "/etc/ssl"])),
    ])
}

/// Builds the Spring Boot application.
fn spring() -> Result<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let out = root.join("../target/applications");
    std::fs::create_dir_all(&out)?;
    let out = out.canonicalize()?;
    let mut maven = Command::new("mvn");
    maven.args(["--quiet", "--batch-mode", "package"]).arg(format!("-Dout={}", out.display()));
    ensure!(maven.current_dir(root.join("applications/spring")).status()?.success(), "Maven has failed");
    Ok(out.join("spring.jar"))
}

/// The manifests of an application.
fn application(name: &str, command: &[String], replicas: u64) -> Result<Value> {
    let program = Path::new(command.last().filter(|_| name == "spring-boot").unwrap_or(&command[0]));
    let own = program.parent().context("a program is in a directory")?.display().to_string();
    let dirs =
        ["/usr", "/lib", "/lib64", "/etc"].into_iter().chain([&*own].into_iter().filter(|own| *own != "/usr/bin"));
    let dirs: Vec<&str> = dirs.collect();
    let volume = |(at, path): (usize, &&str)| json!({"name": format!("v{at}"), "hostPath": {"path": path}});
    let mount = |(at, path): (usize, &&str)| json!({"name": format!("v{at}"), "mountPath": path, "readOnly": true});
    let mut objects = function(
        name,
        &json!({
            "command": command, "volumeMounts": dirs.iter().enumerate().map(mount).collect::<Vec<_>>(),
            "readinessProbe": {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 10, "timeoutSeconds": 5},
            "livenessProbe": {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 10, "timeoutSeconds": 5, "initialDelaySeconds": 60},
        }),
    );
    let deployment = &mut objects["items"][0]["spec"];
    deployment["replicas"] = json!(replicas);
    // Some programs ignore the signal when they are the first process of a container.
    deployment["template"]["spec"]["terminationGracePeriodSeconds"] = json!(1);
    deployment["template"]["spec"]["volumes"] = dirs.iter().enumerate().map(volume).collect();
    Ok(objects)
}

/// Time of a call by the gateway.
fn call(fixture: &Fixture, name: &str) -> Result<Duration> {
    let began = Instant::now();
    let answer = fixture.call(&format!("/function/{name}/"))?;
    ensure!(answer.status == 200, "{name}: {} {}", answer.status, answer.text());
    Ok(began.elapsed())
}

/// The directories below `/proc` of a pod's processes.
fn processes(fixture: &Fixture, name: &str) -> Result<Vec<PathBuf>> {
    let pod = pod_of(fixture, name)?;
    let uid = pod["metadata"]["uid"].as_str().context("a UID")?;
    let dirs = std::fs::read_dir("/proc")?.flatten().map(|entry| entry.path());
    let is_in_pod = |dir: &PathBuf| std::fs::read_to_string(dir.join("cgroup")).is_ok_and(|text| text.contains(uid));
    Ok(dirs.filter(is_in_pod).collect())
}

/// Resident memory of a pod's processes without files, and that in swap space, in KiB.
fn memory(fixture: &Fixture, name: &str) -> Result<(u64, u64)> {
    let mut sums = (0, 0);
    for process in processes(fixture, name)? {
        let status = std::fs::read_to_string(process.join("status")).unwrap_or_default();
        let kib = |name: &str| -> u64 {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            line.and_then(|line| line.trim().split(' ').next()?.parse().ok()).unwrap_or(0)
        };
        sums = (sums.0 + kib("RssAnon:"), sums.1 + kib("VmSwap:"));
    }
    Ok(sums)
}

/// CPU time that a pod's processes have used.
fn cpu_time(fixture: &Fixture, name: &str) -> Result<Duration> {
    /// `USER_HZ`, the same on all architectures of interest.
    const TICKS_PER_SECOND: u64 = 100;
    let mut ticks = 0;
    for process in processes(fixture, name)? {
        let stat = std::fs::read_to_string(process.join("stat"))?;
        // The name of the program, in brackets, may contain spaces. `utime` and `stime` are the fields 14 and 15.
        let (_, fields) = stat.rsplit_once(')').context("a name")?;
        ticks += fields.split_whitespace().skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum::<u64>();
    }
    Ok(Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND))
}

/// Compressed memory as the node's swap space, for as long as it lives.
struct Zram;

impl Zram {
    fn start(size: &str) -> Result<Self> {
        let commands = format!("echo {size} > /sys/block/zram0/disksize && mkswap /dev/zram0 && swapon /dev/zram0");
        let done = Command::new("sh").args(["-euc", &commands]).output()?;
        ensure!(done.status.success(), "no zram: {}", String::from_utf8_lossy(&done.stderr));
        Ok(Self)
    }

    /// MiB that it takes.
    fn used() -> Result<u64> {
        let text = std::fs::read_to_string("/sys/block/zram0/mm_stat")?;
        let bytes: u64 = text.split_whitespace().nth(2).context("its third number")?.parse()?;
        Ok(bytes >> 20)
    }
}

impl Drop for Zram {
    fn drop(&mut self) {
        let commands = "swapoff /dev/zram0; echo 1 > /sys/block/zram0/reset";
        // If it stays, the next start says so.
        let _left_behind = Command::new("sh").args(["-c", commands]).status();
    }
}

fn percentiles(times: &mut [Duration]) -> (f64, f64) {
    times.sort_unstable();
    let millis = |part: usize| times[(times.len() * part / 100).min(times.len() - 1)].as_secs_f64() * 1000.0;
    (millis(50), millis(99))
}

#[test]
#[ignore = "measures for 8 minutes: cargo xtask cluster compare cold-starts"]
fn applications_wake_from_frozen() -> Result<()> {
    measure("frozen", NEVER)
}

#[test]
#[ignore = "measures for 8 minutes: cargo xtask cluster compare cold-starts"]
fn applications_wake_from_swap_space() -> Result<()> {
    let _zram = Zram::start("16G")?;
    measure("paged out", AT_ONCE)
}

fn measure(how: &str, page_out: (&str, &str)) -> Result<()> {
    let wakes = std::env::var(WAKES).map_or(Ok(50), |text| text.parse::<usize>())?;
    let applications = applications()?;
    let Some(fixture) = install(&format!("applications-{}", how.replace(' ', "-")), &[QUIET, page_out])? else {
        return Ok(());
    };
    report::line("| application | state | first byte, median | 99th percentile | MiB resident before → after |");
    let mut measured = Vec::new();
    for (name, command) in &applications {
        fixture.apply(&application(name, command, 0)?.to_string())?;
        fixture.wait_known(name)?;
        if page_out == NEVER {
            report::line(format_args!("| {name} | cold | {} | |", cold_starts(&fixture, name)?));
        }
        call(&fixture, name)?;
        let memory = memory(&fixture, name)?;
        measured.push((*name, memory, memory, Vec::new()));
    }
    // In turns, since each needs some seconds until it is frozen.
    for _ in 0..wakes {
        for (name, before, after, times) in &mut measured {
            wait_frozen(&fixture, name)?;
            if page_out == AT_ONCE {
                wait(&format!("the memory of {name} is out"), SOON, || {
                    *after = memory(&fixture, name)?;
                    Ok((after.0 * 2 <= before.0 && after.1 > 0).then_some(()))
                })?;
            }
            times.push(call(&fixture, name)?);
        }
    }
    for (name, before, after, mut times) in measured {
        let container = &pod_of(&fixture, name)?["status"]["containerStatuses"][0];
        ensure!(container["restartCount"] == 0, "{name} has restarted");
        let ((median, p99), before, after) = (percentiles(&mut times), before.0 / 1024, after.0 / 1024);
        report::line(format_args!("| {name} | {how} | {median:.1} ms | {p99:.1} ms | {before} → {after} |"));
    }
    uninstall(&fixture)
}

/// Median and 99th percentile of starts from zero.
fn cold_starts(fixture: &Fixture, name: &str) -> Result<String> {
    let mut times = Vec::new();
    for _ in 0..COLD_STARTS {
        if fixture.replicas("deployment", name)? > 0 {
            // While it is in use, the gateway would start it again.
            wait_frozen(fixture, name)?;
            fixture.kubectl(&["scale", "deployment", name, "--replicas=0"])?;
        }
        wait("it has stopped", SOON, || Ok(fixture.list("pods", &format!("app={name}"))?.is_empty().then_some(())))?;
        times.push(call(fixture, name)?);
    }
    let (median, slowest) = percentiles(&mut times);
    Ok(format!("{median:.0} ms | {slowest:.0} ms"))
}

#[test]
#[ignore = "needs 12 GiB of memory and 10 minutes: cargo xtask cluster compare cold-starts"]
fn a_crowd_sleeps_in_little_memory() -> Result<()> {
    let _zram = Zram::start("16G")?;
    let Some(fixture) = install("crowd", &[QUIET, AT_ONCE])? else { return Ok(()) };
    let free = || -> Result<u64> {
        let text = std::fs::read_to_string("/proc/meminfo")?;
        let kib = text.lines().find_map(|line| line.strip_prefix("MemAvailable:")).context("it is there")?;
        Ok(kib.trim().split(' ').next().context("a number")?.parse::<u64>()? / 1024)
    };
    let name = "spring-boot";
    let command = applications()?.swap_remove(0).1;
    let mut manifests = application(name, &command, CROWD)?;
    let pod = &mut manifests["items"][0]["spec"]["template"];
    // The minimum, so that all of them stay.
    pod["metadata"]["annotations"]["SlimFaas/ReplicasMin"] = json!(CROWD.to_string());
    // They start at once, which takes longer than this probe allows.
    pod["spec"]["containers"][0].as_object_mut().context("a container")?.remove("livenessProbe");
    let before = free()?;
    fixture.apply(&manifests.to_string())?;
    wait("all of them are ready", START * 3, || {
        let ready = fixture.get("deployment", name)?["status"]["readyReplicas"].as_u64();
        Ok((ready == Some(CROWD)).then_some(()))
    })?;
    let awake = before.saturating_sub(free()?);
    wait("all of them are frozen", START, || Ok(is_frozen(&fixture, name)?.then_some(())))?;
    let mut last = free()?;
    wait("their memory is out", START, || {
        std::thread::sleep(Duration::from_secs(5));
        let now = free()?;
        Ok((now <= std::mem::replace(&mut last, now) + 20).then_some(()))
    })?;
    let (asleep, compressed) = (before.saturating_sub(free()?), Zram::used()?);
    let pods = fixture.list("pods", &format!("app={name}"))?;
    let addresses = pods.iter().filter_map(|pod| pod["status"]["podIP"].as_str()?.parse().ok());
    let began = Instant::now();
    let calls: Vec<_> = addresses
        .map(|address| {
            std::thread::spawn(move || -> Result<Duration> {
                let mut connection = slimfaas_tests::http1::Connection::open(std::net::SocketAddr::new(address, 8080))?;
                connection.send("GET / HTTP/1.1\r\nhost: e2e\r\nconnection: close\r\n\r\n")?;
                ensure!(connection.answer()?.status == 200);
                Ok(began.elapsed())
            })
        })
        .collect();
    let times = calls.into_iter().map(|call| call.join().expect("no caller panics")).collect::<Result<Vec<_>>>()?;
    report::line(format_args!(
        "{} pods: {awake} MiB awake, {asleep} MiB frozen, of which {compressed} MiB are compressed memory; called at once, \
         all have answered after {:?}",
        times.len(),
        times.iter().max().context("there are some")?
    ));
    uninstall(&fixture)
}

/// The swap space is smaller than what is to be paged out.
#[test]
#[ignore = "changes the machine's swap space: cargo xtask cluster compare cold-starts"]
fn pods_stay_frozen_when_the_swap_space_is_full() -> Result<()> {
    let _zram = Zram::start("64M")?;
    let Some(fixture) = install("full_swap", &[QUIET, AT_ONCE])? else { return Ok(()) };
    let program = "import os\nfrom wsgiref.simple_server import make_server as make\nheld = os.urandom(200 << 20)\n\
                   def app(_, start):\n start('200 OK', []); return [str(sum(held[::4096])).encode()]\n\
                   make('', 8080, app).serve_forever()";
    let command = ["/usr/bin/python3", "-c", program].map(str::to_owned);
    fixture.apply(&application("large", &command, 1)?.to_string())?;
    wait("it is ready", START, || {
        Ok((fixture.get("deployment", "large")?["status"]["readyReplicas"] == 1).then_some(()))
    })?;
    fixture.wait_known("large")?;
    let expected = fixture.call("/function/large/")?;
    ensure!(expected.status == 200, "{}", expected.text());
    for _ in 0..3 {
        wait_frozen(&fixture, "large")?;
        std::thread::sleep(Duration::from_secs(5));
        let (resident, swapped) = memory(&fixture, "large")?;
        report::line(format_args!("200 MiB in 64 MiB of swap space: {resident} KiB stayed, {swapped} KiB are out"));
        ensure!(swapped > 0 && resident > 100 * 1024, "the swap space should be full");
        ensure!(is_frozen(&fixture, "large")?);
        ensure!(fixture.call("/function/large/")?.text() == expected.text(), "its memory has changed");
    }
    ensure!(pod_of(&fixture, "large")?["status"]["containerStatuses"][0]["restartCount"] == 0);
    uninstall(&fixture)
}

/// Each kind of probe, for as long as `SLIMFAAS_FREEZE_MINUTES` says.
#[test]
#[ignore = "takes an hour: SLIMFAAS_FREEZE_MINUTES=60 cargo xtask cluster compare cold-starts"]
fn probes_see_a_healthy_pod() -> Result<()> {
    let minutes: u64 = std::env::var("SLIMFAAS_FREEZE_MINUTES").map_or(Ok(5), |text| text.parse())?;
    let Some(fixture) = install("probes", &[QUIET, NEVER])? else { return Ok(()) };
    let http = json!({"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 10});
    let tcp = json!({"tcpSocket": {"port": 8080}, "periodSeconds": 10});
    let grpc = json!({"grpc": {"port": 8080}, "periodSeconds": 10});
    let command = ["/usr/bin/slimfaas", "--version"];
    let exec = json!({"exec": {"command": command}, "periodSeconds": 10, "timeoutSeconds": 2});
    let probes = [("http", http), ("tcp", tcp), ("grpc", grpc), ("exec", exec), ("none", Value::Null)];
    for (name, probe) in &probes {
        deploy(&fixture, name, &json!({"readinessProbe": probe, "livenessProbe": probe}))?;
        wait_frozen(&fixture, name)?;
    }
    let used = || probes.iter().map(|(name, _)| cpu_time(&fixture, name)).collect::<Result<Vec<_>>>();
    let before = used()?;
    let end = Instant::now() + Duration::from_secs(minutes * 60);
    while Instant::now() < end {
        std::thread::sleep(Duration::from_secs(5));
        for (name, _) in &probes {
            let pod = pod_of(&fixture, name)?;
            let container = &pod["status"]["containerStatuses"][0];
            ensure!(container["restartCount"] == 0 && container["ready"] == true, "{name}: {container}");
            ensure!(is_frozen(&fixture, name)?, "{name} is awake: {}", fixture.status(name)?);
        }
    }
    for ((name, _), (after, before)) in probes.iter().zip(used()?.into_iter().zip(before)) {
        let used = after.saturating_sub(before);
        report::line(format_args!(
            "{minutes} minutes frozen, probes: {name}; no restart, always ready, {used:?} of CPU time"
        ));
    }
    uninstall(&fixture)
}
