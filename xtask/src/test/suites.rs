//! Runs the black-box suites with cargo-nextest, and provides the eBPF programs and the cluster
//! that they need.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use xtask::cargo::{BINARY, CONNECTOR_BINARY, in_repository, target_dir};
use xtask::ebpf;
use xtask::packages::path_variable;
use xtask::tools;

use super::cgroup::CpuCgroup;
use super::debug_build::{self, DebugBuild};
use super::steps::{Step, wrap};
use super::targets::{COMPOSE, E2E, KERNEL, KIND};

/// Tests that need a cluster with a virtual machine, as a nextest filterset.
const VM_TESTS: &str = "test(/^e2e::vm_node::/)";

/// Tests that need a cluster with Karpenter, as a nextest filterset.
const KARPENTER_TESTS: &str = "test(/^e2e::tenancy::karpenter::/)";

/// The variable with the length of `hostile::storm`.
const STORM_SECONDS: &str = "SLIMFAAS_STORM_SECONDS";

/// Variables that lengthen tests for `--soak`.
const SOAK: &[(&str, &str)] = &[
    ("SLIMFAAS_AGENT_OUTAGE_SECONDS", "300"),
    ("SLIMFAAS_AIMED_WAKES", "100"),
    ("SLIMFAAS_ALL_FAILED_STARTS", "true"),
    ("SLIMFAAS_API_CASES", "300"),
    ("SLIMFAAS_ARGO_CD_COMMITS", "20"),
    ("SLIMFAAS_COLLECTOR_OUTAGE", "600"),
    ("SLIMFAAS_CRASH_SECONDS", "600"),
    ("SLIMFAAS_FLOOD_SECONDS", "300"),
    ("SLIMFAAS_FREEZE_CYCLES", "2000"),
    ("SLIMFAAS_FREEZE_MINUTES", "60"),
    ("SLIMFAAS_GROUP_CYCLES", "100"),
    ("SLIMFAAS_GUARDED_STARTS", "200"),
    ("SLIMFAAS_INGRESS_IDLE_SECONDS", "90"),
    ("SLIMFAAS_KAFKA_RECORDS", "100000"),
    ("SLIMFAAS_KEYED_CALLS", "100000"),
    ("SLIMFAAS_LARGE_OBJECTS", "100"),
    ("SLIMFAAS_MODEL_SEQUENCES", "90"),
    ("SLIMFAAS_PREVIEW_NAMESPACES", "50"),
    ("SLIMFAAS_QUEUE_FULL_SCALE", "true"),
    ("SLIMFAAS_SERVICE_COLD_STARTS", "20"),
    ("SLIMFAAS_SERVICE_CYCLES", "2000"),
    ("SLIMFAAS_STARTS_BY_HAND", "true"),
    (STORM_SECONDS, "120"),
    ("SLIMFAAS_TENANT_RUNS", "3"),
    ("SLIMFAAS_TENANT_SECONDS", "600"),
];

pub(super) struct SuiteRunner {
    nextest: PathBuf,
    _cgroup: Option<CpuCgroup>,
}

impl SuiteRunner {
    /// Fails if cargo-nextest is not installed.
    pub(super) fn new() -> Result<Self> {
        Ok(Self {
            nextest: tools::ensure_prebuilt("cargo-nextest")?,
            _cgroup: CpuCgroup::enter(),
        })
    }

    /// Runs `suites` together, against `gateway` and the agent beside it. `arguments` are passed to
    /// nextest.
    pub(super) fn run(
        &self,
        step: &Step,
        gateway: &Path,
        suites: &[&str],
        arguments: &[String],
    ) -> Result<()> {
        let mut tests = self.nextest(gateway);
        tests
            .args(suites.iter().flat_map(|suite| ["--test", suite]))
            .args(arguments);

        if std::env::var_os(STORM_SECONDS).is_none() {
            tests.env(STORM_SECONDS, "20");
        }
        if path_variable(BINARY).is_none() {
            provide_connector(step, &mut tests)?;
        }
        if suites.contains(&KERNEL) || suites.contains(&"hostile") {
            provide_ebpf_programs(&mut tests);
        }
        if suites.contains(&COMPOSE) {
            provide_image(step, gateway, &mut tests)?;
        }
        if suites.contains(&E2E) {
            tests = on_a_cluster(step, &tests, &[])?;
        }
        step.tests(&mut tests)
    }

    /// Runs the e2e tests of a nextest filterset on a cluster with these image `archives`.
    pub(super) fn run_with_images(
        &self,
        step: &Step,
        gateway: &Path,
        archives: &[PathBuf],
        filterset: &str,
    ) -> Result<()> {
        let mut tests = self.nextest(gateway);
        tests.args(["--test", E2E, "--filterset", filterset]);

        let options: Vec<_> = archives
            .iter()
            .map(|archive| format!("--image={}", archive.display()))
            .collect();
        step.tests(&mut on_a_cluster(step, &tests, &options)?)
    }

    /// Runs all suites at the lengths of [`SOAK`].
    pub(super) fn run_long(&self, step: &Step, gateway: &Path) -> Result<()> {
        let mut tests = self.soak(gateway, "--filterset=package(slimfaas-tests)");
        provide_image(step, gateway, &mut tests)?;
        step.tests(&mut on_a_cluster(step, &tests, &[])?)
    }

    /// Runs the `#[ignore]` tests that need no cluster of their own, at the lengths of [`SOAK`].
    pub(super) fn run_ignored(&self, step: &Step, gateway: &Path) -> Result<()> {
        let mut tests = self.soak(gateway, "--run-ignored=only");
        tests.arg(format!(
            "--filterset=not ({VM_TESTS} | {KARPENTER_TESTS} | binary(={KIND}))"
        ));
        step.tests(&mut on_a_cluster(
            step,
            &tests,
            &["--autoscalers".to_owned()],
        )?)
    }

    /// Runs [`VM_TESTS`] on a cluster whose second node is a virtual machine.
    pub(super) fn run_with_vm(&self, step: &Step, gateway: &Path) -> Result<()> {
        let mut tests = self.soak(gateway, "--run-ignored=only");
        tests.args(["--test", E2E, "--filterset", VM_TESTS]);
        provide_connector(step, &mut tests)?;
        step.tests(&mut on_a_cluster(step, &tests, &["--vm".to_owned()])?)
    }

    /// Runs [`KARPENTER_TESTS`] on a cluster whose further nodes Karpenter starts.
    pub(super) fn run_with_karpenter(&self, step: &Step, gateway: &Path) -> Result<()> {
        let mut tests = self.soak(gateway, "--run-ignored=only");
        tests.args(["--test", E2E, "--filterset", KARPENTER_TESTS]);
        provide_connector(step, &mut tests)?;

        let options = ["--karpenter".to_owned()];
        step.tests(&mut on_a_cluster(step, &tests, &options)?)
    }

    fn soak(&self, gateway: &Path, selection: &str) -> Command {
        let mut tests = self.nextest(gateway);
        tests.args(["--profile=soak", selection]);
        for (name, value) in SOAK {
            if std::env::var_os(name).is_none() {
                tests.env(name, value);
            }
        }
        provide_ebpf_programs(&mut tests);
        tests
    }

    fn nextest(&self, gateway: &Path) -> Command {
        let mut command = in_repository(&self.nextest);
        command
            .args(["nextest", "run"])
            .args(DebugBuild::Workspace.options())
            .env(BINARY, gateway);
        command
    }
}

/// Passes the debug build of the Kafka connector to the suites. Its unit tests need that build
/// anyway, and a release build would compile librdkafka again.
fn provide_connector(step: &Step, tests: &mut Command) -> Result<()> {
    const CONNECTOR: &str = "slimfaas-kafka";
    step.check(&mut DebugBuild::Workspace.build(&["--bin", CONNECTOR]))?;
    tests.env(CONNECTOR_BINARY, debug_build::binary(CONNECTOR));
    Ok(())
}

/// Passes the eBPF object to the kernel suite, or the reason why there is none. The suite then
/// skips or fails.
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

/// Wraps `tests` in the tool of `tests/cluster`, which starts a cluster for them if none is
/// running.
fn on_a_cluster(step: &Step, tests: &Command, options: &[String]) -> Result<Command> {
    const CLIENT: &str = "kubectl-slimfaas";
    step.check(&mut DebugBuild::Workspace.build(&["--bin", CLIENT]))?;

    let mut tool = cluster_tool(step)?;
    tool.arg("run-tests").args(options);
    tool.env("SLIMFAAS_CLIENT_BIN", debug_build::binary(CLIENT));
    Ok(wrap(tool, tests))
}

/// Builds an image of `gateway`, and passes its archive to the Compose suite.
fn provide_image(step: &Step, gateway: &Path, tests: &mut Command) -> Result<()> {
    let mut tool = cluster_tool(step)?;
    step.check(tool.args(["image", "slimfaas"]).env(BINARY, gateway))?;
    tests.env(
        "SLIMFAAS_IMAGE_ARCHIVE",
        target_dir().join("images/slimfaas.tar"),
    );
    Ok(())
}

/// Builds the tool of `tests/cluster`, and returns its command.
fn cluster_tool(step: &Step) -> Result<Command> {
    const TOOL: &str = "slimfaas-test-cluster";
    step.check(&mut DebugBuild::Workspace.build(&["--bin", TOOL]))?;
    Ok(Command::new(debug_build::binary(TOOL)))
}
