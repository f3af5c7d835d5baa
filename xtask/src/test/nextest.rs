//! Runs cargo-nextest, and provides what its tests cannot build or start themselves. The profiles
//! in `.config/nextest.toml` select and schedule the tests.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use xtask::cargo::{BINARY, CONNECTOR_BINARY, in_repository, target_dir};
use xtask::packages::{self, path_variable};
use xtask::{ebpf, tools};

use super::cgroup::CpuCgroup;
use super::debug_build::{self, DebugBuild};

/// The binary of `tests/cluster`.
const CLUSTER_TOOL: &str = "slimfaas-test-cluster";

/// A thing that tests need besides the gateway.
#[derive(Clone, Copy)]
pub(super) enum Provision<'a> {
    /// Environment variables. Those that the user has set are left alone.
    Settings(&'a [(&'a str, &'a str)]),
    /// The Kafka connector.
    Connector,
    /// The eBPF object of the agent.
    EbpfPrograms,
    /// The archive of the gateway's image.
    Image,
    /// A Kubernetes cluster. If none is running, one is started with these options of
    /// `cargo xtask cluster up`.
    Cluster(&'a [&'a str]),
}

pub(super) struct Nextest {
    binary: PathBuf,
    _cgroup: Option<CpuCgroup>,
}

impl Nextest {
    /// Fails if cargo-nextest is not installed.
    pub(super) fn new() -> Result<Self> {
        Ok(Self {
            binary: tools::ensure_prebuilt("cargo-nextest")?,
            _cgroup: CpuCgroup::enter(),
        })
    }

    /// Runs `cargo nextest run` with `arguments`, against `gateway` and the agent beside it.
    ///
    /// A test fails if it lacks a tool or a privilege, since nextest would count a test that has
    /// skipped itself as passed.
    pub(super) fn run(
        &self,
        gateway: &Path,
        arguments: &[&str],
        provisions: &[Provision<'_>],
    ) -> Result<()> {
        let mut tests = self.launcher(provisions)?;
        tests
            .args(["nextest", "run"])
            .args(DebugBuild::Workspace.options())
            .args(arguments)
            .env(BINARY, gateway)
            .env("SLIMFAAS_REQUIRE", "all");

        for provision in provisions {
            match provision {
                Provision::Settings(settings) => provide_settings(settings, &mut tests),
                Provision::Connector => provide_connector(&mut tests)?,
                Provision::EbpfPrograms => provide_ebpf_programs(&mut tests),
                Provision::Image => provide_image(gateway, &mut tests)?,
                Provision::Cluster(_) => {
                    tests.env("SLIMFAAS_CLIENT_BIN", build("kubectl-slimfaas")?);
                }
            }
        }
        packages::run(&mut tests)
    }

    /// Returns the command that starts nextest. The cluster's tool does that if tests need a cluster.
    fn launcher(&self, provisions: &[Provision<'_>]) -> Result<Command> {
        for provision in provisions {
            if let Provision::Cluster(options) = provision {
                let mut tool = in_repository(&build(CLUSTER_TOOL)?);
                tool.arg("run-tests").args(*options).arg(&self.binary);
                return Ok(tool);
            }
        }
        Ok(in_repository(&self.binary))
    }
}

/// Builds a binary of the debug build, and returns its path.
fn build(name: &str) -> Result<PathBuf> {
    packages::run(&mut DebugBuild::Workspace.build(&["--bin", name]))?;
    Ok(debug_build::binary(name))
}

fn provide_settings(settings: &[(&str, &str)], tests: &mut Command) {
    for (name, value) in settings {
        if std::env::var_os(name).is_none() {
            tests.env(name, value);
        }
    }
}

/// Provides the debug build of the connector, unless the user has named the binaries. Its unit tests
/// need that build anyway, and a release build would compile librdkafka again.
fn provide_connector(tests: &mut Command) -> Result<()> {
    if path_variable(BINARY).is_none() {
        tests.env(CONNECTOR_BINARY, build("slimfaas-kafka")?);
    }
    Ok(())
}

/// Provides the eBPF object, or the reason why there is none. Only the tests that need it then fail.
fn provide_ebpf_programs(tests: &mut Command) {
    const NO_PROGRAMS: &str = "SLIMFAAS_NO_PROGRAMS";
    if !rustix::process::geteuid().is_root() {
        tests.env(NO_PROGRAMS, "needs root");
        return;
    }

    match ebpf::build() {
        Ok(object) => tests.env(ebpf::OBJECT_VARIABLE, object),
        Err(error) => tests.env(NO_PROGRAMS, format!("{error:#}")),
    };
}

fn provide_image(gateway: &Path, tests: &mut Command) -> Result<()> {
    let mut tool = Command::new(build(CLUSTER_TOOL)?);
    packages::run(tool.args(["image", "slimfaas"]).env(BINARY, gateway))?;

    let archive = target_dir().join("images/slimfaas.tar");
    tests.env("SLIMFAAS_IMAGE_ARCHIVE", archive);
    Ok(())
}
