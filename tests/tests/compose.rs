//! Runs `deploy/compose/compose.yaml`, unchanged, on a real Docker engine. It needs root, and the
//! engine and Compose from `cargo xtask tools`. The image is that of `cargo xtask image`.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use slimfaas_tests::manifests::deploy;
use slimfaas_tests::process::{self, Scratch};
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::wait::Wait;
use slimfaas_tests::{report, tools};

const TIMEOUT: Duration = Duration::from_secs(180);

/// Starts the engine `$0` with its data in the working directory. The new `/run` hides the machine's
/// own engine and containerd. The `vfs` driver works on every file system.
const ENGINE: &str = "mount -t tmpfs tmpfs /run && ip link set lo up && echo '{}' > daemon.json && \
    \"$0\" --config-file daemon.json --data-root \"$PWD/data\" --host \"unix://$PWD/docker.sock\" \
    --storage-driver vfs --exec-opt native.cgroupdriver=cgroupfs";

#[test]
fn the_demo_answers_synchronous_and_queued_calls() -> Result<()> {
    let Ok(archive) = prerequisites().inspect_err(|error| skip_or_fail("compose", "demo", error))
    else {
        return Ok(());
    };
    let engine = DockerEngine::start()?;
    engine.run(docker()?.args(["load", "--input"]).arg(archive))?;
    engine.run(docker()?.args(["tag", "slimfaas:dev", "slimfaas"]))?;
    engine.compose(&["up", "--detach", "--no-build"])?;

    engine.wait_for_response("/ready", "")?;
    engine.wait_for_response(
        "/function/fibonacci/hello/world",
        "Hello world from fibonacci-0",
    )?;

    // This call sets a gauge of the function, which proves its delivery.
    let accepted = engine.get("/async-function/fibonacci/load?value=42")?;
    ensure!(accepted.starts_with("HTTP/1.1 202"), "{accepted}");
    engine.wait_for_response("/function/fibonacci/metrics", "example_load 42")?;

    engine.compose(&["down", "--volumes"])
}

/// Returns the archive of the gateway's image, or the reason why the test cannot run.
fn prerequisites() -> Result<PathBuf> {
    ensure!(rustix::process::geteuid().is_root(), "needs root");
    tools::find("dockerd")?;
    tools::find("docker-compose")?;

    let archive = std::env::var_os("SLIMFAAS_IMAGE_ARCHIVE");
    Ok(archive
        .context("there is no image: cargo xtask test compose builds one")?
        .into())
}

fn docker() -> Result<Command> {
    Ok(Command::new(tools::find("docker")?))
}

/// An engine in network, mount and PID namespaces of its own. Its packet filter rules, ports, mounts
/// and containers therefore end with it.
struct DockerEngine {
    unshare: Child,
    dir: Scratch,
}

impl DockerEngine {
    fn start() -> Result<Self> {
        let dir = Scratch::new("docker")?;
        let log = dir.path().join("dockerd.log");
        let unshare = Command::new("unshare")
            .args(["--net", "--pid", "--mount-proc", "--kill-child"])
            .args(["sh", "-c", ENGINE])
            .arg(tools::find("dockerd")?)
            .current_dir(dir.path())
            .stderr(File::create(&log)?)
            .spawn()
            .context("cannot run unshare")?;
        let engine = Self { unshare, dir };

        Wait::new("the Docker engine", TIMEOUT)
            .retrying_errors()
            .for_value(|| engine.run(docker()?.arg("ps")).map(Some))
            .with_context(|| std::fs::read_to_string(&log).unwrap_or_default())?;
        Ok(engine)
    }

    /// Runs a client of this engine, and returns its output.
    fn run(&self, command: &mut Command) -> Result<String> {
        let dir = self.dir.path();
        command.env(
            "DOCKER_HOST",
            format!("unix://{}/docker.sock", dir.display()),
        );
        command.env("DOCKER_CONFIG", dir);

        let (has_succeeded, output) = process::run("client", command, TIMEOUT, dir)?;
        ensure!(has_succeeded, "{command:?} failed: {output}");
        Ok(output)
    }

    fn compose(&self, arguments: &[&str]) -> Result<()> {
        let mut compose = Command::new(tools::find("docker-compose")?);
        compose
            .arg("--file")
            .arg(deploy().join("compose/compose.yaml"));
        let output = self.run(compose.args(arguments))?;
        report::line(format_args!("{output}"));
        Ok(())
    }

    /// Calls the demo's published port, and returns the head and the body of a successful response.
    fn get(&self, target: &str) -> Result<String> {
        let mut curl = Command::new("nsenter");
        curl.args(["--net", "--target", &self.unshare.id().to_string()]);
        curl.args([
            "curl",
            "--silent",
            "--show-error",
            "--include",
            "--fail",
            "--noproxy",
            "*",
        ]);
        self.run(curl.arg(format!("127.0.0.1:5000{target}")))
    }

    fn wait_for_response(&self, target: &str, expected: &str) -> Result<()> {
        let result = Wait::new(target, TIMEOUT).retrying_errors().until(|| {
            let response = self.get(target)?;
            ensure!(response.contains(expected), "{response}");
            Ok(true)
        });

        if result.is_err() {
            self.compose(&["logs"])?;
        }
        result
    }
}

impl Drop for DockerEngine {
    fn drop(&mut self) {
        // The engine may have exited already.
        let _killed = self.unshare.kill();
        let _reaped = self.unshare.wait();
    }
}
