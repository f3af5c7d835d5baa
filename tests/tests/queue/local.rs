//! A function in local mode, whose replicas start and stop.

use anyhow::Result;
use serde_json::{Value, json};
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::queue::TOKEN;

pub(super) const READY_REPLICAS: &str = "slimfaas_autoscaler_ready_replicas";

/// Runs the example function as `app`, with the chart's volume and the admin token.
pub(super) fn start(dir: &Scratch, mut annotations: Value) -> Result<Gateway> {
    let token_file = dir.path().join("token");
    std::fs::write(&token_file, TOKEN)?;

    annotations["SlimFaas/Function"] = json!("true");
    let function = json!({
        "command": ["${SLIMFAAS_EXE}", "example-function"],
        "annotations": annotations,
    });
    Gateway::local_with(
        &format!("  app: {function}\n"),
        &[
            ("SlimFaas__AdminTokenFile", &token_file.to_string_lossy()),
            ("SlimFaas__Store__VolumeBytes", "2GiB"),
        ],
    )
}
