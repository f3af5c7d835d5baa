//! Installs freezing agents and freezable functions. Shared by the `freezing` tests and the
//! `cluster` benchmark.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::http1;

use super::cluster::{TIMEOUT, wait};
use super::fixture::{Fixture, Install};

pub(super) const NEVER_PAGE_OUT: &str = "freezing.pageOutSeconds=1000000";
pub(super) const PAGE_OUT_AT_ONCE: &str = "freezing.pageOutSeconds=0";
pub(super) const QUIET: &str = "freezing.quietSeconds=1";

/// Installs a gateway, and freezing agents with these chart values. Returns `None` if the test is
/// skipped.
pub(super) fn install(test: &str, values: &[&str]) -> Result<Option<Fixture>> {
    let fixture = Fixture::with_agents(test, &[values, &["freezing.enabled=true"]].concat())?;
    fixture
        .map(|fixture| fixture.with_gateway(&Install::default()))
        .transpose()
}

/// Returns a Deployment with one pod, and its Service. The fields of `container` override those of
/// its container.
pub(super) fn function(name: &str, container: &Value) -> Value {
    let labels = json!({"app": name});
    let mut main = json!({
        "name": "main", "image": "slimfaas-example:dev", "imagePullPolicy": "Never",
        "env": [{"name": "PORT", "value": "8080"}, {"name": "FUNCTION_NAME", "value": name}],
        "ports": [{"containerPort": 8080}],
        "readinessProbe": {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 5},
    });
    let fields = main.as_object_mut().expect("an object");
    fields.extend(container.as_object().cloned().unwrap_or_default());
    let annotations = json!({
        "SlimFaas/Function": "true", "SlimFaas/FreezeSeconds": "86400",
        "SlimFaas/TimeoutSecondBeforeSetReplicasMin": "1",
    });
    json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": {
            "replicas": 1, "selector": {"matchLabels": labels}, "template": {
                "metadata": {"labels": labels, "annotations": annotations},
                // Deleting the pod times out unless its process is thawed to handle SIGTERM.
                "spec": {"containers": [main], "terminationGracePeriodSeconds": 3600},
            },
        }},
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
         "spec": {"selector": labels, "ports": [{"port": 80, "targetPort": 8080}]}},
    ]})
}

/// Waits until the gateway reports all pods of the function as frozen.
pub(super) fn wait_frozen(fixture: &Fixture, name: &str) -> Result<()> {
    let outcome = wait(&format!("{name} is frozen"), TIMEOUT, || {
        Ok(is_frozen(fixture, name)?.then_some(()))
    });
    outcome.with_context(|| {
        format!(
            "{}\n{}",
            fixture.status(name).unwrap_or_default(),
            fixture.logs()
        )
    })
}

pub(super) fn is_frozen(fixture: &Fixture, name: &str) -> Result<bool> {
    let status = fixture.status(name)?;
    Ok(status["NumberFrozen"] == status["NumberReady"] && status["NumberReady"] != 0)
}

/// Deploys a function and waits until its Service works. Returns the Service's address.
pub(super) fn deploy(fixture: &Fixture, name: &str, container: &Value) -> Result<SocketAddr> {
    fixture.apply(&function(name, container).to_string())?;
    wait_serving(fixture, name)
}

/// Waits until a function responds through the gateway and through its Service. Returns the
/// Service's address.
pub(super) fn wait_serving(fixture: &Fixture, name: &str) -> Result<SocketAddr> {
    fixture.wait_known(name)?;
    wait(&format!("{name} is ready"), TIMEOUT, || {
        // The requests keep the function from being scaled to zero during a slow start.
        ensure!(fixture.call(&format!("/function/{name}/"))?.status == 200);
        Ok((fixture.get("deployment", name)?["status"]["readyReplicas"] == 1).then_some(()))
    })?;
    let address = fixture.service_address(name, 80)?;
    wait("kube-proxy routes to the function", TIMEOUT, || {
        Ok((http1::get(address, "/")?.status == 200).then_some(address))
    })
}

pub(super) fn pod_of(fixture: &Fixture, name: &str) -> Result<Value> {
    let mut pods = fixture.list("pods", &format!("app={name}"))?;
    pods.retain(|pod| pod["metadata"]["deletionTimestamp"].is_null());
    pods.pop().context("it has no pod")
}

/// Returns the manifests of an application that runs `command` from this machine's directories.
pub(super) fn application(name: &str, command: &[String], replicas: u64) -> Result<Value> {
    let binary = Path::new(
        command
            .last()
            .filter(|last| last.ends_with(".jar"))
            .unwrap_or(&command[0]),
    );
    let own = binary
        .parent()
        .context("a binary is in a directory")?
        .display()
        .to_string();
    let dirs = ["/usr", "/lib", "/lib64", "/etc"]
        .into_iter()
        .chain([&*own].into_iter().filter(|own| *own != "/usr/bin"));
    let dirs: Vec<&str> = dirs.collect();
    let volume =
        |(at, path): (usize, &&str)| json!({"name": format!("v{at}"), "hostPath": {"path": path}});
    let mount = |(at, path): (usize, &&str)| json!({"name": format!("v{at}"), "mountPath": path, "readOnly": true});
    let mut objects = function(
        name,
        &json!({
            "command": command, "volumeMounts": dirs.iter().enumerate().map(mount).collect::<Vec<_>>(),
            "readinessProbe": {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 10, "timeoutSeconds": 5},
            "livenessProbe": {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 10, "timeoutSeconds": 5, "initialDelaySeconds": 60},
        }),
    );
    let deployment = &mut objects["items"][0]["spec"];
    deployment["replicas"] = json!(replicas);
    // Some applications ignore SIGTERM when they are PID 1.
    deployment["template"]["spec"]["terminationGracePeriodSeconds"] = json!(1);
    deployment["template"]["spec"]["volumes"] = dirs.iter().enumerate().map(volume).collect();
    Ok(objects)
}

/// The directories below `/proc` of a pod's processes.
pub(super) fn processes(fixture: &Fixture, name: &str) -> Result<Vec<PathBuf>> {
    let pod = pod_of(fixture, name)?;
    let uid = pod["metadata"]["uid"].as_str().context("a UID")?;
    let dirs = std::fs::read_dir("/proc")?
        .flatten()
        .map(|entry| entry.path());
    let is_in_pod = |dir: &PathBuf| {
        std::fs::read_to_string(dir.join("cgroup")).is_ok_and(|text| text.contains(uid))
    };
    Ok(dirs.filter(is_in_pod).collect())
}

/// Returns the resident anonymous memory and the swapped memory of a pod's processes, in KiB.
pub(super) fn memory(fixture: &Fixture, name: &str) -> Result<(u64, u64)> {
    let mut sums = (0, 0);
    for process in processes(fixture, name)? {
        let status = std::fs::read_to_string(process.join("status")).unwrap_or_default();
        let kib = |name: &str| -> u64 {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            line.and_then(|line| line.trim().split(' ').next()?.parse().ok())
                .unwrap_or(0)
        };
        sums = (sums.0 + kib("RssAnon:"), sums.1 + kib("VmSwap:"));
    }
    Ok(sums)
}

/// A zram device that is this machine's swap space until it is dropped.
pub(super) struct Zram;

impl Zram {
    pub(super) fn start(size: &str) -> Result<Self> {
        let commands = format!(
            "echo {size} > /sys/block/zram0/disksize && mkswap /dev/zram0 && swapon /dev/zram0"
        );
        let done = Command::new("sh").args(["-euc", &commands]).output()?;
        ensure!(
            done.status.success(),
            "no zram: {}",
            String::from_utf8_lossy(&done.stderr)
        );
        Ok(Self)
    }
}

impl Drop for Zram {
    fn drop(&mut self) {
        let commands = "swapoff /dev/zram0; echo 1 > /sys/block/zram0/reset";
        // If the device stays, the next start reports it.
        let _left_behind = Command::new("sh").args(["-c", commands]).status();
    }
}
