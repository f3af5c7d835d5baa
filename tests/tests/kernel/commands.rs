//! The agent reports the commands that people run in pods.

use anyhow::Result;
use serde_json::{Value, json};
use slimfaas_model::agent::{PodWork, WorkKind};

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

fn wait_work(node: &CountingNode, what: &str, expected: PodWork) -> Result<()> {
    node.wait_report(what, |report| report.work == expected)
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
