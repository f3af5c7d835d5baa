//! The runbooks of `docs/operations/operations.md`, on the leader and on a follower of a store that
//! holds every kind of state.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use slimfaas_tests::process::Signal;
use slimfaas_tests::wait::eventually;

use super::super::gateway::Gateway;
use super::every_kind::{FILLED, KEY, LOSS, deliveries, send, store_call};
use super::{Installation, LIMIT, TOKEN, call, change_queue, term, until_problem};

const OPERATIONS: &str = include_str!("../../../../docs/operations/operations.md");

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
    check_quorum_loss("leader", Others::EmptyAtOnce)
}

#[test]
fn the_leader_survives_and_the_others_return_empty_later() -> Result<()> {
    check_quorum_loss("leader", Others::EmptyAfterRecovery)
}

#[test]
fn the_leader_survives_and_a_volume_returns_later() -> Result<()> {
    check_quorum_loss("leader", Others::OneIntactAfterRecovery)
}

#[test]
fn a_follower_survives_and_the_others_return_empty_at_once() -> Result<()> {
    check_quorum_loss("follower", Others::EmptyAtOnce)
}

#[test]
fn a_follower_survives_and_the_others_return_empty_later() -> Result<()> {
    check_quorum_loss("follower", Others::EmptyAfterRecovery)
}

#[test]
fn a_follower_survives_and_a_volume_returns_later() -> Result<()> {
    check_quorum_loss("follower", Others::OneIntactAfterRecovery)
}

fn check_quorum_loss(survivor_role: &str, others: Others) -> Result<()> {
    let site = Installation::new()?;
    let (nodes, gateways, filled) = site.start_filled()?;

    let number = node_with_role(&gateways[0], survivor_role)?;
    let name = number.to_string();
    // This also makes the survivor catch up.
    site.check_refused(&name, "recover", "working leader")?;
    let mut gateways = Vec::from(gateways);
    let survivor = gateways.swap_remove(number.into());
    // A 202 only needs a majority. A slow gateway fetches a large body up to 30 seconds later.
    survivor.wait_for_metric("slimfaas_bodies", &[], 1)?;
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
    for (_, command) in runbook("Quorum loss")? {
        if command.starts_with("status") && gateways.is_empty() {
            gateways = vec![nodes.start(lost[0])?, nodes.start(lost[1])?];
        }
        execute(&site, &name, command).with_context(|| survivor.log())?;
    }

    gateways.push(survivor);
    site.check_intact(&gateways, filled)
}

#[test]
fn the_leader_is_reset_and_then_loses_its_volume() -> Result<()> {
    check_replaced_member("leader")
}

#[test]
fn a_follower_is_reset_and_then_loses_its_volume() -> Result<()> {
    check_replaced_member("follower")
}

fn check_replaced_member(role: &str) -> Result<()> {
    let site = Installation::new()?;
    let (nodes, gateways, filled) = site.start_filled()?;
    let mut gateways = Vec::from(gateways);
    site.until_healthy()?;

    let name = node_with_role(&gateways[0], role)?.to_string();
    let output = follow(&site, &name, "Reset a member")?;
    ensure!(!output.contains("Discarded"), "{output}");

    let number = node_with_role(&gateways[0], role)?;
    drop(gateways.swap_remove(number.into()));
    fs::remove_dir_all(site.path(&number.to_string()))?;
    gateways.push(nodes.start(number)?);

    site.until_healthy()?;
    site.check_intact(&gateways, filled)
}

#[test]
fn the_leader_restores_a_backup_after_all_volumes_are_lost() -> Result<()> {
    check_restore_of_lost_volumes("leader")
}

#[test]
fn a_follower_restores_a_backup_after_all_volumes_are_lost() -> Result<()> {
    check_restore_of_lost_volumes("follower")
}

fn check_restore_of_lost_volumes(role: &str) -> Result<()> {
    let site = Installation::new()?;
    let (_, gateways, filled) = site.start_filled()?;

    let name = node_with_role(&gateways[0], role)?.to_string();
    let output = follow(&site, &name, "Take a backup")?;
    ensure!(output.contains(FILLED), "{output}");

    drop(gateways);
    for node in ["0", "1", "2"] {
        fs::remove_dir_all(site.path(node))?;
    }
    let (_, gateways) = site.start_three()?;

    let name = node_with_role(&gateways[0], role)?.to_string();
    follow(&site, &name, "Restore a backup")?;
    site.check_intact(&gateways, filled)
}

#[test]
fn the_leader_restores_a_backup_over_a_later_state() -> Result<()> {
    check_forced_restore("leader")
}

#[test]
fn a_follower_restores_a_backup_over_a_later_state() -> Result<()> {
    check_forced_restore("follower")
}

fn check_forced_restore(role: &str) -> Result<()> {
    let site = Installation::new()?;
    let (_, gateways, filled) = site.start_filled()?;
    let name = node_with_role(&gateways[0], role)?.to_string();
    follow(&site, &name, "Take a backup")?;

    store_call(&gateways[0], "/delayed", "SlimFaas-Delay: 3600\r\n")?;
    let loss = LOSS.replace("1 delayed call", "2 delayed calls");
    site.check_refused(&name, "restore -", &format!("would be lost: {loss}."))?;

    let output = follow(&site, &name, "Replace a store that is in use")?;
    let discarded = format!("Discarded the former store with {loss}.");
    ensure!(output.contains(&discarded), "{output}");
    site.check_intact(&gateways, filled)
}

#[test]
fn a_delayed_call_does_not_keep_peers_from_joining_a_forced_restore() -> Result<()> {
    let site = Installation::new()?;
    let (_, gateways) = site.start_three()?;
    site.store("0", "backup backup")?;
    store_call(&gateways[0], "/delayed", "SlimFaas-Delay: 3600\r\n")?;

    site.store("0", "restore backup --force")?;
    site.until_healthy()?;

    for gateway in &gateways {
        store_call(gateway, "/new", "")?;
    }
    for peer in &gateways[1..] {
        peer.wait_for_log("1 delayed call")?;
    }
    Ok(())
}

#[test]
fn peers_deliver_the_calls_of_a_slow_function_before_they_join_a_forced_restore() -> Result<()> {
    let site = Installation::new()?;
    let (_, gateways) = site.start_three()?;
    site.store("0", "backup backup")?;
    for path in ["/slow", "/next"] {
        store_call(&gateways[0], path, "SlimFaas-Ordering-Key: customer-3\r\n")?;
    }

    site.store("0", "restore backup --force")?;
    site.store("0", "status --wait 120")?;

    ensure!(
        deliveries(&site.others, "/next") > 0,
        "{}",
        gateways[1].log()
    );
    Ok(())
}

#[test]
fn a_forced_restore_on_a_stopped_gateway_discards_nothing_on_its_peers() -> Result<()> {
    let site = Installation::new()?;
    let (nodes, [stopped, second, third]) = site.start_three()?;
    site.store("0", "backup backup")?;
    drop(stopped);
    // This waits for the election of a leader.
    change_queue(&second, "resume")?;
    store_call(&second, "/delayed", "SlimFaas-Delay: 3600\r\n")?;

    site.store("0", "restore backup --force")?;
    let _restored = nodes.start(0)?;

    for (name, peer) in [("1", &second), ("2", &third)] {
        until_problem(peer, "replaced")?;
        site.check_refused(name, "status", "To discard that, take a backup")?;
        site.check_refused(name, "reset", "lost: 1 delayed call.")?;
    }
    Ok(())
}

#[test]
fn the_intact_member_of_a_log_conflict_keeps_every_kind_of_state() -> Result<()> {
    let site = Installation::new()?;
    let (nodes, [intact, reverted, behind], filled) = site.start_filled()?;
    drop((reverted, behind));
    let databases = ["store.redb", "log.redb"];
    for file in databases {
        fs::copy(site.path("1").join(file), site.path(file))?;
    }

    // The second entry records in the log that the first one is committed.
    let reverted = nodes.start(1)?;
    term(&intact)?;
    let committed_in = term(&intact)?;
    drop((intact, reverted));
    for file in databases {
        fs::rename(site.path(file), site.path("1").join(file))?;
    }

    // Only the leader of a later term would overwrite the intact log.
    let [second, third] = eventually("a later term", LIMIT, || {
        let majority = [nodes.start(1)?, nodes.start(2)?];
        Ok((term(&majority[0])? > committed_in).then_some(majority))
    })?;
    store_call(&second, "/diverged", "Idempotency-Key: order-8\r\n")?;
    let intact = nodes.start(0)?;
    until_problem(&intact, "log_conflict")?;

    follow_on_named_nodes(&site, "Log conflict")?;
    for peer in [&second, &third] {
        until_problem(peer, "replaced")?;
    }
    let output = follow_on_named_nodes(&site, "Replaced members")?;

    ensure!(output.contains("3 idempotency keys"), "{output}");
    site.check_intact(&[intact, second, third], filled)
}

#[test]
fn restore_and_reset_name_the_result_and_the_key_that_they_would_lose() -> Result<()> {
    let site = Installation::new()?;
    let (_, [gateway, second, third]) = site.start_three()?;
    site.store("0", "backup backup")?;
    let location = finish_keyed_call(&gateway)?;

    site.check_refused("0", "restore backup", "lost: 1 result, 1 idempotency key.")?;
    assert_eq!(store_call(&gateway, "/keyed", KEY)?, location);

    drop((second, third));
    site.check_refused("0", "reset", "holds: 1 result, 1 idempotency key.")
}

#[test]
fn a_former_member_keeps_a_result_and_a_key_until_it_is_reset_by_force() -> Result<()> {
    check_former_member(Signal::TERM)
}

/// After a crash, the result and the key are only in the log.
#[test]
fn a_former_member_names_the_result_and_the_key_that_it_has_not_applied() -> Result<()> {
    check_former_member(Signal::KILL)
}

fn check_former_member(stop: Signal) -> Result<()> {
    let site = Installation::new()?;
    let (nodes, [survivor, mut former, lost]) = site.start_three()?;
    drop(survivor);
    // This waits for the election of a leader.
    change_queue(&former, "resume")?;
    finish_keyed_call(&former)?;
    former.signal(stop)?;
    former.wait()?;
    drop((former, lost));
    fs::remove_dir_all(site.path("2"))?;

    let survivor = nodes.start(0)?;
    until_problem(&survivor, "no_leader")?;
    site.store("0", "recover")?;

    // A member that may join does so before it misses its leader.
    let former = nodes.start(1)?;
    former.wait_for_log("the former store has no leader")?;
    site.check_refused("1", "status", "run `slimfaas store reset --force`")?;
    site.check_refused("1", "status", "1 result, 1 idempotency key")?;
    site.check_refused("1", "reset", "lost: 1 result, 1 idempotency key.")?;

    let output = String::from_utf8(site.store("1", "reset --force")?)?;
    ensure!(output.contains("1 idempotency key"), "{output}");
    let empty = nodes.start(2)?;
    site.until_healthy()?;
    for gateway in [&survivor, &former, &empty] {
        store_call(gateway, "/new", "")?;
    }
    Ok(())
}

/// Returns the `Location` of a call with an idempotency key, once it has its result.
fn finish_keyed_call(gateway: &Gateway) -> Result<String> {
    let location = store_call(gateway, "/keyed", KEY)?;
    let result = send(
        gateway,
        &format!("{location}/result"),
        "Prefer: wait=50\r\n",
    )?;
    ensure!(result.status == 200, "{}", result.head);
    Ok(location)
}

/// Runs the commands of a runbook on one node, and returns their output.
fn follow(site: &Installation, node: &str, heading: &str) -> Result<String> {
    let mut output = String::new();
    for (_, command) in runbook(heading)? {
        output += &execute(site, node, command)?;
    }
    Ok(output)
}

/// Runs each command of a runbook on the node that it names, and returns their output.
fn follow_on_named_nodes(site: &Installation, heading: &str) -> Result<String> {
    let mut output = String::new();
    for (node, command) in runbook(heading)? {
        output += &execute(site, node, command)?;
    }
    Ok(output)
}

/// Runs a command of a runbook. The file `backup` stands for `slimfaas.backup`.
fn execute(site: &Installation, node: &str, command: &str) -> Result<String> {
    let arguments = command.split(['<', '>']).next().unwrap_or(command);
    let output = site.store(node, arguments.trim())?;

    if command.ends_with("> slimfaas.backup") {
        fs::write(site.path("backup"), &output)?;
    }
    if command.contains('>') {
        return Ok(String::new());
    }
    Ok(String::from_utf8(output)?)
}

/// Returns the node and the arguments of each `slimfaas store` in the first script below a heading.
fn runbook(heading: &str) -> Result<Vec<(&'static str, &'static str)>> {
    let (_, section) = OPERATIONS
        .split_once(&format!("# {heading}\n"))
        .context("no section")?;
    let (_, rest) = section.split_once("```sh\n").context("no commands")?;
    let (script, _) = rest.split_once("```").context("no end of the commands")?;

    let commands = script.lines().filter_map(|line| {
        let (kubectl, arguments) = line.split_once(" -- slimfaas store ")?;
        Some((kubectl.rsplit('-').next()?, arguments))
    });
    Ok(commands.collect())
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
