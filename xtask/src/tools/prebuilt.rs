//! Prebuilt tools from conda-forge, at pinned versions. Without micromamba, binaries on `PATH` are
//! used instead.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

use crate::packages::{self, run};
use crate::terminal::progress;

/// The name of each tool, its package, and its binary in that package.
pub(super) const TOOLS: &[(&str, &str, &str)] = &[
    ("actionlint", "actionlint=1.7.12", "actionlint"),
    ("cargo-deny", "cargo-deny=0.19.0", "cargo-deny"),
    ("cargo-nextest", "cargo-nextest=0.9.132", "cargo-nextest"),
    ("helm", "kubernetes-helm=4.2.0", "helm"),
    ("helm3", "kubernetes-helm=3.19.0", "helm"),
    (
        "kube-apiserver",
        "kubernetes-server=1.34.3",
        "kube-apiserver",
    ),
    (
        "kube-controller-manager",
        "kubernetes-server=1.34.3",
        "kube-controller-manager",
    ),
    ("kube-proxy", "kubernetes-node=1.34.3", "kube-proxy"),
    (
        "kube-scheduler",
        "kubernetes-server=1.34.3",
        "kube-scheduler",
    ),
    ("kubectl", "kubernetes-client=1.34.3", "kubectl"),
    ("kubelet", "kubernetes-node=1.34.3", "kubelet"),
    ("lychee", "lychee=0.23.0", "lychee"),
    ("mdbook", "mdbook=0.5.2", "mdbook"),
    ("postgres", "postgresql=18.6", "postgres"),
    ("redis-server", "redis-server=8.8.0", "redis-server"),
    ("syft", "syft=1.44.0", "syft"),
    ("traefik", "traefik=3.7.1", "traefik"),
];

/// Installs the tool `name` below `dir` if necessary, and returns the link to it in `dir/bin`.
pub(super) fn install(dir: &Path, name: &str) -> Result<PathBuf> {
    let executable = find_or_download(dir, name)?;
    let link = dir.join("bin").join(name);

    let is_up_to_date = fs::read_link(&link).is_ok_and(|target| target == executable);
    if !is_up_to_date {
        fs::create_dir_all(dir.join("bin"))?;
        // There is no earlier link at the first installation.
        let _ = fs::remove_file(&link);
        std::os::unix::fs::symlink(executable, &link)
            .with_context(|| format!("cannot create {}", link.display()))?;
    }
    Ok(link)
}

/// Returns the executable of the tool `name`: the pinned version from conda-forge, which is kept
/// below `dir`, or without micromamba the one on `PATH`.
fn find_or_download(dir: &Path, name: &str) -> Result<PathBuf> {
    let (_, package, binary) = TOOLS
        .iter()
        .find(|(tool, ..)| *tool == name)
        .with_context(|| format!("unknown tool {name}"))?;

    // `package` is `name=version`, so each pinned version gets a separate environment.
    let prefix = dir.join("conda").join(package.replace('=', "-"));
    let conda_binary = prefix.join("bin").join(binary);
    if conda_binary.is_file() {
        return Ok(conda_binary);
    }

    if let Some(micromamba) = packages::find("micromamba") {
        create_environment(&micromamba, package, &prefix)?;
        ensure!(
            conda_binary.is_file(),
            "the package {package} has no binary {binary}"
        );
        return Ok(conda_binary);
    }

    let Some(on_path) = packages::find(name) else {
        bail!(
            "{name} not found: put it on PATH, or install micromamba to get {package} from \
             conda-forge"
        )
    };
    Ok(on_path.canonicalize()?)
}

fn create_environment(micromamba: &Path, package: &str, prefix: &Path) -> Result<()> {
    progress(&format!("installing {package}"));

    let mut command = Command::new(micromamba);
    command
        .args(["create", "--yes", "--quiet", "--channel", "conda-forge"])
        .arg(package)
        .arg("--prefix")
        .arg(prefix)
        .stdout(Stdio::null());
    run(&mut command)
}
