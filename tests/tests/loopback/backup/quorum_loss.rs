//! The runbook "Quorum loss" of `docs/operations.md`, on a store that cannot drain: it has a paused
//! queue, a delayed call and a dead letter.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::super::client::{self, eventually};
use super::super::gateway::Gateway;
use super::{
    Acknowledged, Installation, LIMIT, REJECTED, TOKEN, call, store_requests, until_problem,
};

const OPERATIONS: &str = include_str!("../../../../docs/operations.md");

/// The state in which the other two gateways return.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Others {
    EmptyAtOnce,
    EmptyAfterRecovery,
    /// One of them has its former volume, whose content the survivor has too.
    OneIntactAfterRecovery,
}

#[test]
fn the_leader_survives_and_the_others_return_empty_at_once() -> Result<()> {
    check("leader", Others::EmptyAtOnce)
}

#[test]
fn the_leader_survives_and_the_others_return_empty_later() -> Result<()> {
    check("leader", Others::EmptyAfterRecovery)
}

#[test]
fn the_leader_survives_and_a_volume_returns_later() -> Result<()> {
    check("leader", Others::OneIntactAfterRecovery)
}

#[test]
fn a_follower_survives_and_the_others_return_empty_at_once() -> Result<()> {
    check("follower", Others::EmptyAtOnce)
}

#[test]
fn a_follower_survives_and_the_others_return_empty_later() -> Result<()> {
    check("follower", Others::EmptyAfterRecovery)
}

#[test]
fn a_follower_survives_and_a_volume_returns_later() -> Result<()> {
    check("follower", Others::OneIntactAfterRecovery)
}

fn check(survivor_role: &str, others: Others) -> Result<()> {
    let site = Installation::new()?;
    let (nodes, gateways) = site.start_three()?;
    let mut acknowledged = store_work_that_does_not_drain(&gateways[0])?;

    let number = node_with_role(&gateways[0], survivor_role)?;
    let name = number.to_string();
    // This also makes the survivor catch up.
    site.check_refused(&name, "recover", "working leader")?;
    let mut gateways = Vec::from(gateways);
    let survivor = gateways.swap_remove(number.into());
    gateways.clear();

    let lost = [(number + 1) % 3, (number + 2) % 3];
    fs::remove_dir_all(site.path(&lost[0].to_string()))?;
    if others != Others::OneIntactAfterRecovery {
        fs::remove_dir_all(site.path(&lost[1].to_string()))?;
    }

    if others == Others::EmptyAtOnce {
        gateways = vec![nodes.start(lost[0])?, nodes.start(lost[1])?];
    }
    until_problem(&survivor, "no_leader")?;
    for command in runbook()? {
        if command.starts_with("status") && gateways.is_empty() {
            gateways = vec![nodes.start(lost[0])?, nodes.start(lost[1])?];
        }
        site.store(&name, command).with_context(|| survivor.log())?;
    }

    gateways.push(survivor);
    for gateway in &gateways {
        let answer = client::post(gateway.address, "/async-function/f/x", b"new")?;
        ensure!(answer.status == 202, "{}\n{}", answer.text(), gateway.log());
        let id = answer.header("slimfaas-element-id").context("no id")?;
        acknowledged.insert(id.to_owned(), b"new".to_vec());
    }
    check_nothing_is_lost_or_repeated(&site, &gateways[0], &acknowledged)
}

/// Returns the arguments of each `slimfaas store` in the runbook, without redirections.
fn runbook() -> Result<Vec<&'static str>> {
    let (_, section) = OPERATIONS
        .split_once("## Quorum loss")
        .context("no section")?;
    let script = section.split("```").nth(1).context("no commands")?;

    let mut commands = Vec::new();
    for line in script.lines() {
        if let Some((_, arguments)) = line.split_once("slimfaas store ") {
            commands.extend(arguments.split(" > ").next());
        }
    }
    Ok(commands)
}

/// Stores a dead letter, a delayed call, and the returned calls in a paused queue.
fn store_work_that_does_not_drain(gateway: &Gateway) -> Result<Acknowledged> {
    for (path, headers) in [(REJECTED, ""), ("/delayed", "SlimFaas-Delay: 3600\r\n")] {
        let request = format!(
            "GET /async-function/f{path} HTTP/1.1\r\nHost: h\r\n\
             Authorization: Bearer {TOKEN}\r\n{headers}\r\n"
        );
        let answer = client::request(gateway.address, &request)?;
        ensure!(answer.status == 202, "{path}: {}", answer.text());
    }

    eventually("a dead letter", LIMIT, || {
        Ok((get(gateway, "/async-functions/f/queue")?["Dead"] == 1).then_some(()))
    })?;
    store_requests(gateway, 10)
}

fn check_nothing_is_lost_or_repeated(
    site: &Installation,
    gateway: &Gateway,
    acknowledged: &Acknowledged,
) -> Result<()> {
    let rejected = site.backend.requests();
    ensure!(rejected.iter().all(|request| request.target() == REJECTED));

    site.check_delivers(gateway, acknowledged)?;
    eventually(
        "only the dead letter and the delayed call are left",
        LIMIT,
        || {
            let status = get(gateway, "/store/status")?;
            Ok((status["Members"][0]["Requests"] == 2).then_some(()))
        },
    )?;

    assert_eq!(get(gateway, "/async-functions/f/queue")?["Dead"], 1);
    assert_eq!(
        site.backend.requests().len(),
        rejected.len() + acknowledged.len()
    );
    Ok(())
}

/// Returns the number of a gateway that has this role in the store.
fn node_with_role(gateway: &Gateway, role: &str) -> Result<u16> {
    eventually(role, LIMIT, || {
        let status = get(gateway, "/store/status")?;
        let members = status["Members"].as_array().context("no members")?;
        let member = members.iter().find(|member| member["Role"] == role);
        let name = member.and_then(|member| member["Name"].as_str());
        Ok(name.and_then(|name| name.rsplit('-').next()?.parse().ok()))
    })
}

fn get(gateway: &Gateway, path: &str) -> Result<Value> {
    let answer = call(gateway, &format!("GET {path}"), TOKEN)?;
    serde_json::from_slice(&answer.body).with_context(|| answer.text())
}
