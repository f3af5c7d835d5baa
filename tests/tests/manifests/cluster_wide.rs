//! The default installation, with agents and cluster-wide permissions.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use serde_json::json;
use slimfaas_tests::manifests::{charts, objects};

use super::scheduling::render_with_hooks;
use crate::{AGENT_NAMESPACE, find, identity, renderer, without_labels};

const CLUSTER_WIDE: &str = "clusterWide=true";

#[test]
fn the_agents_get_a_privileged_namespace_apart_from_the_gateway() -> Result<()> {
    let Some(renderer) = renderer("the_agents_get_a_privileged_namespace") else {
        return Ok(());
    };
    let all = objects(&renderer.chart("slimfaas", &[CLUSTER_WIDE])?)?;

    let labels = &find(&all, "Namespace//slimfaas-agents")?["metadata"]["labels"];
    assert_eq!(labels["pod-security.kubernetes.io/enforce"], "privileged");
    assert_eq!(labels["slimfaas.io/served-by"], "none");

    let included = without_labels(all)?;
    let alone = objects(&renderer.for_agent().chart(AGENT_NAMESPACE, &[])?)?;
    for (name, object) in without_labels(alone)? {
        assert_eq!(included.get(&name), Some(&object), "{name}");
    }

    let shared = renderer.chart(AGENT_NAMESPACE, &[CLUSTER_WIDE]);
    let error = shared
        .err()
        .context("the gateway could read the agents' keys")?;
    assert!(format!("{error:#}").contains("for the agents alone"));
    Ok(())
}

#[test]
fn rejects_a_namespace_that_would_give_the_gateways_a_cluster_role_of_the_agents() -> Result<()> {
    let Some(renderer) = renderer("rejects_a_namespace_that_would_give_the_gateways") else {
        return Ok(());
    };

    for namespace in ["agent", "agent-uninstall"] {
        let rendered = renderer.chart(namespace, &[CLUSTER_WIDE]);
        let error = rendered.err().context("two ClusterRoles have one name")?;
        assert!(format!("{error:#}").contains("belongs to the node agents"));

        renderer.chart(namespace, &["clusterWide=false"])?;
    }
    Ok(())
}

/// Argo CD renders with Helm 3 and the kinds of the cluster, and cannot look up objects.
#[test]
fn argo_cd_renders_the_same_objects_and_both_uninstall_hooks() -> Result<()> {
    let Some(helm4) = renderer("argo_cd_renders_the_same_objects") else {
        return Ok(());
    };
    let arguments = [
        "template",
        "slimfaas",
        "--namespace=slimfaas",
        "--api-versions=batch/v1/Job",
    ];

    let by_argo_cd = objects(&helm4.with_helm_3()?.helm(&arguments, &[CLUSTER_WIDE])?)?;

    assert_eq!(
        by_argo_cd,
        objects(&helm4.helm(&arguments, &[CLUSTER_WIDE])?)?
    );
    find(&by_argo_cd, "Job/slimfaas/slimfaas-restore")?;
    find(&by_argo_cd, "Job/slimfaas-agents/slimfaas-agent-uninstall")?;
    Ok(())
}

#[test]
fn the_installation_for_one_namespace_stays_within_it() -> Result<()> {
    let Some(renderer) = renderer("the_installation_for_one_namespace_stays_within_it") else {
        return Ok(());
    };
    for object in objects(&renderer.chart("shop", &["clusterWide=false"])?)? {
        assert_eq!(
            object["metadata"]["namespace"],
            "shop",
            "{}",
            identity(&object)
        );
    }
    Ok(())
}

#[test]
fn only_the_gateways_namespace_and_monitors_reach_the_kafka_connector() -> Result<()> {
    let Some(renderer) = renderer("only_the_gateways_namespace_and_monitors_reach") else {
        return Ok(());
    };

    for (values, expected) in [
        ("replicas=3", json!(["slimfaas", "monitoring"])),
        ("agent.enabled=false", json!(["slimfaas", "monitoring"])),
        ("clusterWide=false", json!(["slimfaas", "monitoring"])),
        (
            "agent.monitoring.callers={a/*,b/x,b/y}",
            json!(["slimfaas", "a", "b"]),
        ),
    ] {
        let values = [CLUSTER_WIDE, "kafka.enabled=true", values];
        let all = objects(&renderer.chart("slimfaas", &values)?)?;

        let policy = &find(&all, "NetworkPolicy/slimfaas/slimfaas-kafka")?["spec"];
        let connector = &find(&all, "Deployment/slimfaas/slimfaas-kafka")?["spec"];
        for (key, value) in policy["podSelector"]["matchLabels"]
            .as_object()
            .context("no labels")?
        {
            assert_eq!(connector["template"]["metadata"]["labels"][key], *value);
        }

        let names =
            json!({"key": "kubernetes.io/metadata.name", "operator": "In", "values": expected});
        let peer = json!({"namespaceSelector": {"matchExpressions": [names]}});
        assert_eq!(policy["ingress"], json!([{"from": [peer]}]), "{values:?}");
    }
    Ok(())
}

#[test]
fn the_kafka_connector_selects_no_broker_of_its_namespace() -> Result<()> {
    let Some(renderer) = renderer("the_kafka_connector_selects_no_broker") else {
        return Ok(());
    };
    let all = objects(&renderer.chart("slimfaas", &["kafka.enabled=true"])?)?;
    let service = &find(&all, "Service/slimfaas/slimfaas-kafka")?["spec"];
    let connector = &find(&all, "Deployment/slimfaas/slimfaas-kafka")?["spec"];

    // A broker may have the label `app.kubernetes.io/component: kafka` too.
    let by_name = json!({"app.kubernetes.io/name": "slimfaas-kafka"});
    assert_eq!(service["selector"], by_name);
    assert_eq!(connector["selector"]["matchLabels"], by_name);
    Ok(())
}

#[test]
fn a_store_is_persistent_or_absent_and_all_gateways_may_share_a_node() -> Result<()> {
    if renderer("a_store_is_persistent_or_absent").is_none() {
        return Ok(());
    }

    let [chart, _agent] = charts();

    for (values, replicas, has_store) in [
        (json!({}), 3, true),
        (json!({"replicas": 5}), 5, true),
        (json!({"persistence": {"enabled": false}}), 3, false),
    ] {
        let all = render_with_hooks(&chart, &values)?;
        let set = &find(&all, "StatefulSet/default/slimfaas")?["spec"];
        let pod = &set["template"]["spec"];

        let env = pod["containers"][0]["env"].as_array().context("no env")?;
        let no_store = json!({"name": "SlimFaas__Store__Directory", "value": "none"});
        assert_eq!(env.contains(&no_store), !has_store, "{values}");
        assert_eq!(
            set["volumeClaimTemplates"].is_array(),
            has_store,
            "{values}"
        );

        assert_eq!(set["replicas"], replicas, "{values}");
        assert_eq!(pod["topologySpreadConstraints"][0]["maxSkew"], replicas);
        assert_eq!(pod["priorityClassName"], "slimfaas-default");
        find(&all, "PriorityClass//slimfaas-default")?;
    }
    Ok(())
}

#[test]
fn every_pod_runs_the_image_with_its_digest() -> Result<()> {
    if renderer("every_pod_runs_the_image_with_its_digest").is_none() {
        return Ok(());
    }
    let [chart, _agent] = charts();
    let tag = format!("0.1.0@sha256:{}", "0".repeat(64));
    let image = json!({"tag": tag});
    let values = json!({
        "image": image,
        "agent": {"image": image, "freezing": {"enabled": true}},
        "kafka": {"image": image, "enabled": true},
    });

    let mut programs = BTreeSet::new();
    for object in render_with_hooks(&chart, &values)? {
        let pod = object.pointer("/spec/template").unwrap_or(&object);
        for container in pod["spec"]["containers"].as_array().into_iter().flatten() {
            let image = container["image"].as_str().context("no image")?;
            let (program, found) = image.split_once(':').context("no tag")?;
            assert_eq!(found, tag, "{}", identity(&object));
            programs.insert(program.to_owned());
        }
    }
    assert_eq!(
        Vec::from_iter(programs),
        ["slimfaas", "slimfaas-agent", "slimfaas-kafka"]
    );
    Ok(())
}
