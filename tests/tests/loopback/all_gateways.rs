//! Any of three gateways answers for all.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::queue::{TOKEN, change, status};
use slimfaas_tests::tools;
use slimfaas_tests::wait::{Wait, wait_until};

use super::backend::Backend;
use super::gateway::Gateway;
use super::nodes::{Nodes, wait_voters};

/// Errors enter the history once a minute.
const LIMIT: Duration = Duration::from_secs(180);

const FAILED_CALLS: u64 = 30;

#[test]
fn each_gateway_shows_the_calls_of_all_or_names_the_missing_one() -> Result<()> {
    let function = Backend::start(|_| status(500))?;
    let scratch = Scratch::new("all-gateways")?;
    std::fs::write(scratch.path().join("token"), TOKEN)?;
    let nodes = Nodes::new(function.address, &scratch)?;
    let mut gateways = vec![nodes.start(0)?, nodes.start(1)?, nodes.start(2)?];
    for gateway in &gateways {
        wait_voters(gateway, 3)?;
    }

    // The first gateway gets no call.
    for number in 0..FAILED_CALLS {
        let gateway = &gateways[if number < 10 { 1 } else { 2 }];
        assert_eq!(gateway.get("/function/f/x")?.status, 500);
    }
    Wait::new("the queue is paused", LIMIT)
        .retrying_errors()
        .for_value(|| change(&gateways[1], "POST", "f/pause").map(Some))?;

    for gateway in &gateways {
        wait_until("the status has the errors", LIMIT, || {
            let functions = json_of(gateway, &["status"])?;
            Ok(functions[0]["ErrorRatio"] == 1.0)
        })?;
    }
    Wait::new("all have the same history", LIMIT)
        .pausing(Duration::from_secs(1)..=Duration::from_secs(2))
        .retrying_errors()
        .for_value(|| check_histories(&gateways).map(Some))?;

    // Dropping a gateway kills it.
    gateways.pop();
    for command in [&["why", "f"][..], &["status"]] {
        let (stdout, stderr) = run(&gateways[0], command)?;
        let printed = stdout + &stderr;
        ensure!(printed.contains("No answer from slimfaas-2,"), "{printed}");
    }
    Ok(())
}

fn check_histories(gateways: &[Gateway]) -> Result<()> {
    let history = json_of(&gateways[0], &["why", "f"])?;
    let entries = history["Entries"].as_array().context("no entries")?;

    let count = |kind: &str| -> u64 {
        let of_kind = entries.iter().filter(|entry| entry["Kind"] == kind);
        of_kind.filter_map(|entry| entry["Count"].as_u64()).sum()
    };
    ensure!(count("Errors") == FAILED_CALLS, "{history}");
    ensure!(count("Operator") == 1, "{history}");

    for gateway in &gateways[1..] {
        let other = json_of(gateway, &["why", "f"])?;
        ensure!(other["Entries"] == history["Entries"], "{other}\n{history}");
    }
    Ok(())
}

fn json_of(gateway: &Gateway, command: &[&str]) -> Result<Value> {
    let (stdout, _) = run(gateway, &[command, &["--output=json"]].concat())?;
    Ok(serde_json::from_str(&stdout)?)
}

/// Runs a command against a gateway, and returns its standard output and standard error.
fn run(gateway: &Gateway, command: &[&str]) -> Result<(String, String)> {
    let token_file = gateway.directory().join("token");
    std::fs::write(&token_file, TOKEN)?;

    let output = std::process::Command::new(tools::gateway_binary()?)
        .args(command)
        .env("SLIMFAAS_URL", format!("http://{}", gateway.address))
        .env("SLIMFAAS_TOKEN_FILE", token_file)
        .output()?;
    ensure!(output.status.success(), "{command:?}: {output:?}");

    let stdout = String::from_utf8(output.stdout)?;
    Ok((stdout, String::from_utf8(output.stderr)?))
}
