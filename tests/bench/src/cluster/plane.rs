//! etcd and the API server, with the command lines and credentials of the test cluster.

use std::collections::BTreeMap;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use slimfaas_test_cluster::access;
use slimfaas_test_cluster::api_server::{self, API_SERVER, ETCD_PORT};
use slimfaas_test_cluster::layout::{ADMINISTRATOR, ClusterDir, ClusterNode};
use tempfile::TempDir;
use xtask::cargo::repository;
use xtask::packages::{self, GoBuild, output};
use xtask::tools::{self, ensure_prebuilt};

use super::cgroup::ScratchCgroup;
use super::etcd;
use super::objects::StoredObject;
use super::pacing::{pause, step};
use crate::process::{BenchProcess, loopback};

/// Timeout for a process to start, or to catch up with a large cluster.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(300);
/// Pause after a failed check by kubectl, which takes CPU time from the API server.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Binaries of the distribution, each with its Debian package.
const PACKAGED: &[(&str, &str)] = &[("curl", "curl"), ("ip", "iproute2")];
/// The name of `tests/bench/etcd` among the tools. It must not hide the test cluster's `etcd`.
const ETCD: &str = "bench-etcd";

pub(super) fn install_tools() -> Result<()> {
    packages::install("the benchmark", || packages::missing(PACKAGED))?;
    tools::install_go(
        ETCD,
        &repository().join("tests/bench/etcd"),
        ".",
        GoBuild::Optimized,
    )?;
    for name in [API_SERVER, "kubectl", "helm"] {
        ensure_prebuilt(name)?;
    }
    Ok(())
}

/// Dropping it ends the processes and removes all files, in the order of the fields.
pub(super) struct ControlPlane {
    api_server: BenchProcess,
    _etcd: BenchProcess,
    /// The API server's cgroup.
    pub(super) cpu: ScratchCgroup,
    pub(super) dir: ClusterDir,
    _scratch: TempDir,
}

/// The credentials of a ServiceAccount.
pub(super) struct AccountAccess {
    /// The name in the audit log.
    pub(super) user: String,
    pub(super) token: String,
    pub(super) kubeconfig: PathBuf,
}

impl ControlPlane {
    pub(super) fn start() -> Result<Self> {
        step("starting etcd and the API server");
        let scratch = tempfile::tempdir()?;
        let dir = ClusterDir::below(scratch.path())?;
        dir.create(ClusterNode::all(1))?;
        access::create(&dir, ClusterNode::all(1))?;
        let cpu = ScratchCgroup::with_cpu_controller("apiserver")?;

        let binary = tools::dir()?.join("bin").join(ETCD);
        let mut etcd = start_process("etcd", &dir, &api_server::etcd(&dir, &binary))?;
        etcd.wait_until(|| Ok(TcpStream::connect(loopback(ETCD_PORT)).is_ok()))?;

        let mut words = api_server::prepare(&dir, &ensure_prebuilt(API_SERVER)?)?;
        // The stand-in for the controllers reads Deployments from etcd.
        words.push("--storage-media-type=application/json".to_owned());
        // In MB. A rotation of the log would hide requests from `audit.rs`.
        words.push("--audit-log-maxsize=100000".to_owned());
        let api_server = start_process(API_SERVER, &dir, &words)?;
        cpu.add(&api_server)?;

        let mut plane = Self {
            api_server,
            _etcd: etcd,
            cpu,
            dir,
            _scratch: scratch,
        };
        plane.wait_for_path("/readyz")?;
        Ok(plane)
    }

    /// Writes objects, and waits until the API server's caches have them.
    pub(super) fn store(&mut self, objects: &[StoredObject]) -> Result<()> {
        etcd::put(objects)?;

        // A cache receives the objects of its resource in order, so the last one stands for all.
        let mut last_of_resource = BTreeMap::new();
        for object in objects {
            last_of_resource.insert(&object.resource, object);
        }
        for object in last_of_resource.values() {
            self.wait_for_path(&format!("{}?resourceVersion=0", object.api_path()))?;
        }
        Ok(())
    }

    /// Creates a token and a kubeconfig for a ServiceAccount.
    pub(super) fn access_of(&self, namespace: &str, name: &str) -> Result<AccountAccess> {
        let arguments = [
            "create",
            "token",
            name,
            "--duration=24h",
            "--namespace",
            namespace,
        ];
        let token = kubectl(&self.dir, &arguments)?.trim().to_owned();

        let user = format!("system:serviceaccount:{namespace}:{name}");
        access::write_kubeconfig(&self.dir, &user, &token)?;
        Ok(AccountAccess {
            kubeconfig: self.dir.kubeconfig(&user),
            user,
            token,
        })
    }

    fn wait_for_path(&mut self, path: &str) -> Result<()> {
        self.api_server.wait_within(START_TIMEOUT, || {
            let result = kubectl(&self.dir, &["get", "--raw", path]);
            if result.is_err() {
                pause(CHECK_INTERVAL)?;
            }
            result.map(|_| true)
        })
    }
}

fn start_process(name: &str, dir: &ClusterDir, words: &[String]) -> Result<BenchProcess> {
    let mut command = BenchProcess::command(&words[0]);
    BenchProcess::start(name, &dir.logs(), command.args(&words[1..]))
}

fn kubectl(dir: &ClusterDir, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(ensure_prebuilt("kubectl")?);
    command
        .args(arguments)
        .arg("--request-timeout=30s")
        .env("KUBECONFIG", dir.kubeconfig(ADMINISTRATOR))
        .env("KUBECACHEDIR", dir.path().join("kubectl"));
    output(&mut command)
}
