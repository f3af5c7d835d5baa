//! Runs a scenario against an application: without the gateway, from zero, and with two replicas.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::process::{self, Scratch, Server, free_address};
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::tools;
use slimfaas_tests::wait::eventually;

/// Maximum duration of a program's start or run on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(300);

/// The host name of the application, with and without the gateway.
pub(super) const HOST: &str = "app.localhost";

/// Returns the tool `name`, or reports that the test is skipped.
pub(super) fn tool(name: &str) -> Option<PathBuf> {
    tools::find(name)
        .map_err(|missing| skip_or_fail("applications", name, missing))
        .ok()
}

/// Returns the path of a file beside this one.
pub(super) fn source(name: &str) -> String {
    format!("{}/tests/applications/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// The place where a scenario finds the application.
#[derive(Clone, Copy)]
pub(super) struct Site {
    pub(super) port: u16,
    /// Number of replicas that are ready before the scenario.
    pub(super) replicas: u64,
    pub(super) has_gateway: bool,
}

impl Site {
    pub(super) fn url(self, path: &str) -> String {
        format!("http://{HOST}:{}{path}", self.port)
    }
}

/// A server with its working directory.
pub(super) struct Application {
    pub(super) dir: Scratch,
    python: PathBuf,
    /// Annotations besides those that make it a function with two replicas.
    pub(super) annotations: Value,
    /// The function's `health` in the manifest.
    pub(super) health: Value,
    /// Options of the gateway.
    pub(super) options: &'static [(&'static str, &'static str)],
}

impl Application {
    /// Returns `None` if the test is skipped.
    pub(super) fn new() -> Result<Option<Self>> {
        let Some(python) = tool("python-applications") else {
            return Ok(None);
        };
        let dir = Scratch::new("application")?;
        Ok(Some(Self {
            dir,
            python,
            annotations: json!({}),
            health: Value::Null,
            options: &[],
        }))
    }

    pub(super) fn python(&self) -> &str {
        self.python.to_str().expect("the path of a tool is UTF-8")
    }

    /// Returns the variables of all programs. They keep their files in the directory.
    fn environment(&self) -> [(&str, &Path); 3] {
        [
            ("HOME", self.dir.path()),
            ("PYTHONPATH", self.dir.path()),
            ("PATH", Path::new("/usr/bin:/bin")),
        ]
    }

    fn command<S: AsRef<str>>(&self, words: &[S]) -> Command {
        let mut command = Command::new("/usr/bin/env");
        command
            .args(words.iter().map(AsRef::as_ref))
            .current_dir(self.dir.path())
            .env_clear()
            .envs(self.environment());
        command
    }

    /// Runs a command, which may start with variables, and returns its output.
    pub(super) fn run(&self, words: &[&str]) -> Result<String> {
        let (succeeded, output) = process::run(
            "command",
            &mut self.command(words),
            TIMEOUT,
            self.dir.path(),
        )?;
        ensure!(succeeded, "{words:?} failed: {output}");
        Ok(output)
    }

    /// Runs a scenario of `clients.py`. If it has sessions, they must spread over all replicas.
    pub(super) fn client(&self, scenario: &str, site: Site) -> Result<()> {
        let port = site.port.to_string();
        let output = self.run(&[
            self.python(),
            &source("clients.py"),
            scenario,
            HOST,
            "127.0.0.1",
            &port,
        ])?;
        let used = output.lines().find_map(|line| line.parse::<u64>().ok());
        ensure!(
            used.is_none_or(|used| used >= site.replicas),
            "the sessions used {used:?} replicas"
        );
        Ok(())
    }

    /// Serves `command`, in which `{port}` is the port, and runs `scenario` in the three settings.
    pub(super) fn check(
        &self,
        command: &[&str],
        mut scenario: impl FnMut(Site) -> Result<()>,
    ) -> Result<()> {
        let address = free_address()?;
        let words: Vec<String> = command
            .iter()
            .map(|word| word.replace("{port}", &address.port().to_string()))
            .collect();
        let control = Server::start(
            "control",
            &mut self.command(&words),
            address,
            self.dir.path(),
        )?;
        if let Some(path) = self.health["path"].as_str() {
            let is_ready = || {
                slimfaas_tests::http1::get(address, path).is_ok_and(|answer| answer.status == 200)
            };
            eventually("the server is ready", TIMEOUT, || {
                Ok(is_ready().then_some(()))
            })?;
        }
        scenario(Site {
            port: address.port(),
            replicas: 1,
            has_gateway: false,
        })
        .with_context(|| format!("without the gateway: {}", control.output()))?;
        drop(control);

        let gateway = Gateway::local_with(
            &format!("  app: {}\n", self.function(command)),
            self.options,
        )?;
        for replicas in [0, 2] {
            eventually(&format!("{replicas} ready replicas"), TIMEOUT, || {
                let status: Value =
                    serde_json::from_slice(&gateway.get("/status-function/app")?.body)?;
                Ok((status["NumberReady"] == replicas).then_some(()))
            })?;
            scenario(Site {
                port: gateway.address.port(),
                replicas,
                has_gateway: true,
            })
            .with_context(|| format!("with {replicas} replicas: {}", gateway.log()))?;
        }
        Ok(())
    }

    /// Returns the function's entry in a manifest.
    fn function(&self, command: &[&str]) -> Value {
        let mut annotations = self.annotations.clone();
        annotations["SlimFaas/Function"] = json!("true");
        annotations["SlimFaas/ReplicasAtStart"] = json!("2");
        let environment: serde_json::Map<_, _> = self
            .environment()
            .into_iter()
            .map(|(name, value)| (name.to_owned(), json!(value)))
            .collect();
        let mut function = json!({
            "command": command, "workingDirectory": self.dir.path(), "environment": environment,
            "annotations": annotations,
        });
        if !self.health.is_null() {
            function["health"] = self.health.clone();
        }
        function
    }
}
