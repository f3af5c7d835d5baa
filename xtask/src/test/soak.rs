//! `cargo xtask test --soak`: the tests that take hours, or need the internet.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::ValueEnum;
use xtask::architecture::Architecture;
use xtask::binaries::{Build, agent_binary, connector_binary, gateway_and_agent, gateway_binary};
use xtask::cargo::{in_repository, repository, target_dir};
use xtask::{packages, tools};

use super::nextest::{Nextest, Provision};
use super::steps::Steps;
use super::{dockerfile, lints, simulation};

/// Variables that lengthen tests.
const LENGTHS: &[(&str, &str)] = &[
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
    ("SLIMFAAS_STORM_SECONDS", "120"),
    ("SLIMFAAS_TENANT_RUNS", "3"),
    ("SLIMFAAS_TENANT_SECONDS", "600"),
];

/// A part of `--soak`. Parts are independent of each other.
#[derive(Clone, Copy, ValueEnum)]
pub(super) enum SoakPart {
    /// Security advisories of all dependencies
    Advisories,
    /// Every image of the Dockerfile, for amd64; needs root
    DockerfileAmd64,
    /// Every image of the Dockerfile, for arm64; needs root
    DockerfileArm64,
    /// libFuzzer, for five minutes per target
    Fuzzing,
    /// 2,000 simulated clusters, and as many groups
    Simulation,
    /// The black-box suites at greater lengths, against the `dist` build
    Suites,
    /// The `#[ignore]` tests, against the `dist` build
    Ignored,
    /// A node with systemd, only cgroup v2, and AppArmor, in a virtual machine; needs root
    VmNode,
    /// Groups that sleep and wake while Karpenter removes and adds nodes; needs root
    Karpenter,
    /// An installation on clusters with only IPv6, and with both IP families; needs root
    IpFamilies,
}

/// Runs the given parts of the long tests, or all of them if `parts` is empty. A failed part does not
/// stop the others.
pub(super) fn run(steps: &Steps, parts: &[SoakPart]) -> Result<()> {
    let nextest = Nextest::new()?;
    let parts = if parts.is_empty() {
        SoakPart::value_variants()
    } else {
        parts
    };

    for part in parts {
        let value = part.to_possible_value().expect("no part is hidden");
        steps.run(value.get_name(), || run_part(*part, &nextest));
    }
    Ok(())
}

fn run_part(part: SoakPart, nextest: &Nextest) -> Result<()> {
    match part {
        SoakPart::Advisories => lints::deny(&["advisories"]),
        SoakPart::DockerfileAmd64 => dockerfile::check(nextest, Architecture::Amd64),
        SoakPart::DockerfileArm64 => dockerfile::check(nextest, Architecture::Arm64),
        SoakPart::Fuzzing => fuzz(),
        SoakPart::Simulation => simulation::soak(),
        SoakPart::Suites => {
            let provisions = [
                Provision::Settings(LENGTHS),
                Provision::EbpfPrograms,
                Provision::Image,
                Provision::Cluster(&[]),
            ];
            nextest.run(&build_dist_binaries()?, &["--profile=soak"], &provisions)
        }
        SoakPart::Ignored => {
            let provisions = [Provision::Cluster(&["--autoscalers"])];
            run_ignored(
                nextest,
                &build_dist_binaries()?,
                "soak-ignored",
                &provisions,
            )
        }
        SoakPart::VmNode => {
            let provisions = [Provision::Connector, Provision::Cluster(&["--vm"])];
            run_ignored(nextest, &gateway_and_agent()?, "soak-vm-node", &provisions)
        }
        SoakPart::Karpenter => {
            let provisions = [Provision::Connector, Provision::Cluster(&["--karpenter"])];
            run_ignored(
                nextest,
                &gateway_and_agent()?,
                "soak-karpenter",
                &provisions,
            )
        }
        SoakPart::IpFamilies => {
            let gateway = gateway_and_agent()?;
            for families in ["IPv6", "IPv4,IPv6", "IPv6,IPv4"] {
                let provisions = [
                    Provision::Settings(&[("SLIMFAAS_IP_FAMILIES", families)]),
                    Provision::Cluster(&[]),
                ];
                run_ignored(nextest, &gateway, "soak-ip-families", &provisions)?;
            }
            Ok(())
        }
    }
}

/// Runs the `#[ignore]` tests of a nextest profile.
fn run_ignored(
    nextest: &Nextest,
    gateway: &Path,
    profile: &str,
    provisions: &[Provision<'_>],
) -> Result<()> {
    let arguments = ["--run-ignored=only", "--profile", profile];
    let common = [Provision::Settings(LENGTHS), Provision::EbpfPrograms];
    nextest.run(gateway, &arguments, &[&common, provisions].concat())
}

/// Builds the agent, the connector and the gateway for distribution. Returns the gateway's path.
fn build_dist_binaries() -> Result<PathBuf> {
    agent_binary(Build::Dist)?;
    connector_binary(Build::Dist)?;
    gateway_binary(Build::Dist)
}

/// Fuzzes each target for five minutes. New inputs accumulate in the target directory.
fn fuzz() -> Result<()> {
    let cargo_fuzz = tools::cargo_fuzz()?;
    let dir = target_dir().join("fuzzing");

    // Each target has a directory of inputs with its name.
    for corpus in std::fs::read_dir(repository().join("tests/fuzz/corpus"))? {
        let corpus = corpus?;
        let found = dir.join(corpus.file_name());
        std::fs::create_dir_all(&found)
            .with_context(|| format!("cannot create {}", found.display()))?;

        let mut fuzz = in_repository(&cargo_fuzz);
        // Optimized, with debug assertions. Sanitizers need a nightly compiler.
        fuzz.args(["run", "--sanitizer=none", "--features=libfuzzer"]);
        fuzz.args(["--fuzz-dir=tests/fuzz", "--target-dir"])
            .arg(dir.join("build"))
            .arg(corpus.file_name())
            .arg(found)
            .arg(corpus.path())
            .args(["--", "-max_total_time=300"]);
        packages::run(&mut fuzz)?;
    }
    Ok(())
}
