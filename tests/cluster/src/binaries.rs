//! The cluster's binaries: Debian packages, prebuilt Kubernetes, CoreDNS and Helm, and Go modules
//! that are built once.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use xtask::packages::{self, GoBuild, build_go, find, output};
use xtask::terminal::progress;
use xtask::tools;

use super::network::uses_iptables;

/// The Go toolchain for each [`GoBinary`]; some need a newer one than is installed.
const GO_VERSION: &str = "go1.27.3";

/// The Kubernetes components that the cluster runs.
const KUBERNETES: &[&str] = &[
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubelet",
    "kube-proxy",
];

/// Binaries of the distribution, each with its Debian package.
const PACKAGED: &[(&str, &str)] = &[
    ("etcd", "etcd-server"),
    ("containerd", "containerd"),
    ("runc", "runc"),
    ("nft", "nftables"),
    ("ip", "iproute2"),
    ("nsenter", "util-linux"),
    ("mount", "mount"),
];
pub(crate) const DEBIAN_CNI_DIR: &str = "/usr/lib/cni";
/// Directories of the network plugins: of Debian's package, and of the project's releases.
const CNI_DIRS: &[&str] = &[DEBIAN_CNI_DIR, "/opt/cni/bin"];

pub(crate) struct Binaries {
    pub(crate) etcd: PathBuf,
    pub(crate) containerd: PathBuf,
    /// The directory of the network plugins.
    pub(crate) cni: PathBuf,
    pub(crate) dns: PathBuf,
    kubernetes: PathBuf,
}

impl Binaries {
    /// Installs or builds what is missing.
    pub(crate) fn install() -> Result<Self> {
        packages::install("the cluster", missing_packages)?;
        for name in KUBERNETES {
            tools::ensure_prebuilt(name)?;
        }

        Ok(Self {
            etcd: find("etcd").context("etcd not found")?,
            containerd: find("containerd").context("containerd not found")?,
            cni: cni_dir().context("network plugins not found")?,
            dns: tools::ensure_prebuilt("coredns")?,
            kubernetes: tools::dir()?.join("bin"),
        })
    }

    pub(crate) fn kubernetes(&self, name: &str) -> String {
        self.kubernetes.join(name).display().to_string()
    }
}

fn cni_dir() -> Option<PathBuf> {
    CNI_DIRS
        .iter()
        .map(PathBuf::from)
        .find(|dir| dir.join("host-local").is_file())
}

fn missing_packages() -> Vec<&'static str> {
    let mut missing = packages::missing(PACKAGED);
    if cni_dir().is_none() {
        missing.push("containernetworking-plugins");
    }
    if uses_iptables() {
        missing.extend(packages::missing(&[("iptables", "iptables")]));
    }
    missing
}

/// Returns kubectl and Helm, and installs them if necessary.
pub(crate) fn clients() -> Result<(PathBuf, PathBuf)> {
    Ok((
        tools::ensure_prebuilt("kubectl")?,
        tools::ensure_prebuilt("helm")?,
    ))
}

/// A binary of a Go module that is built in its own directory, with the dependencies that it is
/// released with.
pub(crate) struct GoBinary {
    /// The module path with its version.
    pub(crate) module: &'static str,
    pub(crate) package: &'static str,
    /// The name of the binary, without a version.
    pub(crate) name: &'static str,
}

impl GoBinary {
    /// Builds the binary if it is missing. Returns its path and its module's directory.
    pub(crate) fn install(&self) -> Result<(PathBuf, PathBuf)> {
        let (_, version) = self
            .module
            .split_once('@')
            .context("a module has a version")?;
        let binary = tools::dir()?.join(format!("{}-{version}", self.name));
        let dir = self.download()?;

        if !binary.is_file() {
            let _lock = lock(&tools::dir()?.join("build.lock"))?;
            progress(&format!(
                "building {}: up to 20 minutes, once",
                binary.display()
            ));
            build_go(
                &dir,
                self.package,
                GoBuild::Optimized,
                "-s -w",
                &binary,
                Some(GO_VERSION),
            )?;
        }
        Ok((binary, dir))
    }

    /// Downloads the module and returns its directory.
    fn download(&self) -> Result<PathBuf> {
        let mut go = Command::new("go");
        go.args(["mod", "download", "-json", self.module])
            .env("GOTOOLCHAIN", GO_VERSION);
        let module: serde_json::Value = serde_json::from_str(&output(&mut go)?)?;
        module["Dir"]
            .as_str()
            .map(PathBuf::from)
            .context("a downloaded module has a directory")
    }
}

/// An exclusive lock, held until it is dropped.
pub(crate) fn lock(path: &Path) -> Result<File> {
    let file = File::create(path).with_context(|| format!("cannot create {}", path.display()))?;
    if file.try_lock().is_err() {
        progress("waiting for another run of this command");
        file.lock()
            .with_context(|| format!("cannot lock {}", path.display()))?;
    }
    Ok(file)
}
