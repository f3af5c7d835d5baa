//! The cluster's programs: Debian packages, and Go modules of this directory, built once into a cache outside `target/`.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result};
use xtask::cargo::repository;
use xtask::packages::{self, build_go, find, output};
use xtask::terminal::progress;

/// Overrides the directory of built programs.
const DIR: &str = "SLIMFAAS_KUBE_CACHE";
/// Names the cache, so that another version is built into another directory.
const KUBERNETES: &str = "v1.34.2";

/// Linker flags with the versions that the programs report.
const KUBERNETES_FLAGS: &str = "-s -w -X k8s.io/component-base/version.gitVersion=v1.34.2 \
     -X k8s.io/component-base/version.gitMajor=1 -X k8s.io/component-base/version.gitMinor=34";
/// Charts see the Kubernetes version when they are rendered without a cluster.
const HELM_FLAGS: &str = "-s -w -X helm.sh/helm/v3/internal/version.version=v3.19.5 \
     -X helm.sh/helm/v3/pkg/chartutil.k8sVersionMajor=1 -X helm.sh/helm/v3/pkg/chartutil.k8sVersionMinor=34 \
     -X helm.sh/helm/v3/pkg/lint/rules.k8sVersionMajor=1 -X helm.sh/helm/v3/pkg/lint/rules.k8sVersionMinor=34";

/// What the modules of [`ModuleProgram`]s are built with: some need a newer Go than is installed.
const GO_VERSION: &str = "go1.27.3";

const HELM: &str = "helm-v3.19.5";
const COREDNS: &str = "coredns-v1.13.1";

/// File name, directory of the module, package, linker flags. What builds fastest comes first.
const BUILT: &[(&str, &str, &str, &str)] = &[
    ("kubectl", "kubernetes", "k8s.io/kubernetes/cmd/kubectl", KUBERNETES_FLAGS),
    (HELM, "helm", "helm.sh/helm/v3/cmd/helm", HELM_FLAGS),
    (COREDNS, "coredns", ".", "-s -w"),
    ("kube-scheduler", "kubernetes", "k8s.io/kubernetes/cmd/kube-scheduler", KUBERNETES_FLAGS),
    ("kube-proxy", "kubernetes", "k8s.io/kubernetes/cmd/kube-proxy", KUBERNETES_FLAGS),
    ("kubelet", "kubernetes", "k8s.io/kubernetes/cmd/kubelet", KUBERNETES_FLAGS),
    ("kube-controller-manager", "kubernetes", "k8s.io/kubernetes/cmd/kube-controller-manager", KUBERNETES_FLAGS),
    ("kube-apiserver", "kubernetes", "k8s.io/kubernetes/cmd/kube-apiserver", KUBERNETES_FLAGS),
];

/// Programs of the distribution, each with its Debian package.
const PACKAGED: &[(&str, &str)] = &[
    ("etcd", "etcd-server"),
    ("containerd", "containerd"),
    ("runc", "runc"),
    ("nft", "nftables"),
    ("ip", "iproute2"),
    ("nsenter", "util-linux"),
    ("mount", "mount"),
];
/// Directories of the network plugins: of Debian's package, and of the project's releases.
const CNI_DIRS: &[&str] = &["/usr/lib/cni", "/opt/cni/bin"];

pub(crate) struct Programs {
    pub(crate) etcd: PathBuf,
    pub(crate) containerd: PathBuf,
    /// The directory of the network plugins.
    pub(crate) cni: PathBuf,
    pub(crate) dns: PathBuf,
    built: PathBuf,
}

impl Programs {
    /// Installs or builds what is missing.
    pub(crate) fn install() -> Result<Self> {
        let cni = || CNI_DIRS.iter().map(PathBuf::from).find(|dir| dir.join("host-local").is_file());
        packages::install("the cluster", || {
            let mut missing = packages::missing(PACKAGED);
            if cni().is_none() {
                missing.push("containernetworking-plugins");
            }
            missing
        })?;
        let built = build(BUILT.len())?;
        Ok(Self {
            etcd: find("etcd").context("etcd not found")?,
            containerd: find("containerd").context("containerd not found")?,
            cni: cni().context("network plugins not found")?,
            dns: built.join(COREDNS),
            built,
        })
    }

    pub(crate) fn kubernetes(&self, name: &str) -> String {
        self.built.join(name).display().to_string()
    }
}

/// kubectl and Helm, built if missing.
pub(crate) fn clients() -> Result<(PathBuf, PathBuf)> {
    let dir = build(2)?;
    Ok((dir.join("kubectl"), dir.join(HELM)))
}

/// A program of a Go module that is built in its own directory, with the dependencies that it is released with.
pub(crate) struct ModuleProgram {
    /// With the version.
    pub(crate) module: &'static str,
    pub(crate) package: &'static str,
    /// Of the built program; without its version.
    pub(crate) name: &'static str,
}

impl ModuleProgram {
    /// The program, built if missing, and the directory of its module.
    pub(crate) fn install(&self) -> Result<(PathBuf, PathBuf)> {
        let (_, version) = self.module.split_once('@').context("a module has a version")?;
        let program = cache()?.join(format!("{}-{version}", self.name));
        let mut download = Command::new("go");
        download.args(["mod", "download", "-json", self.module]).env("GOTOOLCHAIN", GO_VERSION);
        let module: serde_json::Value = serde_json::from_str(&output(&mut download)?)?;
        let dir = PathBuf::from(module["Dir"].as_str().context("a downloaded module has a directory")?);
        if !program.is_file() {
            let _lock = lock(&cache()?.join("build.lock"))?;
            progress(&format!("building {}: up to 20 minutes, once", program.display()));
            build_go(&dir, self.package, "-s -w", &program, Some(GO_VERSION))?;
        }
        Ok((program, dir))
    }
}

fn cache() -> Result<PathBuf> {
    packages::cache_dir(DIR, &format!("slimfaas-kube/{KUBERNETES}"))
}

/// Builds the missing ones of the first `count` programs; returns their directory.
fn build(count: usize) -> Result<PathBuf> {
    let dir = cache()?;
    let wanted = &BUILT[..count];
    if wanted.iter().all(|(name, ..)| dir.join(name).is_file()) {
        return Ok(dir);
    }
    let _lock = lock(&dir.join("build.lock"))?;
    progress(&format!("building {count} programs into {}: up to 20 minutes, once", dir.display()));
    for (name, module, package, flags) in wanted.iter().filter(|(name, ..)| !dir.join(name).is_file()) {
        let start = Instant::now();
        build_go(&repository().join("tests/cluster").join(module), package, flags, &dir.join(name), None)?;
        progress(&format!("built {name} in {:.0} s", start.elapsed().as_secs_f64()));
    }
    Ok(dir)
}

/// An exclusive lock, held until it is dropped.
pub(crate) fn lock(path: &Path) -> Result<File> {
    let file = File::create(path).with_context(|| format!("cannot create {}", path.display()))?;
    if file.try_lock().is_err() {
        progress("waiting for another run of this command");
        file.lock().with_context(|| format!("cannot lock {}", path.display()))?;
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_versions_match_the_pinned_ones() {
        for (module, pin) in [
            ("kubernetes", format!("k8s.io/kubernetes {KUBERNETES}")),
            ("helm", HELM.replace("helm-", "helm.sh/helm/v3 ")),
            ("coredns", COREDNS.replace("coredns-", "github.com/coredns/coredns ")),
        ] {
            let manifest = repository().join("tests/cluster").join(module).join("go.mod");
            let manifest = std::fs::read_to_string(manifest).expect("the module has a manifest");
            assert!(manifest.contains(&pin), "{pin}");
        }
        assert!(KUBERNETES_FLAGS.contains(KUBERNETES) && HELM_FLAGS.contains(HELM.trim_start_matches("helm-")));
    }
}
