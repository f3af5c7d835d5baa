//! Checks the Dockerfile without building it: its commands name existing packages, and every file
//! that it copies or starts is produced by an earlier instruction.
//!
//! `cargo xtask test --soak dockerfile-amd64` builds and runs the images.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use slimfaas_tests::manifests::deploy;

const DOCKERFILE: &str = include_str!("../../../deploy/docker/Dockerfile");
const DOCKERIGNORE: &str = include_str!("../../../.dockerignore");
const TOOLCHAIN: &str = include_str!("../../../rust-toolchain.toml");

#[test]
fn uses_existing_packages_binaries_and_outputs() -> Result<()> {
    check(DOCKERFILE, &packages()?)
}

#[test]
fn planted_mistakes_are_found() -> Result<()> {
    let packages = packages()?;
    for prefix in [
        "--package ",
        "xtask ",
        "cp ",
        "--from=",
        " /out/",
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

#[test]
fn uses_the_compiler_of_the_repository() -> Result<()> {
    let (_, rest) = TOOLCHAIN.split_once("channel = \"").context("a channel")?;
    let (version, _) = rest.split_once('"').context("a quoted channel")?;

    ensure!(
        DOCKERFILE.contains(&format!(" rust:{version}-")),
        "the Dockerfile does not build with Rust {version}"
    );
    Ok(())
}

/// Cargo reads the manifests of all members, whichever it builds.
#[test]
fn the_build_context_has_every_member_of_the_workspace() -> Result<()> {
    for package in packages()? {
        let manifest = package["manifest_path"].as_str().context("a manifest")?;
        let mut included = DOCKERIGNORE
            .lines()
            .filter_map(|line| line.strip_prefix('!'));

        ensure!(
            included.any(|dir| manifest.contains(&format!("/{dir}/"))),
            ".dockerignore excludes {manifest}"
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

/// Follows the instructions. Each stage has a set of files: the names of what Cargo has built, and
/// the paths of what was copied.
fn check(dockerfile: &str, packages: &[Value]) -> Result<()> {
    let dockerfile = dockerfile.replace("\\\n", " ").replace("&&", "\nRUN");
    let mut stages = BTreeMap::<&str, BTreeSet<String>>::new();
    let mut stage = "";

    for line in dockerfile.lines() {
        let require = |stage: &str, file: &str| {
            let exists = stages.get(stage).is_some_and(|files| files.contains(file));
            ensure!(exists, "{line}: stage {stage} has no {file}");
            Ok(())
        };

        let words: Vec<&str> = line.split_whitespace().collect();
        let mut new_files = Vec::new();
        match words[..] {
            ["FROM", .., "AS", name] => stage = name,
            ["COPY", ".", "."] => {}
            ["COPY", from, .., source, destination] => {
                require(from.trim_start_matches("--from="), source)?;
                new_files.push(destination.to_owned());
            }
            ["ENTRYPOINT", binary, ..] => {
                require(stage, binary.trim_matches(['[', ']', '"', ',']))?;
            }
            ["RUN", "cargo", ref arguments @ ..] => {
                new_files = outputs(arguments, packages).with_context(|| line.to_owned())?;
            }
            ["RUN", "mkdir", ref dirs @ ..] => {
                new_files.extend(dirs.iter().copied().map(str::to_owned));
            }
            ["RUN", "cp", ref files @ .., dir] => {
                for file in files {
                    require(stage, file)?;
                    new_files.push(format!("{dir}/{file}"));
                }
            }
            ["FROM" | "COPY", ..] => bail!("{line}: this test does not know this form"),
            _ => {}
        }
        stages.entry(stage).or_default().extend(new_files);
    }
    Ok(())
}

/// Checks the arguments of a Cargo command. Returns the names of the files that it builds.
fn outputs(arguments: &[&str], packages: &[Value]) -> Result<Vec<String>> {
    match arguments {
        ["xtask", "build-ebpf", ..] => {
            let object = "slimfaas-programs.o";
            let source = std::fs::read_to_string(deploy().with_file_name("xtask/src/ebpf.rs"))?;
            ensure!(source.contains(object), "xtask builds no {object}");
            Ok(vec![object.to_owned()])
        }
        ["install", ..] => Ok(Vec::new()),
        ["auditable", "build", options @ ..] => {
            let mut files = Vec::new();
            for pair in options.windows(2).filter(|pair| pair[0] == "--package") {
                let package = packages.iter().find(|package| package["name"] == pair[1]);
                files.extend(binaries(package.context("no such package")?));
            }
            Ok(files)
        }
        _ => bail!("this test does not know this Cargo command"),
    }
}

fn binaries(package: &Value) -> Vec<String> {
    let targets = package["targets"].as_array().into_iter().flatten();
    targets
        .filter(|target| target["kind"][0] == "bin")
        .filter_map(|target| target["name"].as_str())
        .map(str::to_owned)
        .collect()
}
