//! Checks the Dockerfile without Docker: its cargo commands name existing packages, binaries,
//! features and profiles, and every file that it strips, copies or starts is produced by an earlier
//! instruction.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use slimfaas_tests::manifests::deploy;

const DOCKERFILE: &str = include_str!("../../../deploy/docker/Dockerfile");

#[test]
fn uses_existing_packages_binaries_and_outputs() -> Result<()> {
    check(DOCKERFILE, &packages()?)
}

#[test]
fn planted_mistakes_are_found() -> Result<()> {
    let packages = packages()?;
    for prefix in [
        "--package ",
        "--profile ",
        "xtask ",
        "--bin ",
        "--from=",
        "/source/target/",
        "[\"/usr/bin/",
    ] {
        let broken = DOCKERFILE.replace(prefix, &format!("{prefix}wrong-"));
        ensure!(
            check(&broken, &packages).is_err(),
            "a wrong name after {prefix:?} is accepted"
        );
    }
    Ok(())
}

/// Returns the workspace's packages as `cargo metadata` describes them.
fn packages() -> Result<Vec<Value>> {
    let arguments = ["metadata", "--no-deps", "--offline", "--format-version=1"];
    let output = Command::new(env!("CARGO"))
        .args(arguments)
        .current_dir(deploy())
        .output()?;
    ensure!(
        output.status.success(),
        "cargo metadata: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let metadata: Value = serde_json::from_slice(&output.stdout)?;
    metadata["packages"]
        .as_array()
        .cloned()
        .context("cargo metadata lists no packages")
}

/// Follows the instructions, tracking the files that each stage contains.
fn check(dockerfile: &str, packages: &[Value]) -> Result<()> {
    let dockerfile = dockerfile.replace("\\\n", " ").replace("&&", "\nRUN");
    let mut stages = BTreeMap::<&str, BTreeSet<PathBuf>>::new();
    let (mut stage, mut workdir) = ("", Path::new("/"));
    for line in dockerfile.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        let require = |stage: &str, file: &Path| {
            let exists = stages.get(stage).is_some_and(|files| files.contains(file));
            exists
                .then_some(())
                .with_context(|| format!("{line}: stage {stage} has no {}", file.display()))
        };
        match words[..] {
            ["FROM", _, "AS", name] => (stage, workdir) = (name, Path::new("/")),
            ["WORKDIR", dir] => workdir = Path::new(dir),
            ["COPY", source, _] => ensure!(
                deploy().with_file_name(source).try_exists()?,
                "{line}: no such source"
            ),
            ["COPY", from, source, destination] => {
                require(from.trim_start_matches("--from="), Path::new(source))?;
                stages
                    .entry(stage)
                    .or_default()
                    .insert(workdir.join(destination));
            }
            ["FROM" | "COPY", ..] => bail!("{line}: this test does not know this form"),
            ["ENTRYPOINT", binary, ..] => {
                require(stage, Path::new(binary.trim_matches(['[', ']', '"', ','])))?
            }
            ["RUN", "strip", _, ref files @ ..] => {
                files
                    .iter()
                    .try_for_each(|file| require(stage, &workdir.join(file)))?;
            }
            ["RUN", ..] => {
                let Some(cargo) = words.iter().position(|word| *word == "cargo") else {
                    continue;
                };
                let outputs =
                    outputs(&words[cargo + 1..], packages).with_context(|| line.to_owned())?;
                stages
                    .entry(stage)
                    .or_default()
                    .extend(outputs.iter().map(|file| workdir.join("target").join(file)));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Checks the arguments of a cargo command. Returns the files that it builds, relative to the
/// target directory.
fn outputs(arguments: &[&str], packages: &[Value]) -> Result<Vec<String>> {
    let option = |name: &str| {
        arguments
            .windows(2)
            .find(|pair| pair[0] == name)
            .map(|pair| pair[1])
    };
    let read = |file: &str| std::fs::read_to_string(deploy().with_file_name(file));
    let (profile, wanted, available): (_, Vec<&str>, Vec<&str>) = match arguments {
        ["xtask", "build-ebpf", ..] => {
            let (source, path) = (
                read("xtask/src/ebpf.rs")?,
                "kernel-programs/slimfaas-programs.o",
            );
            ensure!(
                path.split('/')
                    .all(|name| source.contains(&format!("\"{name}\""))),
                "xtask builds no {path}"
            );
            return Ok(vec![path.to_owned()]);
        }
        ["build", ..] => {
            let name = option("--package").context("--package is missing")?;
            let package = packages
                .iter()
                .find(|package| package["name"] == name)
                .context("no such package")?;
            for feature in option("--features")
                .into_iter()
                .flat_map(|list| list.split(','))
            {
                ensure!(
                    package["features"][feature].is_array(),
                    "{name} has no feature {feature}"
                );
            }
            let wanted = option("--bin").map_or_else(|| binaries(package), |name| vec![name]);
            (
                option("--profile").context("--profile is missing")?,
                wanted,
                binaries(package),
            )
        }
        _ => bail!("this test does not know this cargo command"),
    };
    ensure!(
        profile == "release" || read("Cargo.toml")?.contains(&format!("[profile.{profile}]")),
        "no profile {profile}"
    );
    ensure!(
        wanted.iter().all(|name| available.contains(name)),
        "expected binaries {wanted:?} among {available:?}"
    );
    Ok(wanted
        .iter()
        .map(|name| format!("{profile}/{name}"))
        .collect())
}

fn binaries(package: &Value) -> Vec<&str> {
    let targets = package["targets"].as_array().into_iter().flatten();
    targets
        .filter(|target| target["kind"][0] == "bin")
        .filter_map(|target| target["name"].as_str())
        .collect()
}
