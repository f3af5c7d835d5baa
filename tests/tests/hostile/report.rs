//! The report of a gateway without a store, with the chart's permissions on a real API server.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use slimfaas_admin::savings_ledger::{
    CauseKind, GroupRecord, GroupSample, RecordedCause, SavingsLedger, record_key,
};
use slimfaas_api::report::{GroupReport, SavingsReport};
use slimfaas_model::codec::Codec;
use slimfaas_model::resources::Resources;
use slimfaas_model::scaling::group::{GroupPhase, RunMode};
use slimfaas_platform::clock;
use slimfaas_tests::control_plane::{ControlPlane, Release};
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::{http1, tools};

use super::wishes::{GuideUser, TOKEN, function, group, wait};

const STORED: &str = "/api/v1/namespaces/slimfaas/configmaps/slimfaas-report";
const DAY: u64 = 24 * 3600;

fn start(release: &Release<'_>, scratch: &Scratch) -> Result<Gateway> {
    let token_file = scratch.path().join("token");
    std::fs::write(&token_file, TOKEN)?;
    let options = [
        ("SlimFaas__AdminTokenFile", &*token_file.to_string_lossy()),
        ("SlimFaas__Store__Directory", "none"),
    ];
    release.start_gateway(&options, None)
}

fn report(gateway: &Gateway, query: &str) -> Result<Vec<GroupReport>> {
    let request = format!(
        "GET /status-report{query} HTTP/1.1\r\nHost: gateway\r\nAuthorization: Bearer {TOKEN}\r\n\r\n"
    );
    let text = http1::request(gateway.address, &request)?.text();
    Ok(serde_json::from_str::<SavingsReport>(&text)
        .context(text)?
        .groups)
}

fn report_of(gateway: &Gateway, namespace: &str) -> Result<GroupReport> {
    let mut groups = report(gateway, &format!("?namespace={namespace}"))?;
    ensure!(groups.len() == 1, "{groups:?}");
    Ok(groups.remove(0))
}

/// Simulates 30 days in which six clients use a group for two hours each.
fn month() -> GroupRecord {
    let requests = Resources {
        cpu_millis: 2000,
        memory_bytes: 8 << 30,
    };
    let mut samples = Vec::new();
    for client in 0..6 {
        let cause = Some(RecordedCause {
            kind: CauseKind::Client,
            subject: "web".to_owned(),
            caller: format!("monitoring/uptime-{client}"),
            example: "GET /api/orders/1".to_owned(),
        });
        samples.push(GroupSample {
            phase: GroupPhase::Awake,
            cause,
            may_be_asleep: false,
            was_called: true,
            requests,
            released: Resources::default(),
        });
        samples.push(GroupSample {
            phase: GroupPhase::Asleep,
            cause: None,
            may_be_asleep: false,
            was_called: true,
            requests,
            released: requests,
        });
    }

    let now = clock::unix_millis() / 1000;
    let mut record = GroupRecord::new(now - 30 * DAY);
    for time in (now - 30 * DAY..now).step_by(10) {
        record.observe(samples.get((time % DAY / 7200) as usize), time);
    }
    record
}

fn create_group(plane: &ControlPlane, name: &str) -> Result<Value> {
    let namespace = plane.create(&group(name))?;
    plane.create(&function(name, 0))?;
    Ok(namespace)
}

/// Stores a [`month`] for each of the Namespaces.
fn store_months(plane: &ControlPlane, namespaces: &[Value]) -> Result<Value> {
    let month = month();
    let mut ledger = SavingsLedger::default();
    for namespace in namespaces {
        let field = |name: &str| namespace["metadata"][name].as_str().unwrap_or_default();
        let key = record_key(field("uid"), "app", RunMode::Real);
        ledger
            .entry(&field("name").into(), key, 0)
            .clone_from(&month);
    }
    plane.create(&json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"namespace": "slimfaas", "name": "slimfaas-report"},
        "binaryData": {"v1": BASE64_STANDARD.encode(ledger.to_row())},
    }))
}

fn wait_for_save(plane: &ControlPlane) -> Result<()> {
    wait("a report that ends with the installation", || {
        Ok(plane.get(STORED)?["metadata"]["ownerReferences"][0]["kind"] == "Service")
    })
}

#[test]
fn survives_a_restart_without_a_volume() -> Result<()> {
    let plane = ControlPlane::start()?;
    let scratch = Scratch::new("report")?;
    let release = plane.install(&[])?;
    let mut gateway = start(&release, &scratch)?;
    create_group(&plane, "shop")?;
    wait_for_save(&plane)?;
    wait("some sleep", || {
        Ok(report_of(&gateway, "shop")?.asleep_seconds >= 20)
    })?;

    let before = report_of(&gateway, "shop")?;
    gateway.terminate()?;
    let gateway = start(&release, &scratch)?;

    wait("the stored record", || {
        Ok(report_of(&gateway, "shop")?.since == before.since)
    })?;
    ensure!(report_of(&gateway, "shop")?.asleep_seconds >= before.asleep_seconds);
    Ok(())
}

#[test]
fn a_tenant_gets_neither_a_neighbour_nor_a_former_namespace_of_its_name() -> Result<()> {
    let plane = ControlPlane::start()?;
    let scratch = Scratch::new("report")?;
    let release = plane.install(&[])?;
    let shop = create_group(&plane, "shop")?;
    let mut former = create_group(&plane, "recreated")?;
    former["metadata"]["uid"] = json!("uid-of-a-deleted-namespace");
    store_months(&plane, &[shop, former])?;
    let gateway = start(&release, &scratch)?;
    wait_for_save(&plane)?;

    ensure!(
        report_of(&gateway, "shop")?.kept_awake_by[0]
            .cause
            .contains("monitoring/uptime-")
    );
    ensure!(report_of(&gateway, "recreated")?.observed_seconds < DAY);
    ensure!(gateway.get("/status-report?namespace=shop")?.status == 404);

    // The answer to a wish renews the status.
    let user = GuideUser::create(&plane, "shop")?;
    user.wish("group.app", "renew", "rejected")?;
    let text = user.slimfaas(&["report", "--output=json"])?;
    let own: SavingsReport = serde_json::from_str(&text)?;
    ensure!(own.groups.len() == 1 && own.groups[0].wakes > 100, "{text}");
    ensure!(
        !text.contains("monitoring") && !text.contains("recreated"),
        "{text}"
    );

    let (status, _) = plane.request(&plane.token("shop", "user")?, "GET", STORED, None)?;
    assert_eq!(status, 403);
    Ok(())
}

#[test]
fn three_hundred_namespaces_keep_thirty_days_within_the_charts_memory() -> Result<()> {
    let plane = ControlPlane::start()?;
    let scratch = Scratch::new("report")?;
    let release = plane.install(&[])?;
    let namespaces = (0..300).map(|number| create_group(&plane, &format!("preview-{number}")));
    store_months(&plane, &namespaces.collect::<Result<Vec<_>>>()?)?;
    let gateway = start(&release, &scratch)?;
    wait_for_save(&plane)?;
    wait("all groups", || Ok(report(&gateway, "")?.len() == 300))?;

    for group in report(&gateway, "")? {
        ensure!(group.observed_seconds > 29 * DAY - 3600, "{group:?}");
    }

    let mut command = Command::new(tools::gateway_binary()?);
    command
        .args(["report", "--cpu-price=0.03", "--token-file"])
        .arg(scratch.path().join("token"))
        .arg(format!("--url=http://{}", gateway.address));

    // The best of several attempts does not depend on the load of the machine.
    let mut fastest = Duration::MAX;
    for _ in 0..5 {
        let start = clock::now();
        let output = command.output()?;
        fastest = fastest.min(start.elapsed());

        ensure!(output.status.success(), "{output:?}");
        let text = String::from_utf8(output.stdout)?;
        let rows = text
            .lines()
            .filter(|line| line.starts_with("app.preview-") && line.contains(" %"));
        assert_eq!(rows.count(), 300);
    }

    let peak_kib = gateway.peak_memory()?;
    println!("the report took {fastest:?}; the gateway's peak memory is {peak_kib} KiB");
    ensure!(fastest < Duration::from_secs(2));
    ensure!(peak_kib << 10 < release.memory_limit("StatefulSet")?);
    Ok(())
}
