//! Policies of kinds that the gateway cannot read. Their objects are empty, and a packet filter on the
//! node does what they would say.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::manifests::deploy;
use slimfaas_tests::report;

use super::testbed::{Caller, Reference, Site, Testbed, namespace_peer, network_policy};
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::fixture::Fixture;
use crate::e2e::pods::PodInfo;

/// The owner's policies, which all admit the application's namespace and one caller of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PluginCase {
    /// The plugin's policy admits the gateways too, and a NetworkPolicy denies everything.
    BesideDefaultDeny,
    GatewaysBlocked,
    GatewaysAdmitted,
}

const CASES: [PluginCase; 3] = [
    PluginCase::BesideDefaultDeny,
    PluginCase::GatewaysBlocked,
    PluginCase::GatewaysAdmitted,
];

#[test]
fn under_a_policy_of_a_plugin_only_named_callers_wake_the_group() -> Result<()> {
    let kinds = kinds_of_chart()?;
    let define_kinds = |fixture: &Fixture| {
        kinds
            .iter()
            .try_for_each(|kind| fixture.apply(&definition(kind).to_string()))
    };
    let Some(testbed) = Testbed::install("plugins", define_kinds)? else {
        return Ok(());
    };
    let _definitions = DefinedKinds(&testbed.gateway, &kinds);

    // The filter tells the applications apart by their ports.
    let mut sites = Vec::new();
    for (port, _) in (8081..).zip(CASES) {
        sites.push(Site::create(&testbed, &format!("plugin{port}"), port)?);
    }
    let mut on_node = testbed.deployment("filter", 8080)?;
    on_node["spec"]["template"]["spec"]["hostNetwork"] = json!(true);
    let node = testbed.start_caller(&sites[0].tools, on_node)?;

    for kind in &kinds {
        Testbed::for_each(&sites, |index, site| {
            let policy = PluginPolicy {
                site,
                kind,
                node: &node,
            };
            check_case(&policy, CASES[index])
                .with_context(|| format!("{:?} with {kind}", CASES[index]))
        })?;

        let resource = resource_name(kind);
        for site in &sites {
            site.shop.kubectl(&["delete", &resource, "--all"])?;
        }
        report::line(format_args!("{resource}: passed"));
    }
    Ok(())
}

fn check_case(policy: &PluginPolicy<'_>, case: PluginCase) -> Result<()> {
    let site = policy.site;
    let [friend, _, partner, _] = &site.callers;
    let mut admitted = vec![friend.address.to_string(), partner.address.to_string()];
    let gateways = gateway_addresses(site.testbed)?;

    if case != PluginCase::GatewaysBlocked {
        admitted.push(gateways.clone());
    }
    policy.admit(&admitted)?;
    if case == PluginCase::BesideDefaultDeny {
        apply_standard_policy(site, &json!([]))?;
    }

    let reference = site.take_reference()?;
    ensure!(reference.permitted.len() == 2, "the filter has no effect");
    site.opt_in(&reference)?;
    expect_obstacle(site, &reference, "SlimFaas/RelayedCallers=")?;

    let namespace = &site.shop.namespace;
    let callers = format!("SlimFaas/RelayedCallers={namespace}/*, {}", partner.name);
    site.annotate(&[&callers])?;

    match case {
        PluginCase::BesideDefaultDeny => {
            expect_obstacle(site, &reference, "in a NetworkPolicy too")?;
            let peers = json!([
                {"podSelector": {}},
                namespace_peer(&site.tools.namespace),
                namespace_peer(&site.testbed.gateway.namespace),
            ]);
            apply_standard_policy(site, &json!([{"from": peers}]))?;
        }
        PluginCase::GatewaysBlocked => {
            expect_obstacle(site, &reference, "could not connect to port")?;
            admitted.push(gateways);
            policy.admit(&admitted)?;
        }
        PluginCase::GatewaysAdmitted => {}
    }

    site.check_wake(&reference)?;
    site.opt_out()
}

/// Waits until `why` has these words, and checks that each caller still gets its answer.
fn expect_obstacle(site: &Site<'_>, reference: &Reference<'_>, words: &str) -> Result<()> {
    let is_named = wait(&format!("why says {words:?}"), TIMEOUT, || {
        if site.is_stopped()? {
            return Ok(Some(false));
        }
        Ok((site.explanation()?.contains(words) && site.why()?.contains(words)).then_some(true))
    })?;
    ensure!(is_named, "web sleeps, and why has not said {words:?}");

    site.check_answers(reference)?;
    site.check_rejections(reference)
}

fn apply_standard_policy(site: &Site<'_>, ingress: &Value) -> Result<()> {
    let spec = json!({"podSelector": {}, "ingress": ingress});
    let policy = network_policy(&site.shop.namespace, "default", &spec);
    site.shop.apply(&policy.to_string())
}

/// Returns the addresses of the gateways, separated by commas.
fn gateway_addresses(testbed: &Testbed) -> Result<String> {
    let pods = testbed.gateway.list("pods", "")?;
    let pods = pods.iter().filter_map(PodInfo::of);
    let addresses: Vec<_> = pods.map(|pod| pod.address.to_string()).collect();
    Ok(addresses.join(","))
}

/// The policy of one application.
struct PluginPolicy<'a> {
    site: &'a Site<'a>,
    /// A row of the chart's `services.policyKinds`.
    kind: &'a Value,
    /// A pod in the network namespace of the node.
    node: &'a Caller,
}

impl PluginPolicy<'_> {
    /// Drops all connections to the application but those from the `addresses`.
    fn admit(&self, addresses: &[String]) -> Result<()> {
        let port = self.site.port;
        let rules = format!(
            "add table ip plugin{port}; flush table ip plugin{port}; \
             add chain ip plugin{port} forward {{ type filter hook forward priority 0; }}; \
             add rule ip plugin{port} forward tcp dport {port} ip saddr != {{ {} }} drop",
            addresses.join(",")
        );
        let output = self.node.run(&["nft", &rules])?;
        ensure!(output.status.success(), "nft: {output:?}");

        let object = json!({
            "apiVersion": api_version(self.kind), "kind": self.kind["kind"],
            "metadata": {"name": self.site.shop.namespace}, "spec": {"from": addresses},
        });
        self.site.shop.apply(&object.to_string())
    }
}

fn kinds_of_chart() -> Result<Vec<Value>> {
    let values = std::fs::read_to_string(deploy().join("helm/slimfaas/values.yaml"))?;
    let mut values: Value = serde_saphyr::from_str(&values)?;
    Ok(serde_json::from_value(
        values["services"]["policyKinds"].take(),
    )?)
}

fn resource_name(kind: &Value) -> String {
    let text = |field: &str| kind[field].as_str().unwrap_or_default();
    format!("{}.{}", text("resource"), text("group"))
}

fn api_version(kind: &Value) -> String {
    let text = |field: &str| kind[field].as_str().unwrap_or_default();
    format!("{}/{}", text("group"), text("version"))
}

fn definition(kind: &Value) -> Value {
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {
            "name": resource_name(kind),
            "annotations": {"api-approved.kubernetes.io": "unapproved, for a test"},
        },
        "spec": {
            "group": kind["group"], "scope": kind["scope"],
            "names": {"kind": kind["kind"], "plural": kind["resource"]},
            "versions": [{
                "name": kind["version"], "served": true, "storage": true,
                "schema": {"openAPIV3Schema": schema},
            }],
        },
    })
}

/// Deletes the definitions when it is dropped. A cluster-wide policy would keep later tests' groups up.
struct DefinedKinds<'a>(&'a Fixture, &'a [Value]);

impl Drop for DefinedKinds<'_> {
    fn drop(&mut self) {
        let Self(fixture, kinds) = self;
        for kind in *kinds {
            if let Err(error) = fixture.kubectl(&["delete", "crd", &resource_name(kind)]) {
                report::line(format_args!("{error:#}"));
            }
        }
    }
}
