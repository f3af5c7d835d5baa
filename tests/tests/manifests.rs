//! Checks `deploy/` without a cluster: the charts render, the plain manifests match them, and all
//! options, annotations and metrics exist. Needs kubectl, Helm and promtool, which
//! `cargo xtask tools` installs.

mod manifests {
    mod check;
    mod cluster_wide;
    mod dockerfile;
    mod metrics;
    mod other_systems;
    mod plain;
    mod restore;
    mod scheduling;
}

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::manifests::{Renderer, alert_rules, charts, deploy, monitoring, objects};
use slimfaas_tests::process::{self, Scratch};
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::tools;

/// Images that an example or a chart may use; `0.1.0` stands for the workspace's version.
const IMAGES: &[&str] = &[
    "slimfaas:0.1.0",
    "slimfaas:dev",
    "slimfaas-agent:0.1.0",
    "slimfaas-agent:dev",
    "slimfaas-kafka:0.1.0",
    "slimfaas-kafka:dev",
    "slimfaas-example:0.1.0",
    "slimfaas-example:dev",
    // Images of the SlimFaas (.NET) walkthrough.
    "axaguildev/fibonacci:pr-77-815",
    "mysql:8.4",
];

/// Non-default settings for every value of the chart.
const EVERYTHING: &[&str] = &[
    "replicas=3",
    "service.type=NodePort,service.nodePort=30021,service.annotations.a=b",
    "ingress.enabled=true,ingress.controllerNamespace=edge,ingress.className=nginx,ingress.tlsSecret=certificate,ingress.annotations.a=b",
    "persistence.storageClass=fast,persistence.size=5Gi",
    "peerKey.existingSecret=mine,adminToken.existingSecret=tokens",
    "podSecurityContext.runAsUser=1000810000,podSecurityContext.runAsGroup=0,podSecurityContext.fsGroup=null",
    "ignoreAgent=true,services.enabled=true,services.ports=10000-10099,releaseRequests.enabled=true",
    "kafka.enabled=true,kafka.replicas=2,kafka.image.tag=dev,kafka.resources.limits.memory=64Mi",
    "kafka.extraEnv[0].name=Kafka__BootstrapServers,kafka.extraEnv[0].value=kafka:9092",
    "extraEnv[0].name=SlimFaas__Log__Format,extraEnv[0].value=json",
    "image.tag=dev,image.pullPolicy=Never,image.pullSecrets={registry}",
    "resources.limits.cpu=2,terminationGracePeriodSeconds=60",
    "spread.nodes=DoNotSchedule,spread.zones=ScheduleAnyway",
    "monitoring.enabled=true,monitoring.labels.a=b,monitoring.optionalAlerts=true",
    "podAnnotations.a=b,podLabels.a=b,nodeSelector.a=b,tolerations[0].operator=Exists,priorityClassName=high",
    "podSecurityContext.seLinuxOptions.type=container_t,topologySpreadConstraints[0].maxSkew=1",
    "topologySpreadConstraints[0].topologyKey=zone,topologySpreadConstraints[0].whenUnsatisfiable=ScheduleAnyway",
];

/// Non-default settings for every value of the agent's chart. Some names look like numbers.
const AGENT_EVERYTHING: &[&str] = &[
    "image.tag=dev,image.pullPolicy=Never,image.pullSecrets={2e3},resources.limits.memory=64Mi,priorityClassName=3e3",
    "freezing.enabled=true,freezing.quietSeconds=30,freezing.pageOutSeconds=60",
    "monitoring.enabled=true,monitoring.labels.a=b,monitoring.callers={4e3/*,tools/prometheus}",
    "extraEnv[0].name=SLIMFAAS_CGROUP,extraEnv[0].value=/host/cgroup/unified",
    "holdSeconds=31536000,updateStrategy.type=OnDelete,seLinuxOptions.type=super_t",
    "podAnnotations.a=b,podLabels.a=b,nodeSelector.a=b,tolerations[0].key=a,tolerations[0].operator=Exists",
    "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchExpressions[0].key=old",
    "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchExpressions[0].operator=DoesNotExist",
];
const AGENT_NAMESPACE: &str = "slimfaas-agents";

fn renderer(test: &str) -> Option<Renderer> {
    Renderer::find()
        .inspect_err(|error| skip_or_fail("manifests", test, format_args!("{error:#}")))
        .ok()
}

/// Renders the examples, and variants of both charts. Returns the name of each, for messages, and
/// its objects.
fn everything(renderer: &Renderer) -> Result<Vec<(String, Vec<Value>)>> {
    let mut all = Vec::new();
    for dir in ["examples/base", "examples/overlays/dev"] {
        let rendered = renderer.kustomize(&deploy().join(dir))?;
        all.push((dir.to_owned(), objects(&rendered)?));
    }

    for values in [
        &[][..],
        &["kafka.enabled=true,persistence.enabled=false"],
        &["persistence.ephemeral=true"],
        EVERYTHING,
    ] {
        let rendered = renderer.chart("default", values)?;
        all.push((format!("the chart with {values:?}"), objects(&rendered)?));
    }

    for values in [&[][..], AGENT_EVERYTHING] {
        let rendered = renderer.for_agent().chart(AGENT_NAMESPACE, values)?;
        all.push((
            format!("the agent's chart with {values:?}"),
            objects(&rendered)?,
        ));
    }
    Ok(all)
}

/// Returns an object's `Kind/namespace/name`.
fn identity(object: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let metadata = &object["metadata"];
    format!(
        "{}/{}/{}",
        text(&object["kind"]),
        text(&metadata["namespace"]),
        text(&metadata["name"])
    )
}

fn by_identity(objects: Vec<Value>) -> BTreeMap<String, Value> {
    objects
        .into_iter()
        .map(|object| (identity(&object), object))
        .collect()
}

fn find<'a>(objects: &'a [Value], wanted: &str) -> Result<&'a Value> {
    let found = objects.iter().find(|object| identity(object) == wanted);
    found.with_context(|| {
        format!(
            "no {wanted} in {:?}",
            objects.iter().map(identity).collect::<Vec<_>>()
        )
    })
}

/// Every container of a Deployment or StatefulSet; other objects have none.
fn containers(object: &Value) -> impl Iterator<Item = &Value> {
    object["spec"]["template"]["spec"]["containers"]
        .as_array()
        .into_iter()
        .flatten()
}

#[test]
fn the_charts_name_the_namespace_of_each_object_and_repeat_none() -> Result<()> {
    let Some(renderer) = renderer("the_charts_name_the_namespace_of_each_object") else {
        return Ok(());
    };
    for (name, objects) in everything(&renderer)? {
        for object in &objects {
            let is_cluster_wide = matches!(
                object["kind"].as_str(),
                Some("ClusterRole" | "ClusterRoleBinding" | "Namespace" | "PriorityClass")
            );
            let needs_namespace = !is_cluster_wide && !name.starts_with("examples");
            let has_namespace = object["metadata"]["namespace"].is_string();
            assert_eq!(
                has_namespace,
                needs_namespace,
                "{} of {name}",
                identity(object)
            );
        }
        let count = objects.len();
        assert_eq!(
            by_identity(objects).len(),
            count,
            "{name} has an object twice"
        );
    }
    Ok(())
}

#[test]
fn equal_values_render_equal_manifests_with_helm_3_and_4() -> Result<()> {
    let test = "equal_values_render_equal_manifests_with_helm_3_and_4";
    let Some(renderer) = renderer(test) else {
        return Ok(());
    };
    let skip = |missing: &anyhow::Error| skip_or_fail("manifests", test, missing);
    let Ok(helm3) = renderer.with_helm_3().inspect_err(skip) else {
        return Ok(());
    };
    let agent = [helm3.for_agent(), renderer.for_agent()];
    for (versions, some, all) in [
        ([helm3, renderer], "replicas=null", EVERYTHING),
        (agent, "freezing.enabled=true", AGENT_EVERYTHING),
    ] {
        for values in [&[][..], &[some], all] {
            let render =
                |renderer: &Renderer| objects(&renderer.chart("default", values)?).map(by_identity);
            assert_same(&render(&versions[0])?, &render(&versions[1])?);
        }
        versions
            .iter()
            .try_for_each(|version| version.helm(&["lint", "--strict"], all).map(drop))?;
    }
    Ok(())
}

#[test]
fn user_ids_are_set_or_omitted() -> Result<()> {
    let Some(renderer) = renderer("user_ids_are_set_or_omitted") else {
        return Ok(());
    };
    let render = |flags: &[&str]| {
        let arguments = [&["template", "slimfaas", "--namespace=default"], flags].concat();
        without_labels(objects(
            &renderer.helm(&arguments, &["kafka.enabled=true"])?,
        )?)
    };
    let openshift = "--api-versions=security.openshift.io/v1";
    // Helm reads the numbers of JSON and of values files as floats.
    let own_ids = r#"--set-json=podSecurityContext={"runAsUser":1000810000,"runAsGroup":0}"#;

    for (flags, expected) in [
        (&[openshift][..], json!([null, null, null])),
        (
            &["--set=podSecurityContext=null"],
            json!([null, null, null]),
        ),
        (&[openshift, own_ids], json!([1_000_810_000, 0, null])),
    ] {
        let rendered = render(flags)?;
        for workload in [
            "StatefulSet/default/slimfaas",
            "Deployment/default/slimfaas-kafka",
        ] {
            let context = &rendered[workload]["spec"]["template"]["spec"]["securityContext"];
            let ids = json!([
                context["runAsUser"],
                context["runAsGroup"],
                context["fsGroup"]
            ]);
            assert_eq!(ids, expected, "{workload} with {flags:?}");
        }
    }
    Ok(())
}

#[test]
fn the_agents_pods_take_scheduling_values_and_stay_out_of_meshes() -> Result<()> {
    let Some(renderer) = renderer("the_agents_pods_take_scheduling_values") else {
        return Ok(());
    };
    let chart = renderer.for_agent();
    let values = [
        AGENT_EVERYTHING,
        &[r"podAnnotations.linkerd\.io/inject=enabled"],
    ]
    .concat();
    let objects = objects(&chart.chart(AGENT_NAMESPACE, &values)?)?;
    let set = &find(&objects, "DaemonSet/slimfaas-agents/slimfaas-agent")?["spec"];
    assert_eq!(set["updateStrategy"], json!({"type": "OnDelete"}));

    let metadata = json!({
        "labels": {
            "app.kubernetes.io/name": "slimfaas-agent", "a": "b",
            "sidecar.istio.io/inject": "false", "istio.io/dataplane-mode": "none",
        },
        "annotations": {"linkerd.io/inject": "disabled", "a": "b"},
    });
    assert_eq!(set["template"]["metadata"], metadata);

    let pod = &set["template"]["spec"];
    assert_eq!(
        pod["nodeSelector"],
        json!({"kubernetes.io/os": "linux", "a": "b"})
    );
    assert_eq!(
        pod["tolerations"],
        json!([{"key": "a", "operator": "Exists"}])
    );
    assert!(pod["affinity"]["nodeAffinity"].is_object());
    assert_eq!(pod["securityContext"]["seLinuxOptions"]["type"], "super_t");

    let hold = json!({"name": "SLIMFAAS_HOLD_SECONDS", "value": "31536000"});
    let env = pod["containers"][0]["env"].as_array().context("no env")?;
    assert!(env.contains(&hold), "{env:?}");

    let surge = chart.chart(
        AGENT_NAMESPACE,
        &["updateStrategy.rollingUpdate.maxSurge=1"],
    );
    assert!(surge.is_err(), "a node may run two agents");
    Ok(())
}

#[test]
fn gateways_are_labelled_for_agents_by_default() -> Result<()> {
    let Some(renderer) = renderer("gateways_are_labelled_for_agents_by_default") else {
        return Ok(());
    };
    let chart = |values: &[&str]| objects(&renderer.chart("default", values)?);
    for (objects, expected) in [
        (chart(&[])?, Some("true")),
        (chart(&["ignoreAgent=null"])?, Some("true")),
        (chart(&["ignoreAgent=true"])?, None),
    ] {
        let account = find(&objects, "ServiceAccount/default/slimfaas")?;
        assert_eq!(
            account["metadata"]["labels"]["slimfaas.io/gateway"].as_str(),
            expected
        );
    }
    Ok(())
}

fn without_labels(objects: Vec<Value>) -> Result<BTreeMap<String, Value>> {
    let strip = |(identity, mut object): (String, Value)| {
        object["metadata"]
            .as_object_mut()
            .context("an object has metadata")?
            .remove("labels");
        Ok((identity, object))
    };
    by_identity(objects).into_iter().map(strip).collect()
}

#[track_caller]
fn assert_same(installed: &BTreeMap<String, Value>, expected: &BTreeMap<String, Value>) {
    assert_eq!(
        installed.keys().collect::<Vec<_>>(),
        expected.keys().collect::<Vec<_>>()
    );
    for (identity, object) in expected {
        assert_eq!(&installed[identity], object, "{identity}");
    }
}

#[test]
fn the_agents_permissions_are_exactly_these() -> Result<()> {
    let Some(renderer) = renderer("the_agents_permissions_are_exactly_these") else {
        return Ok(());
    };
    let objects = objects(&renderer.for_agent().chart("1e3", AGENT_EVERYTHING)?)?;
    ensure!(
        !objects.iter().any(has_fraction),
        "a name became a number: {objects:?}"
    );
    let (watch, own) = (["list", "watch"], ["slimfaas-agent"]);
    let everywhere = json!([
        {"apiGroups": [""], "resources": ["pods", "serviceaccounts"], "verbs": watch},
        {"apiGroups": [""], "resources": ["services"], "verbs": watch},
        {"apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": watch},
        {"apiGroups": ["authorization.k8s.io"], "resources": ["subjectaccessreviews"], "verbs": ["create"]},
        {"apiGroups": ["rbac.authorization.k8s.io"], "verbs": watch,
         "resources": ["roles", "rolebindings", "clusterroles", "clusterrolebindings"]},
        {"apiGroups": [""], "resources": ["namespaces"], "verbs": watch},
    ]);
    let local = json!([
        {"apiGroups": [""], "resources": ["secrets"], "verbs": ["create"]},
        {"apiGroups": [""], "resources": ["secrets"], "resourceNames": own,
         "verbs": ["get", "list", "watch", "update"]},
        {"apiGroups": ["apps"], "resources": ["daemonsets"], "resourceNames": own, "verbs": watch},
    ]);
    assert_eq!(
        find(&objects, "ClusterRole//slimfaas-agent")?["rules"],
        everywhere
    );
    assert_eq!(find(&objects, "Role/1e3/slimfaas-agent")?["rules"], local);
    Ok(())
}

/// Returns whether `value` contains a floating-point number, which is how YAML reads an unquoted
/// `1e3`.
fn has_fraction(value: &Value) -> bool {
    match value {
        Value::Number(number) => number.is_f64(),
        Value::Array(items) => items.iter().any(has_fraction),
        Value::Object(fields) => fields.values().any(has_fraction),
        Value::Null | Value::Bool(_) | Value::String(_) => false,
    }
}

/// Names may look like numbers, and a host may begin with `*`, which starts an alias in YAML.
#[test]
fn names_stay_text_in_the_chart() -> Result<()> {
    let Some(renderer) = renderer("names_stay_text_in_the_chart") else {
        return Ok(());
    };
    let values = [
        "ingress.enabled=true,ingress.host=*.example.com,ingress.className=3e3,ingress.tlsSecret=4e3",
        "persistence.storageClass=5e3,peerKey.existingSecret=6e3",
        "image.pullSecrets={7e3},priorityClassName=8e3,monitoring.enabled=true",
    ];
    let objects = objects(&renderer.chart("1e3", &values)?)?;
    for object in &objects {
        ensure!(!has_fraction(object), "{}: {object}", identity(object));
    }
    let ingress = &find(&objects, "Ingress/1e3/slimfaas")?["spec"];
    assert_eq!(ingress["rules"][0]["host"], "*.example.com");
    assert_eq!(
        ingress["tls"],
        json!([{"hosts": ["*.example.com"], "secretName": "4e3"}])
    );
    Ok(())
}

#[test]
fn the_chart_protects_the_waiting_page_from_expansion() -> Result<()> {
    let Some(renderer) = renderer("the_chart_protects_the_waiting_page_from_expansion") else {
        return Ok(());
    };

    let rendered = renderer.chart("default", &["waitingPageTemplate=<p>$(A)"])?;

    let expected = r#"{name: SlimFaas__WaitingPageTemplate, value: "<p>$$(A)"}"#;
    ensure!(rendered.contains(expected), "{rendered}");
    Ok(())
}

#[test]
fn the_chart_routes_function_hosts_and_reserves_its_own() -> Result<()> {
    let Some(renderer) = renderer("the_chart_routes_function_hosts_and_reserves_its_own") else {
        return Ok(());
    };
    let values = [
        "functionDomains={apps.example},functionHosts={apps.example}",
        "ingress.enabled=true,ingress.host=faas.apps.example,ingress.tlsSecret=certificate",
        "httpRoute.enabled=true,httpRoute.host=api.example,httpRoute.parentRefs[0].name=public",
        "extraEnv[0].name=SlimFaas__AllowedHosts,extraEnv[0].value=old.example",
    ];
    let objects = objects(&renderer.chart("default", &values)?)?;
    let ingress = &find(&objects, "Ingress/default/slimfaas")?["spec"];
    let hosts = json!(["faas.apps.example", "*.apps.example", "apps.example"]);
    assert_eq!(
        ingress["rules"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|rule| rule["host"].clone())
            .collect::<Value>(),
        hosts
    );
    assert_eq!(ingress["tls"][0]["hosts"], hosts);
    let own = &find(&objects, "HTTPRoute/default/slimfaas")?["spec"];
    assert_eq!(
        own["rules"][0]["matches"][0],
        json!({"path": {"type": "PathPrefix", "value": "/function"}})
    );
    let functions = &find(&objects, "HTTPRoute/default/slimfaas-functions")?["spec"];
    assert_eq!(
        functions["hostnames"],
        json!(["*.apps.example", "apps.example"])
    );
    let env = &find(&objects, "StatefulSet/default/slimfaas")?["spec"]["template"]["spec"]["containers"]
        [0]["env"];
    let values_of = |name: &str| -> Value {
        env.as_array()
            .into_iter()
            .flatten()
            .filter(|entry| entry["name"] == name)
            .map(|entry| entry["value"].clone())
            .collect()
    };
    assert_eq!(
        values_of("SlimFaas__FunctionDomains"),
        json!(["apps.example"])
    );
    assert_eq!(
        values_of("SlimFaas__AllowedHosts"),
        json!(["old.example,faas.apps.example,api.example"])
    );
    Ok(())
}

#[test]
fn the_charts_routes_declare_their_proxies() -> Result<()> {
    const PRIVATE: &str = "10.0.0.0/8,172.16.0.0/12,192.168.0.0/16,100.64.0.0/10,fc00::/7";
    const INGRESS: &str = "ingress.enabled=true";
    const ROUTE: &str = "httpRoute.enabled=true,httpRoute.parentRefs[0].name=public";
    const OWN: &str = "extraEnv[0].name=SlimFaas__TrustedProxies,extraEnv[0].value=10.0.0.7";

    let Some(renderer) = renderer("the_charts_routes_declare_their_proxies") else {
        return Ok(());
    };
    for (values, expected) in [
        (&[][..], json!([])),
        (&[INGRESS], json!([PRIVATE])),
        (&[ROUTE], json!([PRIVATE])),
        (&[INGRESS, OWN], json!(["10.0.0.7"])),
        (&[INGRESS, "service.type=NodePort"], json!([])),
    ] {
        let objects = objects(&renderer.chart("default", values)?)?;
        let pod = &find(&objects, "StatefulSet/default/slimfaas")?["spec"]["template"]["spec"];
        let env = pod["containers"][0]["env"].as_array().context("no env")?;

        let proxies: Value = env
            .iter()
            .filter(|entry| entry["name"] == "SlimFaas__TrustedProxies")
            .map(|entry| entry["value"].clone())
            .collect();
        assert_eq!(proxies, expected, "{values:?}");
    }
    Ok(())
}

#[test]
fn the_chart_can_leave_replicas_to_an_autoscaler() -> Result<()> {
    let Some(renderer) = renderer("the_chart_can_leave_replicas_to_an_autoscaler") else {
        return Ok(());
    };
    let objects = objects(&renderer.chart("default", &["replicas=null"])?)?;
    let spec = find(&objects, "StatefulSet/default/slimfaas")?["spec"]
        .as_object()
        .context("a spec")?;
    // Not even null, which would be a change to 1 with each upgrade.
    assert!(!spec.contains_key("replicas"), "{spec:?}");
    Ok(())
}

#[test]
fn every_option_is_in_the_reference() -> Result<()> {
    let Some(renderer) = renderer("every_option_is_in_the_reference") else {
        return Ok(());
    };
    let reference = fs::read_to_string(
        deploy()
            .with_file_name("docs")
            .join("reference/configuration.md"),
    )?;
    // Only options that have an effect count.
    let (reference, _) = reference
        .split_once("## Options without effect")
        .context("the reference has two parts")?;
    let known: BTreeSet<&str> = reference.split('`').skip(1).step_by(2).collect();
    let mut used = BTreeSet::new();
    for (_, objects) in everything(&renderer)? {
        let gateways = objects
            .iter()
            .flat_map(containers)
            .filter(|container| container["name"] == "slimfaas");
        for variable in gateways.flat_map(|gateway| gateway["env"].as_array().into_iter().flatten())
        {
            used.insert(
                variable["name"]
                    .as_str()
                    .context("a variable has a name")?
                    .to_owned(),
            );
        }
    }
    let unknown: Vec<_> = used
        .iter()
        .filter(|name| !known.contains(name.as_str()))
        .collect();
    assert_eq!(unknown, [""; 0]);
    assert!(used.contains("SlimFaas__ProxyNamespaces"), "{used:?}");
    Ok(())
}

#[test]
fn images_are_the_known_ones_of_this_version() -> Result<()> {
    let Some(renderer) = renderer("images_are_the_known_ones_of_this_version") else {
        return Ok(());
    };
    let version = env!("CARGO_PKG_VERSION");
    let mut used = BTreeSet::new();
    for (name, objects) in everything(&renderer)? {
        let is_dev = name.ends_with("overlays/dev");
        for container in objects.iter().flat_map(containers) {
            let image = container["image"]
                .as_str()
                .context("a container has an image")?;
            ensure!(
                !is_dev || (image.ends_with(":dev") && container["imagePullPolicy"] == "Never"),
                "{name}: {image}"
            );
            used.insert(image.to_owned());
        }
    }
    let known = IMAGES.iter().map(|image| image.replace("0.1.0", version));
    assert_eq!(used, known.collect());
    for dir in charts() {
        let chart = &objects(&fs::read_to_string(dir.join("Chart.yaml"))?)?[0];
        assert_eq!(
            (&chart["version"], &chart["appVersion"]),
            (&json!(version), &json!(version))
        );
    }
    Ok(())
}

#[test]
fn permissions_are_exactly_these() -> Result<()> {
    let Some(renderer) = renderer("permissions_are_exactly_these") else {
        return Ok(());
    };
    let everywhere = [
        json!({"apiGroups": ["apps"], "resources": ["deployments", "statefulsets"], "verbs": ["list", "watch"]}),
        json!({"apiGroups": ["apps"], "resources": ["deployments/scale", "statefulsets/scale"], "verbs": ["patch"]}),
        json!({
            "apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["slimfaas-sleep", "slimfaas-wishes", "slimfaas-status"],
            "verbs": ["get", "list", "watch", "create", "patch", "delete"],
        }),
        json!({"apiGroups": ["apps"], "resources": ["replicasets"], "verbs": ["list"]}),
        json!({"apiGroups": ["apps"], "resources": ["replicasets/scale"], "verbs": ["patch"]}),
        json!({"apiGroups": [""], "resources": ["pods", "services", "persistentvolumeclaims"], "verbs": ["list", "watch"]}),
        json!({"apiGroups": ["autoscaling"], "resources": ["horizontalpodautoscalers"], "verbs": ["list", "watch"]}),
        json!({"apiGroups": ["policy"], "resources": ["poddisruptionbudgets"], "verbs": ["list", "watch"]}),
        json!({"apiGroups": ["batch"], "resources": ["cronjobs"], "verbs": ["list", "watch"]}),
        json!({"apiGroups": ["batch"], "resources": ["jobs"], "verbs": ["get", "list", "watch"]}),
        json!({"apiGroups": [""], "resources": ["pods"], "verbs": ["patch"]}),
        json!({"apiGroups": [""], "resources": ["events"], "verbs": ["list", "watch"]}),
        json!({"apiGroups": ["events.k8s.io"], "resources": ["events"], "verbs": ["create", "patch"]}),
        json!({"apiGroups": ["batch"], "resources": ["jobs"], "verbs": ["create", "patch", "delete"]}),
        json!({"apiGroups": [""], "resources": ["pods/log"], "verbs": ["get"]}),
    ];
    let local = [
        json!({"apiGroups": ["apps"], "resources": ["statefulsets/status"], "resourceNames": ["slimfaas"], "verbs": ["patch"]}),
        json!({"apiGroups": [""], "resources": ["namespaces"], "verbs": ["get"]}),
        json!({"apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": ["create"]}),
        json!({
            "apiGroups": ["coordination.k8s.io"], "resources": ["leases"],
            "resourceNames": ["slimfaas", "slimfaas-store"], "verbs": ["get", "update"],
        }),
        json!({"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["slimfaas-report"], "verbs": ["get", "create", "patch"]}),
    ];
    let key = [
        json!({"apiGroups": [""], "resources": ["secrets"], "verbs": ["create"]}),
        json!({"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["slimfaas-peer", "slimfaas-admin"], "verbs": ["get"]}),
    ];
    let services = json!([
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["delete"]},
        {"apiGroups": ["batch"], "resources": ["cronjobs", "cronjobs/status"], "verbs": ["patch"]},
        {"apiGroups": [""], "resources": ["namespaces"], "verbs": ["get"]},
        {"apiGroups": ["networking.k8s.io"], "resources": ["networkpolicies"], "verbs": ["list", "watch"]},
        {"apiGroups": ["cilium.io"], "resources": ["ciliumnetworkpolicies"], "verbs": ["list", "watch"]},
        {"apiGroups": ["crd.projectcalico.org"], "resources": ["networkpolicies"], "verbs": ["list", "watch"]},
        {"apiGroups": ["networking.k8s.io"], "resources": ["ingresses"], "verbs": ["list", "watch"]},
        {"apiGroups": ["networking.istio.io"], "resources": ["destinationrules"], "verbs": ["list", "watch"]},
        {"apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": ["list", "watch", "create", "patch", "delete"]},
        {"apiGroups": [""], "resources": ["services"], "verbs": ["create", "delete"]},
        {"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["rolebindings"], "resourceNames": ["slimfaas-services"], "verbs": ["get"]},
    ]);
    let resize = json!([
        {"apiGroups": [""], "resources": ["pods/resize"], "verbs": ["patch"]},
        {"apiGroups": [""], "resources": ["pods/eviction"], "verbs": ["create"]},
    ]);
    let optional = json!({"slimfaas-services": services, "slimfaas-resize": resize});
    let own = Value::from([&everywhere[..], &local[..], &key[..]].concat());
    let with_own_key = Value::from([&everywhere[..], &local[..]].concat());
    for (name, objects) in everything(&renderer)? {
        if find(&objects, "DaemonSet/slimfaas-agents/slimfaas-agent").is_ok() {
            continue;
        }
        for role in objects.iter().filter(|object| {
            object["kind"]
                .as_str()
                .is_some_and(|kind| kind.ends_with("Role"))
        }) {
            assert_eq!(role["kind"], "Role", "{name}");
            if let Some(rules) = role["metadata"]["name"]
                .as_str()
                .and_then(|name| optional.get(name))
            {
                assert_eq!(&role["rules"], rules, "{name}");
                continue;
            }
            let expected = if name.contains("peerKey.existingSecret=mine") {
                &with_own_key
            } else {
                &own
            };
            assert_eq!(&role["rules"], expected, "{} of {name}", identity(role));
        }
        // Each Role has its binding, to the account of the one gateway.
        for binding in objects
            .iter()
            .filter(|object| object["kind"] == "RoleBinding")
        {
            let account =
                json!([{"kind": "ServiceAccount", "name": "slimfaas", "namespace": "default"}]);
            assert_eq!(binding["subjects"], account, "{name}");
            let metadata = &binding["metadata"];
            assert_eq!(binding["roleRef"]["name"], metadata["name"], "{name}");
            find(
                &objects,
                &identity(binding).replace("RoleBinding/", "Role/"),
            )
            .with_context(|| name.clone())?;
        }
    }
    Ok(())
}

#[test]
fn a_slow_start_restarts_neither_gateways_nor_agents() -> Result<()> {
    let Some(renderer) = renderer("a_slow_start_restarts_neither_gateways_nor_agents") else {
        return Ok(());
    };
    for (objects, workload) in [
        (
            objects(&renderer.chart("default", &[])?)?,
            "StatefulSet/default/slimfaas",
        ),
        (
            objects(&renderer.for_agent().chart(AGENT_NAMESPACE, &[])?)?,
            "DaemonSet/slimfaas-agents/slimfaas-agent",
        ),
    ] {
        let probe = &containers(find(&objects, workload)?)
            .next()
            .context("a container")?["startupProbe"];
        let seconds = probe["periodSeconds"]
            .as_u64()
            .zip(probe["failureThreshold"].as_u64());
        ensure!(
            seconds.is_some_and(|(period, failures)| period * failures >= 600),
            "{workload}: {probe}"
        );
    }
    Ok(())
}

#[test]
fn pods_of_this_repository_need_no_privilege() -> Result<()> {
    let Some(renderer) = renderer("pods_of_this_repository_need_no_privilege") else {
        return Ok(());
    };
    for (name, objects) in everything(&renderer)? {
        for object in &objects {
            let pod = &object["spec"]["template"]["spec"];
            for container in containers(object) {
                let image = container["image"].as_str().unwrap_or_default();
                if !image.starts_with("slimfaas") || image == "slimfaas-example:dev" {
                    continue;
                }
                let what = format!("{} of {name}", identity(object));
                let mut expected = json!({
                    "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true, "capabilities": {"drop": ["ALL"]},
                });
                let is_agent = image.starts_with("slimfaas-agent");
                if is_agent {
                    expected["runAsUser"] = json!(0);
                }
                if is_agent && container["name"] == "agent" {
                    // The capabilities for loading and attaching eBPF programs.
                    expected["capabilities"]["add"] = json!(["BPF", "PERFMON", "NET_ADMIN"]);
                }
                assert_eq!(container["securityContext"], expected, "{what}");
                assert_eq!(
                    pod["securityContext"]["runAsNonRoot"],
                    if is_agent { Value::Null } else { json!(true) },
                    "{what}"
                );
                assert_eq!(
                    pod["securityContext"]["seccompProfile"],
                    json!({"type": "RuntimeDefault"}),
                    "{what}"
                );
            }
        }
    }
    Ok(())
}

#[test]
fn the_chart_rejects_invalid_values() -> Result<()> {
    let Some(renderer) = renderer("the_chart_rejects_invalid_values") else {
        return Ok(());
    };
    for (values, expected) in [
        ("replica=3", "'replica' not allowed"),
        ("replicas=0", "at '/replicas'"),
        ("replicas=many", "at '/replicas'"),
        ("service.type=Nodeport", "at '/service/type'"),
        (
            "service.nodePort=30021",
            "service.nodePort needs service.type",
        ),
        (
            "service.type=NodePort,service.nodePort=70000",
            "at '/service/nodePort'",
        ),
        ("replicas=auto", "at '/replicas'"),
        ("persistence.enabled=auto", "at '/persistence/enabled'"),
        (
            "persistence.enabled=false,persistence.ephemeral=true",
            "only one of them",
        ),
        ("image.tag=0.1.0@sha256:short", "at '/image/tag'"),
        ("namespaces={shop}", "'namespaces' not allowed"),
        ("namespaceLabel=previews", "at '/namespaceLabel'"),
        (
            "extraEnv[0].name=SlimFaas__NamespaceLabel,extraEnv[0].value=a=b",
            "node agents would not see",
        ),
        (
            "ingress.paths[0].path=function,ingress.paths[0].pathType=Prefix",
            "at '/ingress/paths/0/path'",
        ),
        (
            "extraEnv[0].name=X,extraEnv[0].value=1",
            "at '/extraEnv/0/value'",
        ),
        (
            "resources.limits.memory=256MB",
            "at '/resources/limits/memory'",
        ),
        (
            "functionDomains={*.apps.example}",
            "at '/functionDomains/0'",
        ),
        (
            "functionDomains={apps.example},functionHosts={myapps.example}",
            "add its domain to functionDomains",
        ),
        (
            "functionDomains={apps.example},allowedHosts={.example}",
            "list the gateway's names one by one",
        ),
        (
            "functionDomains={example.com},functionHosts={slimfaas.example.com},ingress.enabled=true",
            "own name",
        ),
        ("httpRoute.enabled=true", "needs httpRoute.parentRefs"),
        ("spread.nodes=Always", "at '/spread/nodes'"),
        ("clusterWide=true,agent.typo=1", "'typo' not allowed"),
        ("clusterWide=true,agent.namespace=", "at '/agent/namespace'"),
        (
            "clusterWide=true,agent.namespace=kube-system",
            "would delete",
        ),
        ("namespaceLabel=team=a", "needs clusterWide"),
        (
            "clusterWide=true,ingress.enabled=true",
            "set ingress.controllerNamespace",
        ),
        (
            "ingress.controllerNamespace=a,extraEnv[0].name=SlimFaas__ProxyNamespaces,extraEnv[0].value=b",
            "remove one of them",
        ),
    ] {
        let refused = renderer
            .chart("default", &[values])
            .err()
            .with_context(|| format!("{values} is accepted"))?;
        assert!(
            format!("{refused:#}").contains(expected),
            "{values}: {refused:#}"
        );
    }
    Ok(())
}

#[test]
fn every_value_of_the_charts_is_explained() -> Result<()> {
    for chart in charts() {
        check_values_are_explained(&chart)?;
    }
    Ok(())
}

fn check_values_are_explained(chart: &Path) -> Result<()> {
    let text = fs::read_to_string(chart.join("README.md"))?;
    let values = &objects(&fs::read_to_string(chart.join("values.yaml"))?)?[0];
    let schema: Value =
        serde_json::from_str(&fs::read_to_string(chart.join("values.schema.json"))?)?;
    for (name, value) in values.as_object().context("values are a map")? {
        let in_schema = &schema["properties"][name];
        assert!(in_schema.is_object(), "{name} is not in the schema");
        assert!(
            text.contains(&format!("`{name}")),
            "{name} is not in the README"
        );
        let parts = in_schema["properties"].as_object().into_iter().flatten();
        for (part, _) in parts.filter(|_| !matches!(name.as_str(), "resources")) {
            assert!(value.get(part).is_some(), "{name}.{part} has no default");
            let named = [format!("`{name}.{part}`"), format!("`.{part}`")];
            assert!(
                named.iter().any(|named| text.contains(named)),
                "{name}.{part} is not in the README"
            );
        }
    }
    Ok(())
}

#[test]
fn every_annotation_of_the_examples_is_in_the_reference() -> Result<()> {
    let Some(renderer) = renderer("every_annotation_of_the_examples_is_in_the_reference") else {
        return Ok(());
    };
    let reference = fs::read_to_string(
        deploy()
            .with_file_name("docs")
            .join("reference/annotations.md"),
    )?;
    let mut functions = BTreeSet::new();
    for object in objects(&renderer.kustomize(&deploy().join("examples/base"))?)? {
        let annotations = object["spec"]["template"]["metadata"]["annotations"]
            .as_object()
            .into_iter()
            .flatten();
        for (key, value) in annotations {
            assert!(
                reference.contains(&format!("| `{key}` |")),
                "{key} of {}",
                identity(&object)
            );
            let value = value
                .as_str()
                .with_context(|| format!("{key} of {} is not a string", identity(&object)))?;
            if key == "SlimFaas/Schedule" {
                serde_json::from_str::<Value>(value).context(key.clone())?;
            }
            functions.insert(identity(&object));
        }
        // A number in the file would undo the gateway's each time that it is applied.
        if functions.contains(&identity(&object)) {
            assert_eq!(
                object["spec"]["replicas"],
                Value::Null,
                "{}",
                identity(&object)
            );
        }
    }
    assert_eq!(functions.len(), 8, "{functions:?}");
    assert!(deploy().join("examples/README.md").is_file());
    Ok(())
}

fn alerts() -> Result<Vec<Value>> {
    alerts_in(&alert_rules()?)
}

fn alerts_in(rules: &Value) -> Result<Vec<Value>> {
    let groups = rules["groups"].as_array().context("rules have groups")?;
    Ok(groups
        .iter()
        .filter_map(|group| group["rules"].as_array())
        .flatten()
        .cloned()
        .collect())
}

/// The queries of the Grafana dashboard, with values in place of Grafana's own variables.
fn dashboard_queries() -> Result<Vec<String>> {
    let dashboard: Value =
        serde_json::from_str(&fs::read_to_string(monitoring().join("dashboard.json"))?)?;
    let panels = dashboard["panels"]
        .as_array()
        .context("dashboard.json has panels")?;
    let targets = panels
        .iter()
        .filter_map(|panel| panel["targets"].as_array())
        .flatten();
    let query = |target: &Value| {
        target["expr"]
            .as_str()
            .context("a target has a query")
            .map(str::to_owned)
    };
    let queries: Vec<String> = targets.map(query).collect::<Result<_>>()?;
    ensure!(!queries.is_empty(), "the dashboard has no queries");
    Ok(queries
        .iter()
        .map(|query| {
            query
                .replace("$__rate_interval", "5m")
                .replace("$__range", "1h")
        })
        .collect())
}

/// Returns the labels of all alerts that promtool's cases expect to fire.
fn expected_alerts(cases: &str) -> Result<String> {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let cases = objects(cases)?;

    let mut labels = String::new();
    for test in list(&cases.first().context("there are no cases")?["tests"]) {
        for check in list(&test["promql_expr_test"]) {
            let expression = check["expr"].as_str().unwrap_or_default();
            if expression.contains(r#"alertstate="firing""#) {
                for sample in list(&check["exp_samples"]) {
                    labels += sample["labels"].as_str().unwrap_or_default();
                }
            }
        }
    }
    Ok(labels)
}

#[test]
fn the_default_alerts_are_exactly_these() -> Result<()> {
    let Some(renderer) = renderer("the_default_alerts_are_exactly_these") else {
        return Ok(());
    };
    let expected = [
        "SlimFaasNoGateway",
        "SlimFaasFunctionCannotStart",
        "SlimFaasWriteFailing",
        "SlimFaasFunctionUnprotected",
        "SlimFaasPodsUnclassified",
        "SlimFaasQueueBehind",
        "SlimFaasRetriesPostponed",
        "SlimFaasResultsUnread",
        "SlimFaasDeadLetters",
        "SlimFaasDiskFull",
        "SlimFaasNoLeader",
        "SlimFaasStoreUnavailable",
        "SlimFaasSplitBrain",
        "SlimFaasLogConflict",
        "SlimFaasStoreDiverged",
    ];

    let mut installed = Vec::new();
    for object in objects(&renderer.chart("default", &["monitoring.enabled=true"])?)? {
        if object["kind"] == "PrometheusRule" {
            installed.extend(alerts_in(&object["spec"])?);
        }
    }
    let names: Vec<_> = installed
        .iter()
        .filter_map(|alert| alert["alert"].as_str())
        .collect();
    assert_eq!(names, expected);

    let docs = deploy().with_file_name("docs");
    let guide = fs::read_to_string(docs.join("operations/telemetry.md"))?;
    let rows = guide.lines().filter(|line| line.starts_with("| `SlimFaas"));
    let documented: Vec<_> = rows.filter_map(|row| row.split('`').nth(1)).collect();
    assert_eq!(documented, expected);
    Ok(())
}

#[test]
fn the_chart_installs_all_alerts_on_request() -> Result<()> {
    let Some(renderer) = renderer("the_chart_installs_all_alerts_on_request") else {
        return Ok(());
    };
    let values = ["monitoring.enabled=true,monitoring.optionalAlerts=true"];
    let rendered = objects(&renderer.chart("default", &values)?)?;

    let mut installed = Vec::new();
    for name in ["slimfaas", "slimfaas-optional"] {
        let rule = find(&rendered, &format!("PrometheusRule/default/{name}"))?;
        installed.extend(alerts_in(&rule["spec"])?);
    }
    assert_eq!(installed, alerts()?);
    Ok(())
}

#[test]
fn savings_count_once_across_gateways_and_restarts() -> Result<()> {
    let test = "savings_count_once_across_gateways_and_restarts";
    let skip = |missing: &anyhow::Error| skip_or_fail("manifests", test, missing);
    let Ok(promtool) = tools::find("promtool").inspect_err(skip) else {
        return Ok(());
    };

    let queries = dashboard_queries()?;
    let mut cases = include_str!("manifests/savings.yaml").to_owned();
    for (panel, metric) in [("CPU_PANEL", "saved_cpu"), ("MEMORY_PANEL", "saved_memory")] {
        let query = queries.iter().find(|query| query.contains(metric));
        cases = cases.replace(panel, &query.context(metric)?.replace("$namespace", ".*"));
    }
    let scratch = Scratch::new("savings")?;
    let file = scratch.path().join("cases.yaml");
    fs::write(&file, cases)?;

    let mut command = Command::new(promtool);
    command.args(["test", "rules"]).arg(file);
    let limit = Duration::from_secs(300);
    let (is_good, output) = process::run("promtool", &mut command, limit, scratch.path())?;
    ensure!(is_good, "{output}");
    Ok(())
}

#[test]
fn alerts_fire_when_they_should() -> Result<()> {
    let skip = |missing: &anyhow::Error| {
        skip_or_fail("manifests", "alerts_fire_when_they_should", missing)
    };
    let Ok(promtool) = tools::find("promtool").inspect_err(skip) else {
        return Ok(());
    };
    let cases = include_str!("manifests/alerts.yaml");
    let fired = expected_alerts(cases)?;
    for alert in alerts()? {
        let name = alert["alert"].as_str().context("an alert has a name")?;
        ensure!(
            fired.contains(&format!("alertname=\"{name}\"")),
            "no case expects that {name} fires"
        );
        ensure!(
            alert["annotations"]["runbook"].is_string(),
            "{name} does not say what to do"
        );
    }
    let scratch = Scratch::new("alerts")?;
    // JSON is YAML.
    fs::write(
        scratch.path().join("alerts.yaml"),
        alert_rules()?.to_string(),
    )?;
    fs::write(scratch.path().join("cases.yaml"), cases)?;
    // As recording rules, so that their syntax is checked too.
    let queries = dashboard_queries()?.into_iter().enumerate();
    let queries: Vec<_> = queries
        .map(|(i, query)| json!({"record": format!("query_{i}"), "expr": query}))
        .collect();
    let dashboard = json!({"groups": [{"name": "dashboard", "rules": queries}]});
    fs::write(scratch.path().join("dashboard.yaml"), dashboard.to_string())?;
    for arguments in [
        ["test", "rules", "cases.yaml"],
        ["check", "rules", "dashboard.yaml"],
    ] {
        let mut command = Command::new(&promtool);
        command.args(arguments).current_dir(scratch.path());
        let (is_good, output) = process::run(
            "promtool",
            &mut command,
            Duration::from_secs(300),
            scratch.path(),
        )?;
        ensure!(is_good, "{arguments:?}: {output}");
    }
    Ok(())
}
