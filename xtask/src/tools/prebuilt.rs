//! Prebuilt tools from conda-forge, at pinned versions. Without micromamba, binaries on `PATH` are
//! used instead.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

use crate::packages::{self, run};
use crate::terminal::progress;

pub(super) struct Tool {
    pub(super) name: &'static str,
    /// The conda package, as `name=version`. Packages that belong to it follow after spaces.
    package: &'static str,
    /// The tool's executable in the package.
    binary: &'static str,
}

pub(super) const TOOLS: &[Tool] = &[
    Tool {
        name: "actionlint",
        package: "actionlint=1.7.12",
        binary: "actionlint",
    },
    Tool {
        name: "argocd",
        package: "argocd-cli=3.4.3",
        binary: "argocd",
    },
    Tool {
        name: "cargo-deny",
        package: "cargo-deny=0.19.0",
        binary: "cargo-deny",
    },
    Tool {
        name: "cargo-nextest",
        package: "cargo-nextest=0.9.132",
        binary: "cargo-nextest",
    },
    Tool {
        name: "coredns",
        package: "coredns=1.8.4",
        binary: "coredns",
    },
    Tool {
        name: "docker-compose",
        package: "docker-compose=5.5.1",
        binary: "docker-compose",
    },
    Tool {
        name: "gitea",
        package: "gitea=1.25.5",
        binary: "gitea",
    },
    Tool {
        name: "helm",
        package: "kubernetes-helm=4.2.0",
        binary: "helm",
    },
    Tool {
        name: "helm3",
        package: "kubernetes-helm=3.19.0",
        binary: "helm",
    },
    Tool {
        name: "kube-apiserver",
        package: "kubernetes-server=1.34.3",
        binary: "kube-apiserver",
    },
    Tool {
        name: "kube-controller-manager",
        package: "kubernetes-server=1.34.3",
        binary: "kube-controller-manager",
    },
    Tool {
        name: "kube-proxy",
        package: "kubernetes-node=1.34.3",
        binary: "kube-proxy",
    },
    Tool {
        name: "kube-scheduler",
        package: "kubernetes-server=1.34.3",
        binary: "kube-scheduler",
    },
    Tool {
        name: "kubectl",
        package: "kubernetes-client=1.34.3",
        binary: "kubectl",
    },
    Tool {
        name: "kubelet",
        package: "kubernetes-node=1.34.3",
        binary: "kubelet",
    },
    Tool {
        name: "lychee",
        package: "lychee=0.23.0",
        binary: "lychee",
    },
    Tool {
        name: "mdbook",
        package: "mdbook=0.5.2",
        binary: "mdbook",
    },
    Tool {
        name: "mongod",
        package: "mongodb=8.0.23",
        binary: "mongod",
    },
    Tool {
        name: "postgres",
        package: "postgresql=18.6",
        binary: "postgres",
    },
    Tool {
        name: "redis-server",
        package: "redis-server=8.8.0",
        binary: "redis-server",
    },
    Tool {
        name: "traefik",
        package: "traefik=3.7.1",
        binary: "traefik",
    },
    Tool {
        name: "valkey-server",
        package: "valkey-server=9.1.0",
        binary: "valkey-server",
    },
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
    let Tool {
        package, binary, ..
    } = TOOLS
        .iter()
        .find(|tool| tool.name == name)
        .with_context(|| format!("unknown tool {name}"))?;

    // Each pinned version gets a separate environment.
    let main_package = package.split(' ').next().unwrap_or_default();
    let prefix = dir.join("conda").join(main_package.replace('=', "-"));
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
        .args(package.split(' '))
        .arg("--prefix")
        .arg(prefix)
        .stdout(Stdio::null());
    run(&mut command)
}
