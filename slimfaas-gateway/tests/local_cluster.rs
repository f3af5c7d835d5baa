//! The local orchestrator with real processes: the example function and `/bin/sh`.

#![allow(clippy::unwrap_used, reason = "a failure fails the test")]

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use slimfaas_local::{LocalOptions, LocalOrchestrator, Output, StateDirectory, manifest};
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::visibility::{Trust, Visibility};
use slimfaas_model::function::FunctionId;
use slimfaas_model::spec::Dependency;
use slimfaas_orchestrator::{Orchestrator, Scaling};
use slimfaas_registry::cordon::{Cordon, CordonChange};
use slimfaas_registry::pod::PodState;
use slimfaas_registry::view::{Address, Function};
use slimfaas_registry::{CallerIndex, Registry};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

const SLIMFAAS: &str = env!("CARGO_BIN_EXE_slimfaas");

/// Deadline of every wait; only a failing test reaches it.
const TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A running orchestrator with a directory of its own.
struct Running {
    orchestrator: Arc<LocalOrchestrator>,
    registry: Arc<Registry>,
    directory: PathBuf,
    stop: Option<oneshot::Sender<()>>,
    tasks: JoinSet<()>,
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// The first port of a test; differs between tests and between concurrent runs. All are below the
/// manifest's default ports for gateways.
fn ports(test: u16) -> u16 {
    let run = u16::try_from(std::process::id() % 50).expect("less than 50");
    20_000 + run * 200 + test * 10
}

/// Loads a manifest in which `{exe}` is the `slimfaas` binary and `{dir}` the test's directory.
fn load_manifest(directory: &Path, template: &str) -> manifest::Manifest {
    let text = template
        .replace("{exe}", "${SLIMFAAS_EXE}")
        .replace("{dir}", &directory.display().to_string());
    let file = directory.join("slimfaas.local.yaml");
    fs::write(&file, text).unwrap();

    let env = BTreeMap::from([("SLIMFAAS_EXE".to_owned(), SLIMFAAS.to_owned())]);
    let (manifest, _) = manifest::load(&[file], &[], &env).unwrap();
    manifest
}

/// Starts an orchestrator with `pool` ports. Each test has its own number.
fn run(test: u16, pool: u16, functions: &str) -> Running {
    let directory =
        std::env::temp_dir().join(format!("slimfaas-local-{}-{test}", std::process::id()));
    fs::create_dir_all(&directory).unwrap();

    let first = ports(test);
    let last = first + pool - 1;
    let template = format!("processPorts: {{from: {first}, to: {last}}}\n{functions}");
    let manifest = load_manifest(&directory, &template);

    let state = StateDirectory::open(&manifest, false).unwrap();
    let registry = Registry::new("default");
    let options = LocalOptions {
        output: Output::new(std::io::sink(), false),
        wrapper: Some(SLIMFAAS.into()),
        reload: None,
    };
    let orchestrator =
        LocalOrchestrator::new(manifest, state, Arc::clone(&registry), "default", options);

    let (stop, stopped) = oneshot::channel::<()>();
    let mut tasks = JoinSet::new();
    let running = Arc::clone(&orchestrator).run(Box::pin(async { drop(stopped.await) }));
    tasks.spawn(running);

    Running {
        orchestrator,
        registry,
        directory,
        stop: Some(stop),
        tasks,
    }
}

/// A manifest with the example function as `fib`.
fn example(more: &str) -> String {
    format!(
        "functions:\n  fib:\n    command: ['{{exe}}', example-function]\n    environment: \
         {{FUNCTION_NAME: fib}}\n    health: {{timeoutSeconds: 60}}\n    annotations: \
         {{SlimFaas/Function: 'true', SlimFaas/ReplicasAtStart: '3'}}\n{more}"
    )
}

/// A manifest with a shell script as `fib`.
fn script(script: &str, more: &str) -> String {
    format!(
        "functions:\n  fib:\n    command: [/bin/sh, -c, '{script}']\n    \
         annotations: {{SlimFaas/Function: 'true', SlimFaas/ReplicasMin: '1'}}\n{more}"
    )
}

fn to(replicas: u32) -> Scaling {
    Scaling {
        function: fib(),
        from: 0,
        to: replicas,
        reason: "a test".to_owned(),
        victims: Default::default(),
    }
}

fn fib() -> FunctionId {
    FunctionId::new("default", "fib")
}

impl Running {
    async fn scale(&self, replicas: u32) {
        self.orchestrator.scale(&to(replicas)).await.unwrap();
        assert_eq!(self.function().replicas_requested, replicas);
    }

    fn function(&self) -> Arc<Function> {
        Arc::clone(
            self.registry
                .view()
                .function(&fib())
                .expect("fib is in the registry"),
        )
    }

    /// Names and states of the pods.
    fn states(&self) -> Vec<(String, String)> {
        let states = self.function();
        states
            .pods
            .iter()
            .map(|pod| (pod.name.to_string(), pod.state.as_str().to_owned()))
            .collect()
    }

    /// Waits until the function satisfies `wanted`.
    async fn until(&self, wanted: impl Fn(&Function) -> bool) -> Arc<Function> {
        let mut changes = self.registry.changes();
        let reached = async {
            loop {
                changes.borrow_and_update();
                let function = self.function();
                if wanted(&function) {
                    return function;
                }
                changes.changed().await.unwrap();
            }
        };

        let reached = tokio::time::timeout(TIMEOUT, reached).await;
        reached.unwrap_or_else(|_| panic!("not reached; the pods are {:?}", self.states()))
    }

    async fn until_ready(&self, replicas: usize) -> Arc<Function> {
        self.until(|function| {
            function.endpoints.len() == replicas && function.pods.len() == replicas
        })
        .await
    }

    async fn until_states(&self, wanted: &[(&str, &str)]) {
        let wanted: Vec<(String, String)> = wanted
            .iter()
            .map(|(n, s)| ((*n).to_owned(), (*s).to_owned()))
            .collect();
        self.until(|_| self.states() == wanted).await;
    }

    fn process_ready(&self, name: &str) -> Option<bool> {
        let dependency = Dependency::Process(name.into());
        self.orchestrator.dependency_ready(&fib(), &dependency)
    }

    /// Waits until `wanted` holds, which is checked at each change of a dependency.
    async fn until_dependencies(&self, wanted: impl Fn() -> bool) {
        let mut changes = self.orchestrator.dependency_changes();
        let reached = async {
            while !wanted() {
                changes.changed().await.unwrap();
            }
        };
        tokio::time::timeout(TIMEOUT, reached).await.unwrap();
    }

    async fn end(mut self) {
        self.stop.take().expect("ends once").send(()).unwrap();
        let ended = async { while self.tasks.join_next().await.transpose().unwrap().is_some() {} };
        tokio::time::timeout(TIMEOUT, ended)
            .await
            .expect("run returns");
        assert_eq!(self.states(), []);
    }

    /// Waits for a file that a process writes.
    async fn file(&self, name: &str) -> String {
        let path = self.directory.join(name);
        let written = async {
            loop {
                match fs::read_to_string(&path) {
                    Ok(text) if text.ends_with('\n') => return text,
                    _ => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        };
        tokio::time::timeout(TIMEOUT, written)
            .await
            .expect("the process writes its file")
    }
}

/// Sends `GET path` to the function's n-th endpoint.
async fn call(function: &Function, n: usize, path: &str) -> String {
    let address = function.endpoints[n].url.address.to_string();
    let path = path.to_owned();

    let asked = tokio::task::spawn_blocking(move || {
        let mut stream = std::net::TcpStream::connect(&address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n"
        )
        .unwrap();

        let mut answer = String::new();
        stream
            .read_to_string(&mut answer)
            .map(|_| answer)
            .unwrap_or_default()
    });
    asked.await.unwrap()
}

async fn until_gone(pid: i32) {
    let pid = Pid::from_raw(pid).unwrap();
    let gone = async {
        while test_kill_process(pid).is_ok() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(TIMEOUT, gone)
        .await
        .expect("the process is gone");
}

#[tokio::test]
async fn scales_from_zero_to_three_and_back() {
    let running = run(0, 5, &example(""));
    assert_eq!(running.states(), []);

    running.scale(1).await;
    let one = running.until_ready(1).await;
    let answer = call(&one, 0, "/hello/you").await;
    assert!(answer.ends_with("\r\n\r\nHello you from fib-0\n"));

    running.scale(3).await;
    let three = running.until_ready(3).await;
    let answer = call(&three, 2, "/hello/you").await;
    assert!(answer.ends_with("Hello you from fib-2\n"));
    assert!(
        Arc::ptr_eq(&three.endpoints[0], &one.endpoints[0]),
        "the first endpoint is unchanged"
    );

    running.scale(2).await;
    assert_eq!(
        running.function().endpoints.len(),
        2,
        "removed from the registry before scale returns"
    );
    running.until_ready(2).await;
    running
        .until_states(&[("fib-0", "Running"), ("fib-1", "Running")])
        .await;

    running.scale(0).await;
    running.until(|function| function.pods.is_empty()).await;
    for endpoint in three.endpoints.iter() {
        assert!(std::net::TcpStream::connect(endpoint.url.address.to_string()).is_err());
    }

    // Limited by ReplicasAtStart.
    running.orchestrator.scale(&to(9)).await.unwrap();
    assert_eq!(running.function().replicas_requested, 3);

    running.end().await;
}

#[tokio::test]
async fn restarts_exited_processes() {
    let running = run(1, 3, &example(""));
    running.scale(1).await;
    let before = running.until_ready(1).await;

    assert_eq!(call(&before, 0, "/crash").await, "");
    running.until_states(&[("fib-0", "CrashLoopBackOff")]).await;

    let after = running.until_ready(1).await;
    assert!(!Arc::ptr_eq(&after.endpoints[0], &before.endpoints[0]));
    let answer = call(&after, 0, "/hello/you").await;
    assert!(answer.ends_with("from fib-0\n"));
    running.end().await;
}

#[tokio::test]
async fn crash_loops_and_missing_binaries_are_visible() {
    let running = run(
        2,
        3,
        &script(
            "exit 3",
            "  gone: {command: [/no/such/program], annotations: {SlimFaas/Function: 'true', \
             SlimFaas/ReplicasMin: '1'}}\n",
        ),
    );
    running.until_states(&[("fib-0", "CrashLoopBackOff")]).await;

    let gone = FunctionId::new("default", "gone");
    let crash_loop = PodState::Failed("CrashLoopBackOff".into());
    running
        .until(|_| {
            let view = running.registry.view();
            view.function(&gone)
                .is_some_and(|function| function.pods[0].state == crash_loop)
        })
        .await;

    // A scale-down does not wait for the restart delay.
    running.scale(0).await;
    running.until(|function| function.pods.is_empty()).await;
    running.end().await;
}

#[tokio::test]
async fn replica_waits_for_a_free_port() {
    let running = run(3, 1, &example(""));
    running.scale(2).await;
    running
        .until_states(&[("fib-0", "Running"), ("fib-1", "PortRangeExhausted")])
        .await;

    // The replica that is not ready is stopped first.
    running.scale(1).await;
    running.until_states(&[("fib-0", "Running")]).await;

    running.scale(2).await;
    running
        .until_states(&[("fib-0", "Running"), ("fib-1", "PortRangeExhausted")])
        .await;

    running.scale(0).await;
    running.until(|function| function.pods.is_empty()).await;
    running.scale(1).await;
    running.until_ready(1).await;
    running.end().await;
}

#[tokio::test]
async fn a_drain_lasts_for_the_timeout_of_queued_calls() {
    let annotation = r#"SlimFaas/Configuration: '{"DefaultAsync": {"HttpTimeout": 1800}}'"#;
    let manifest = example("").replace("SlimFaas/ReplicasAtStart: '3'", annotation);
    let running = run(19, 3, &manifest);
    running.scale(1).await;
    let function = running.until_ready(1).await;
    function.endpoints[0].in_flight.enter();
    running.scale(0).await;
    // The replica's task begins its drain meanwhile.
    call(&function, 0, "/slow?ms=100").await;

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(1700)).await;
    tokio::time::resume();

    for path in ["/slow?ms=700", "/hello/you"] {
        assert!(call(&function, 0, path).await.starts_with("HTTP/1.1 200"));
    }
    function.endpoints[0].in_flight.leave();
    running.until(|function| function.pods.is_empty()).await;
    running.end().await;
}

#[tokio::test]
async fn drains_requests_before_stopping_a_replica() {
    let running = run(4, 3, &example(""));
    running.scale(1).await;
    let function = running.until_ready(1).await;
    let endpoint = Arc::clone(&function.endpoints[0]);
    endpoint.in_flight.enter();

    running.scale(0).await;
    assert_eq!(
        running.states(),
        [("fib-0".to_owned(), "Terminating".to_owned())]
    );
    assert!(running.function().endpoints.is_empty());
    assert!(endpoint.is_retired());

    // Longer than a process needs to exit.
    let slow = call(&function, 0, "/slow?ms=700").await;
    assert!(slow.starts_with("HTTP/1.1 200"));
    let next = call(&function, 0, "/hello/you").await;
    assert!(next.starts_with("HTTP/1.1 200"));
    assert_eq!(
        running.states(),
        [("fib-0".to_owned(), "Terminating".to_owned())]
    );

    endpoint.in_flight.leave();
    running.until(|function| function.pods.is_empty()).await;
    assert!(std::net::TcpStream::connect(endpoint.url.address.to_string()).is_err());
    running.end().await;
}

#[tokio::test]
async fn drains_the_requests_of_a_cordoned_replica() {
    let running = run(18, 3, &example(""));
    running.scale(2).await;
    let function = running.until_ready(2).await;
    let endpoint = &function.endpoints[1];
    endpoint.in_flight.enter();
    let cordon = CordonChange::Set(Cordon {
        pods: [Arc::clone(&endpoint.pod)].into(),
        removals: 1,
        replicas: 1,
        lease: TIMEOUT,
    });
    running.registry.change_cordon(&fib(), &cordon);

    running.scale(0).await;

    for path in ["/slow?ms=700", "/hello/you"] {
        assert!(call(&function, 1, path).await.starts_with("HTTP/1.1 200"));
    }
    endpoint.in_flight.leave();
    running.until(|function| function.pods.is_empty()).await;
    running.end().await;
}

#[tokio::test]
async fn new_replica_does_not_wait_for_a_draining_one() {
    let running = run(5, 3, &example(""));
    running.scale(1).await;
    let first = running.until_ready(1).await;
    first.endpoints[0].in_flight.enter();

    running.scale(0).await;
    running.scale(1).await;
    running
        .until_states(&[("fib-0", "Terminating"), ("fib-1", "Running")])
        .await;

    first.endpoints[0].in_flight.leave();
    running.until_states(&[("fib-1", "Running")]).await;
    running.end().await;
}

#[tokio::test]
async fn stop_kills_processes_that_ignore_sigterm_and_their_children() {
    let stubborn = "trap \"\" TERM; sleep 300 & echo $! > {dir}/left; echo $$$$ > {dir}/own; \
                    while :; do sleep 1; done";
    let running = run(
        6,
        3,
        &script(stubborn, "    shutdown: {path: /bye, timeoutSeconds: 1}\n"),
    );
    let pids = [running.file("own").await, running.file("left").await]
        .map(|text| text.trim().parse().unwrap());
    running.end().await;
    for pid in pids {
        until_gone(pid).await;
    }
}

#[tokio::test]
async fn sets_the_environment_of_processes() {
    let print = "env | sort > {dir}/tmp; echo {port} {replica} >> {dir}/tmp; mv {dir}/tmp \
                 {dir}/env; exec sleep 300";
    let running = run(
        7,
        3,
        &script(
            print,
            "    environment: {URL: 'http://me:{port}/{replica}', PORT: '1'}\n",
        ),
    );

    let text = running.file("env").await;
    let port = ports(7);
    for line in [
        format!("PORT={port}"),
        format!("SLIMFAAS_PORT={port}"),
        "SLIMFAAS_REPLICA_INDEX=0".into(),
        format!("ASPNETCORE_URLS=http://127.0.0.1:{port}"),
        format!("URL=http://me:{port}/0"),
        format!("{port} 0"),
    ] {
        assert!(text.lines().any(|found| found == line), "{line} in {text}");
    }
    running.end().await;
}

/// Accepts one request, answers it with 418, and returns its caller.
async fn identify_next_caller(listener: TcpListener, callers: &impl CallerIndex) -> Caller {
    let accept = tokio::task::spawn_blocking(move || listener.accept().unwrap());
    let (mut stream, peer) = accept.await.unwrap();
    let caller = callers.identify(peer, stream.local_addr().unwrap()).await;

    // A client rejects a response that precedes its request.
    let mut head = BufReader::new(&stream).lines();
    assert!(head.any(|line| line.unwrap().is_empty()));
    stream
        .write_all(b"HTTP/1.1 418 Teapot\r\ncontent-length: 0\r\n\r\n")
        .unwrap();

    caller
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn identifies_callers_of_loopback_connections() {
    let running = run(8, 3, &example(""));
    running.scale(1).await;
    let function = running.until_ready(1).await;
    let callers = running.orchestrator.callers();
    let pod = Caller::Pod {
        workload: fib(),
        trust: Trust::Trusted,
    };

    for listener in ["127.0.0.1:0", "[::]:0"].map(|address| TcpListener::bind(address).unwrap()) {
        let url = format!("127.0.0.1:{}", listener.local_addr().unwrap().port());
        let path = format!("/call?url=http://{url}/x");
        let identified = identify_next_caller(listener.try_clone().unwrap(), &*callers);

        let (answer, caller) = tokio::join!(call(&function, 0, &path), identified);
        assert_eq!(caller, pod);
        assert!(answer.starts_with("HTTP/1.1 418"), "{answer}");

        // The test itself is not a process of the manifest.
        let stream = std::net::TcpStream::connect(&url).unwrap();
        let client = stream.local_addr().unwrap();
        let server = stream.peer_addr().unwrap();
        assert_eq!(callers.identify(client, server).await, Caller::Outside);
    }
    running.end().await;
}

#[tokio::test]
async fn dependencies_are_ready_when_their_process_serves() {
    let processes = "processes:\n  db: {command: ['{exe}', example-function], port: auto}\n  \
                     once: {command: [/bin/sh, -c, 'exit 0'], restartPolicy: never}\n";
    let running = run(9, 3, &example(processes));

    running
        .until_dependencies(|| running.process_ready("db") == Some(true))
        .await;
    std::net::TcpStream::connect(("127.0.0.1", ports(9))).unwrap();

    let mysql = Dependency::Workload("mysql".into());
    assert_eq!(running.process_ready("unknown"), None);
    assert_eq!(running.orchestrator.dependency_ready(&fib(), &mysql), None);

    running
        .until_dependencies(|| running.process_ready("once") == Some(false))
        .await;
    running.end().await;
}

#[tokio::test]
async fn debug_url_is_ready_while_it_is_served() {
    let port = ports(10) + 5;
    let function = format!(
        "functions: {{fib: {{debugUrl: 'http://127.0.0.1:{port}', annotations: \
         {{SlimFaas/Function: 'true'}}}}}}"
    );
    let running = run(10, 3, &function);
    running.until_states(&[("fib-debug", "Starting")]).await;

    let mut ide = Command::new(SLIMFAAS)
        .args(["example-function", "--port", &port.to_string()])
        .spawn()
        .unwrap();
    let ready = running.until_ready(1).await;
    assert_eq!(
        ready.endpoints[0].url.address,
        Address::Socket(([127, 0, 0, 1], port).into())
    );

    ide.kill().unwrap();
    ide.wait().unwrap();
    running.until_states(&[("fib-debug", "Starting")]).await;
    running.end().await;
}

#[test]
fn example_manifest_is_valid() {
    let file = PathBuf::from(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../slimfaas.local.yaml"
    ));
    let (manifest, warnings) = manifest::load(&[file], &[], &BTreeMap::new()).unwrap();

    assert_eq!(warnings, []);
    assert_eq!(manifest.entrypoint_port, 30020);
    assert_eq!(manifest.node_http_port, 30021);
    assert_eq!(manifest.functions.len(), 3);

    let second = vec![Dependency::Workload("fibonacci2".into())];
    for (name, visibility, depends_on) in [
        ("fibonacci1", Visibility::Public, vec![]),
        ("fibonacci2", Visibility::Private, vec![]),
        ("fibonacci3", Visibility::Public, second),
    ] {
        let spec = &manifest.functions[name].spec;
        assert_eq!(spec.default_visibility, visibility, "{name}");
        assert_eq!(spec.depends_on, depends_on, "{name}");
    }
}

/// Waits until a file of `/proc/{pid}` satisfies `wanted`. A missing file counts as empty.
#[track_caller]
fn until_proc_file(pid: i32, file: &str, wanted: impl Fn(&str) -> bool) {
    let path = format!("/proc/{pid}/{file}");
    for _ in 0..TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        if wanted(&fs::read_to_string(&path).unwrap_or_default()) {
            return;
        }
        std::thread::park_timeout(POLL_INTERVAL);
    }
    panic!("{path} has not reached the expected state");
}

#[test]
#[cfg(target_os = "linux")]
fn replica_ends_with_the_gateway() {
    let script = "\"$0\" local-child $$ sleep 300 & echo $!; wait";
    let mut gateway = Command::new("/bin/sh")
        .args(["-c", script, SLIMFAAS])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    let mut line = String::new();
    BufReader::new(gateway.stdout.take().unwrap())
        .read_line(&mut line)
        .unwrap();
    let pid: i32 = line.trim().parse().unwrap();
    until_proc_file(pid, "comm", |name| name == "sleep\n");

    kill_process(Pid::from_child(&gateway), Signal::KILL).unwrap();
    gateway.wait().unwrap();

    // The replica may remain a zombie until the init process reaps it.
    until_proc_file(pid, "stat", |stat| stat.is_empty() || stat.contains(") Z "));
}

#[test]
fn replica_does_not_start_without_its_gateway() {
    let output = Command::new(SLIMFAAS)
        .args(["local-child", "1", "/bin/sh", "-c", "echo started"])
        .output()
        .unwrap();

    assert_eq!(output.status.code(), Some(127));
    assert_eq!(output.stdout, b"");
    assert_eq!(
        String::from_utf8_lossy(&output.stderr),
        "slimfaas: the gateway has ended\n"
    );
}
