//! The agent reports the commands that people run in pods.

use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use slimfaas_model::agent::{PodWork, WorkKind};
use slimfaas_platform::clock;
use slimfaas_tests::report;

use super::actor::Actor;
use super::agent::wait;
use super::connections::CountingNode;
use super::fixture::with_fixture;

const HAS_PROCESS: PodWork = PodWork::Busy(WorkKind::Process);

fn make_ready(pod: &mut Value) {
    pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    pod["status"]["containerStatuses"] = json!([container_status("c", &json!({"running": {}}))]);
}

fn container_status(name: &str, state: &Value) -> Value {
    json!({
        "name": name, "ready": true, "restartCount": 0, "image": "", "imageID": "", "state": state,
    })
}

/// Adds or replaces the function's pod, whose container has a `postStart` command.
fn put_hooked_pod(node: &CountingNode, started_at: &str) -> Result<PathBuf> {
    node.put_pod("shop/orders", |pod| {
        make_ready(pod);
        pod["spec"]["containers"][0]["lifecycle"] =
            json!({"postStart": {"exec": {"command": ["daemon"]}}});
        let state = json!({"running": {"startedAt": started_at}});
        pod["status"]["containerStatuses"] = json!([container_status("c", &state)]);
    })
}

fn wait_work(node: &CountingNode, what: &str, expected: PodWork) -> Result<()> {
    node.wait_report(what, |report| report.work == expected)
}

/// A container with a PID and a network namespace of its own. The latter keeps other tests out of
/// its share of the kernel's maps. Dropping it ends all its processes.
struct Container<'a> {
    cgroup: &'a Path,
    runtime: Child,
}

impl<'a> Container<'a> {
    /// Joins the cgroup in `$0`, and then executes `$1`.
    const ENTER: &'static str = r#"echo 0 > "$0/cgroup.procs" && exec sh -c "$1""#;

    fn start(cgroup: &'a Path) -> Result<Self> {
        let runtime = Command::new("unshare")
            .args(["--pid", "--net", "--kill-child", "sh", "-c", Self::ENTER])
            .arg(cgroup)
            .arg("exec sleep 600")
            .spawn()?;
        let container = Self { cgroup, runtime };

        wait("the container starts", || {
            Ok(!std::fs::read(cgroup.join("cgroup.procs"))?.is_empty())
        })?;
        Ok(container)
    }

    /// Runs a command, as a runtime does for `kubectl exec` and for hooks.
    fn exec(&self, script: &str) -> Result<()> {
        let runtime = self.runtime.id();
        let status = Command::new("nsenter")
            .arg(format!("--pid=/proc/{runtime}/ns/pid_for_children"))
            .arg(format!("--net=/proc/{runtime}/ns/net"))
            .args(["sh", "-c", Self::ENTER])
            .arg(self.cgroup)
            .arg(script)
            .status()?;
        ensure!(status.success(), "{script}: {status}");
        Ok(())
    }
}

impl Drop for Container<'_> {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ended = self.runtime.kill();
        let _reaped = self.runtime.wait();
    }
}

#[test]
fn a_process_that_is_left_behind_is_work_unless_it_began_with_a_start_hook() {
    with_fixture("left_beside_a_hook", |fixture| {
        if !Path::new("/sys/kernel/btf/vmlinux").try_exists()? {
            report::line(format_args!("not tried, since this kernel has no BTF"));
            return Ok(());
        }

        let node = CountingNode::new(fixture)?;
        let cgroup = put_hooked_pod(&node, "2020-01-01T00:00:00Z")?;
        let container = Container::start(&cgroup)?;
        let _agent = node.setup.start_agent_with(&[])?;

        let executed_at = clock::utc().to_rfc3339();
        container.exec("sleep 600 &")?;
        wait_work(&node, "the process is work", HAS_PROCESS)?;

        put_hooked_pod(&node, &executed_at)?;
        wait_work(&node, "the process is the hook's", PodWork::Idle)
    });
}

#[test]
fn the_many_processes_of_a_hook_are_no_work_and_hide_none() {
    with_fixture("too_many_descendants", |fixture| {
        if !Path::new("/sys/kernel/btf/vmlinux").try_exists()? {
            report::line(format_args!("not tried, since this kernel has no BTF"));
            return Ok(());
        }

        let node = CountingNode::new(fixture)?;
        let cgroup = node.put_pod("shop/orders", make_ready)?;
        let container = Container::start(&cgroup)?;
        let _agent = node.setup.start_agent_with(&[])?;

        put_hooked_pod(&node, &clock::utc().to_rfc3339())?;
        container.exec("for number in $(seq 40); do sleep 600 & done")?;

        // A command in the first 30 seconds of a container could be its hook.
        container.exec("sleep 31")?;
        wait_work(&node, "the processes are the hook's", PodWork::Idle)?;

        // A runtime starts each command in a new session.
        container.exec("setsid sh -c 'sleep 600 &'")?;
        wait_work(&node, "a further process is work", HAS_PROCESS)
    });
}

#[test]
fn a_debug_container_is_work_while_it_runs() {
    with_fixture("a_debug_container", |fixture| {
        let node = CountingNode::new(fixture)?;
        let debug = |state: Value| {
            node.put_pod("shop/orders", |pod| {
                make_ready(pod);
                pod["status"]["ephemeralContainerStatuses"] =
                    json!([container_status("debugger", &state)]);
            })
        };

        debug(json!({"running": {}}))?;
        let _agent = node.setup.start_agent_with(&[])?;
        wait_work(&node, "the container is work", HAS_PROCESS)?;

        debug(json!({"terminated": {"exitCode": 0}}))?;
        wait_work(&node, "the container has ended", PodWork::Idle)
    });
}

#[test]
fn a_command_is_use_in_a_pod_that_has_never_been_ready() {
    with_fixture("a_command_before_readiness", |fixture| {
        let node = CountingNode::new(fixture)?;
        let cgroup = node.put_pod("shop/orders", |pod| {
            pod["spec"]["shareProcessNamespace"] = true.into();
        })?;
        let _main = Actor::start(&node.network.name, &cgroup)?;
        let _command = Actor::start(&node.network.name, &cgroup)?;
        let _agent = node.setup.start_agent_with(&[])?;

        node.wait_report("the command is use", |report| {
            report.open == 1 && report.callers == ["kubectl exec"]
        })
    });
}

#[test]
fn a_command_is_use_in_a_pod_that_shares_its_process_namespace() {
    with_fixture("a_shared_process_namespace", |fixture| {
        let node = CountingNode::new(fixture)?;
        let cgroup = node.put_pod("shop/orders", |pod| {
            make_ready(pod);
            pod["spec"]["shareProcessNamespace"] = true.into();
        })?;
        let _main = Actor::start(&node.network.name, &cgroup)?;
        let _agent = node.setup.start_agent_with(&[])?;
        node.wait_report("the main process is no command", |report| {
            (report.work, report.version) == (PodWork::Idle, 0)
        })?;

        let command = Actor::start(&node.network.name, &cgroup)?;
        node.wait_report("the command is use", |report| {
            report.open == 1 && report.callers == ["kubectl exec"]
        })?;

        drop(command);
        node.wait_report("the command has ended", |report| report.open == 0)
    });
}
