//! Examines small applications in the shapes that public charts have.

use serde_json::json;

use super::*;

fn patched(mut object: Value, patch: Value) -> Value {
    json_patch::merge(&mut object, &patch);
    object
}

fn object(api_version: &str, kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, "spec": spec})
}

fn workload(kind: &str, name: &str, command: &str) -> Value {
    let command: Vec<&str> = command.split(' ').collect();
    let template = json!({
        "metadata": {"labels": {"app": name}},
        "spec": {"containers": [{"name": "main", "image": "shop", "command": command}]},
    });
    object(
        "apps/v1",
        kind,
        name,
        json!({"selector": {}, "template": template}),
    )
}

fn deployment(name: &str, command: &str) -> Value {
    workload("Deployment", name, command)
}

fn database(when_scaled: &str) -> Value {
    let mut set = workload("StatefulSet", "db", "serve");
    let spec = &mut set["spec"];
    spec["persistentVolumeClaimRetentionPolicy"] = json!({"whenScaled": when_scaled});
    spec["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}}]);
    spec["template"]["spec"]["containers"][0]["volumeMounts"] =
        json!([{"name": "data", "mountPath": "/data"}]);
    set
}

fn quorum() -> Value {
    patched(database("Retain"), json!({"spec": {"replicas": 3}}))
}

fn service(name: &str, port_name: &str) -> Value {
    let ports = json!([{"name": port_name, "port": 80}]);
    object(
        "v1",
        "Service",
        name,
        json!({"selector": {"app": name}, "ports": ports}),
    )
}

fn namespace() -> Value {
    object("v1", "Namespace", "shop", json!({}))
}

fn annotated(mut object: Value, key: &str, value: &str) -> Value {
    object["metadata"]["annotations"][format!("SlimFaas/{key}")] = json!(value);
    object
}

fn on_pods(mut object: Value, key: &str, value: &str) -> Value {
    object["spec"]["template"] = annotated(object["spec"]["template"].take(), key, value);
    object
}

fn function(name: &str) -> Value {
    let function = on_pods(deployment(name, "serve"), "Function", "true");
    on_pods(function, "Port", "8080")
}

fn cron_job(name: &str, pods: &Value) -> Value {
    let spec =
        json!({"suspend": true, "jobTemplate": {"spec": {"template": pods["spec"]["template"]}}});
    object("batch/v1", "CronJob", name, spec)
}

pub(super) fn as_group(objects: Vec<Value>) -> CheckReport {
    let examination =
        Examination::new(objects, Origin::Manifests, "shop", NamespaceGroups::Assumed);
    examination.finish(&[])
}

/// Checks manifests that have only the groups that they declare.
fn as_declared(objects: Vec<Value>) -> CheckReport {
    Examination::new(
        objects,
        Origin::Manifests,
        "shop",
        NamespaceGroups::Declared,
    )
    .finish(&[])
}

/// Expects one finding with this text from a plain check, or none.
#[track_caller]
fn check(objects: &[&Value], expected: Option<&str>) {
    let objects = objects.iter().copied().cloned().collect();
    let report = as_declared(objects);

    match (&report.findings[..], expected) {
        ([], None) => {}
        ([finding], Some(text)) if finding.message.contains(text) => {}
        (findings, _) => panic!("expected {expected:?}, found {findings:?}"),
    }
}

#[test]
fn notes_the_setting_of_a_gitops_tool_once() {
    for (manager, setting) in [
        ("argocd-controller", "[slimfaas-sleep]"),
        ("kustomize-controller", "Kustomization"),
        ("helm-controller", "driftDetection"),
    ] {
        let entry = json!({"manager": manager, "operation": "Apply", "fieldsV1": {"f:spec": {}}});
        let managed = json!({"metadata": {"managedFields": [entry]}});
        let objects = ["web", "api"].map(|name| patched(function(name), managed.clone()));

        let report = as_declared(objects.into());

        let [finding] = &report.findings[..] else {
            panic!("{manager}: {:?}", report.findings);
        };
        assert_eq!(finding.severity, Severity::Note);
        assert!(finding.message.contains(setting), "{finding:?}");
    }
}

#[test]
fn previews_an_application_that_sleeps_as_a_whole() {
    let ports = json!([{"name": "ssh", "port": 22}, {"name": "http", "port": 80}]);
    let report = as_group(vec![
        annotated(quorum(), "SafeToStop", "true"),
        patched(
            service("db", "peer"),
            json!({"spec": {"clusterIP": "None"}}),
        ),
        deployment("web", "serve"),
        patched(service("web", "http"), json!({"spec": {"ports": ports}})),
        deployment("mailer", "send"),
        object(
            "batch/v1",
            "CronJob",
            "report",
            json!({"schedule": "@daily"}),
        ),
        object(
            "batch/v1",
            "CronJob",
            "sync",
            json!({"schedule": "@hourly"}),
        ),
        object("batch/v1", "CronJob", "off", json!({"suspend": true})),
        object("cert-manager.io/v1", "Certificate", "web", json!({})),
    ]);

    let [note] = &report.findings[..] else {
        panic!("{:?}", report.findings);
    };
    assert_eq!(note.object, "Deployment shop/mailer");
    assert!(note.message.contains("outbound connection"), "{note:?}");
    let group = &report.groups[0];
    let sleeps: Vec<_> = group
        .sleeps
        .iter()
        .map(|member| (member.step, member.replicas, member.keeps.concat()))
        .collect();
    assert_eq!(
        sleeps,
        [
            (1, 1, String::new()),
            (1, 1, String::new()),
            (2, 3, "data at /data".to_owned())
        ]
    );
    assert_eq!(json!(group.woken_by), json!({"db": [80], "web": [22, 80]}));
    assert_eq!(
        json!(group.cron_jobs),
        json!({"report": "OnTime", "sync": "Skipped"})
    );
    assert!(group.stays_up.is_empty());
}

#[test]
fn previews_what_a_member_that_stays_up_keeps_up() {
    let web = on_pods(deployment("web", "serve"), "DependsOn", "db");

    for (key, value, reason, sleeping) in [
        (
            "ReplicasMin",
            "1",
            "it stops only after the last pod of web is gone (callers stop first, members with a \
             claim last)",
            1,
        ),
        ("Paused", "Up", "web keeps its group awake", 0),
    ] {
        let report = as_group(vec![
            on_pods(web.clone(), key, value),
            service("web", "http"),
            database("Retain"),
            deployment("mailer", "send"),
        ]);

        let group = &report.groups[0];
        assert_eq!(group.sleeps.len(), sleeping, "{group:?}");
        assert_eq!(group.stays_up.last().unwrap().reason, reason);
    }
}

#[test]
fn does_not_promise_to_keep_a_claim_that_scaling_deletes() {
    let member = annotated(database("Delete"), "SafeToStop", "true");

    let report = as_group(vec![member, service("db", "tcp")]);

    assert_eq!(report.groups[0].sleeps[0].keeps, [""; 0]);
}

#[test]
fn a_port_that_only_the_replicas_may_call_need_not_wake() {
    let ports = json!([{"name": "client", "port": 2181}, {"name": "peer", "port": 2888}]);
    let own_pods = json!({"matchLabels": {"app": "db"}});
    let any_app = json!({"matchExpressions": [{"key": "app", "operator": "Exists"}]});

    for (peer, expected) in [
        (json!({"podSelector": own_pods}), json!({"db": [2181]})),
        (json!({"podSelector": any_app}), json!({})),
        (json!({"podSelector": {}}), json!({})),
    ] {
        let rules = json!([{"ports": [{"port": 2181}]}, {"from": [peer]}]);
        let policy = json!({"podSelector": own_pods, "ingress": rules});
        let report = as_group(vec![
            database("Retain"),
            patched(service("db", "tcp"), json!({"spec": {"ports": ports}})),
            deployment("mailer", "send"),
            object("networking.k8s.io/v1", "NetworkPolicy", "db", policy),
        ]);

        let group = &report.groups[0];
        assert_eq!(json!(group.woken_by), expected, "{peer}");
        let is_limited = json!(group.ability) == "Scheduled";
        assert_eq!(is_limited, group.woken_by.is_empty());
    }
}

/// Returns `web` on port 80 and `db` on port 81, with one NetworkPolicy.
fn closed_application(policy: Value) -> Vec<Value> {
    let other_port = json!({"spec": {"ports": [{"port": 81}]}});
    vec![
        deployment("web", "serve"),
        service("web", "http"),
        database("Retain"),
        patched(service("db", "tcp"), other_port),
        object("networking.k8s.io/v1", "NetworkPolicy", "closed", policy),
    ]
}

fn printed_policies(objects: &[Value]) -> Vec<Value> {
    let mut manifests = Manifests::default();
    for finding in as_group(objects.to_vec()).findings {
        if let Some((_, manifest)) = finding.message.split_once('\n') {
            manifests.parse("note", manifest);
        }
    }
    manifests.objects
}

#[test]
fn the_printed_policy_lets_a_closed_namespace_sleep() {
    let neighbors = json!([{"podSelector": {}}]);
    let db = json!({"matchLabels": {"app": "db"}});
    let gateways = json!([{
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "slimfaas"}},
        "podSelector": {"matchLabels": {"app.kubernetes.io/name": "slimfaas"}},
    }]);
    let egress = json!([{"to": gateways, "ports": [{"port": 20000, "endPort": 21999}]}]);

    for (policy, expected) in [
        (
            json!({"ingress": [{"from": neighbors}], "egress": [{"to": neighbors}]}),
            json!({
                "podSelector": {}, "policyTypes": ["Ingress", "Egress"], "egress": egress,
                "ingress": [{"from": gateways, "ports": [{"port": 80}, {"port": 81}]}],
            }),
        ),
        (
            json!({"podSelector": db, "ingress": [{"from": neighbors}]}),
            json!({
                "podSelector": db, "policyTypes": ["Ingress"],
                "ingress": [{"from": gateways, "ports": [{"port": 81}]}],
            }),
        ),
        (
            json!({"podSelector": db, "policyTypes": ["Egress"], "egress": [{"to": neighbors}]}),
            json!({"podSelector": db, "policyTypes": ["Egress"], "egress": egress}),
        ),
    ] {
        let mut objects = closed_application(policy);

        let printed = printed_policies(&objects);
        assert_eq!(printed.len(), 1, "{expected}");
        assert_eq!(printed[0]["spec"], expected);

        objects.extend(printed);
        let report = as_group(objects);
        assert_eq!(report.findings, []);
        assert_eq!(report.groups[0].sleeps.len(), 2);
    }
}

#[test]
fn the_printed_policy_keeps_the_ports_of_the_one_that_it_replaces() {
    let mut objects = closed_application(json!({"ingress": [{"from": [{"podSelector": {}}]}]}));
    let complete = printed_policies(&objects);

    let mut earlier = complete[0].clone();
    earlier["spec"]["ingress"][0]["ports"] = json!([{"port": 80}]);
    objects.push(earlier);

    assert_eq!(printed_policies(&objects), complete);
}

#[test]
fn the_printed_policy_names_the_functions_whose_routes_it_opens() {
    let mut objects = closed_application(json!({"ingress": [{"from": [{"podSelector": {}}]}]}));
    objects[0] = on_pods(objects[0].take(), "Function", "true");

    let note = as_group(objects).findings.pop().unwrap();

    assert!(note.message.contains("Visibility of web."), "{note:?}");
}

#[test]
fn prints_a_policy_for_a_caller_that_may_reach_only_the_application() {
    let mut objects = closed_application(json!({"ingress": [{}]}));
    for object in &mut objects {
        object["metadata"]["namespace"] = json!("shop");
    }
    let peer =
        json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "shop"}}});
    let egress = json!({"podSelector": {}, "egress": [{"to": [peer]}]});
    for mut caller in [
        deployment("report", "run"),
        object("networking.k8s.io/v1", "NetworkPolicy", "egress", egress),
    ] {
        caller["metadata"]["namespace"] = json!("tools");
        objects.push(caller);
    }

    let printed = printed_policies(&objects);

    let mut names = printed.iter().map(|policy| &policy["metadata"]);
    let expected = json!({"name": "egress-slimfaas-call", "namespace": "tools"});
    assert!(names.any(|name| *name == expected), "{printed:?}");
    objects.extend(printed);
    assert!(printed_policies(&objects).is_empty());
}

#[test]
fn prints_a_policy_for_a_caller_that_is_admitted_by_its_address() {
    let from = json!([{"ipBlock": {"cidr": "10.244.3.50/32"}}]);
    let mut objects = closed_application(json!({"ingress": [{"from": from}]}));
    for object in &mut objects {
        object["metadata"]["namespace"] = json!("shop");
    }
    let peer =
        json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "shop"}}});
    let egress = json!({"podSelector": {}, "egress": [{"to": [peer]}]});
    let policy = object("networking.k8s.io/v1", "NetworkPolicy", "egress", egress);
    objects.push(with_metadata(policy, json!({"namespace": "tools"})));

    let owner = json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "name": "report", "uid": "1",
        "controller": true,
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": "report-0", "namespace": "tools", "uid": "2", "ownerReferences": [owner],
        },
        "spec": {"containers": [{"name": "main"}]},
        "status": {"phase": "Running", "podIP": "10.244.3.50"},
    });

    let mut examination =
        Examination::new(objects, Origin::Manifests, "shop", NamespaceGroups::Assumed);
    examination.add_pods(vec![pod]);

    let findings = format!("{:?}", examination.finish(&[]).findings);
    assert!(findings.contains("egress-slimfaas-call"), "{findings}");
}

#[test]
fn prints_a_policy_for_a_bare_pod_of_the_same_namespace() {
    let mut objects = closed_application(json!({"ingress": [{}]}));
    let selector = json!({"matchLabels": {"run": "debug"}});
    let egress = json!({"podSelector": selector, "egress": [{"ports": [{"port": 80}]}]});
    let pod = object(
        "v1",
        "Pod",
        "debug",
        json!({"containers": [{"name": "shell"}]}),
    );
    objects.push(with_metadata(pod, json!({"labels": {"run": "debug"}})));
    objects.push(object(
        "networking.k8s.io/v1",
        "NetworkPolicy",
        "debug",
        egress,
    ));

    let printed = printed_policies(&objects);

    let names = Vec::from_iter(printed.iter().map(|policy| &policy["metadata"]["name"]));
    assert_eq!(names, ["debug-slimfaas-call"]);
}

#[test]
fn names_the_annotation_that_a_policy_of_a_plugin_needs() {
    for (api_version, kind) in [
        ("cilium.io/v2", "CiliumNetworkPolicy"),
        ("projectcalico.org/v3", "NetworkPolicy"),
        ("policy.networking.k8s.io/v1alpha1", "AdminNetworkPolicy"),
    ] {
        let report = as_group(vec![
            deployment("web", "serve"),
            service("web", "http"),
            object(api_version, kind, "closed", json!({})),
        ]);

        let findings = format!("{:?}", report.findings);
        assert!(findings.contains("SlimFaas/RelayedCallers="), "{findings}");
    }
}

#[test]
fn assumes_the_policy_kinds_of_the_chart() {
    let values = include_str!("../../../../../deploy/helm/slimfaas/values.yaml");
    let values: Value = serde_saphyr::from_str(values).unwrap();

    let mut assumed = Vec::new();
    for kind in network_policies::chart_policy_kinds() {
        assumed.push(json!({
            "group": kind.group, "version": kind.version, "kind": kind.kind,
            "resource": kind.plural, "scope": kind.scope,
        }));
    }
    assert_eq!(json!(assumed), values["services"]["policyKinds"]);
}

#[test]
fn prints_no_policy_for_one_that_selects_the_gateways() {
    let mut objects = closed_application(json!({"policyTypes": ["Egress"]}));
    for object in &mut objects {
        object["metadata"]["namespace"] = json!("slimfaas");
    }

    assert!(printed_policies(&objects).is_empty());
    assert_ne!(as_group(objects).findings, []);
}

#[test]
fn names_what_stays_up_while_the_rest_sleeps() {
    let warning = Some(Severity::Warning);
    let plain = || deployment("a", "serve");
    let owners = json!([{"kind": "Kafka", "name": "events", "controller": true}]);
    let operated = patched(plain(), json!({"metadata": {"ownerReferences": owners}}));
    let mut ingress = plain();
    ingress["spec"]["template"]["metadata"]["labels"]["app.kubernetes.io/name"] = json!("traefik");

    for (object, reason, severity) in [
        (quorum(), "may be a cluster", warning),
        (database("Delete"), "whenScaled", warning),
        (deployment("a", "postgres"), "runs postgres", warning),
        (
            workload("StatefulSet", "a", "serve"),
            "StatefulSet",
            warning,
        ),
        (
            annotated(operated, "SafeToStop", "true"),
            "Kafka events",
            warning,
        ),
        (
            object("db.example/v1", "Cluster", "a", json!({})),
            "operator",
            warning,
        ),
        (workload("DaemonSet", "a", "serve"), "DaemonSet", warning),
        (object("v1", "Pod", "a", json!({})), "controller", warning),
        (ingress, "ingress controller", None),
        (on_pods(plain(), "Function", "false"), "opts out", None),
        (on_pods(plain(), "ReplicasMin", "1"), "ReplicasMin", None),
    ] {
        let report = as_group(vec![
            object,
            deployment("web", "serve"),
            service("web", "http"),
        ]);

        let group = &report.groups[0];
        assert_eq!(group.sleeps.len(), 1, "{group:?}");
        assert!(group.stays_up[0].reason.contains(reason), "{group:?}");
        let found = report.findings.first().map(|finding| finding.severity);
        assert_eq!(found, severity, "{reason}");
    }
}

#[test]
fn a_loss_of_data_names_the_other_risks_that_its_consent_accepts() {
    let three = json!({"spec": {"replicas": 3}});
    let cluster = patched(workload("StatefulSet", "db", "postgres"), three);

    let mut with_claim = deployment("db", "serve");
    let pod = &mut with_claim["spec"]["template"]["spec"];
    pod["volumes"] = json!([
        {"name": "data", "emptyDir": {}},
        {"name": "logs", "persistentVolumeClaim": {"claimName": "logs"}},
    ]);
    pod["containers"] = json!([
        {"name": "db", "image": "postgres", "volumeMounts": [{"name": "data", "mountPath": "/data"}]},
        {"name": "logs", "image": "shop", "volumeMounts": [{"name": "logs", "mountPath": "/logs"}]},
    ]);

    for (member, risk) in [
        (cluster, "may be a cluster"),
        (with_claim, "two pods on its volume"),
    ] {
        let report = as_group(vec![member, service("db", "tcp")]);

        let reason = &report.groups[0].stays_up[0].reason;
        assert!(reason.contains("would lose data"), "{reason}");
        assert!(reason.contains(risk), "{reason}");
    }
}

#[test]
fn warns_that_a_node_autoscaler_may_evict_a_member_that_stays_up_for_its_data() {
    let postgres = |key: &str, value: &str| {
        let mut member = deployment("db", "postgres");
        member["spec"]["template"]["metadata"]["annotations"] = json!({key: value});
        member
    };
    let karpenter = "karpenter.sh/do-not-disrupt";
    let cluster_autoscaler = "cluster-autoscaler.kubernetes.io/safe-to-evict";
    let warning = Some(Severity::Warning);

    for (member, expected) in [
        (deployment("db", "postgres"), warning),
        (postgres(cluster_autoscaler, "true"), warning),
        (postgres(cluster_autoscaler, "false"), None),
        (postgres(karpenter, "true"), None),
        (postgres("SlimFaas/SafeToStop", "true"), None),
        (database("Delete"), None),
    ] {
        let report = as_group(vec![member.clone(), service("db", "tcp")]);

        let mut findings = report.findings.iter();
        let found = findings.find(|finding| finding.message.contains("may evict it"));
        assert_eq!(found.map(|finding| finding.severity), expected, "{member}");
    }
}

#[test]
fn warns_of_a_local_volume_on_a_node_that_karpenter_may_remove() {
    let pooled = json!({"labels": {"karpenter.sh/nodepool": "default"}});
    let pinned = json!({"annotations": {"karpenter.sh/do-not-disrupt": "true"}});
    let fixed = object("v1", "Node", "a", json!({}));
    let removable = with_metadata(fixed.clone(), pooled);
    let protected = with_metadata(removable.clone(), pinned);

    for (member, node, claim, place, expected) in [
        (database("Retain"), &removable, "data-db-0", "a", true),
        (database("Retain"), &removable, "data-db-0", "zone-1", false),
        (database("Retain"), &removable, "data-db-old-0", "a", false),
        (database("Retain"), &fixed, "data-db-0", "a", false),
        (database("Retain"), &protected, "data-db-0", "a", false),
        (quorum(), &removable, "data-db-0", "a", false),
    ] {
        let requirement = json!({"key": "example.com/place", "operator": "In", "values": [place]});
        let terms = json!([{"matchExpressions": [requirement]}]);
        let spec = json!({
            "claimRef": {"namespace": "shop", "name": claim},
            "nodeAffinity": {"required": {"nodeSelectorTerms": terms}},
        });
        let volume = object("v1", "PersistentVolume", "disk", spec);

        let report = as_group(vec![member, service("db", "tcp"), node.clone(), volume]);

        let mut findings = report.findings.iter();
        let warns = findings.any(|finding| finding.message.contains("the local volume disk"));
        assert_eq!(warns, expected, "{node} {claim} {place}");
    }
}

fn pod_of(kind: &str, name: &str) -> Value {
    let owner =
        json!({"apiVersion": "v1", "kind": kind, "name": name, "uid": "owner", "controller": true});
    let metadata = json!({
        "namespace": "shop", "uid": "pod", "ownerReferences": [owner],
        "labels": {"pod-template-hash": "abc"},
    });
    let spec = json!({"containers": [{"name": "main", "image": "shop"}]});
    with_metadata(object("v1", "Pod", "db-1", spec), metadata)
}

#[test]
fn an_operator_keeps_a_part_up_whether_its_resource_or_its_pod_is_read() {
    let resource = object("db.example/v1", "Cluster", "db", json!({}));
    let pod = pod_of("Cluster", "db");
    let ended = patched(pod.clone(), json!({"status": {"phase": "Succeeded"}}));

    for (mut objects, obstacles) in [
        (vec![resource.clone()], 1),
        (vec![pod.clone()], 1),
        (vec![resource, pod], 1),
        (vec![ended], 0),
        (vec![pod_of("ReplicaSet", "web-abc")], 0),
        (vec![pod_of("Job", "migrate")], 0),
    ] {
        objects.extend([deployment("web", "serve"), service("web", "http")]);

        let report = as_group(objects);

        let group = &report.groups[0];
        assert_eq!(group.sleeps.len(), 1, "{group:?}");
        assert_eq!(group.stays_up.len(), obstacles, "{group:?}");
    }
}

#[test]
fn only_a_certain_loss_keeps_a_plain_function_up() {
    let service = service("db", "tcp");
    let certain = on_pods(database("Delete"), "Function", "true");
    let likely = on_pods(deployment("db", "postgres"), "Function", "true");

    check(&[&service, &certain], Some("whenScaled"));
    check(&[&service, &likely], Some("refuses connections"));
    check(
        &[&service, &on_pods(likely, "WakeOnService", "true")],
        Some("lose data"),
    );
}

#[test]
fn warns_of_a_service_that_does_not_wake_its_function() {
    let web = on_pods(deployment("web", "serve"), "Function", "true");
    let web = on_pods(web, "Port", "80");
    let plain = service("web", "http");
    let headless = patched(plain.clone(), json!({"spec": {"clusterIP": "None"}}));
    let dependent = function("jobs");

    check(&[&web, &plain], Some("the Service web refuses connections"));

    check(&[&web, &headless], None);
    check(&[&web, &service("web", "metrics")], None);
    check(
        &[&web, &plain, &on_pods(dependent, "DependsOn", "web")],
        None,
    );
    check(&[&on_pods(web.clone(), "ReplicasMin", "1"), &plain], None);
    check(&[&on_pods(web, "WakeOnService", "true"), &plain], None);
}

#[test]
fn names_a_target_port_that_misses_all_ports_of_the_pods() {
    let group = annotated(namespace(), "Group", "shop");
    let warning = "the targetPort 80, but the pods declare port 3000";

    for (declared, expected) in [
        (json!([{"containerPort": 3000}]), Some(warning)),
        (
            json!([{"containerPort": 3000}, {"containerPort": 80}]),
            None,
        ),
        (json!([]), None),
    ] {
        let mut web = deployment("web", "serve");
        web["spec"]["template"]["spec"]["containers"][0]["ports"] = declared;
        check(&[&group, &web, &service("web", "http")], expected);
    }
}

#[test]
fn advises_only_a_way_of_waking_that_causes_no_conflict() {
    let web = on_pods(function("web"), "NumberParallelRequest", "4");
    let target = json!({"spec": {"ports": [{"name": "http", "port": 80, "targetPort": 8080}]}});
    let plain = patched(service("web", "http"), target);
    let exposed = patched(plain.clone(), json!({"spec": {"type": "NodePort"}}));

    for service in [&plain, &exposed] {
        check(&[&web, service], Some("; set SlimFaas/WakeOnService, or"));
        let opted_in = on_pods(web.clone(), "WakeOnService", "true");
        check(&[&opted_in, service], None);

        let proxied = patched(service.clone(), json!({"spec": {"selector": null}}));
        let proxied = annotated(proxied, "Service", "web");
        for (key, value) in [
            ("Scale", r#"{"ReplicaMax": 5}"#),
            ("LimitSynchronousCalls", "true"),
        ] {
            let web = on_pods(web.clone(), key, value);
            let advice = "; replace its selector with the annotation SlimFaas/Service: web ";
            check(&[&web, service], Some(advice));
            check(&[&web, &proxied], None);
        }
    }

    let linkerd = json!({"annotations": {"linkerd.io/inject": "enabled"}});
    let meshed = with_metadata(namespace(), linkerd);
    check(&[&meshed, &web, &plain], Some("; call the gateway"));

    let local = json!({"spec": {"internalTrafficPolicy": "Local"}});
    check(&[&web, &patched(plain, local)], Some("; call the gateway"));
}

#[test]
fn advice_to_remove_a_selector_keeps_what_the_service_declares() {
    let web = on_pods(deployment("web", "serve"), "Function", "true");
    let web = on_pods(web, "Scale", r#"{"ReplicaMax": 5}"#);
    let http = json!({"name": "http", "port": 81});
    let h2c = json!({"name": "http", "port": 81, "appProtocol": "kubernetes.io/h2c"});
    let metrics = json!({"name": "metrics", "port": 9090});

    for (ports, expected) in [
        (json!([http]), "the pods with SlimFaas/Port: \"81\", or"),
        (json!([h2c]), "the pods with SlimFaas/AppProtocol: \"h2c\""),
        (json!([http, metrics]), "; call the gateway"),
    ] {
        let service = patched(service("web", "http"), json!({"spec": {"ports": ports}}));
        check(&[&web, &service], Some(expected));
    }
}

#[test]
fn advice_to_wake_by_a_service_names_the_option_that_the_gateway_lacks() {
    let gateway = workload("StatefulSet", "slimfaas", "slimfaas gateway");
    let web = on_pods(function("web"), "Port", "80");
    let objects = vec![gateway, web, service("web", "http")];

    let report = as_declared(objects);

    let findings = format!("{:?}", report.findings);
    assert!(findings.contains("services.enabled and "), "{findings}");
}

#[test]
fn consent_counts_on_the_pods_the_workload_and_the_namespace() {
    let group = annotated(namespace(), "Group", "shop");
    let member = database("Delete");
    let service = service("db", "tcp");

    check(&[&group, &service, &member], Some("lose data"));
    check(
        &[
            &group,
            &service,
            &on_pods(member.clone(), "SafeToStop", "true"),
        ],
        None,
    );
    check(
        &[
            &group,
            &service,
            &annotated(member.clone(), "SafeToStop", "true"),
        ],
        None,
    );
    check(
        &[&annotated(group, "SafeToStop", "true"), &service, &member],
        None,
    );
}

#[test]
fn finds_a_loss_that_only_a_config_map_shows() {
    let mut member = on_pods(deployment("web", "serve"), "Group", "shop");
    member["spec"]["template"]["spec"]["containers"][0]["envFrom"] =
        json!([{"configMapRef": {"name": "web"}}]);
    let map = json!({"kind": "ConfigMap", "metadata": {"name": "web"}, "data": {"DB": "sqlite"}});
    let service = service("web", "http");

    check(&[&member, &service], None);
    check(&[&member, &service, &map], Some("DB=sqlite"));
}

#[test]
fn finds_a_loss_that_only_a_secret_shows_without_its_value() {
    let imported = json!({"envFrom": [{"secretRef": {"name": "web"}}]});
    let reference = json!({"secretKeyRef": {"name": "web", "key": "DB"}});
    let referenced = json!({"env": [{"name": "DB", "valueFrom": reference}]});
    let encoded = json!({"data": {"DB": "c3FsaXRlOmh1bnRlcjI="}});
    let plain = json!({"stringData": {"DB": "sqlite:hunter2"}});

    for (variables, content) in [
        (&imported, &encoded),
        (&imported, &plain),
        (&referenced, &encoded),
    ] {
        let mut member = deployment("web", "serve");
        json_patch::merge(
            &mut member["spec"]["template"]["spec"]["containers"][0],
            variables,
        );
        let secret = patched(object("v1", "Secret", "web", json!({})), content.clone());

        let report = as_group(vec![member, service("web", "http"), secret]);

        let output = format!("{:?} {:?}", report.findings, report.groups);
        assert!(output.contains(": DB names data"), "{output}");
        assert!(
            !output.contains("hunter2") && !output.contains("sqlite"),
            "{output}"
        );
    }
}

#[test]
fn finds_annotations_that_no_rule_reads() {
    let daemons = workload("DaemonSet", "logs", "serve");
    let job = patched(
        workload("Job", "seed", "serve"),
        json!({"apiVersion": "batch/v1"}),
    );
    let config = object("v1", "ConfigMap", "settings", json!({}));
    let values = json!({"values": {"podAnnotations": {"SlimFaas/Function": "true"}}});
    let release = object("helm.example/v2", "HelmRelease", "shop", values);
    let mut in_container = deployment("web", "serve");
    in_container["spec"]["template"]["spec"]["containers"][0]["SlimFaas/Function"] = json!("true");
    let nested = json!({"metadata": {"annotations": {"SlimFaas/Function": "true"}}});
    let in_spec = patched(deployment("web", "serve"), json!({"spec": nested}));

    for (object, expected) in [
        (on_pods(daemons.clone(), "DefaultTrust", "Untrusted"), None),
        (on_pods(job.clone(), "Group", "shop"), None),
        (on_pods(job.clone(), "Function", "false"), None),
        (
            annotated(daemons.clone(), "DefaultTrust", "Untrusted"),
            Some("is not read"),
        ),
        (
            on_pods(daemons, "DefaultVisibility", "Private"),
            Some("is not read"),
        ),
        (annotated(job, "Job", "true"), Some("is not read")),
        (annotated(config, "Function", "true"), Some("is not read")),
        (
            release,
            Some("spec.values.podAnnotations.SlimFaas/Function"),
        ),
        (in_container, Some("containers[0].SlimFaas/Function")),
        (in_spec, Some("spec.metadata.annotations.SlimFaas/Function")),
    ] {
        check(&[&object], expected);
    }
}

#[test]
fn finds_keys_and_values_that_a_slip_has_hidden() {
    let plain = deployment("web", "serve");
    let with_metadata = |object: &Value, metadata: Value| {
        patched(
            object.clone(),
            json!({"spec": {"template": {"metadata": metadata}}}),
        )
    };

    let mut below_selector = function("web");
    below_selector["spec"]["selector"]["template"] = below_selector["spec"]["template"].take();
    let nested = json!({"annotations": {"annotations": {"SlimFaas/Function": "true"}}});
    let number = json!({"annotations": {"prometheus.io/port": 9090}});
    let label = json!({"labels": {"SlimFaas/DefaultVisibility": "Private"}});

    for (object, expected) in [
        (below_selector, "spec.selector.template.metadata"),
        (with_metadata(&plain, nested), "annotations.annotations"),
        (with_metadata(&plain, number), "expected a string"),
        (
            with_metadata(&function("web"), label),
            "is not an annotation",
        ),
        (
            annotated(cron_job("report", &plain), "Job", "ture"),
            "set SlimFaas/Job",
        ),
        (
            on_pods(plain, "DefaultTrustLevel", "Untrusted"),
            "has no effect",
        ),
    ] {
        check(&[&object], Some(expected));
    }
}

#[test]
fn accepts_what_an_api_server_accepts() {
    let mut from_helm = function("web");
    let template = &mut from_helm["spec"]["template"];
    template["metadata"]["labels"]["app.kubernetes.io/version"] = Value::Null;
    template["metadata"]["labels"]["slimfaas/tier"] = json!("web");
    template["spec"]["imagePullSecrets"] = json!([null]);
    template["spec"]["securityContext"] = json!({"runAsUser": 1.00068e9});

    let untrusted = on_pods(deployment("web", "serve"), "DefaultTrust", "Untrusted");
    let mut kustomized = annotated(cron_job("report", &untrusted), "DefaultTrust", "Untrusted");
    let job = &mut kustomized["spec"]["jobTemplate"];
    *job = annotated(job.take(), "DefaultTrust", "Untrusted");

    let tasks = json!({"tasks": [{"template": untrusted["spec"]["template"]}]});
    let volcano = object("batch.volcano.sh/v1alpha1", "Job", "train", tasks);
    let mut lease = object("coordination.k8s.io/v1", "Lease", "slimfaas", json!({}));
    lease["metadata"]["annotations"] = json!({"slimfaas/cluster-id": "1", "slimfaas/voters": "a"});
    let disabled = annotated(cron_job("report", &untrusted), "Job", "false");

    for object in [from_helm, kustomized, volcano, lease, disabled] {
        check(&[&object], None);
    }
}

#[test]
fn finds_objects_that_the_rules_cannot_decode() {
    let named_port = json!({"spec": {"ports": [{"port": "hunter2"}]}});
    let broken = patched(service("web", "http"), named_port);
    check(
        &[&broken],
        Some("spec.ports[0].port: invalid value, expected i32"),
    );

    let old = object(
        "autoscaling/v1",
        "HorizontalPodAutoscaler",
        "web",
        json!({"scaleTargetRef": {"kind": "Deployment", "name": "web"}}),
    );
    check(&[&old, &function("web")], Some("autoscaling/v2"));
    check(&[&old, &deployment("web", "serve")], None);

    let target = json!({"type": "AverageValue", "averageValue": 100});
    let metrics = json!({"metrics": [{"type": "Pods", "pods": {"target": target}}]});
    check(
        &[&object(
            "autoscaling/v2",
            "HorizontalPodAutoscaler",
            "web",
            metrics,
        )],
        None,
    );
    check(
        &[&object(
            "projectcalico.org/v3",
            "NetworkPolicy",
            "all",
            json!({}),
        )],
        None,
    );
}

#[test]
fn warns_of_an_exclusion_that_matches_no_workload() {
    let function = on_pods(deployment("orders", "serve"), "Function", "true");
    let function = on_pods(function, "Port", "8080");
    let function = on_pods(function, "ExcludeDeploymentsFromVisibilityPrivate", "web");

    check(&[&function], Some("\"web\" excludes no caller"));
    check(
        &[&function, &object("v1", "ConfigMap", "web", json!({}))],
        Some("excludes no caller"),
    );
    let replaced = patched(deployment("web", "serve"), json!({"spec": {"replicas": 0}}));
    check(&[&function, &replaced], Some("excludes no caller"));
    check(&[&function, &deployment("web", "serve")], None);
    check(&[&function, &workload("DaemonSet", "web", "serve")], None);
    check(
        &[&function, &object("batch/v1", "CronJob", "web", json!({}))],
        None,
    );
}

#[test]
fn vault_sleeps_only_with_consent() {
    let vault = on_pods(deployment("vault", "vault server"), "Group", "shop");
    let service = service("vault", "http");

    check(
        &[&service, &vault],
        Some("has auto-unseal with SlimFaas/SafeToStop"),
    );
    check(&[&service, &annotated(vault, "SafeToStop", "true")], None);
}

#[test]
fn no_command_lets_a_stateful_set_without_a_claim_stop() {
    for command in ["celery worker", "bundle exec sidekiq", "memcached"] {
        let report = as_group(vec![
            workload("StatefulSet", "a", command),
            deployment("web", "serve"),
            service("web", "http"),
        ]);

        assert_eq!(report.groups[0].stays_up.len(), 1, "{command}");
    }
}

#[test]
fn a_member_needs_no_port() {
    let worker = deployment("jobs", "celery -A shop worker");

    check(
        &[&on_pods(worker.clone(), "Function", "true")],
        Some("if it takes calls"),
    );

    let member = on_pods(worker, "Group", "shop");
    let web = on_pods(deployment("web", "serve"), "Group", "shop");
    check(&[&member, &web, &service("web", "http")], None);
    check(&[&member], Some("nothing could wake the group"));
}

#[test]
fn a_group_without_a_service_is_only_a_warning_on_a_cluster() {
    let group = annotated(namespace(), "Group", "shop");
    let objects = vec![group, deployment("jobs", "work")];

    let report =
        Examination::new(objects, Origin::Cluster, "shop", NamespaceGroups::Declared).finish(&[]);

    let mut findings = report.findings.iter();
    let found = findings.find(|finding| finding.message.contains("nothing could wake the group"));
    assert_eq!(found.unwrap().severity, Severity::Warning);
}

#[test]
fn reports_an_invalid_annotation_once_and_where_it_is() {
    let group = annotated(namespace(), "Group", "shop");

    let report = as_group(vec![
        annotated(group, "Schedule", "{"),
        deployment("web", "serve"),
        deployment("api", "serve"),
        on_pods(deployment("mailer", "send"), "Schedule", "{"),
    ]);

    let objects: Vec<_> = report
        .findings
        .iter()
        .filter(|finding| finding.message.starts_with("SlimFaas/Schedule: "))
        .map(|finding| finding.object.as_str())
        .collect();
    assert_eq!(objects, ["Deployment shop/mailer", "Namespace shop"]);
}

#[test]
fn finds_misplaced_annotations_of_groups() {
    let web = || deployment("web", "serve");
    for (object, expected) in [
        (annotated(namespace(), "Group", "Shop!"), "forms no group"),
        (annotated(namespace(), "Port", "80"), "not passed on"),
        (
            annotated(namespace(), "Paused", "Up"),
            "without SlimFaas/Group",
        ),
        (annotated(web(), "Group", "shop"), "move it"),
        (on_pods(web(), "Group", "Shop!"), "forms no group"),
    ] {
        check(&[&object], Some(expected));
    }
}

#[test]
fn a_service_whose_selector_has_a_typo_is_not_called_missing() {
    let group = annotated(namespace(), "Group", "shop");
    let selector = json!({"spec": {"selector": {"app": "wbe"}}});
    let service = patched(service("web", "http"), selector);
    let objects = vec![group, deployment("web", "serve"), service];

    let findings = format!("{:?}", as_declared(objects).findings);
    assert!(findings.contains("correct the selector"), "{findings}");
}

#[test]
fn a_group_on_a_cluster_needs_a_gateway_and_agents() {
    let group = annotated(namespace(), "Group", "shop");
    let objects = vec![group, deployment("web", "serve"), service("web", "http")];

    let report =
        Examination::new(objects, Origin::Cluster, "shop", NamespaceGroups::Declared).finish(&[]);

    let findings = format!("{:?}", report.findings);
    assert!(findings.contains("no gateway serves"), "{findings}");
    assert!(findings.contains("=default), or install a"), "{findings}");
    assert!(findings.contains("only node agents can tell"), "{findings}");
}

#[test]
fn a_tenant_is_not_told_that_the_hidden_gateways_and_agents_are_missing() {
    let group = annotated(namespace(), "Group", "shop");
    let objects = vec![group, deployment("web", "serve"), service("web", "http")];

    let report =
        Examination::new(objects, Origin::Tenant, "shop", NamespaceGroups::Declared).finish(&[]);

    let findings = format!("{:?}", report.findings);
    assert_eq!(report.members, 1);
    assert!(!findings.contains("no gateway serves"), "{findings}");
    assert!(!findings.contains("only node agents"), "{findings}");
}

#[test]
fn a_service_account_must_declare_what_its_gateways_serve() {
    const LABEL: &str = "slimfaas.io/namespace-label";

    let mut gateway = workload("StatefulSet", "slimfaas", "slimfaas gateway");
    gateway["spec"]["template"]["spec"]["containers"][0]["env"] = json!([
        {"name": "SlimFaas__NamespaceLabel", "value": "preview=true"},
    ]);

    for (annotations, expected) in [
        (json!({LABEL: "preview=true"}), None),
        (json!({LABEL: "a=b"}), Some("preview=true")),
        (json!({}), Some("preview=true")),
    ] {
        let labels = json!({"slimfaas.io/gateway": "true"});
        let account = json!({
            "kind": "ServiceAccount",
            "metadata": {"name": "default", "labels": labels, "annotations": annotations},
        });

        let objects = vec![gateway.clone(), account];
        let mut findings = as_declared(objects).findings;
        findings.retain(|finding| finding.severity == Severity::Error);

        match (&findings[..], expected) {
            ([], None) => {}
            ([finding], Some(text)) if finding.message.contains(text) => {}
            _ => panic!("expected {expected:?}, found {findings:?}"),
        }
    }
}

/// Returns a gateway in `namespace` that wakes by Services, and has one more option.
fn gateway_with(namespace: &str, option: &str, value: &str) -> Value {
    let mut gateway = workload("StatefulSet", "slimfaas", "slimfaas gateway");
    gateway["metadata"]["namespace"] = json!(namespace);
    let template = &mut gateway["spec"]["template"];
    template["metadata"]["labels"] = json!({"app.kubernetes.io/name": "slimfaas"});
    template["spec"]["containers"][0]["env"] = json!([
        {"name": "SlimFaas__Services__Ports", "value": "20000-20999"},
        {"name": option, "value": value},
    ]);
    gateway
}

#[test]
fn a_group_joins_the_default_installation_and_must_have_no_other() {
    use NamespaceGroups::{Assumed, Declared};
    const UNSERVED: &str = "no gateway serves";
    const SHARED: &str = "also serves the namespace shop";

    let default = gateway_with(
        "a",
        "SlimFaas__NamespaceLabel",
        "slimfaas.io/served-by=default",
    );
    let other = gateway_with("b", "SlimFaas__NamespaceLabel", "team=b");
    let mut group = annotated(namespace(), "Group", "shop");
    group["metadata"]["labels"] = json!({"team": "b"});
    let mut labelled = group.clone();
    labelled["metadata"]["labels"]["slimfaas.io/served-by"] = json!("b");

    for (mut objects, groups, expected) in [
        (vec![], Declared, Some(UNSERVED)),
        (vec![], Assumed, None),
        (vec![group.clone()], Declared, None),
        (vec![group, other.clone()], Declared, Some(SHARED)),
        (vec![labelled, other], Declared, None),
    ] {
        objects.extend([default.clone(), function("web")]);

        let examination = Examination::new(objects, Origin::Manifests, "shop", groups);

        let findings = format!("{:?}", examination.finish(&[]).findings);
        let found = [UNSERVED, SHARED]
            .into_iter()
            .find(|text| findings.contains(text));
        assert_eq!(found, expected, "{findings}");
    }
}

#[test]
fn warns_of_discovery_through_the_api_server() {
    let role = json!({
        "kind": "Role", "metadata": {"name": "reader"},
        "rules": [{"resources": ["pods"], "verbs": ["list"]}],
    });
    let binding = json!({
        "kind": "RoleBinding", "metadata": {"name": "reader"},
        "roleRef": {"kind": "Role", "name": "reader"}, "subjects": [{"name": "default"}],
    });

    for (namespace, expected) in [("shop", true), ("other", false)] {
        let report = as_group(vec![
            deployment("router", "serve"),
            service("router", "http"),
            patched(role.clone(), json!({"metadata": {"namespace": namespace}})),
            binding.clone(),
        ]);

        let findings = format!("{:?}", report.findings);
        assert_eq!(findings.contains("discover pods"), expected, "{findings}");
    }
}

#[test]
fn counts_members_apart_from_functions() {
    let report = as_group(vec![
        on_pods(deployment("web", "serve"), "Function", "true"),
        deployment("worker", "celery"),
        database("Retain"),
    ]);

    assert_eq!(report.functions, 1);
    assert_eq!(report.members, 3);
}

#[test]
fn a_custom_kind_sleeps_once_the_chart_lists_it() {
    let mut rollout = workload("Rollout", "web", "serve");
    rollout["apiVersion"] = json!("argoproj.io/v1alpha1");
    check(&[&rollout], None);

    let report = as_group(vec![rollout, service("web", "http")]);
    assert_eq!(report.groups[0].sleeps.len(), 1);
    assert_eq!(report.findings.len(), 1);
    assert!(report.findings[0].message.contains("resource: rollouts"));
}

#[test]
fn the_preview_names_the_extension_that_only_a_worker_may_get() {
    let report = as_group(vec![
        deployment("a", "sleep infinity"),
        deployment("web", "serve"),
        service("web", "http"),
    ]);

    for (name, expected) in [("/a", Some(600)), ("/web", None)] {
        let mut members = report.groups[0].sleeps.iter();
        let member = members.find(|member| member.object.ends_with(name));
        assert_eq!(member.unwrap().extended_grace_seconds, expected, "{name}");
    }
}

#[test]
fn the_preview_promises_only_a_declared_grace_period() {
    let plain = deployment("a", "sleep infinity");
    let with_period = |seconds: u32| {
        let pod = json!({"terminationGracePeriodSeconds": seconds});
        patched(plain.clone(), json!({"spec": {"template": {"spec": pod}}}))
    };
    let recreate = json!({"spec": {"strategy": {"type": "Recreate"}}});

    for (member, port, expected) in [
        (plain.clone(), "metrics", 30),
        (plain.clone(), "http", 30),
        (with_period(30), "metrics", 30),
        (with_period(1), "metrics", 1),
        (annotated(with_period(1), "DrainSeconds", "90"), "http", 90),
        (annotated(plain.clone(), "DrainSeconds", "0"), "metrics", 30),
        (patched(plain.clone(), recreate), "metrics", 30),
    ] {
        let report = as_group(vec![
            member,
            service("a", port),
            deployment("web", "serve"),
            service("web", "http"),
        ]);

        let first = &report.groups[0].sleeps[0];
        assert_eq!(first.grace_seconds, expected);
    }
}

#[test]
fn a_possible_cluster_is_drained_only_by_its_own_annotation() {
    let parallel = json!({"spec": {"podManagementPolicy": "Parallel"}});
    let group = annotated(namespace(), "Group", "shop");

    // Without a grace period, the member stays up.
    for (inherited, member, port, expected) in [
        ("90", quorum(), "sql", None),
        ("10", quorum(), "sql", Some(30)),
        (
            "90",
            annotated(quorum(), "DrainSeconds", "0"),
            "sql",
            Some(30),
        ),
        (
            "90",
            annotated(quorum(), "DrainSeconds", "90"),
            "sql",
            Some(90),
        ),
        (
            "90",
            on_pods(quorum(), "DrainSeconds", "60"),
            "sql",
            Some(60),
        ),
        ("90", patched(quorum(), parallel), "sql", Some(90)),
        ("90", quorum(), "metrics", Some(90)),
        ("90", database("Retain"), "sql", Some(90)),
    ] {
        let report = as_group(vec![
            annotated(group.clone(), "DrainSeconds", inherited),
            annotated(member, "SafeToStop", "true"),
            service("db", port),
            deployment("web", "serve"),
            service("web", "http"),
        ]);

        let mut sleeps = report.groups[0].sleeps.iter();
        let db = sleeps.find(|member| member.object.ends_with("/db"));
        assert_eq!(db.map(|db| db.grace_seconds), expected, "{port}");

        let mut obstacles = report.groups[0].stays_up.iter();
        let is_explained = obstacles.any(|obstacle| obstacle.reason.contains("DrainSeconds"));
        assert_eq!(is_explained, expected.is_none());
    }
}

#[test]
fn warns_of_a_drain_that_would_put_two_pods_on_one_claim() {
    let member = annotated(function("web"), "DrainSeconds", "90");
    let mut member = annotated(member, "SafeToStop", "true");
    let pod = &mut member["spec"]["template"]["spec"];
    pod["volumes"] = json!([{"name": "files", "persistentVolumeClaim": {"claimName": "a"}}]);
    pod["containers"][0]["volumeMounts"] = json!([{"name": "files", "mountPath": "/files"}]);

    for (mode, expected) in [
        ("ReadWriteOnce", Some("terminationGracePeriodSeconds: 90")),
        ("ReadWriteMany", None),
    ] {
        let spec = json!({"accessModes": [mode]});
        check(
            &[&member, &object("v1", "PersistentVolumeClaim", "a", spec)],
            expected,
        );
    }
}

#[test]
fn data_that_is_named_after_the_pod_needs_a_stateful_set() {
    for (kind, expected) in [("StatefulSet", None), ("Deployment", Some("set hostname"))] {
        let mut broker = workload(kind, "broker", "rabbitmq-server");
        let pod = &mut broker["spec"]["template"]["spec"];
        pod["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "a"}}]);
        pod["containers"][0]["volumeMounts"] =
            json!([{"name": "data", "mountPath": "/var/lib/rabbitmq"}]);

        let report = as_group(vec![broker, service("broker", "amqp")]);
        match (report.groups[0].stays_up.as_slice(), expected) {
            ([], None) => {}
            ([obstacle], Some(text)) if obstacle.reason.contains(text) => {}
            (found, _) => panic!("expected {expected:?}, found {found:?}"),
        }
    }
}

#[test]
fn a_member_that_serves_an_admission_webhook_stays_up_until_it_consents_itself() {
    let webhook = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration",
        "metadata": {"name": "policy"},
        "webhooks": [{"clientConfig": {"service": {"namespace": "shop", "name": "policy"}}}],
    });
    let consent = json!({"SlimFaas/SafeToStop": "true"});
    let namespace = json!({
        "apiVersion": "v1", "kind": "Namespace",
        "metadata": {"name": "shop", "annotations": consent},
    });
    let stays_up = |member: Value| {
        let report = as_group(vec![
            member,
            service("policy", "http"),
            webhook.clone(),
            namespace.clone(),
        ]);
        let mut findings = report.findings.iter();
        findings.any(|finding| {
            finding
                .message
                .contains("MutatingWebhookConfiguration policy")
        })
    };

    let member = deployment("policy", "serve");
    assert!(stays_up(member.clone()));
    assert!(!stays_up(with_metadata(
        member,
        json!({"annotations": consent})
    )));
}

#[test]
fn the_group_of_a_webhook_stays_up_during_off_until_a_workload_consents() {
    let webhook = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration",
        "metadata": {"name": "policy"},
        "webhooks": [{"clientConfig": {"service": {"namespace": "shop", "name": "policy"}}}],
    });

    for (consenting, expected) in [("", 2), ("rules", 1), ("policy", 0)] {
        let mut objects = vec![webhook.clone()];
        for name in ["policy", "rules"] {
            let mut member = deployment(name, "serve");
            if name == consenting {
                member["metadata"]["annotations"] = json!({"SlimFaas/SafeToStop": "true"});
            }
            objects.extend([member, service(name, "http")]);
        }

        let report = as_group(objects);
        assert_eq!(report.groups[0].stays_up.len(), expected, "{consenting}");
    }
}

#[test]
fn the_group_of_a_webhook_stays_up_whichever_host_its_url_has() {
    let addresses = json!({"clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7", "fd00::7"]});

    for (host, expected) in [
        ("policy.shop", 2),
        ("10.96.0.7", 2),
        ("[fd00::7]", 2),
        ("10.96.0.8", 0),
        ("policy.example", 0),
    ] {
        let webhook = json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration",
            "metadata": {"name": "policy"},
            "webhooks": [{"clientConfig": {"url": format!("https://{host}:8443/mutate")}}],
        });

        let report = as_group(vec![
            webhook,
            deployment("policy", "serve"),
            patched(service("policy", "http"), json!({"spec": addresses})),
            deployment("rules", "serve"),
            service("rules", "http"),
        ]);
        assert_eq!(report.groups[0].stays_up.len(), expected, "{host}");
    }
}

fn with_metadata(object: Value, metadata: Value) -> Value {
    patched(object, json!({"metadata": metadata}))
}

#[test]
fn names_gateways_and_functions_that_a_mesh_breaks() {
    let linkerd = json!({"annotations": {"linkerd.io/inject": "enabled"}});
    let linkerd = with_metadata(namespace(), linkerd);
    let ambient = json!({"labels": {"istio.io/dataplane-mode": "ambient"}});
    let ambient = with_metadata(namespace(), ambient);

    let public = on_pods(deployment("web", "serve"), "Function", "true");
    let public = on_pods(public, "Port", "80");
    let private = on_pods(public.clone(), "DefaultVisibility", "Private");
    check(&[&ambient, &public], None);
    check(&[&linkerd, &private], None);
    check(&[&ambient, &private], Some("drops all its callers"));

    let gateway = workload("StatefulSet", "slimfaas", "slimfaas gateway");
    let findings = as_declared(vec![linkerd, gateway]).findings;
    let names_mesh = |finding: &Finding| finding.message.contains("get a Linkerd sidecar");
    assert!(findings.iter().any(names_mesh), "{findings:?}");
}

fn destination_rule(host: &str) -> Value {
    let spec = json!({"host": host, "subsets": [{"name": "v1"}]});
    object("networking.istio.io/v1", "DestinationRule", "web", spec)
}

#[test]
fn names_what_a_mesh_keeps_from_sleeping() {
    let istio = json!({"labels": {"istio-injection": "enabled"}});
    let istio = with_metadata(namespace(), istio);
    let woken = on_pods(function("web"), "WakeOnService", "true");
    let frozen = on_pods(function("web"), "FreezeSeconds", "60");
    let plain = service("web", "http");
    let proxied = patched(plain.clone(), json!({"spec": {"selector": null}}));
    let proxied = annotated(proxied, "Service", "web");

    let stays_up = Some("an Istio sidecar, so it stays up");
    check(&[&istio, &woken, &plain], stays_up);
    check(&[&istio, &function("web"), &proxied], stays_up);
    check(&[&istio, &frozen], Some("since it is in a service mesh"));

    let rule = destination_rule("web.shop.svc.cluster.local");
    check(&[&rule, &woken, &plain], Some("divides it into subsets"));
    let foreign = with_metadata(rule, json!({"namespace": "edge"}));
    check(&[&foreign, &woken, &plain], Some("does not read this rule"));
}

fn udp_service(name: &str) -> Value {
    let ports = json!([{"port": 80}, {"name": "statsd", "port": 8125, "protocol": "UDP"}]);
    patched(service(name, "http"), json!({"spec": {"ports": ports}}))
}

#[test]
fn a_member_that_never_stops_does_not_limit_its_group() {
    let kept = on_pods(deployment("db", "serve"), "ReplicasMin", "1");
    let lowered = r#"{"TimeZoneID": "UTC",
        "Default": {"ScaleDownTimeout": [{"Time": "20:00", "Value": 60, "ReplicasMin": 0}]}}"#;

    for (member, ability) in [
        (kept.clone(), "OnDemand"),
        (database("Delete"), "OnDemand"),
        (on_pods(kept, "Schedule", lowered), "Scheduled"),
        (deployment("db", "serve"), "Scheduled"),
    ] {
        let mut on_node = member.clone();
        on_node["spec"]["template"]["spec"]["containers"][0]["ports"] =
            json!([{"containerPort": 80, "hostPort": 80}]);

        for mut objects in [vec![member, udp_service("db")], vec![on_node]] {
            objects.extend([deployment("web", "serve"), service("web", "http")]);
            let report = as_group(objects);
            let group = &report.groups[0];
            assert_eq!(json!(group.ability), ability, "{group:?}");
        }
    }
}

#[test]
fn a_limit_is_only_a_note_in_a_group_that_its_schedule_stops() {
    for (mode, severity) in [
        ("Off", Severity::Note),
        ("OnClick", Severity::Note),
        ("Awake", Severity::Warning),
    ] {
        let schedule = json!({"TimeZoneID": "UTC", "Periods": [{"Mode": mode}]}).to_string();
        let report = as_group(vec![
            on_pods(deployment("mailer", "send"), "Schedule", &schedule),
            deployment("web", "serve"),
            udp_service("web"),
        ]);

        let mut findings = report.findings.iter();
        let limit = findings.find(|finding| finding.message.contains("UDP"));
        assert_eq!(limit.unwrap().severity, severity, "{mode}");
    }
}

#[test]
fn previews_that_a_member_that_requests_cannot_wake_limits_its_group_to_schedules() {
    let mut on_node = deployment("a", "serve");
    on_node["spec"]["template"]["spec"]["containers"][0]["ports"] =
        json!([{"containerPort": 80, "hostPort": 80}]);

    for (limit, cause, sleeping) in [
        (destination_rule("web"), "subsets", 2),
        (on_node, "hostPort", 3),
    ] {
        let report = as_group(vec![
            deployment("web", "serve"),
            service("web", "http"),
            deployment("mailer", "send"),
            database("Delete"),
            limit,
        ]);

        let group = &report.groups[0];
        assert_eq!(json!(group.ability), "Scheduled");
        assert_eq!(group.sleeps.len(), sleeping, "{group:?}");
        assert!(group.stays_up[0].reason.contains("whenScaled"), "{group:?}");
        let mut findings = report.findings.iter();
        assert!(findings.any(|finding| finding.message.contains(cause)));
    }
}

#[test]
fn a_gateway_in_ambient_mode_is_fine_in_a_cluster_without_agents() {
    let ambient = json!({"labels": {"istio.io/dataplane-mode": "ambient"}});
    let objects = vec![
        with_metadata(namespace(), ambient),
        workload("StatefulSet", "slimfaas", "slimfaas gateway"),
    ];

    for (origin, expected) in [(Origin::Cluster, false), (Origin::Manifests, true)] {
        let report = Examination::new(objects.clone(), origin, "shop", NamespaceGroups::Declared);
        let findings = report.finish(&[]).findings;
        let names_mesh = |finding: &Finding| finding.message.contains("ambient mode");
        assert_eq!(findings.iter().any(names_mesh), expected, "{findings:?}");
    }
}

#[test]
fn a_load_balancer_that_targets_pods_wakes_only_by_a_service_without_a_selector() {
    let function = on_pods(deployment("web", "serve"), "Function", "true");
    let function = on_pods(function, "Port", "80");
    let switched = on_pods(function.clone(), "WakeOnService", "true");
    let ip_targets = json!({"annotations": {"alb.ingress.kubernetes.io/target-type": "ip"}});
    let plain = service("web", "http");
    let targeted = with_metadata(plain.clone(), ip_targets.clone());

    check(&[&switched, &plain], None);
    check(&[&switched, &targeted], Some("targets its pods directly"));

    let backend = json!({"defaultBackend": {"service": {"name": "web"}}});
    let ingress = object("networking.k8s.io/v1", "Ingress", "edge", backend);
    check(&[&switched, &plain, &ingress], None);
    let ingress = with_metadata(ingress, ip_targets);
    check(
        &[&switched, &plain, &ingress],
        Some("targets its pods directly"),
    );

    let proxied = patched(targeted, json!({"spec": {"selector": null}}));
    let proxied = annotated(proxied, "Service", "web");
    check(&[&function, &proxied, &ingress], None);
}

#[test]
fn a_function_of_several_named_pods_needs_consent_unless_load_adds_them() {
    let set = json!({"kind": "StatefulSet", "spec": {"replicas": 3}});
    let set = patched(function("db"), set);

    check(&[&set], Some("may be a cluster"));
    check(&[&annotated(set.clone(), "SafeToStop", "true")], None);
    check(&[&on_pods(set, "Scale", r#"{"ReplicaMax": 3}"#)], None);
}

#[test]
fn a_deployment_with_a_claim_for_one_pod_stays_up_until_its_owner_consents() {
    let plain = deployment("db", "serve");
    let consenting = annotated(plain.clone(), "SafeToStop", "true");
    let several = patched(plain.clone(), json!({"spec": {"replicas": 2}}));
    let scaled = |limit: &str| on_pods(on_pods(plain.clone(), "Function", "true"), "Scale", limit);

    for (mut member, mode, stays_up) in [
        (plain.clone(), "ReadWriteOnce", true),
        (plain.clone(), "ReadWriteOncePod", false),
        (plain.clone(), "ReadWriteMany", false),
        (consenting, "ReadWriteOnce", false),
        (several, "ReadWriteOnce", false),
        (scaled(r#"{"ReplicaMax": 3}"#), "ReadWriteOnce", false),
        (scaled(r#"{"ReplicaMax": 1}"#), "ReadWriteOnce", true),
        (
            workload("StatefulSet", "db", "serve"),
            "ReadWriteOnce",
            false,
        ),
    ] {
        let pod = &mut member["spec"]["template"]["spec"];
        pod["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "a"}}]);
        pod["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
        let spec = json!({"accessModes": [mode]});
        let claim = object("v1", "PersistentVolumeClaim", "a", spec);

        let report = as_group(vec![member.clone(), service("db", "tcp"), claim]);

        let group = &report.groups[0];
        let mut obstacles = group.stays_up.iter();
        let is_named = obstacles.any(|found| found.reason.contains("two pods on its volume"));
        assert_eq!(is_named, stays_up, "{mode} {member}");
        assert_eq!(group.sleeps.is_empty(), stays_up, "{mode} {member}");
    }
}

/// Returns a function at zero replicas, whose claim is not among the objects.
fn stopped_function_with_claim() -> Value {
    let mut function = patched(function("web"), json!({"spec": {"replicas": 0}}));
    let pod = &mut function["spec"]["template"]["spec"];
    pod["volumes"] = json!([{"name": "files", "persistentVolumeClaim": {"claimName": "a"}}]);
    pod["containers"][0]["volumeMounts"] = json!([{"name": "files", "mountPath": "/files"}]);
    function
}

#[test]
fn a_function_that_stays_up_for_its_claim_is_no_error() {
    let objects = vec![stopped_function_with_claim()];
    let report = as_declared(objects);

    let [finding] = &report.findings[..] else {
        panic!("{:?}", report.findings);
    };
    assert_eq!(finding.severity, Severity::Warning);
    assert!(finding.message.contains("two pods"), "{finding:?}");
}

#[test]
fn an_unknown_claim_ends_no_sleep() {
    let sleep = json!({"from": 1, "to": 0, "since": 0});
    let record = json!({"gateway": "slimfaas", "uid": "web", "sleep": sleep});
    let records = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "slimfaas-sleep"},
        "data": {"deployment.web": record.to_string()},
    });
    let asleep = stopped_function_with_claim();
    let woken = patched(asleep.clone(), json!({"spec": {"replicas": 1}}));

    check(&[&asleep, &records], None);
    check(&[&woken, &records], Some("two pods on its volume"));
}

#[test]
fn keda_keeps_its_target_up_whether_its_resource_or_its_autoscaler_is_read() {
    let spec = json!({"scaleTargetRef": {"name": "worker"}, "minReplicaCount": 1});
    let target = json!({"scaleTargetRef": {"kind": "Deployment", "name": "worker"}});
    let owners = json!([{"kind": "ScaledObject", "name": "jobs", "controller": true}]);
    let autoscaler = object("autoscaling/v2", "HorizontalPodAutoscaler", "jobs", target);

    for scaler in [
        object("keda.sh/v1alpha1", "ScaledObject", "jobs", spec.clone()),
        object("http.keda.sh/v1alpha1", "HTTPScaledObject", "jobs", spec),
        with_metadata(autoscaler, json!({"ownerReferences": owners})),
    ] {
        let report = as_group(vec![
            scaler,
            deployment("worker", "work"),
            deployment("web", "serve"),
            service("web", "http"),
        ]);

        let [obstacle] = &report.groups[0].stays_up[..] else {
            panic!("{:?}", report.groups);
        };
        assert_eq!(obstacle.object, "Deployment shop/worker");
        assert!(obstacle.reason.contains("operators={keda}"), "{obstacle:?}");
    }
}

#[test]
fn suggests_the_annotation_for_another_prefix() {
    for key in ["slimfaas.io/group", "slimfaas/group"] {
        let annotated = json!({"metadata": {"annotations": {key: "shop"}}});
        let on_template = json!({"spec": {"template": annotated}});

        for object in [
            patched(namespace(), annotated),
            patched(deployment("web", "serve"), on_template),
        ] {
            check(&[&object], Some("did you mean SlimFaas/Group?"));
        }
    }
}

#[test]
fn rejects_a_monitor_rule_that_covers_all_paths() {
    for (rule, expected) in [("Path:/", Some("use Monitor:")), ("Path:/up", None)] {
        check(&[&on_pods(function("web"), "NoWake", rule)], expected);
    }
}

#[test]
fn a_dry_run_belongs_on_the_namespace() {
    check(&[&annotated(namespace(), "DryRun", "true")], None);
    let web = on_pods(function("web"), "DryRun", "true");
    check(&[&web], Some("move it to the Namespace"));
}

#[test]
fn a_client_pod_in_another_namespace_is_no_group() {
    let client = object(
        "v1",
        "Pod",
        "client",
        json!({"containers": [{"name": "main"}]}),
    );
    let in_staging = json!({"metadata": {"namespace": "staging"}});

    let report = as_group(vec![
        object("v1", "Namespace", "staging", json!({})),
        patched(deployment("web", "serve"), in_staging),
        client,
    ]);

    let groups: Vec<_> = report.groups.iter().map(|preview| &preview.group).collect();
    assert_eq!(groups, ["staging/staging"]);
}

#[test]
fn a_namespace_that_the_policy_selects_needs_no_group_of_its_own() {
    let policy = json!({
        "matchLabels": {"env": "test"}, "except": [],
        "joins": {"key": "served", "value": "yes"}, "annotations": {},
    });
    let gateway = gateway_with("a", "SlimFaas__NamespacePolicy", &policy.to_string());

    for (env, is_reported) in [("test", false), ("production", true)] {
        let labelled = patched(namespace(), json!({"metadata": {"labels": {"env": env}}}));
        let objects = vec![gateway.clone(), annotated(labelled, "Paused", "Up")];

        let findings = format!("{:?}", as_declared(objects).findings);
        assert_eq!(
            findings.contains("without SlimFaas/Group"),
            is_reported,
            "{findings}"
        );
    }
}

/// Returns the workload of a gateway in `slimfaas` that takes its options from a `source`.
fn gateway_with_options_in(source: &Value) -> Value {
    let mut gateway = workload("StatefulSet", "slimfaas", "slimfaas gateway");
    gateway["metadata"]["namespace"] = json!("slimfaas");
    gateway["spec"]["template"]["spec"]["containers"][0]["envFrom"] = json!([source]);
    gateway
}

#[test]
fn reads_the_options_of_a_gateway_from_a_config_map_of_the_cluster() {
    let gateway = gateway_with_options_in(&json!({"configMapRef": {"name": "options"}}));
    let references = option_references(std::slice::from_ref(&gateway));
    let reference = references.first().unwrap();
    let options = json!({
        "kind": reference.kind,
        "metadata": {"namespace": reference.namespace, "name": reference.name},
        "data": {"SlimFaas__NamespaceLabel": "served=yes"},
    });
    let served = patched(
        namespace(),
        json!({"metadata": {"labels": {"served": "yes"}}}),
    );

    let objects = vec![gateway, options, served];
    let examination = Examination::new(objects, Origin::Cluster, "shop", NamespaceGroups::Declared);

    assert_eq!(examination.finish(&[]).installations, 1);
}

#[test]
fn says_that_the_options_in_a_secret_are_not_examined() {
    let gateway = gateway_with_options_in(&json!({"secretRef": {"name": "options"}}));

    let findings = as_group(vec![gateway]).findings;

    let mut messages = findings.iter().map(|finding| &finding.message);
    assert!(messages.any(|message| message.contains("Secret options were not examined")));
}

#[test]
fn reports_a_namespace_that_exceeds_its_budget() {
    let objects = vec![function("orders")];
    let mut examination =
        Examination::new(objects, Origin::Cluster, "shop", NamespaceGroups::Declared);
    for reference in examination.data_references() {
        examination.extend(vec![json!({
            "kind": reference.kind,
            "metadata": {"namespace": reference.namespace, "name": reference.name},
            "data": {"notEvaluable": "too many selectors"},
        })]);
    }

    let findings = examination.finish(&[]).findings;

    let mut messages = findings.iter().map(|finding| &finding.message);
    assert!(messages.any(|message| message.ends_with("stays awake: too many selectors")));
}

#[test]
fn the_published_address_tells_which_controller_serves_an_ingress() {
    let placed = |object: Value, namespace: &str, address: &str| {
        let status = json!({"loadBalancer": {"ingress": [{"ip": address}]}});
        patched(
            object,
            json!({"metadata": {"namespace": namespace}, "status": status}),
        )
    };
    let mut gateway = gateway_with("own", "SlimFaas__NamespaceLabel", "served=yes");
    gateway["spec"]["template"]["metadata"]["labels"]["app"] = json!("slimfaas");
    let mut objects = vec![
        gateway,
        placed(service("slimfaas", "http"), "own", "192.0.2.9"),
    ];
    for (name, namespace, address) in [
        ("traefik", "own", "192.0.2.1"),
        ("ingress-nginx", "edge", "192.0.2.2"),
        ("homemade", "edge", "192.0.2.3"),
    ] {
        let in_namespace = json!({"metadata": {"namespace": namespace}});
        objects.push(patched(deployment(name, "serve"), in_namespace));
        objects.push(placed(service(name, "http"), namespace, address));
    }

    for (address, expected) in [
        ("192.0.2.1", None),
        ("192.0.2.2", Some("SlimFaas__ProxyNamespaces")),
        ("192.0.2.3", Some("SlimFaas__TrustedProxies")),
        ("192.0.2.4", None),
    ] {
        let spec = json!({"defaultBackend": {"service": {"name": "slimfaas"}}});
        let ingress = object("networking.k8s.io/v1", "Ingress", "slimfaas", spec);
        let mut objects = objects.clone();
        objects.push(placed(ingress, "own", address));

        let examination = Examination::new(objects, Origin::Cluster, "", NamespaceGroups::Declared);

        let findings = examination.finish(&[]).findings;
        let mut messages = findings.iter().map(|finding| &finding.message);
        let warning = messages.find(|message| message.contains("count as one client"));
        let option = warning.and_then(|message| message.rsplit(' ').next());
        assert_eq!(option, expected, "{address}");

        // No Service has this address, so the controller that is not trusted may be the right one.
        let names_candidate = findings.iter().any(|finding| {
            finding.severity == Severity::Note
                && finding.message.contains("Deployment edge/ingress-nginx")
        });
        assert_eq!(names_candidate, address == "192.0.2.4", "{address}");
    }
}
