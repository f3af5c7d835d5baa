//! A user's own program in local mode: one command, edits, and no process left behind.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::process::{Scratch, Server, Signal};
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::transcript::{Page, Terminal};
use slimfaas_tests::wait::{eventually, wait_until};
use slimfaas_tests::{report, tools};

use super::client;
use super::gateway::{Gateway, loopback, reserve_ports};

const LIMIT: Duration = Duration::from_secs(180);
const NOBODY: u32 = 65_534;

const PYTHON: &str = "import http.server, os
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200); self.send_header('content-length', '3'); self.end_headers(); self.wfile.write(b'old')
    def log_message(self, *_): pass
http.server.ThreadingHTTPServer(('', int(os.environ['PORT'])), Handler).serve_forever()";
/// Listens on IPv6 only if the machine has that, as Node.js does for `localhost` on many systems.
const NODE: &str = "const server = require('http').createServer((_, response) => response.end('old'));
server.once('error', () => server.listen(process.env.PORT, '127.0.0.1')).listen(process.env.PORT, '::1')";
const GO: &str = r#"package main
import ("net/http"; "os")
func answer(w http.ResponseWriter, _ *http.Request) { w.Write([]byte("old")) }
func main() { http.ListenAndServe(":"+os.Getenv("PORT"), http.HandlerFunc(answer)) }"#;

/// An empty directory of a user who is not root, with the gateway's binary in `PATH`.
struct Project {
    home: Scratch,
    dir: PathBuf,
}

impl Project {
    fn new() -> Result<Self> {
        let home = Scratch::new("home")?;
        let dir = home.path().join("project");
        let binary = home.path().join("slimfaas");
        fs::create_dir(&dir)?;
        // The build directory may be closed to that user.
        let built = tools::gateway_binary()?;
        fs::hard_link(&built, &binary)
            .or_else(|_other_volume| fs::copy(&built, &binary).map(drop))?;
        if is_root() {
            for path in [home.path(), dir.as_path()] {
                std::os::unix::fs::chown(path, Some(NOBODY), None)?;
            }
        }
        Ok(Self { home, dir })
    }

    fn shell(&self, script: &str) -> Command {
        let path = format!(
            "{}:{}",
            self.home.path().display(),
            std::env::var("PATH").unwrap_or_default()
        );
        let mut command = Command::new("/bin/sh");
        command
            .args(["-ec", script])
            .current_dir(&self.dir)
            .env_clear()
            .env("PATH", path)
            .env("HOME", self.home.path());
        command.env(
            "SlimFaas__Dashboard__Port",
            reserve_ports(1).unwrap_or_default().to_string(),
        );
        if is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    /// Starts `slimfaas local run` with these further arguments.
    fn serve(&self, arguments: &str) -> Result<(Server, SocketAddr)> {
        let address = loopback(reserve_ports(1)?);
        let mut command = self.shell(&format!(
            "exec slimfaas local run --port {} {arguments}",
            address.port()
        ));
        Ok((
            Server::start("gateway", &mut command, address, self.home.path())?,
            address,
        ))
    }

    fn run(&self, script: &str) -> Result<String> {
        let output = self.shell(script).output()?;
        ensure!(
            output.status.success(),
            "{script}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?)
    }
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn call(address: SocketAddr, path: &str) -> Result<client::Answer> {
    let mut connection = client::Connection::open_within(address, LIMIT)?;
    connection.send(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n"))?;
    connection.answer()
}

fn answers_and_follows_edits(tool: &str, file: &str, source: &str, command: &str) -> Result<()> {
    let Ok(_found) =
        tools::find(tool).inspect_err(|error| skip_or_fail("applications", file, error))
    else {
        return Ok(());
    };
    let project = Project::new()?;
    fs::write(project.dir.join(file), source)?;
    if tool == "go" {
        // A new user's first build compiles the standard library, which can outlast the wake
        // timeout on a busy machine.
        project.run("go build -o /dev/null main.go")?;
    }
    let (gateway, address) = project.serve(&format!("-- {command}"))?;
    let text = || {
        let answer = call(address, "/function/app/")?;
        ensure!(
            answer.status == 200,
            "{} {}\n{}",
            answer.status,
            answer.text(),
            gateway.output()
        );
        Ok(answer.text())
    };
    ensure!(text()? == "old");
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                text()?;
                std::thread::sleep(Duration::from_millis(5));
            }
            anyhow::Ok(())
        });
        let edited = Instant::now();
        let live = fs::write(project.dir.join(file), source.replace("old", "new"))
            .map_err(anyhow::Error::from);
        let live = live.and_then(|()| {
            eventually("the edit is live", LIMIT, || {
                Ok((text()? == "new").then_some(()))
            })
        });
        report::line(format_args!(
            "first_run: an edit of {file} was live after {:.2?}",
            edited.elapsed()
        ));
        is_over.store(true, Ordering::Relaxed);
        load.join().expect("errors are returned").and(live)
    })?;
    ensure!(
        fs::read_dir(&project.dir)?.count() == 1,
        "the project's directory has more than the source"
    );
    ensure!(project.run("slimfaas status")?.contains("Awake"));
    Ok(())
}

#[test]
fn python_answers_after_one_command_and_follows_edits() -> Result<()> {
    answers_and_follows_edits("python3", "app.py", PYTHON, "python3 app.py")
}

#[test]
fn node_answers_after_one_command_and_follows_edits() -> Result<()> {
    answers_and_follows_edits("node", "server.js", NODE, "node server.js")
}

#[test]
fn go_answers_after_one_command_and_follows_edits() -> Result<()> {
    answers_and_follows_edits("go", "main.go", GO, "go run main.go")
}

#[test]
fn logs_show_what_python_prints_across_restarts() -> Result<()> {
    let Ok(_found) =
        tools::find("python3").inspect_err(|error| skip_or_fail("applications", "logs", error))
    else {
        return Ok(());
    };
    let project = Project::new()?;
    let write = |version| {
        fs::write(
            project.dir.join("app.py"),
            format!("print('{version}')\n{PYTHON}"),
        )
    };
    write("first")?;
    let (gateway, address) = project.serve("-- python3 app.py")?;
    let logs = || project.run("slimfaas logs app");
    ensure!(
        eventually("the gateway is found", LIMIT, || Ok(logs().ok()))?.is_empty(),
        "it has not started yet"
    );
    ensure!(call(address, "/function/app/")?.status == 200);
    write("second")?;
    let has_both = |text: &String| text.starts_with("first\n") && text.ends_with("second\n");
    eventually("both have printed", LIMIT, || {
        Ok(logs().ok().filter(has_both))
    })
    .with_context(|| gateway.output())?;
    Ok(())
}

#[test]
fn run_needs_only_its_own_port_and_names_the_option_for_another() -> Result<()> {
    let project = Project::new()?;
    let port = reserve_ports(2)?;
    let _other = std::net::TcpListener::bind(loopback(port))?;
    let script =
        |port| format!("exec slimfaas local run --port {port} -- slimfaas example-function");
    ensure!(
        project
            .run(&script(port))
            .is_err_and(|error| error.to_string().contains("other ports with --port"))
    );
    let address = loopback(port + 1);
    let gateway = Server::start(
        "gateway",
        &mut project.shell(&script(port + 1)),
        address,
        project.home.path(),
    )?;
    ensure!(
        call(address, "/function/app/")?.status == 200,
        "{}",
        gateway.output()
    );
    Ok(())
}

#[test]
fn a_busy_dashboard_port_names_its_own_setting() -> Result<()> {
    let project = Project::new()?;
    let port = reserve_ports(2)?;
    let dashboard_port = port + 1;
    let _other = std::net::TcpListener::bind(loopback(dashboard_port))?;

    let output = project.run(&format!(
        "export SlimFaas__Dashboard__Port={dashboard_port}; \
         slimfaas local run --port {port} -- slimfaas example-function 2>&1 || :"
    ))?;

    let advice = "choose another port with SlimFaas__Dashboard__Port";
    assert!(output.contains(advice), "{output}");
    Ok(())
}

#[test]
fn a_stream_of_the_old_process_does_not_keep_the_new_one_from_starting() -> Result<()> {
    let project = Project::new()?;
    let (gateway, address) =
        project.serve("--watch . -- flock --nonblock ../lock slimfaas example-function")?;
    let mut stream = client::Connection::open_within(address, LIMIT)?;
    stream.send(
        "GET /function/app/stream?chunks=1000&delay_ms=500 HTTP/1.1\r\nhost: localhost\r\n\r\n",
    )?;
    stream.head()?;
    fs::write(project.dir.join("edited"), "")?;
    let is_new = || {
        Ok(call(address, "/function/app/hello/x")?
            .text()
            .contains("example-1")
            .then_some(()))
    };
    // Well before the drain would time out.
    eventually("the new process answers", LIMIT / 2, is_new).with_context(|| gateway.output())
}

#[test]
fn commands_address_only_a_gateway_that_runs() -> Result<()> {
    let project = Project::new()?;
    let (mut gateway, _) = project.serve("-- slimfaas example-function")?;
    eventually("it is found", LIMIT, || {
        Ok(project.run("slimfaas status").ok())
    })?;
    gateway.terminate(LIMIT)?;
    // A repository could bring such a file, to have a secret sent to its server.
    let thief = std::net::TcpListener::bind(loopback(0))?;
    thief.set_nonblocking(true)?;
    let planted = format!(
        r#"{{"pid": '$$', "urls": ["http://{}"], "token_file": "/etc/passwd"}}"#,
        thief.local_addr()?
    );
    let script = format!(
        "mkdir -p .slimfaas/x; echo '{planted}' > .slimfaas/x/endpoint.json; slimfaas status 2>&1 || :"
    );
    let shown = project.run(&script)?;
    ensure!(
        shown.contains("no gateway runs for this directory") && thief.accept().is_err(),
        "{shown}"
    );
    Ok(())
}

/// Starts `slimfaas local up` for a manifest whose function `app` has these annotations, and whose
/// `state` section is `state`.
fn up(project: &Project, state: &str, annotations: &str) -> Result<(Server, SocketAddr)> {
    let port = reserve_ports(4)?;
    let manifest = format!(
        "cluster: {{entrypointPort: {port}, nodeHttpPortBase: {port}}}\n\
         processPorts: {{from: {}, to: {}}}\n\
         state: {{{state}}}\n\
         functions:\n  \
           app:\n    \
             command: [slimfaas, example-function]\n    \
             annotations: {{SlimFaas/Function: 'true', {annotations}}}\n",
        port + 1,
        port + 3
    );
    // Commands cannot learn the state directory from a manifest with another name.
    fs::write(project.dir.join("other.yaml"), manifest)?;

    let address = loopback(port);
    let mut command = project.shell("exec slimfaas local up -f other.yaml");
    let gateway = Server::start("gateway", &mut command, address, project.home.path())?;
    eventually("it is ready and found", LIMIT, || {
        if call(address, "/ready")?.status != 200 {
            return Ok(None);
        }
        Ok(project.run("slimfaas status").ok())
    })
    .with_context(|| gateway.output())?;
    Ok((gateway, address))
}

/// Otherwise a purge that is meant for this gateway would reach the cluster of the kubeconfig.
#[test]
fn commands_stay_local_whatever_the_manifest_is_named() -> Result<()> {
    for state in ["", "directory: ../elsewhere"] {
        let project = Project::new()?;
        let (mut gateway, _) = up(&project, state, "")?;
        gateway.terminate(LIMIT)?;

        let shown = project.run("slimfaas queue purge app --all --yes 2>&1 || :")?;

        let refusal = "no gateway runs for this directory";
        assert!(shown.contains(refusal), "{state}: {shown}");

        let (_, marker) = shown.rsplit_once("delete ").context("no marker is named")?;
        fs::remove_dir_all(marker.trim())?;
        let shown = project.run("slimfaas status 2>&1 || :")?;
        assert!(!shown.contains(refusal), "{state}: {shown}");
    }
    Ok(())
}

#[test]
fn commands_prefer_the_gateway_of_the_project_to_another_that_was_started_there() -> Result<()> {
    let project = Project::new()?;
    let (own, _) = project.serve("--name first -- slimfaas example-function")?;
    let (other, _) = up(&project, "directory: ../elsewhere", "")?;
    for gateway in [&own, &other] {
        wait_until("its address is recorded", LIMIT, || {
            Ok(gateway.output().contains("Ctrl-C stops everything"))
        })?;
    }

    wait_until("the status is of the project's gateway", LIMIT, || {
        let status = project.run("slimfaas status");
        Ok(status.is_ok_and(|status| status.contains("first")))
    })
}

#[test]
fn up_writes_nothing_into_the_project() -> Result<()> {
    let project = Project::new()?;
    let (gateway, _) = up(&project, "", "")?;

    assert_eq!(project.run("ls -A")?, "other.yaml\n");
    ensure!(
        !gateway.output().contains("exposes"),
        "{}",
        gateway.output()
    );
    Ok(())
}

#[test]
fn store_commands_find_the_project_from_a_subdirectory() -> Result<()> {
    let project = Project::new()?;
    let (_gateway, _) = up(&project, "", "")?;
    project.run("cp other.yaml slimfaas.local.yaml; mkdir src")?;

    let status = project.run("cd src; slimfaas store status --wait 120")?;

    assert!(status.starts_with("NAME"), "{status}");
    Ok(())
}

#[test]
fn store_commands_address_the_gateway_that_runs() -> Result<()> {
    let project = Project::new()?;
    let (_gateway, _) = up(&project, "", "")?;
    project.run("echo 'name: unused' > slimfaas.local.yaml")?;

    let status = project.run("slimfaas store status --wait 120")?;

    assert!(status.starts_with("NAME"), "{status}");
    Ok(())
}

#[test]
fn up_warns_of_state_inside_the_project() -> Result<()> {
    let project = Project::new()?;
    let (mut gateway, _) = up(&project, "directory: .slimfaas/slimfaas-local", "")?;
    gateway.terminate(LIMIT)?;

    let output = gateway.output();
    ensure!(output.contains("exposes them"), "{output}");
    Ok(())
}

#[test]
fn a_function_that_a_reload_adds_takes_no_host_name() -> Result<()> {
    let project = Project::new()?;
    let (gateway, address) = up(&project, "", "SlimFaas/Hosts: www.localhost")?;

    let path = project.dir.join("other.yaml");
    let mut manifest = fs::read_to_string(&path)?;
    for (name, hosts) in [("www", "other.localhost"), ("thief", "app.localhost")] {
        let annotations = format!("{{SlimFaas/Function: 'true', SlimFaas/Hosts: {hosts}}}");
        manifest += &format!("  {name}: {{command: [sleep, '60'], annotations: {annotations}}}\n");
    }
    fs::write(path, manifest)?;

    for (loser, reason) in [("www", "/app lists it"), ("thief", "/app, which is older")] {
        eventually(reason, LIMIT, || {
            let status = call(address, &format!("/status-function/{loser}"))?.text();
            Ok(status.contains(reason).then_some(()))
        })
        .with_context(|| gateway.output())?;
    }
    for host in ["www.localhost", "app.localhost"] {
        let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n");
        assert_eq!(client::request(address, &request)?.status, 200);
    }
    Ok(())
}

#[test]
fn the_page_of_a_process_may_call_while_the_manifest_lists_it() -> Result<()> {
    let project = Project::new()?;
    let (_gateway, address) = up(&project, "", "")?;
    let path = project.dir.join("other.yaml");
    let manifest = fs::read_to_string(&path)?;
    let port = reserve_ports(1)?;
    let is_allowed = || {
        let request = format!(
            "GET /function/app/ HTTP/1.1\r\nHost: localhost\r\nOrigin: http://localhost:{port}\r\n\r\n"
        );
        let answer = client::request(address, &request)?;
        let is_readable = answer.header("access-control-allow-origin").is_some();
        Ok::<_, anyhow::Error>(answer.status == 200 && is_readable)
    };
    assert!(!is_allowed()?);

    let process = format!("processes:\n  web: {{command: [sleep, '600'], port: {port}}}\n");
    fs::write(&path, manifest.clone() + &process)?;
    wait_until("the page may call", LIMIT, is_allowed)?;

    fs::write(&path, manifest)?;
    wait_until("the page is rejected", LIMIT, || Ok(!is_allowed()?))
}

/// Returns the command lines of the processes that run in `dir`.
fn processes_in(dir: &Path) -> Vec<String> {
    let all = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let inside =
        all.filter(|process| fs::read_link(process.join("cwd")).is_ok_and(|cwd| cwd == dir));
    inside
        .filter_map(|process| fs::read_to_string(process.join("cmdline")).ok())
        .collect()
}

#[test]
fn no_process_outlives_the_gateway() -> Result<()> {
    // Under `nohup` the gateway would inherit an ignored SIGHUP. A handler is not inherited.
    signal_hook::flag::register(signal_hook::consts::SIGHUP, std::sync::Arc::default())?;
    for signal in [Signal::INT, Signal::HUP, Signal::KILL] {
        let project = Project::new()?;
        let (mut gateway, address) =
            project.serve("-- sh -c 'setsid sleep 600 & slimfaas example-function; true'")?;
        ensure!(
            call(address, "/function/app/")?.status == 200,
            "{}",
            gateway.output()
        );
        eventually("the daemon runs", LIMIT, || {
            Ok(processes_in(&project.dir)
                .iter()
                .any(|process| process.starts_with("sleep"))
                .then_some(()))
        })?;
        gateway.signal(signal)?;
        ensure!(
            gateway.wait(LIMIT)?.success() || signal == Signal::KILL,
            "{}",
            gateway.output()
        );
        eventually("all have ended", LIMIT, || {
            Ok(processes_in(&project.dir).is_empty().then_some(()))
        })
        .with_context(|| format!("{signal:?}: {:?}", processes_in(&project.dir)))?;
    }
    Ok(())
}

#[test]
fn a_daemon_ends_with_the_replica_that_started_it() -> Result<()> {
    let project = Project::new()?;
    // Only the first replica starts a daemon.
    let (_gateway, address) = project.serve(
        "--no-watch -- sh -c 'if [ ! -e pid ]; then setsid sleep 600 & fi; \
         echo $$ > pid; exec slimfaas example-function'",
    )?;
    let has_daemon = || {
        let commands = processes_in(&project.dir);
        commands.iter().any(|command| command.starts_with("sleep"))
    };
    ensure!(call(address, "/function/app/")?.status == 200);
    wait_until("the daemon runs", LIMIT, || Ok(has_daemon()))?;

    project.run("kill -KILL $(cat pid)")?;

    wait_until("the daemon has ended", LIMIT, || Ok(!has_daemon()))
}

#[test]
fn a_daemon_without_an_environment_ends_with_its_replica_and_with_the_gateway() -> Result<()> {
    let project = Project::new()?;
    let (gateway, address) = project.serve(
        "--no-watch -- sh -c 'env -i setsid sleep 600 & echo $! >> daemons; \
         echo $$ > pid; exec slimfaas example-function'",
    )?;
    let is_running = |number: usize| {
        let daemons = fs::read_to_string(project.dir.join("daemons"))?;
        let Some(pid) = daemons.lines().nth(number) else {
            return Ok(false);
        };
        let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        Ok::<_, anyhow::Error>(command.starts_with("sleep"))
    };
    ensure!(call(address, "/function/app/")?.status == 200);
    wait_until("the daemon runs", LIMIT, || is_running(0))?;

    project.run("kill -KILL $(cat pid)")?;
    wait_until("it ends with its replica", LIMIT, || Ok(!is_running(0)?))?;
    wait_until("the next daemon runs", LIMIT, || is_running(1))?;

    gateway.signal(Signal::KILL)?;
    wait_until("it ends with the gateway", LIMIT, || Ok(!is_running(1)?))
}

#[test]
fn a_second_ctrl_c_aborts_the_drain_and_leaves_no_process() -> Result<()> {
    let function = "  app:\n    command: ['${SLIMFAAS_EXE}', example-function]\n    \
                    annotations: {SlimFaas/Function: 'true'}\n";
    let options = [("SlimFaas__DrainTimeoutSeconds", "3600")];
    let mut gateway = Gateway::local_with(function, &options)?;
    let _in_flight = gateway.keep_awake("app")?;

    gateway.signal(Signal::INT)?;
    gateway.wait_until_draining()?;
    gateway.signal(Signal::INT)?;

    let status = gateway.wait()?;
    let log = gateway.log();
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("Ctrl-C aborted the shutdown"), "{log}");
    eventually("all have ended", LIMIT, || {
        Ok(processes_in(gateway.directory()).is_empty().then_some(()))
    })
}

#[test]
fn a_failing_health_check_is_explained() -> Result<()> {
    let project = Project::new()?;
    let (gateway, _) = project
        .serve("--health /status/503 -a SlimFaas/ReplicasMin=1 -- slimfaas example-function")?;
    eventually("the path and the status are named", LIMIT, || {
        let why = project.run("slimfaas why app -o json");
        Ok(why
            .is_ok_and(|why| why.contains("/status/503 fails: status 503"))
            .then_some(()))
    })
    .with_context(|| gateway.output())
}

#[test]
fn changes_of_the_manifest_apply_and_an_invalid_one_does_not() -> Result<()> {
    let function = |name: &str, shown: &str, more: &str| {
        format!(
            "  {name}:\n    command: ['${{SLIMFAAS_EXE}}', example-function, --name, {shown}]\n    \
             annotations: {{SlimFaas/Function: 'true', {more}}}\n"
        )
    };
    let gateway = Gateway::local(
        &[
            function("kept", "kept", ""),
            function("changed", "first", ""),
            function("gone", "gone", ""),
        ]
        .concat(),
    )?;
    let write = |functions: &str| {
        fs::write(
            gateway.directory().join("slimfaas.local.yaml"),
            format!("name: test\nfunctions:\n{functions}"),
        )
    };
    let greets = |name: &str, expected: &str| {
        eventually(expected, LIMIT, || {
            let greeting = gateway.get(format!("/function/{name}/hello/x"))?.text();
            Ok(greeting.contains(expected).then_some(()))
        })
        .with_context(|| gateway.log())
    };
    greets("kept", "kept-0")?;
    greets("changed", "first")?;
    greets("gone", "gone")?;

    let others = "processes:\n  db: {command: ['${SLIMFAAS_EXE}', example-function], port: auto}\n\
                  jobs:\n  report: {command: ['${SLIMFAAS_EXE}', example-job], annotations: {SlimFaas/Job: 'true'}}\n";
    let kept = function(
        "kept",
        "kept",
        "SlimFaas/TimeoutSecondBeforeSetReplicasMin: '900'",
    );
    write(
        &[
            &*kept,
            &function("changed", "second", ""),
            &function("added", "added", "SlimFaas/DependsOn: 'processes:db'"),
            others,
        ]
        .concat(),
    )?;
    greets("added", "added")?;
    greets("changed", "second")?;
    ensure!(
        gateway.get("/function/gone/")?.status == 404
            && gateway.get("/jobs/status")?.text().contains("report")
    );
    gateway.wait_for_log("process stopped pod=gone-0")?;
    ensure!(
        gateway.log().matches("process started pod=kept-").count() == 1,
        "an annotation has restarted it"
    );

    fs::write(gateway.directory().join("slimfaas.local.yaml"), "")?;
    gateway.wait_for_log("the manifest is empty")?;
    write(&format!("{kept}    comand: [x]\n"))?;
    gateway.wait_for_log("slimfaas.local.yaml:6 functions.kept.comand")?;
    greets("added", "added")?;
    write(&function(
        "kept",
        "kept",
        "SlimFaas/DefaultVisibility: Private",
    ))?;
    eventually("it is private", LIMIT, || {
        Ok((gateway.get("/function/kept/")?.status == 404).then_some(()))
    })
}

/// Runs the `sh` blocks of the guide's local part. A block that starts a gateway runs in a terminal
/// of its own.
#[test]
fn the_local_guide_works_as_written() -> Result<()> {
    let port = std::net::TcpListener::bind(loopback(30_021)).context("port 30021 is in use");
    if let Err(error) = port.and(tools::find("python3")).and(tools::find("curl")) {
        skip_or_fail("applications", "the guide", error);
        return Ok(());
    }
    let guide =
        fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/local.md"))?;
    let local = guide
        .split_once("## Serve your own")
        .and_then(|(_, rest)| rest.split("## Add functions").next())
        .context("sections")?;

    let project = Project::new()?;
    let mut gateway: Option<Server> = None;
    let mut shown = String::new();
    for block in local
        .split("```sh\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next())
    {
        if let Some(at) = block
            .find("slimfaas local run")
            .or_else(|| block.find("slimfaas local up"))
        {
            if let Some(mut former) = gateway.take() {
                former.terminate(LIMIT)?;
            }
            let script = format!("{}exec {}", &block[..at], &block[at..]);
            let started = gateway.insert(Server::start(
                "gateway",
                &mut project.shell(&script),
                loopback(30_021),
                project.home.path(),
            )?);
            eventually("it is ready", LIMIT, || {
                Ok((call(loopback(30_021), "/ready")?.status == 200).then_some(()))
            })?;
            ensure!(
                started.output().contains("FUNCTION ") && started.output().len() < 600,
                "{}",
                started.output()
            );
        } else {
            shown += &project.run(block)?;
        }
    }
    ensure!(
        fs::read_dir(&project.dir)?.count() == 2,
        "the file server also serves the state"
    );
    project.run("mkdir src; cd src; slimfaas status")?;
    for expected in [
        "Hello from SlimFaas",
        "Last cold start",
        "202 Accepted",
        "resumed",
    ] {
        ensure!(shown.contains(expected), "{expected} is not in {shown}");
    }
    Ok(())
}

/// Runs the README's `curl` commands against the repository's manifest, on free ports.
#[test]
fn the_readme_works_as_written() -> Result<()> {
    let Ok(_found) =
        tools::find("curl").inspect_err(|error| skip_or_fail("applications", "the README", error))
    else {
        return Ok(());
    };
    let manifest = include_str!("../../../slimfaas.local.yaml");
    let gateway = Gateway::local_manifest(manifest, &[])?;

    let (_, local) = Page::read("README.md")?.split("## Try it without a cluster")?;
    let local = local.replace("30021", &gateway.address.port().to_string());
    let dir = Scratch::new("readme")?;
    Terminal::open(dir.path(), &[])?.follow(&local)
}

/// The example function fetches any URL for its caller, so other machines must not reach it.
#[test]
fn the_functions_of_the_readme_listen_on_one_loopback_address() -> Result<()> {
    let gateway = Gateway::local_manifest(include_str!("../../../slimfaas.local.yaml"), &[])?;
    let _in_flight = gateway.keep_awake("fibonacci1")?;
    gateway.wait_for_log("process started")?;

    let log = gateway.log();
    let started = log.lines().find(|line| line.contains("process started"));
    let (_, port) = started
        .and_then(|line| line.split_once(" port="))
        .context("no port")?;
    let port: u16 = port.parse()?;

    TcpStream::connect(loopback(port))?;
    ensure!(TcpStream::connect(("127.0.0.2", port)).is_err());
    Ok(())
}

/// The README's second command replaces the binary while the first one runs it.
#[test]
fn a_reload_finds_the_binary_after_a_build_has_replaced_it() -> Result<()> {
    let project = Project::new()?;
    let port = reserve_ports(6)?;
    let manifest = |function: &str| {
        json!({
            "schemaVersion": 1,
            "name": "rebuilt",
            "cluster": {"nodeHttpPortBase": port, "entrypointPort": port + 1, "raftPortBase": port + 2},
            "processPorts": {"from": port + 3, "to": port + 5},
            "functions": {function: {
                "command": ["${SLIMFAAS_EXE}", "example-function"],
                "annotations": {"SlimFaas/Function": "true"},
            }},
        })
    };
    let file = project.dir.join("slimfaas.local.yaml");
    fs::write(&file, manifest("old").to_string())?;

    let address = loopback(port);
    let mut up = project.shell("exec slimfaas local up");
    let gateway = Server::start("gateway", &mut up, address, project.home.path())?;
    ensure!(call(address, "/function/old/")?.status == 200);

    project.run("cd; cp slimfaas rebuilt; mv -f rebuilt slimfaas")?;
    fs::write(&file, manifest("new").to_string())?;

    let status = eventually("the new function", LIMIT, || {
        let status = call(address, "/function/new/")?.status;
        Ok((status != 404).then_some(status))
    })?;
    ensure!(status == 200, "{}", gateway.output());
    Ok(())
}
