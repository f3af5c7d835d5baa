//! One anonymous client fills the store with data that outlives its requests. The sizes are those
//! of the chart's volume.

use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use slimfaas_tests::backend::{Backend, Reply, Request, keep};
use slimfaas_tests::gateway::{Fixed, Gateway};
use slimfaas_tests::nodes::PeerGroup;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::tools;
use slimfaas_tests::wait::eventually;

use super::proxied::{ATTACKER, HONEST, PROXY, ProxiedClient, TIMEOUT, location};

const MIB: usize = 1 << 20;
const TOKEN: &str = "hostile-hostile-hostile-hostile-hostile";
const MONTH: &str = "SlimFaas-Delay: 2592000\r\n";

/// The public functions `f` and `g`, which keep results and allow every option.
struct Shop {
    gateway: Gateway,
    attacker: ProxiedClient,
    honest: ProxiedClient,
    dir: Scratch,
    _backend: Backend,
}

/// Responds to `/{status}/{bytes}` with that status and as many bytes.
fn respond(request: &Request) -> Reply {
    let mut numbers = request.target().split('/').flat_map(str::parse::<usize>);
    let status = numbers.next().unwrap_or(200);
    let bytes = numbers.next().unwrap_or(0);

    let body = "r".repeat(bytes);
    keep(&format!(
        "HTTP/1.1 {status} So\r\ncontent-length: {bytes}\r\n\r\n{body}"
    ))
}

/// Waits for the end of a call, and checks the status and the size of its result.
fn expect_result(client: ProxiedClient, path: &str, status: u16, bytes: usize) -> Result<()> {
    let answer = eventually("the call ends", TIMEOUT, || {
        let answer = client.request(&format!("GET {path}"), "Prefer: wait=5\r\n", "")?;
        Ok((answer.status != 202).then_some(answer))
    })?;
    assert_eq!((answer.status, answer.body.len()), (status, bytes));
    Ok(())
}

impl Shop {
    fn start(volume: &str) -> Result<Self> {
        Self::start_with(volume, &json!({}))
    }

    fn start_with(volume: &str, default_async: &Value) -> Result<Self> {
        let backend = Backend::start(respond)?;
        let dir = Scratch::new("store")?;
        let token_file = dir.path().join("token");
        std::fs::write(&token_file, TOKEN)?;

        let url = format!("http://{}", backend.address);
        let annotations = json!({
            "SlimFaas/ResultTtlSeconds": "86400",
            "SlimFaas/ExternalOptions": "Delay:2592000,OrderingKey",
            "SlimFaas/Configuration": json!({"DefaultAsync": default_async}).to_string(),
        });
        let gateway = Fixed::new()
            .set("SlimFaas__Store__Directory", dir.path().display())
            .set("SlimFaas__Store__VolumeBytes", volume)
            .set("SlimFaas__AdminTokenFile", token_file.display())
            .set("SlimFaas__TrustedProxies", PROXY)
            .function("f", &url, &annotations)
            .function("g", &url, &annotations)
            .start_ready()?;
        gateway.wait_for_metric("slimfaas_store_leads", &[], 1)?;

        Ok(Self {
            attacker: ProxiedClient::new(gateway.address, ATTACKER),
            honest: ProxiedClient::new(gateway.address, HONEST),
            gateway,
            dir,
            _backend: backend,
        })
    }

    /// Runs a command of the CLI. Returns its output, or its standard error as the error.
    fn command(&self, arguments: &str) -> Result<String> {
        let output = Command::new(tools::gateway_binary()?)
            .args(arguments.split(' '))
            .env("SLIMFAAS_URL", format!("http://{}", self.gateway.address))
            .env("SLIMFAAS_TOKEN_FILE", self.dir.path().join("token"))
            .output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    fn admin(&self, line: &str) -> Result<Value> {
        let authorization = format!("Authorization: Bearer {TOKEN}\r\n");
        let answer = self.honest.expect(200, line, &authorization, "")?;
        Ok(serde_json::from_slice(&answer.body)?)
    }

    /// Stores a call of the honest client, and returns the path of its result.
    fn call(&self, target: &str, headers: &str) -> Result<String> {
        let line = format!("POST /async-function/{target}");
        let answer = self.honest.expect(202, &line, headers, "body")?;
        Ok(location(&answer)? + "/result")
    }

    /// Checks that the honest client can use every kind of call.
    fn expect_open(&self, name: &str) -> Result<()> {
        let target = format!("{name}/200/{MIB}");
        let plain = self.call(&target, "")?;
        let delayed = self.call(&target, "SlimFaas-Delay: 0.1\r\n")?;

        // The pause makes sure that the second call is blocked.
        let ordered = "SlimFaas-Ordering-Key: honest\r\n";
        self.command(&format!("queue pause {name}"))?;
        let first = self.call(&target, ordered)?;
        let second = self.call(&target, ordered)?;
        self.command(&format!("queue resume {name}"))?;

        for path in [plain, delayed, first, second] {
            expect_result(self.honest, &path, 200, MIB)?;
        }
        Ok(())
    }

    /// Sends a call of the attacker, and returns whether it was stored.
    fn attack(&self, target: &str, headers: &str, bytes: usize) -> bool {
        let line = format!("POST /async-function/{target}");
        // A rejected upload may end with a broken pipe.
        let answer = self.attacker.request(&line, headers, &"a".repeat(bytes));
        answer.is_ok_and(|answer| answer.status == 202)
    }

    /// Stores a call of the attacker that `f` rejects, and waits until it is a dead letter.
    fn attack_with_dead_letter(&self, status: u16, bytes: usize) -> Result<()> {
        ensure!(self.attack(&format!("f/{status}"), "", bytes));
        self.wait_until_idle("f")
    }

    fn wait_until_idle(&self, name: &str) -> Result<()> {
        eventually("the queue is idle", TIMEOUT, || {
            let queue = self.admin(&format!("GET /async-functions/{name}/queue"))?;
            Ok((queue["Ready"] == 0 && queue["Running"] == 0).then_some(()))
        })
    }
}

#[test]
fn a_delayed_call_and_a_dead_letter_do_not_close_a_queue() -> Result<()> {
    let shop = Shop::start("2GiB")?;
    ensure!(shop.attack("f/200", MONTH, 47 * MIB));
    shop.attack_with_dead_letter(404, 66 * MIB)?;
    shop.expect_open("f")
}

#[test]
fn a_dead_letter_does_not_close_the_queue_of_another_function() -> Result<()> {
    let shop = Shop::start("2GiB")?;
    let mut results = Vec::new();
    for _ in 0..5 {
        let path = shop.call(&format!("g/200/{}", 7 * MIB), "")?;
        expect_result(shop.honest, &path, 200, 7 * MIB)?;
        results.push(path);
    }

    // Together these are the client's whole share.
    for bytes in [60 * MIB, 53 * MIB] {
        shop.attack_with_dead_letter(404, bytes)?;
        shop.expect_open("g")?;
    }
    ensure!(!shop.attack("f/404", "", MIB));

    for path in results {
        expect_result(shop.honest, &path, 200, 7 * MIB)?;
    }
    Ok(())
}

#[test]
fn delayed_calls_of_one_client_leave_room_and_an_operator_deletes_them() -> Result<()> {
    let shop = Shop::start("2GiB")?;
    let mut stored = 0;
    let mut bytes = 32 * MIB;
    while bytes > 0 {
        if shop.attack("f/200", MONTH, bytes) {
            stored += 1;
        } else {
            bytes /= 2;
        }
    }
    shop.expect_open("f")?;
    let waiting = shop.call("f/200", MONTH)?;

    let clients = shop.command("queue clients f")?;
    let largest = clients.lines().nth(1).context("no client")?;
    let cells: Vec<_> = largest.split_whitespace().collect();
    assert_eq!(cells[..3], [ATTACKER, "0", &stored.to_string()]);

    let purge = format!("queue purge f --client ::ffff:{ATTACKER}");
    let refusal = shop.command(&purge).err().context("no confirmation")?;
    let loss = format!("would delete {stored} unfinished requests");
    ensure!(refusal.to_string().contains(&loss), "{refusal}");
    let deleted = shop.command(&format!("{purge} --yes"))?;
    assert_eq!(deleted, format!("deleted {stored}\n"));

    let clients = shop.admin("GET /async-functions/f/clients")?;
    assert_eq!(clients.as_array().map(Vec::len), Some(1), "{clients}");
    assert_eq!(clients[0]["Client"], HONEST);
    shop.honest.expect(202, &format!("GET {waiting}"), "", "")?;

    assert_eq!(
        shop.command("queue clients f~callbacks")?.lines().count(),
        1
    );
    shop.command("queue purge f --all --yes")?;
    assert_eq!(shop.gateway.metric("slimfaas_store_queued_bytes", &[])?, 0);
    Ok(())
}

#[test]
fn results_and_keys_of_empty_calls_cause_a_rejection_only_for_their_client() -> Result<()> {
    let shop = Shop::start("32MiB")?;
    let key = "Idempotency-Key: 5f0c1b9e-6d0a-4a55-9a55-0b1f6f1f3a77\r\n";
    let honest = shop.call("f/200/100", key)?;
    expect_result(shop.honest, &honest, 200, 100)?;

    let mut connection = shop.attacker.connect()?;
    for number in 0.. {
        let key = format!("Idempotency-Key: {number}\r\n");
        connection.send(shop.attacker.head("POST /async-function/f/200", &key, 0))?;
        match connection.answer()?.status {
            202 => ensure!(number < 20_000, "the client has no limit"),
            429 => break,
            status => bail!("call {number} got {status}"),
        }
    }

    expect_result(shop.honest, &shop.call("f/200/100", "")?, 200, 100)?;
    assert_eq!(shop.call("f/200/100", key)?, honest);
    expect_result(shop.honest, &honest, 200, 100)
}

#[test]
fn rejected_calls_evict_no_dead_letters() -> Result<()> {
    let shop = Shop::start("2GiB")?;
    for _ in 0..20 {
        shop.call("f/400", "")?;
    }
    shop.wait_until_idle("f")?;
    let before = shop.admin("GET /async-functions/f/dead-letters")?;

    shop.attack_with_dead_letter(404, 65 * MIB)?;
    ensure!(!shop.attack("f/404", "", 65 * MIB));
    for _ in 0..3 {
        shop.attack_with_dead_letter(401, 16 * MIB)?;
    }
    ensure!(!shop.attack("f/401", "", 16 * MIB));

    let after = shop.admin("GET /async-functions/f/dead-letters")?;
    assert_eq!(after["DeadLetters"].as_array().map(Vec::len), Some(24));
    for index in 0..20 {
        assert_eq!(after["DeadLetters"][index], before["DeadLetters"][index]);
    }
    Ok(())
}

#[test]
fn hanging_calls_of_one_client_delay_others_only_until_a_slot_is_free() -> Result<()> {
    let shop = Shop::start_with("2GiB", &json!({"HttpTimeout": 2}))?;

    // Each of these holds its slot until its timeout, since no completion is reported. Their first
    // attempts take two minutes.
    for _ in 0..600 {
        ensure!(shop.attack("f/202", "", 0));
    }
    for _ in 0..5 {
        expect_result(shop.honest, &shop.call("f/200", "")?, 200, 0)?;
    }

    let queue = shop.admin("GET /async-functions/f/queue")?;
    assert!(queue["Ready"].as_u64() > Some(300), "{queue}");
    Ok(())
}

#[test]
fn stalled_uploads_to_other_gateways_leave_room_for_bodies() -> Result<()> {
    let backend = Backend::start(respond)?;
    let dir = Scratch::new("store")?;
    let peers = PeerGroup::new(&dir)?;
    let annotations = json!({"SlimFaas/ResultTtlSeconds": "600"});

    let mut gateways = Vec::new();
    for node in 0..3 {
        let member = peers
            .member(node, Fixed::new())
            .set("SlimFaas__Store__VolumeBytes", "256MiB")
            .set("SlimFaas__TrustedProxies", PROXY)
            .function("f", format!("http://{}", backend.address), &annotations);
        gateways.push(member.start()?);
    }
    for gateway in &gateways {
        gateway.wait_for_metric("slimfaas_store_voters", &[], 3)?;
    }

    // Together these are more than the 48 MiB that uploads may write on each gateway.
    let mut stalled = Vec::new();
    for (gateway, bytes) in [(0, 12), (0, 12), (1, 12), (1, 11), (1, 1)] {
        let attacker = ProxiedClient::new(gateways[gateway].address, ATTACKER);
        let head = attacker.head("POST /async-function/f/200", "", 13 * MIB);
        let mut connection = attacker.connect()?;
        // The gateway may abort the upload.
        let _ = connection.send(head + &"a".repeat(bytes * MIB));
        stalled.push(connection);
    }
    eventually("an upload is aborted", TIMEOUT, || {
        let mut aborted = 0;
        for gateway in &gateways {
            aborted += gateway.metric("slimfaas_budget_revoked_total", &["uploads"])?;
        }
        Ok((aborted > 0).then_some(()))
    })?;

    let honest = ProxiedClient::new(gateways[2].address, HONEST);
    let line = format!("POST /async-function/f/200/{MIB}");
    let accepted = honest.expect(202, &line, "", &"h".repeat(MIB))?;
    expect_result(honest, &(location(&accepted)? + "/result"), 200, MIB)
}
