//! Generated sets of NetworkPolicies, which kube-router enforces.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::random::Random;
use slimfaas_tests::report;
use slimfaas_tests::require::skip_or_fail;

use super::testbed::{Site, Testbed, namespace_peer, network_policy, ready_pod};
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::host::HostPrograms;

/// Environment variables with the seed of the first set, and with the number of sets.
const FIRST_SEED: &str = "SLIMFAAS_POLICY_SEED";
const SETS: &str = "SLIMFAAS_POLICY_SETS";

/// Number of sets that are tested at once.
const SITES: u64 = 10;
const PORT: u16 = 8080;

#[test]
fn sleep_changes_no_answer_under_generated_policies() -> Result<()> {
    let Some(testbed) = Testbed::install("policies", |_| Ok(()))? else {
        return Ok(());
    };
    testbed.node.enforce_policies()?;

    let first_seed = Random::from_environment(FIRST_SEED)?.seed;
    let sets: u64 = std::env::var(SETS).map_or(Ok(100), |text| text.parse())?;
    report::line(format_args!("{FIRST_SEED}={first_seed}"));

    let mut sites = Vec::new();
    for number in 0..SITES.min(sets) {
        sites.push(Site::create(&testbed, &format!("net{number}"), PORT)?);
    }

    let next_seed = AtomicU64::new(first_seed);
    Testbed::for_each(&sites, |_, site| {
        loop {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            if seed >= first_seed + sets {
                return Ok(());
            }

            let policies = generate(site, seed);
            check_set(site, seed, &policies)
                .with_context(|| format!("seed {seed}: {}", json!(policies)))?;
        }
    })
}

fn check_set(site: &Site<'_>, seed: u64, policies: &[Value]) -> Result<()> {
    for fixture in [&site.shop, &site.team, &site.tools] {
        fixture.kubectl(&["delete", "networkpolicies", "--all", "--wait=false"])?;
    }
    enforce(site, policies)?;

    let reference = site.take_reference()?;
    site.opt_in(&reference)?;

    let prefix = format!("/set-{seed}-");
    let stays_up = wait("web sleeps, or a policy is named", TIMEOUT, || {
        if site.is_stopped()? {
            return Ok(Some(false));
        }
        Ok(
            (site.explanation()?.contains(&prefix) && site.why()?.contains(&prefix))
                .then_some(true),
        )
    })?;

    let mut advice = Vec::new();
    if stays_up {
        // A trial connection needs this long, after which a wrong obstacle would end.
        thread::sleep(Duration::from_secs(15));
        site.check_answers(&reference)?;
        site.check_rejections(&reference)?;

        advice = policies_that_check_prints(site)?;
        ensure!(!advice.is_empty(), "check prints no policy");
        enforce(site, &advice)?;
    }
    site.check_wake(&reference)
        .with_context(|| format!("after the advice {}", json!(advice)))?;

    report::line(format_args!(
        "seed {seed}: {} policies, {} permitted and {} forbidden callers, {} policies added",
        policies.len(),
        reference.permitted.len(),
        reference.forbidden.len(),
        advice.len(),
    ));
    site.opt_out()
}

/// Applies `policies`, and waits until kube-router enforces them. It processes changes in their order,
/// so a further policy that closes and opens a pod shows that.
fn enforce(site: &Site<'_>, policies: &[Value]) -> Result<()> {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": policies});
    site.shop.cluster.apply("", &list.to_string())?;

    let [_, neighbour, ..] = &site.callers;
    let address = (neighbour.address, PORT).into();
    for (ingress, is_open) in [(json!([]), false), (json!([{}]), true)] {
        let spec = json!({"podSelector": {}, "ingress": ingress});
        let marker = network_policy(&site.team.namespace, "marker", &spec);
        site.team.apply(&marker.to_string())?;

        wait("kube-router follows the policies", TIMEOUT, || {
            let connected = std::net::TcpStream::connect_timeout(&address, Duration::from_secs(2));
            Ok((connected.is_ok() == is_open).then_some(()))
        })?;
    }
    Ok(())
}

fn policies_that_check_prints(site: &Site<'_>) -> Result<Vec<Value>> {
    let findings: Vec<Value> =
        serde_json::from_str(&Testbed::slimfaas(&["check", "--output=json"])?)?;

    let mut policies = Vec::new();
    for finding in findings {
        let message = finding["Message"].as_str().unwrap_or_default();
        let Some(start) = message.find("apiVersion: networking.k8s.io") else {
            continue;
        };

        let policy: Value = serde_saphyr::from_str(&message[start..])?;
        let mut own = [&site.shop, &site.team, &site.tools].into_iter();
        if own.any(|fixture| policy["metadata"]["namespace"] == fixture.namespace) {
            policies.push(policy);
        }
    }
    Ok(policies)
}

/// Returns up to two ingress policies of the application, and up to two egress policies of its callers.
fn generate(site: &Site<'_>, seed: u64) -> Vec<Value> {
    let random = &mut Random::new(seed);
    let mut specs = Vec::new();

    for _ in 0..[0, 1, 1, 1, 2][random.below(5)] {
        let spec = json!({
            "podSelector": pick(random, &[json!({}), app("web"), app("web"), app("other")]),
            "policyTypes": ["Ingress"],
            "ingress": generate_rules(random, "from", &ingress_peers(site)),
        });
        specs.push((&site.shop, spec));
    }
    for _ in 0..random.below(3).max(usize::from(specs.is_empty())) {
        let (fixture, caller) = [
            (&site.shop, "friend"),
            (&site.team, "neighbour"),
            (&site.tools, "partner"),
            (&site.tools, "stranger"),
        ][random.below(4)];
        let spec = json!({
            "podSelector": pick(random, &[json!({}), app(caller)]),
            "policyTypes": ["Egress"],
            "egress": generate_rules(random, "to", &egress_peers(site)),
        });
        specs.push((fixture, spec));
    }

    let mut policies = Vec::new();
    for (number, (fixture, spec)) in specs.iter().enumerate() {
        let name = format!("set-{seed}-{number}");
        policies.push(network_policy(&fixture.namespace, &name, spec));
    }
    policies
}

/// Returns rules that have their `peers` in the field `from` or `to`.
fn generate_rules(random: &mut Random, field: &str, peers: &[Value]) -> Vec<Value> {
    let ports = [
        json!([]),
        json!([]),
        json!([]),
        json!([{"port": PORT}]),
        json!([{"port": PORT}]),
        json!([{"port": 8000, "endPort": 8100}]),
        json!([{"port": 20000, "endPort": 21999}]),
        json!([{"port": PORT, "protocol": "UDP"}, {"port": 53}]),
    ];

    let mut rules = Vec::new();
    for _ in 0..[0, 1, 1, 2, 2][random.below(5)] {
        let count = [0, 1, 1, 2, 2, 3, 3][random.below(7)];
        let chosen: Vec<_> = (0..count).map(|_| pick(random, peers)).collect();
        rules.push(json!({field: chosen, "ports": pick(random, &ports)}));
    }
    rules
}

fn ingress_peers(site: &Site<'_>) -> Vec<Value> {
    let [_, neighbour, ..] = &site.callers;
    let tools = namespace_peer(&site.tools.namespace);
    let no_stranger = json!({"key": "app", "operator": "NotIn", "values": ["stranger"]});

    vec![
        json!({"podSelector": {}}),
        json!({"podSelector": app("friend")}),
        json!({"namespaceSelector": tools["namespaceSelector"], "podSelector": app("partner")}),
        json!({"namespaceSelector": {"matchLabels": {"zone": "tools"}}}),
        json!({"namespaceSelector": {}, "podSelector": {"matchExpressions": [no_stranger]}}),
        json!({"ipBlock": {"cidr": format!("{}/32", neighbour.address)}}),
        namespace_peer(&site.team.namespace),
        namespace_peer(&site.testbed.gateway.namespace),
    ]
}

fn egress_peers(site: &Site<'_>) -> Vec<Value> {
    let internet = json!({"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]});

    vec![
        json!({"podSelector": {}}),
        json!({"namespaceSelector": {}, "podSelector": app("web")}),
        json!({"namespaceSelector": {"matchLabels": {"zone": "shop"}}}),
        json!({"ipBlock": internet}),
        namespace_peer(&site.shop.namespace),
        namespace_peer(&site.team.namespace),
        namespace_peer(&site.testbed.gateway.namespace),
    ]
}

fn app(name: &str) -> Value {
    json!({"matchLabels": {"app": name}})
}

fn pick(random: &mut Random, choices: &[Value]) -> Value {
    choices[random.below(choices.len())].clone()
}

#[test]
fn a_caller_that_is_cut_off_during_sleep_and_after_a_restart_starts_the_group() -> Result<()> {
    let Some(testbed) = Testbed::install("cut_off", |_| Ok(()))? else {
        return Ok(());
    };
    testbed.node.enforce_policies()?;
    let site = Site::create(&testbed, "cut", PORT)?;
    let [_, _, partner, _] = &site.callers;

    // The caller is a pod without a workload, as that of a Job or of `kubectl run` is.
    site.tools
        .kubectl(&["delete", "deployment/partner", "--cascade=orphan"])?;
    site.tools.kubectl(&[
        "delete",
        "replicaset",
        "--selector=app=partner",
        "--cascade=orphan",
    ])?;

    let allow_egress = |namespaces: &[&String]| {
        let peers = Vec::from_iter(namespaces.iter().map(|name| namespace_peer(name)));
        let spec = json!({
            "podSelector": app("partner"), "policyTypes": ["Egress"], "egress": [{"to": peers}],
        });
        enforce(
            &site,
            &[network_policy(&site.tools.namespace, "out", &spec)],
        )
    };
    allow_egress(&[&site.shop.namespace, &testbed.gateway.namespace])?;
    let reference = site.take_reference()?;
    site.opt_in(&reference)?;
    site.wait_asleep()?;

    testbed
        .gateway
        .delete_pods(&["slimfaas-0", "slimfaas-1"], &[])?;
    allow_egress(&[&site.shop.namespace])?;

    wait("web starts, and why names the caller", TIMEOUT, || {
        let is_named = site.why()?.contains("could not wake it, because");
        Ok((is_named && !site.is_stopped()?).then_some(()))
    })?;
    wait("the caller is answered", TIMEOUT, || {
        Ok((partner.call(site.service)? == 200).then_some(()))
    })?;

    let advice = policies_that_check_prints(&site)?;
    ensure!(!advice.is_empty(), "check prints no policy");
    enforce(&site, &advice)?;
    site.check_wake(&reference)
}

/// Answers each request with the response of `web`, or with 500.
const FRONT: &str = r"
import http.server, urllib.request
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        try:
            status = urllib.request.urlopen('http://web/hello/you').status
        except OSError as error:
            print(error, flush=True)
            status = 500
        self.send_response(status)
        self.end_headers()
http.server.ThreadingHTTPServer(('', 8080), Handler).serve_forever()
";

/// kube-router admits a new pod to others only a moment after its start.
#[test]
fn the_first_request_of_a_wake_may_call_another_member() -> Result<()> {
    const WAKES: usize = 12;

    let test = "first_call";
    let found = HostPrograms::find_python_and(&[]);
    let Ok(programs) = found.inspect_err(|error| skip_or_fail("e2e", test, error)) else {
        return Ok(());
    };
    let Some(testbed) = Testbed::install(test, |_| Ok(()))? else {
        return Ok(());
    };
    testbed.node.enforce_policies()?;
    let site = Site::create(&testbed, "first", PORT)?;

    let mut front = testbed.deployment("front", PORT)?;
    let pod = &mut front["spec"]["template"]["spec"];
    pod["terminationGracePeriodSeconds"] = json!(1);
    pod["containers"][0]["command"] = json!(["python-groups", "-c", FRONT]);
    pod["containers"][0]["readinessProbe"] = json!({"tcpSocket": {"port": PORT}});
    programs.mount_into(pod)?;
    site.shop.apply(&front.to_string())?;
    site.shop.kubectl(&["expose", "deployment/front"])?;
    let service = site.shop.service_address("front", PORT)?;

    let gateways = namespace_peer(&testbed.gateway.namespace);
    let peers = json!([{"podSelector": {}}, gateways]);
    let spec = json!({
        "podSelector": {},
        "ingress": [{"from": peers}],
        "egress": [{"to": peers}, {"ports": [{"port": 53, "protocol": "UDP"}]}],
    });
    ready_pod(&site.shop, "front")?;
    enforce(
        &site,
        &[network_policy(&site.shop.namespace, "closed", &spec)],
    )?;
    site.opt_in(&site.take_reference()?)?;

    let [friend, ..] = &site.callers;
    let mut statuses = Vec::new();
    for _ in 0..WAKES {
        site.wait_asleep()?;
        wait("front sleeps", TIMEOUT, || {
            Ok(site
                .shop
                .list("pods", "app=front")?
                .is_empty()
                .then_some(()))
        })?;
        statuses.push(friend.call(service)?);
    }

    ensure!(statuses == [200; WAKES], "{statuses:?}");
    Ok(())
}
