//! `slimfaas check --file` finds planted mistakes, and none in the manifests of `deploy/`.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::manifests::{deploy, objects};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::tools;

use crate::renderer;

/// Returns the messages of all findings.
fn check(objects: &[Value]) -> Result<Vec<String>> {
    let scratch = Scratch::new("check")?;
    std::fs::write(
        scratch.path().join("all.json"),
        json!({"kind": "List", "items": objects}).to_string(),
    )?;
    let output = Command::new(tools::gateway_binary()?)
        .args(["check", "--strict", "-ojson", "-f"])
        .arg(scratch.path())
        .output()?;
    let findings: Vec<Value> =
        serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
    ensure!(output.status.success() == findings.is_empty());
    Ok(findings
        .iter()
        .filter_map(|finding| finding["Message"].as_str().map(str::to_owned))
        .collect())
}

fn workload(name: &str, image: &str, annotations: &Value) -> Value {
    let (ports, resources) = (
        json!([{"containerPort": 8080}]),
        json!({"limits": {"cpu": 0.5}}),
    );
    let container = json!({"name": "main", "image": image, "ports": ports, "resources": resources});
    let template = json!({"metadata": {"labels": {"app": name}, "annotations": annotations}, "spec": {"containers": [container]}});
    let spec = json!({"selector": {"matchLabels": {"app": name}}, "template": template});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec})
}

fn service(name: &str, kind: &str) -> Value {
    let spec = json!({"type": kind, "selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]});
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

#[test]
fn the_examples_and_installations_have_no_finding() -> Result<()> {
    let Some(renderer) = renderer("the_examples_and_installations_have_no_finding") else {
        return Ok(());
    };
    let options = "services.enabled=true,releaseRequests.enabled=true,replicas=3";
    let mut all = objects(&renderer.chart("default", &[options])?)?;
    all.extend(objects(
        &renderer
            .for_agent()
            .chart("slimfaas-agents", &["freezing.enabled=true"])?,
    )?);
    all.extend(objects(
        &renderer.kustomize(&deploy().join("examples/base"))?,
    )?);
    for name in ["autoscalers", "kafka", "services"] {
        all.extend(objects(&std::fs::read_to_string(
            deploy().join(format!("examples/{name}.yaml")),
        )?)?);
    }
    assert_eq!(check(&all)?, [""; 0]);

    for values in [
        "ingress.enabled=true,replicas=3",
        "kafka.enabled=true",
        "service.type=NodePort",
        "podSecurityContext=null",
        "clusterWide=true,replicas=3,ingress.enabled=true,ingress.controllerNamespace=edge",
        "clusterWide=true,replicas=2,persistence.enabled=false",
    ] {
        let installation = objects(&renderer.chart("default", &[values])?)?;
        assert_eq!(check(&installation)?, [""; 0], "{values}");
    }
    Ok(())
}

#[test]
fn warns_if_the_clients_of_an_ingress_count_as_one() -> Result<()> {
    const INGRESS: &str = "ingress.enabled=true";
    const UNDECLARED: &str =
        "ingress.enabled=true,extraEnv[0].name=SlimFaas__TrustedProxies,extraEnv[0].value=";
    const LABEL: &str = "clusterWide=true,agent.enabled=false,namespaceLabel=served=yes";

    let Some(renderer) = renderer("warns_if_the_clients_of_an_ingress_count_as_one") else {
        return Ok(());
    };
    for (values, namespace, host_network, expected) in [
        (&[INGRESS][..], "edge", false, false),
        (&[UNDECLARED], "default", false, false),
        (&[UNDECLARED], "default", true, true),
        (&[UNDECLARED], "edge", false, true),
        (&[UNDECLARED, LABEL], "edge", false, true),
        (&[UNDECLARED, LABEL], "kube-system", false, false),
    ] {
        let mut controller = workload("traefik", "traefik", &json!({}));
        controller["metadata"]["namespace"] = json!(namespace);
        controller["spec"]["template"]["spec"]["hostNetwork"] = json!(host_network);
        let mut all = objects(&renderer.chart("default", values)?)?;
        all.push(controller);

        let findings = check(&all)?;
        let is_reported = findings
            .iter()
            .any(|text| text.contains("count as one client"));
        assert_eq!(
            is_reported, expected,
            "{values:?} {namespace}: {findings:?}"
        );
    }
    Ok(())
}

#[test]
fn a_served_namespace_needs_pod_security_and_a_consent_to_its_jobs() -> Result<()> {
    const LEVEL: &str = "pod-security.kubernetes.io/enforce";

    let Some(renderer) = renderer("a_served_namespace_needs_pod_security") else {
        return Ok(());
    };
    let chart = objects(&renderer.chart("faas", &["clusterWide=true"])?)?;
    let namespace = |name: &str, labels: Value| {
        let metadata = json!({"name": name, "labels": labels});
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})
    };
    let shop = |level: &str| {
        namespace(
            "shop",
            json!({"slimfaas.io/served-by": "default", LEVEL: level}),
        )
    };
    let template = &workload("report", "report:1", &json!({}))["spec"]["template"];
    let job = json!({
        "apiVersion": "batch/v1", "kind": "CronJob",
        "metadata": {"name": "report", "namespace": "shop", "annotations": {"SlimFaas/Job": "true"}},
        "spec": {"suspend": true, "schedule": "@daily", "jobTemplate": {"spec": {"template": template}}},
    });
    let consent = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding",
        "metadata": {"name": "jobs", "namespace": "shop"},
        "roleRef": {"kind": "ClusterRole", "name": "slimfaas-jobs.faas"},
        "subjects": [{"kind": "ServiceAccount", "name": "slimfaas", "namespace": "faas"}],
    });

    for (added, expected) in [
        (vec![namespace("faas", json!({}))], Some(LEVEL)),
        (vec![namespace("unserved", json!({}))], None),
        (vec![shop("privileged")], Some(LEVEL)),
        (vec![shop("baseline")], None),
        (
            vec![shop("restricted"), job.clone()],
            Some("-n shop --clusterrole=slimfaas-jobs.faas"),
        ),
        (vec![shop("restricted"), job, consent], None),
    ] {
        let found = check(&[&chart[..], &added].concat())?;
        let is_as_expected = match expected {
            Some(text) => found.len() == 1 && found[0].contains(text),
            None => found.is_empty(),
        };
        ensure!(is_as_expected, "{added:?}: {found:?}");
    }
    Ok(())
}

#[test]
fn reads_subdirectories_and_the_numbers_that_kubectl_reads() -> Result<()> {
    const FUNCTION: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: orders}
spec:
  selector: {matchLabels: {app: orders}}
  template:
    metadata: {labels: {app: orders}, annotations: {SlimFaas/Function: "true"}}
    spec:
      containers:
        - name: main
          image: orders:1
          ports: [{containerPort: 8080}]
          env: [{name: GOMAXPROCS, valueFrom: {resourceFieldRef: {resource: limits.cpu, divisor: 1}}}]
      volumes: [{name: key, secret: {secretName: key, defaultMode: 0400}}, {name: cache, emptyDir: {sizeLimit: 1000}}]
"#;
    let scratch = Scratch::new("check")?;
    for (dir, file, text) in [
        ("shop/orders", "all.yaml", FUNCTION),
        (".git", "a.json", "{{"),
    ] {
        std::fs::create_dir_all(scratch.path().join(dir))?;
        std::fs::write(scratch.path().join(dir).join(file), text)?;
    }
    let output = Command::new(tools::gateway_binary()?)
        .args(["check", "-f"])
        .arg(scratch.path())
        .output()?;
    ensure!(
        output.stdout == b"Passed: 1 function, 0 errors, 0 warnings.\n",
        "{output:?}"
    );
    ensure!(String::from_utf8(output.stderr)?.contains("Skipped the hidden directory"));
    Ok(())
}

#[test]
#[expect(clippy::too_many_lines, reason = "a list of cases")]
fn planted_mistakes_are_found() -> Result<()> {
    let Some(renderer) = renderer("planted_mistakes_are_found") else {
        return Ok(());
    };
    let mut good = vec![
        workload("shop", "shop:1", &json!({"SlimFaas/Function": "true"})),
        service("shop", "ClusterIP"),
    ];
    good[1]["spec"]["clusterIP"] = json!("None");
    good.extend(objects(&renderer.chart("default", &[])?)?);
    good.extend(objects(
        &renderer.for_agent().chart("slimfaas-agents", &[])?,
    )?);
    let finds = |expected: &str, plant: &dyn Fn(&mut Vec<Value>)| {
        let mut objects = good.clone();
        plant(&mut objects);
        let found = check(&objects)?;
        ensure!(
            found.len() == 1 && found[0].contains(expected),
            "expected {expected:?}, found {found:?}"
        );
        Ok(())
    };
    for (key, value, expected) in [
        ("SlimFaas/ReplicaMin", json!("1"), "SlimFaas/ReplicasMin"),
        ("SlimFaas/DefaultVisibility", json!("Privat"), "Private"),
        ("SlimFaas/ReplicasMin", json!(1), "in quotes"),
        ("SlimFaas/Port", json!("htpp"), "neither a port number"),
        ("SlimFaas/DependsOn", json!("postgress"), "postgress"),
        ("SlimFaas/DependsOn", json!("shop"), "cycle"),
        (
            "SlimFaas/Scale",
            json!(r#"{"Triggers": [{"Query": "sum(rps", "Threshold": 1}]}"#),
            "Triggers[0].Query",
        ),
        ("SlimFaas/WakeOnService", json!("true"), "services.enabled"),
        ("SlimFaas/FreezeSeconds", json!("60"), "freezing.enabled"),
    ] {
        finds(expected, &|all| {
            all[0]["spec"]["template"]["metadata"]["annotations"][key] = value.clone()
        })?;
    }
    let gateway = good
        .iter()
        .position(|object| object["kind"] == "StatefulSet")
        .context("a gateway")?;
    let role = good
        .iter()
        .position(|object| object["kind"] == "Role")
        .context("a Role")?;
    finds("move it to spec.template", &|all| {
        all[0]["metadata"]["annotations"] =
            all[0]["spec"]["template"]["metadata"]["annotations"].take()
    })?;
    finds("add SlimFaas/Function", &|all| {
        all.push(workload(
            "cart",
            "cart:1",
            &json!({"SlimFaas/ReplicasMin": "0"}),
        ))
    })?;
    finds("does not make it", &|all| {
        all.push(workload(
            "cart",
            "cart:1",
            &json!({"SlimFass/Function": "true"}),
        ))
    })?;
    finds(
        "spec.template.annotations.SlimFaas/Function is not an annotation",
        &|all| {
            all[0]["spec"]["template"]["annotations"] =
                all[0]["spec"]["template"]["metadata"]["annotations"].take()
        },
    )?;
    finds("cannot be a function", &|all| {
        all[0]["kind"] = json!("Rollout")
    })?;
    finds("containerPort: invalid value, expected i32", &|all| {
        let mut other = workload("cart", "cart:1", &json!({}));
        other["spec"]["template"]["spec"]["containers"][0]["ports"][0]["containerPort"] =
            json!("80");
        all.push(other);
    })?;
    finds("no gateway serves", &|all| {
        all[0]["metadata"]["namespace"] = json!("other")
    })?;
    finds("do not wake it", &|all| {
        all[1]["spec"]["type"] = json!("LoadBalancer")
    })?;
    finds("do not wake it", &|all| {
        all[0]["kind"] = json!("StatefulSet");
        all[1]["spec"]["type"] = json!("NodePort");
        all[1]["spec"]["selector"] = json!({"statefulset.kubernetes.io/pod-name": "shop-0"});
    })?;
    finds("refuses connections while", &|all| {
        all[1]["spec"]["clusterIP"] = Value::Null
    })?;
    finds("DefaultTrust: Untrusted", &|all| {
        all.extend([
            workload("edge", "nginx:1", &json!({})),
            service("edge", "LoadBalancer"),
        ])
    })?;
    finds("DefaultTrust: Untrusted", &|all| {
        let mut proxy = workload("edge", "nginx:1", &json!({}));
        proxy["spec"]["template"]["spec"]["hostNetwork"] = json!(true);
        all.extend([proxy, service("edge", "LoadBalancer")])
    })?;
    finds("targetPort web", &|all| {
        all[1]["spec"]["ports"][0]["targetPort"] = json!("web")
    })?;
    finds("never frozen", &|all| {
        all.retain(|object| object["kind"] != "DaemonSet");
        all[0]["spec"]["template"]["metadata"]["annotations"]["SlimFaas/FreezeSeconds"] =
            json!("60");
        all[0]["spec"]["template"]["spec"]["hostNetwork"] = json!(true);
    })?;
    finds("odd number", &|all| {
        all[gateway]["spec"]["replicas"] = json!(2)
    })?;
    finds("persistent volume", &|all| {
        all[gateway]["spec"]["volumeClaimTemplates"] = json!([])
    })?;
    finds("does not start", &|all| {
        all[gateway]["spec"]["template"]["spec"]["containers"][0]["env"] =
            json!([{"name": "SLIMFAAS_PORTS", "value": "http"}]);
    })?;
    finds("has no permissions", &|all| {
        all[role]["metadata"]["name"] = json!("renamed")
    })?;
    finds("spec.suspend", &|all| {
        let metadata = json!({"name": "report", "annotations": {"SlimFaas/Job": "true"}});
        all.push(json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": metadata}));
    })?;
    each_missing_rule_is_found(&good, role)
}

/// Empties each rule of the Role `good[role]` in turn.
fn each_missing_rule_is_found(good: &[Value], role: usize) -> Result<()> {
    for (index, rule) in good[role]["rules"]
        .as_array()
        .into_iter()
        .flatten()
        .enumerate()
        .filter(|(_, it)| it["resources"][0] != "namespaces")
    {
        let mut objects = good.to_vec();
        objects[role]["rules"][index]["verbs"] = json!([]);
        ensure!(
            !check(&objects)?.is_empty(),
            "the lack of {rule} is not found"
        );
    }
    Ok(())
}

#[test]
fn the_shipped_rows_are_valid_and_have_their_permissions() -> Result<()> {
    let Some(renderer) = renderer("the_shipped_rows_are_valid_and_have_their_permissions") else {
        return Ok(());
    };
    let options = "services.enabled=true,replicas=3,operators={cloudnative-pg,keda}";
    let chart = renderer.chart("default", &[options])?;
    assert!(chart.contains("cnpg.io/hibernation"));

    let mut all = objects(&chart)?;
    all.extend(objects(
        &renderer.for_agent().chart("slimfaas-agents", &[])?,
    )?);
    assert_eq!(check(&all)?, [""; 0]);
    Ok(())
}
