//! Two tenants share one installation of agents. Private functions stay private during routine
//! operations and against a hostile gateway, behind Traefik and with Prometheus scraping them.

mod probes;
mod setup;
mod shares;
mod starts;

pub(super) use self::setup::deploy_traefik;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use probes::{AccessProbe, Expected};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use setup::{ADMIN_TOKEN, QUIET_SECONDS, Tenants, ready_pod};
use slimfaas_tests::{http1, report};

use super::cluster::{TIMEOUT, wait};
use super::fixture::Fixture;
use super::freezable::{is_frozen, wait_frozen};
use super::phases::Phases;
use super::pods::{PodInfo, is_stopped, pod_processes};

/// Minimum number of the outsiders' attempts.
const ATTEMPTS_MIN: u64 = 10_000;

type Disruption = fn(&Tenants) -> Result<()>;

/// Operations during which the probes run.
const OPERATIONS: [(&str, Disruption); 5] = [
    ("re-rendering", Tenants::reapply),
    ("hostile gateway", hostile_gateway_affects_only_its_tenant),
    (
        "crash of agents, restart of the ingress",
        kill_agents_and_ingress,
    ),
    (
        "upgrade of gateways, key rotation",
        upgrade_gateways_and_rotate_key,
    ),
    ("upgrade of agents", Tenants::upgrade_agents),
];

#[test]
fn private_functions_stay_private_on_a_shared_cluster() -> Result<()> {
    let mut phases = Phases::start();
    let Some(tenants) = Tenants::install()? else {
        return Ok(());
    };
    let shop = &tenants.shop;
    tenants.deploy_workloads().with_context(|| shop.logs())?;
    phases.record("access rules", access_rules_apply(&tenants), shop);
    phases.record("denials", history_names_denied_workload(&tenants), shop);
    phases.record(
        "scrapes",
        scrapes_pass_guards_and_allow_freezing(&tenants),
        shop,
    );

    let mut probes = start_probes(&tenants)?;
    for (name, operation) in OPERATIONS {
        phases.record(name, operation(&tenants), shop);
        phases.record("probes", probes::check(&mut probes), shop);
    }
    let attempts = wait("enough attempts of outsiders", TIMEOUT * 2, || {
        let outcome = probes::check(&mut probes);
        let attempts: u64 = probes.iter().map(AccessProbe::outsider_attempts).sum();
        Ok((outcome.is_err() || attempts >= ATTEMPTS_MIN).then_some(outcome.map(|()| attempts)))
    })?;
    drop(probes);
    phases.record(
        "attempts",
        attempts.map(|count| report::line(format_args!("outsiders: {count} attempts"))),
        shop,
    );

    phases.record(
        "new pods",
        starts::new_pods_are_guarded_before_they_listen(&tenants),
        shop,
    );
    phases.record(
        "uninstalling a gateway",
        uninstalling_gateway_removes_its_guards(&tenants),
        shop,
    );
    phases.record(
        "uninstalling the agents",
        uninstalling_agents_leaves_nothing(&tenants),
        shop,
    );
    phases.finish()
}

/// Returns the actor's command for one short connection attempt to a pod.
fn syn(tenant: &Fixture, workload: &str, port: u16) -> Result<String> {
    Ok(format!("syn {} 10", ready_pod(tenant, workload)?.at(port)))
}

/// Returns the actor's command for a call of a function through the Service `slimfaas` or
/// `traefik`.
fn call(tenant: &Fixture, service: &str, function: &str) -> Result<String> {
    Ok(format!(
        "get {} /function/{function}/ -",
        tenant.service_address(service, 5000)?
    ))
}

fn access_rules_apply(tenants: &Tenants) -> Result<()> {
    let Tenants {
        shop,
        rival,
        monitoring,
        ..
    } = tenants;
    tenants.wait_results(&[
        (shop, "client", syn(shop, "orders", 8080)?, "connected"),
        (shop, "client", call(shop, "slimfaas", "orders")?, "200"),
        (rival, "client", syn(shop, "orders", 8080)?, "ignored"),
        (rival, "client", call(shop, "slimfaas", "orders")?, "404"),
        // The same agents serve the second release. Only the rival's `catalog` is private.
        (rival, "client", call(rival, "slimfaas", "catalog")?, "200"),
        (shop, "client", syn(rival, "catalog", 8080)?, "ignored"),
        (rival, "client", syn(shop, "catalog", 8080)?, "connected"),
        // A gateway passes only the guards of its own tenant.
        (rival, "impostor", syn(rival, "catalog", 8080)?, "connected"),
        (rival, "impostor", syn(shop, "orders", 8080)?, "ignored"),
        (rival, "impostor", call(shop, "slimfaas", "orders")?, "404"),
        // An undeclared port, and an exempted one.
        (shop, "client", syn(shop, "orders", 7070)?, "connected"),
        (rival, "client", syn(shop, "orders", 7070)?, "ignored"),
        (rival, "client", syn(shop, "orders", 6060)?, "connected"),
        // Monitoring reaches only the scrape port, unless a pod lists it in `AllowedCallers`.
        (
            monitoring,
            "prometheus",
            syn(shop, "orders", 9090)?,
            "connected",
        ),
        (
            monitoring,
            "prometheus",
            syn(shop, "orders", 8080)?,
            "ignored",
        ),
        (
            monitoring,
            "prometheus",
            syn(rival, "catalog", 8080)?,
            "connected",
        ),
        (rival, "client", syn(shop, "orders", 9090)?, "ignored"),
        // The ingress runs beside the functions, and is external without any setting.
        (rival, "client", call(shop, "traefik", "catalog")?, "200"),
        (
            rival,
            "client",
            call(shop, "traefik", "catalog/hello/secret")?,
            "404",
        ),
        (rival, "client", call(shop, "traefik", "orders")?, "404"),
        (shop, "traefik", syn(shop, "orders", 8080)?, "ignored"),
        // One annotation does the same for any other workload.
        (shop, "untrusted", call(shop, "slimfaas", "orders")?, "404"),
        (shop, "untrusted", syn(shop, "orders", 8080)?, "ignored"),
    ])
}

fn history_names_denied_workload(tenants: &Tenants) -> Result<()> {
    let request = format!(
        "GET /status-function/orders/history HTTP/1.1\r\nhost: e2e\r\nauthorization: Bearer {ADMIN_TOKEN}\r\n\r\n"
    );
    let denied = format!("{}/client", tenants.rival.namespace);
    let (mut outsider, attempt) = (
        tenants.enter(&tenants.rival, "client")?,
        syn(&tenants.shop, "orders", 8080)?,
    );
    wait(
        "the history reports the guard and the denial",
        TIMEOUT,
        || {
            outsider.send(&attempt)?;
            let history = http1::request(tenants.shop.address, &request)?.text();
            ensure!(
                history.contains(r#""Guarded""#) && history.contains(&denied),
                "{history}"
            );
            Ok(Some(()))
        },
    )
}

fn scrapes_pass_guards_and_allow_freezing(tenants: &Tenants) -> Result<()> {
    let (shop, prometheus) = (
        &tenants.shop,
        ready_pod(&tenants.monitoring, "prometheus")?.at(9090),
    );
    let wait_scraped = |function: &str, load: &str| {
        wait(&format!("Prometheus scrapes {function}"), TIMEOUT, || {
            let query = format!("/api/v1/query?query=example_load%7Bjob=%22{function}%22%7D");
            let found: Value = serde_json::from_slice(&http1::get(prometheus, query)?.body)?;
            let is_scraped = found["data"]["result"][0]["value"][1] == load;
            ensure!(
                is_scraped,
                "{found} {}",
                http1::get(prometheus, "/api/v1/targets")?.text()
            );
            Ok(Some(()))
        })
    };
    wait_scraped("orders", "0")?;
    wait_scraped("sleeper", "0")?;
    // The quiet time must elapse while scrapes arrive, so thaw the function first.
    wait("the function is thawed", TIMEOUT, || {
        ensure!(shop.call("/function/sleeper/load?value=7")?.status == 200);
        Ok((!is_frozen(shop, "sleeper")?).then_some(()))
    })?;
    wait_frozen(shop, "sleeper")?;
    wait_scraped("sleeper", "7")
}

fn start_probes(tenants: &Tenants) -> Result<Vec<AccessProbe>> {
    let Tenants { shop, rival, .. } = tenants;
    let request = format!("get {} / -", ready_pod(shop, "orders")?.at(8080));
    let probes = [
        (
            rival,
            "impostor",
            syn(shop, "orders", 8080)?,
            Expected::Dropped,
        ),
        (
            rival,
            "client",
            syn(shop, "orders", 7070)?,
            Expected::Dropped,
        ),
        (
            shop,
            "client",
            syn(rival, "catalog", 8080)?,
            Expected::Dropped,
        ),
        (
            rival,
            "client",
            call(shop, "traefik", "orders")?,
            Expected::Rejected,
        ),
        // Control: the same path leads to a public function.
        (
            rival,
            "client",
            call(shop, "traefik", "sleeper")?,
            Expected::Forwarded,
        ),
        (
            shop,
            "client",
            call(shop, "slimfaas", "orders")?,
            Expected::Admitted,
        ),
        (
            rival,
            "client",
            call(rival, "slimfaas", "catalog")?,
            Expected::Admitted,
        ),
        (shop, "client", request, Expected::Served),
    ];
    let mut started = Vec::new();
    for (tenant, workload, command, expected) in probes {
        started.push(AccessProbe::start(
            tenants.enter(tenant, workload)?,
            command,
            expected,
        ));
    }
    Ok(started)
}

/// The shop's gateway is stopped meanwhile, so it cannot overrule the hostile one. The probes show
/// that the guards neither open nor close.
fn hostile_gateway_affects_only_its_tenant(tenants: &Tenants) -> Result<()> {
    let shop = &tenants.shop;
    shop.kubectl(&["scale", "statefulset/slimfaas", "--replicas=0"])?;
    let is_gone = || {
        Ok(shop
            .list("pods", "app.kubernetes.io/name=slimfaas")?
            .is_empty()
            .then_some(()))
    };
    let outcome = wait("the gateway has stopped", TIMEOUT, is_gone)
        .and_then(|()| ask_to_freeze_everything(tenants));
    shop.kubectl(&["scale", "statefulset/slimfaas", "--replicas=1"])?;
    shop.wait_ready("slimfaas", 1)?;
    outcome
}

fn ask_to_freeze_everything(tenants: &Tenants) -> Result<()> {
    let Tenants { shop, rival, .. } = tenants;
    let victim = ready_pod(shop, "catalog")?.cgroup(&shop.agents().cgroup)?;
    let mut impostor = tenants.enter(rival, "impostor")?;
    impostor.send("listen-plainly 0.0.0.0:5000")?;
    let respond = format!("respond {}", json!({"mayFreeze": vec![true; 100]}));
    let (mut reports, mut first_reported, mut was_frozen) =
        (BTreeSet::new(), None::<Instant>, false);
    wait(
        "the victim's agent reports to the impostor for longer than the quiet time",
        TIMEOUT,
        || {
            let report = impostor.send(&respond)?;
            // Control: the rival's own function, which runs on the victim's node, is reported.
            if report.contains(&rival.namespace) {
                first_reported.get_or_insert_with(Instant::now);
            }
            reports.insert(report);
            was_frozen |= is_stopped(&victim)?;
            Ok(first_reported
                .filter(|first| first.elapsed() > Duration::from_secs(QUIET_SECONDS + 1)))
        },
    )?;
    ensure!(!was_frozen, "the impostor froze a pod of another tenant");
    // Denials may name the shop's workloads as callers.
    let foreign = format!(r#""namespace":"{}""#, shop.namespace);
    ensure!(
        !reports.iter().any(|report| report.contains(&foreign)),
        "another tenant is reported: {reports:#?}"
    );
    let account = format!("--as=system:serviceaccount:{}:slimfaas", rival.namespace);
    let keys = shop
        .agents()
        .kubectl(&["get", "secret/slimfaas-agent", &account]);
    ensure!(
        keys.is_err_and(|error| error.to_string().contains("Forbidden")),
        "a gateway may read the agents' keys"
    );
    Ok(())
}

fn kill_agents_and_ingress(tenants: &Tenants) -> Result<()> {
    let agents = tenants.shop.agents();
    for pod in agents.pods()?.iter().filter_map(PodInfo::of) {
        for (_, id) in pod_processes(&pod.cgroup(&agents.cgroup)?) {
            if std::fs::read(format!("/proc/{id}/cmdline"))
                .is_ok_and(|line| line == b"slimfaas-agent\0run\0")
            {
                kill_process(
                    Pid::from_raw(id).context("a process id is positive")?,
                    Signal::KILL,
                )?;
            }
        }
    }
    tenants
        .shop
        .kubectl(&["delete", "pods", "--selector=app=traefik"])?;
    wait("both agents have restarted", TIMEOUT, || {
        let back = agents
            .pods()?
            .iter()
            .filter_map(PodInfo::of)
            .filter(|pod| pod.ready && pod.restarts > 0)
            .count();
        Ok((back == 2).then_some(()))
    })
}

fn upgrade_gateways_and_rotate_key(tenants: &Tenants) -> Result<()> {
    let agents = tenants.shop.agents();
    let before = agents.secret("current")?;
    tenants.upgrade_gateways(&["podAnnotations.revision=second"])?;
    let exec = "exec daemonset/slimfaas-agent --container=agent -- slimfaas-agent rotate-key --step-seconds=10";
    agents.kubectl(&exec.split(' ').collect::<Vec<_>>())?;
    ensure!(
        agents.secret("current")? != before,
        "the key has not changed"
    );
    tenants.wait_gateways()
}

/// This phase and the next are also the controls of the probes: without a guard, the same attempts
/// succeed.
fn uninstalling_gateway_removes_its_guards(tenants: &Tenants) -> Result<()> {
    let Tenants { shop, rival, .. } = tenants;
    tenants.chart.uninstall(&rival.namespace)?;
    tenants.wait_results(&[
        (shop, "client", syn(rival, "catalog", 8080)?, "connected"),
        (rival, "client", syn(shop, "orders", 8080)?, "ignored"),
    ])
}

fn uninstalling_agents_leaves_nothing(tenants: &Tenants) -> Result<()> {
    let Tenants { shop, rival, .. } = tenants;
    let agents = shop.agents();
    let sleeper = ready_pod(shop, "sleeper")?.cgroup(&agents.cgroup)?;
    let frozen = wait("a pod is frozen", TIMEOUT, || {
        Ok(is_stopped(&sleeper)?.then_some(()))
    });
    ensure!(!agents.pins()?.is_empty(), "running agents have no pins");
    agents.uninstall()?;
    let pins = agents.pins()?;
    ensure!(pins.is_empty(), "programs or maps are left: {pins:?}");
    ensure!(!is_stopped(&sleeper)?, "a pod is left frozen");
    tenants.wait_results(&[
        (rival, "impostor", syn(shop, "orders", 8080)?, "connected"),
        (rival, "client", syn(shop, "orders", 7070)?, "connected"),
        (shop, "client", call(shop, "slimfaas", "orders")?, "200"),
        (rival, "client", call(shop, "traefik", "catalog")?, "200"),
        (rival, "client", call(shop, "traefik", "orders")?, "404"),
    ])?;
    let is_by_address = || {
        Ok(shop
            .call("/ready")?
            .text()
            .contains("by address")
            .then_some(()))
    };
    wait(
        "the gateway identifies callers by address",
        TIMEOUT,
        is_by_address,
    )?;
    frozen
}
