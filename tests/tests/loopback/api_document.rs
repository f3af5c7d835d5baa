//! The OpenAPI document of the gateway's own routes, compared with the gateway's responses.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use slimfaas_tests::process::{self, Scratch};
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::tools;

use super::client;
use super::gateway::Gateway;

const TOKEN: &str = "a-token-of-the-tests-that-everybody-may-know";

/// Names the number of valid and of invalid requests that are generated for each operation.
const CASES: &str = "SLIMFAAS_API_CASES";
const CASES_DEFAULT: u32 = 10;

/// The functions, the group and the job that `api_document.py` uses. The mistakes and the trigger
/// fill optional fields of the responses.
const MANIFEST: &str = r#"
schemaVersion: 1
name: api
functions:
  orders:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations:
      SlimFaas/Function: "true"
      SlimFaas/ReplicasMin: "1"
      SlimFaas/ResultTtlSeconds: "3600"
      SlimFaas/ExternalOptions: Delay:86400
      SlimFaas/Configuration: '{"DefaultAsync": {"TimeoutRetries": []}}'
      SlimFaas/Scale: '{"ReplicaMax": 2, "Triggers": [{"MetricName": "load", "Query": "sum(absent_metric)", "Threshold": 5}]}'
  storefront:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations:
      SlimFaas/Function: "true"
      SlimFaas/Group: boutique
      SlimFaas/ReplicasAtStart: many
  payroll:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations:
      SlimFaas/Function: "true"
      SlimFaas/DefaultVisibility: Private
      SlimFaas/Paused: Stopped
jobs:
  invoices:
    command: [echo]
    annotations:
      SlimFaas/Job: "true"
      SlimFaas/DefaultVisibility: Public
      SlimFaas/JobEnvironmentsWhitelist: MONTH
"#;

#[test]
fn the_document_needs_no_token_and_names_no_function() -> Result<()> {
    let hidden = [("SlimFaas__HidePrivateFunctions", "true")];
    let gateway = Gateway::local_manifest(MANIFEST, &hidden)?;

    let request = "GET /openapi/gateway.json HTTP/1.1\r\nHost: localhost\r\n\
                   X-Forwarded-For: 203.0.113.7\r\n\r\n";
    let text = client::request(gateway.address, request)?.text();

    let document: Value = serde_json::from_str(&text)?;
    ensure!(document["paths"]["/job/{name}"]["post"].is_object());
    for name in ["orders", "storefront", "payroll", "boutique", "invoices"] {
        ensure!(!text.contains(name), "{name}");
    }
    Ok(())
}

#[test]
fn schemathesis_finds_no_5xx_and_no_response_outside_the_document() -> Result<()> {
    let Ok(python) = tools::find("python-schemathesis")
        .inspect_err(|error| skip_or_fail("loopback", "schemathesis", error))
    else {
        return Ok(());
    };
    let cases = match std::env::var(CASES) {
        Ok(cases) => cases.parse()?,
        Err(_unset) => CASES_DEFAULT,
    };

    let dir = Scratch::new("schemathesis")?;
    let token_file = dir.path().join("token");
    std::fs::write(&token_file, TOKEN)?;
    let token_file = token_file.display().to_string();
    let mut gateway =
        Gateway::local_manifest(MANIFEST, &[("SlimFaas__AdminTokenFile", &token_file)])?;

    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/loopback/api_document.py");
    let mut command = Command::new(python);
    command
        .arg(script)
        .arg(format!("http://{}", gateway.address))
        .args([TOKEN, &cases.to_string()])
        .current_dir(dir.path());
    let timeout = Duration::from_secs(600) + Duration::from_secs(10) * cases;
    let (has_passed, output) = process::run("schemathesis", &mut command, timeout, dir.path())?;

    ensure!(has_passed, "{output}");
    println!("{output}");
    gateway.check_alive()
}
