//! The policies of the member `shop/db`, whose port 5432 is named `sql`, and of its caller `web`.

use serde_json::{Value, json};
use slimfaas_config::annotations::{NamespaceAnnotations, RELAYED_CALLERS, SAFE_TO_STOP};
use slimfaas_ebpf::contract::IdentityEntry;
use slimfaas_kube_objects::decode::Decode;
use slimfaas_kube_objects::extensions::{CalledService, ExtensionFacts};
use slimfaas_kube_objects::fixtures::{decoded, outlined};
use slimfaas_kube_objects::services::ServiceFacts;
use slimfaas_model::plan::{Conflict, ScaleToZero};
use slimfaas_registry::listing::{Excess, ListState};

use super::*;
use crate::index::Index;
use crate::index::tests::index as empty_index;

const WEB: &str = "10.0.0.1";
const OTHER: &str = "10.0.0.2";
const EXTERNAL: &str = "192.0.2.1";
/// The address from which Istio's sidecar connects to its own pod.
const PROXY_OF_GATEWAY: &str = "127.0.0.6";

fn object<T: Decode>(namespace: &str, name: &str, spec: &Value) -> T {
    let metadata = json!({"namespace": namespace, "name": name, "uid": name});
    decoded(&json!({"metadata": metadata, "spec": spec}))
}

fn pod(name: &str, ip: Option<&str>) -> PodFacts {
    let object = json!({
        "metadata": {"namespace": "shop", "name": name, "uid": name, "labels": {"app": name}},
        "spec": {"nodeName": "node", "containers": [{"name": "main"}]},
        "status": {"podIP": ip},
    });
    PodFacts::of(&decoded(&object)).unwrap()
}

/// Returns an index with one policy for the pods `app`. Its `rules` are YAML.
fn with_policy(app: &str, rules: &str) -> Index {
    let mut index = empty_index();
    index.policies.set_gateway(PolicyGateway {
        namespace: "gateway".to_owned(),
        labels: CompactLabels::of(&[("app".to_owned(), "gateway".to_owned())].into()),
        ports: 7000..=7999,
        scope: WatchScope::Cluster,
    });

    for name in ["db", "web"] {
        let container = json!({"name": name, "ports": [{"name": "sql", "containerPort": 5432}]});
        let template = json!({
            "metadata": {"labels": {"app": name}, "annotations": {"SlimFaas/Group": "shop"}},
            "spec": {"containers": [container]},
        });
        let spec = json!({"selector": {}, "template": template});
        index.put_workload(Workload::of_deployment(object("shop", name, &spec)).unwrap());
    }
    let service = json!({"selector": {"app": "db"}, "ports": [{"port": 5432}]});
    index.set_service(
        &"db".into(),
        ServiceFacts::of(object("shop", "db", &service)),
    );
    index.put_pod(pod("web", Some(WEB)));
    index.put_pod(pod("other", Some(OTHER)));

    let rules = rules
        .replace("WEB", "podSelector: {matchLabels: {app: web}}")
        .replace(
            "GATEWAY",
            "namespaceSelector: {matchLabels: {NAME: gateway}}",
        )
        .replace("EDGE", "namespaceSelector: {matchLabels: {NAME: edge}}")
        .replace("NAME", "kubernetes.io/metadata.name");
    let mut spec: Value = serde_saphyr::from_str(&rules).unwrap();
    spec["podSelector"] = json!({"matchLabels": {"app": app}});
    let namespace = if app == "gateway" { "gateway" } else { "shop" };
    index
        .policies
        .put(PolicyFacts::of(object(namespace, "policy", &spec)).unwrap());
    index
}

fn verdict(index: &Index, address: &str, identity: Option<&IdentityEntry>) -> PolicyVerdict {
    let gateway = ThisGateway {
        namespace: "gateway",
        pod_name: "gateway",
        workload: None,
    };
    let query = PolicyQuery {
        address: address.parse().unwrap(),
        identity,
        function: &FunctionId::new("shop", "db"),
        port: 5432,
        entrance: Entrance::Service,
    };
    index.check_policies(query, gateway)
}

fn conflict(index: &mut Index) -> Option<PolicyConflict> {
    let plan = index.plan(&FunctionId::new("shop", "db")).unwrap();
    let found = plan.conflicts.iter().find_map(|conflict| match conflict {
        Conflict::NetworkPolicy(conflict) => Some(conflict.clone()),
        _ => None,
    });
    assert_eq!(plan.traffic.is_switched(), found.is_none());
    found
}

#[track_caller]
fn check_callers(app: &str, rules: &str, expected: &[&str]) {
    let index = with_policy(app, rules);
    let mut callers = vec![WEB, OTHER, EXTERNAL];
    callers.retain(|address| verdict(&index, address, None).is_allowed());
    assert_eq!(callers, expected);
}

#[track_caller]
fn check_conflict(app: &str, rules: &str, expected: Option<&str>) {
    let found = conflict(&mut with_policy(app, rules)).map(|conflict| conflict.to_string());
    match (&found, expected) {
        (Some(found), Some(expected)) => assert!(found.contains(expected), "{found}"),
        _ => assert_eq!(found.as_deref(), expected),
    }
}

#[test]
fn a_policy_that_selects_a_label_added_at_run_time_is_a_conflict() {
    let mut index = with_policy("primary", "ingress: [{from: [{WEB}, {GATEWAY}]}]");
    assert_eq!(conflict(&mut index), None);

    let owner = json!({
        "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "db-5d8", "uid": "set",
        "controller": true,
    });
    let relabeled = json!({
        "metadata": {
            "namespace": "shop", "name": "db-5d8-a", "uid": "a", "ownerReferences": [owner],
            "labels": {"app": "primary", "pod-template-hash": "5d8"},
        },
        "spec": {"nodeName": "node", "containers": [{"name": "db"}]},
    });
    index.put_pod(PodFacts::of(&decoded(&relabeled)).unwrap());

    let expected = PolicyConflict::NotEvaluable("shop/policy".to_owned());
    assert_eq!(conflict(&mut index), Some(expected));
}

#[test]
fn the_gateway_admits_the_callers_that_the_network_would() {
    let all = &[WEB, OTHER, EXTERNAL];
    check_callers("db", "ingress: [{ports: [{port: sql}]}]", all);
    check_callers(
        "db",
        "ingress: [{ports: [{port: 5000, endPort: 6000}]}]",
        all,
    );
    check_callers("db", "ingress: [{ports: [{port: 80}]}]", &[]);
    check_callers("db", "ingress: [{ports: [{protocol: UDP}]}]", &[]);
    check_callers("db", "ingress: []", &[]);
    check_callers("web", "ingress: []", all);
    check_callers("db", "ingress: [{from: [{WEB}]}]", &[WEB]);
    check_callers("db", "ingress: [{from: [{WEB, EDGE}]}]", &[]);
    check_callers(
        "db",
        "ingress: [{from: [{namespaceSelector: {}}]}]",
        &[WEB, OTHER],
    );
    check_callers("web", "policyTypes: [Egress]", &[OTHER, EXTERNAL]);
    check_callers("web", "egress: [{to: [{GATEWAY}]}]", &[OTHER, EXTERNAL]);

    let block = "ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0, except: [10.0.0.0/8]}}]}]";
    check_callers("db", block, &[EXTERNAL]);
    let not_web = "ingress: [{from: [{podSelector: \
                   {matchExpressions: [{key: app, operator: NotIn, values: [web]}]}}]}]";
    check_callers("db", not_web, &[OTHER]);
}

#[test]
fn a_policy_that_the_detour_would_break_is_a_conflict() {
    let blocks_gateway = Some("policy keeps the gateways from port 5432");
    let blocks_callers = Some("policy keeps callers from the gateways");
    let not_evaluable = Some("cannot evaluate the NetworkPolicy shop/policy");

    check_conflict(
        "db",
        "{ingress: [{ports: [{port: 5432}]}], egress: [{}]}",
        None,
    );
    check_conflict("db", "ingress: []", None);
    check_conflict("db", "ingress: [{from: [{WEB}]}]", blocks_gateway);
    check_conflict("db", "ingress: [{from: [{WEB}, {EDGE}, {GATEWAY}]}]", None);
    check_conflict("db", "ingress: [{from: [{WEB, EDGE}, {GATEWAY}]}]", None);
    check_conflict(
        "web",
        "egress: [{to: [{ipBlock: {cidr: 10.0.0.0/8}}]}]",
        not_evaluable,
    );
    check_conflict("web", "egress: [{ports: [{port: 53}]}]", None);
    check_conflict("web", "egress: [{ports: [{port: 5432}]}]", blocks_callers);
    check_conflict(
        "web",
        "egress: [{to: [{podSelector: {}}, {GATEWAY}]}]",
        None,
    );
    check_conflict("gateway", "policyTypes: [Egress]", blocks_gateway);
    check_conflict(
        "gateway",
        "ingress: [{ports: [{port: 7000}]}]",
        blocks_callers,
    );
    check_conflict(
        "gateway",
        "ingress: [{ports: [{port: 7000, endPort: 7999}]}]",
        None,
    );
}

#[test]
fn an_identity_names_its_namespace_and_overrides_a_reused_address() {
    let index = with_policy("db", "ingress: [{from: [{WEB}, {EDGE}]}]");

    for (namespace, expected) in [
        ("edge", PolicyVerdict::ALLOW),
        ("bank", PolicyVerdict::DENY),
    ] {
        let identity = IdentityEntry {
            namespace: namespace_digest(namespace),
            ..IdentityEntry::default()
        };
        assert_eq!(verdict(&index, WEB, Some(&identity)), expected);
    }
}

#[test]
fn the_policies_of_a_pod_apply_to_its_secondary_address() {
    let secondary = "fd00::1";
    let mut index = with_policy("web", "policyTypes: [Egress]");
    index.put_pod(PodFacts {
        secondary_ip: secondary.parse().ok(),
        ..pod("web", Some(WEB))
    });
    assert_eq!(verdict(&index, secondary, None), PolicyVerdict::DENY);

    index.put_pod(pod("web", Some(WEB)));
    assert_eq!(verdict(&index, secondary, None), PolicyVerdict::ALLOW);
}

#[test]
fn a_denial_is_provisional_while_an_admitted_pod_has_no_address() {
    let mut index = with_policy("db", "ingress: [{from: [{WEB}]}]");
    index.put_pod(pod("web", None));
    let early = verdict(&index, WEB, None);
    assert!(early.is_provisional && !early.is_allowed());

    index.put_pod(pod("web", Some(WEB)));
    assert_eq!(verdict(&index, WEB, None), PolicyVerdict::ALLOW);
    assert_eq!(verdict(&index, EXTERNAL, None), PolicyVerdict::DENY);
}

#[test]
fn unlisted_policies_fail_closed() {
    let mut index = with_policy("db", "ingress: [{}]");
    index.policies.note_unlisted("shop");
    assert_eq!(
        verdict(&index, WEB, None).outcome,
        PolicyOutcome::Unreadable
    );
    assert_eq!(
        conflict(&mut index),
        Some(PolicyConflict::Unreadable("shop".to_owned()))
    );

    index.take_policy_changes();
    index.policies.note_listed("shop");
    assert_eq!(index.take_policy_changes().len(), 2);
    assert_eq!(conflict(&mut index), None);
}

#[test]
fn a_large_policy_is_evaluated() {
    let large = format!("ingress: [{{from: [{}]}}]", ["{WEB}"; 600].join(", "));
    check_callers("db", &large, &[WEB]);
    check_callers("none", &large, &[WEB, OTHER, EXTERNAL]);
    check_conflict("none", &large, None);
}

#[test]
fn a_policy_that_is_too_large_to_read_affects_only_the_pods_that_it_selects() {
    for (app, direction, expected) in [
        ("db", "Ingress", PolicyOutcome::Unreadable),
        ("db", "Egress", PolicyOutcome::Allowed),
        ("none", "Ingress", PolicyOutcome::Allowed),
        ("web", "Egress", PolicyOutcome::Denied),
    ] {
        let mut index = with_policy("none", "ingress: []");
        let policy = outlined(&json!({
            "metadata": {"namespace": "shop", "name": "large", "uid": "large"},
            "spec": {"podSelector": {"matchLabels": {"app": app}}, "policyTypes": [direction]},
        }));
        index.policies.put(PolicyFacts::of(policy).unwrap());

        let outcome = verdict(&index, WEB, None).outcome;
        assert_eq!(outcome, expected, "{app} {direction}");
    }
}

#[test]
fn a_relay_in_a_gateways_pod_passes_only_rules_for_everyone() {
    const OWN: &str = "10.0.0.9";

    for (rules, expected) in [
        ("ingress: [{}]", true),
        ("ingress: [{from: [{WEB}, {GATEWAY}]}]", false),
        (
            "ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0, except: [10.0.0.0/8]}}]}]",
            false,
        ),
    ] {
        let mut index = with_policy("db", rules);
        let gateway = PodFacts {
            namespace: "gateway".into(),
            has_sidecars: true,
            ..pod("gateway", Some(OWN))
        };
        index.put_pod(gateway);

        for address in [OWN, PROXY_OF_GATEWAY] {
            let is_allowed = verdict(&index, address, None).is_allowed();
            assert_eq!(is_allowed, expected, "{address} {rules}");
        }
    }
}

#[test]
fn a_gateway_without_a_proxy_passes_the_rules_that_list_it() {
    const OWN: &str = "10.0.0.9";
    let main = json!({"name": "main"});

    for (containers, expected) in [
        (json!([main]), true),
        (json!([main, {"name": "relay"}]), false),
    ] {
        let metadata = json!({
            "namespace": "gateway", "name": "gateway", "uid": "g", "labels": {"app": "gateway"},
        });
        let object = json!({
            "metadata": metadata,
            "spec": {"nodeName": "node", "containers": containers},
            "status": {"podIP": OWN},
        });
        let mut index = with_policy("db", "ingress: [{from: [{GATEWAY}]}]");
        index.put_pod(PodFacts::of(&decoded(&object)).unwrap());

        assert_eq!(verdict(&index, OWN, None).is_allowed(), expected);
    }
}

/// Adds policies that each admit this many `peers` to pods that do not exist.
fn add_unused_policies(index: &mut Index, count: usize, peers: usize) {
    let from = vec![json!({"podSelector": {}}); peers];
    let spec =
        json!({"podSelector": {"matchLabels": {"app": "none"}}, "ingress": [{"from": from}]});
    for number in 0..count {
        let policy = object("shop", &number.to_string(), &spec);
        index.policies.put(PolicyFacts::of(policy).unwrap());
    }
}

#[test]
fn policies_are_limited_by_their_work_and_not_by_their_number() {
    let mut index = with_policy("db", "ingress: [{}]");
    add_unused_policies(&mut index, 1000, 1);
    assert_eq!(verdict(&index, WEB, None), PolicyVerdict::ALLOW);
    assert_eq!(conflict(&mut index), None);

    add_unused_policies(&mut index, 50, 500);
    assert_eq!(
        verdict(&index, WEB, None).outcome,
        PolicyOutcome::Unreadable
    );
    assert_eq!(
        conflict(&mut index),
        Some(PolicyConflict::Unreadable("shop".to_owned()))
    );

    add_unused_policies(&mut index, 50, 1);
    assert_eq!(verdict(&index, WEB, None), PolicyVerdict::ALLOW);
}

#[test]
fn a_pending_pod_of_another_namespace_delays_no_allowed_connection() {
    let mut index = with_policy("db", "ingress: [{}]");
    let deny_all = json!({"podSelector": {}, "policyTypes": ["Egress"]});
    index
        .policies
        .put(PolicyFacts::of(object("rival", "deny", &deny_all)).unwrap());
    index.put_pod(PodFacts {
        namespace: "rival".into(),
        ..pod("pending", None)
    });

    assert_eq!(verdict(&index, EXTERNAL, None), PolicyVerdict::ALLOW);
}

#[test]
fn a_namespace_cannot_escape_its_egress_policies_by_exceeding_its_budget() {
    let mut index = with_policy("db", "ingress: [{}]");
    index.put_pod(PodFacts {
        namespace: "rival".into(),
        ..pod("other", Some(OTHER))
    });

    let closed = [("rival".into(), ListState::NotEvaluable(Excess::Memory))];
    index.set_served(
        ["shop".into(), "rival".into()].into(),
        Listing::AllExcept(closed.into()),
    );

    assert_eq!(verdict(&index, OTHER, None), PolicyVerdict::DENY);
    assert_eq!(verdict(&index, WEB, None), PolicyVerdict::ALLOW);
}

fn labels(key: &str, value: &str) -> CompactLabels {
    CompactLabels::of(&[(key.to_owned(), value.to_owned())].into())
}

#[test]
fn a_namespace_is_selected_by_its_present_labels() {
    let by_team = "ingress: [{from: [{namespaceSelector: {matchLabels: {team: a}}}, {GATEWAY}]}]";
    let mut index = with_policy("db", by_team);
    assert_eq!(conflict(&mut index), None);
    assert_eq!(verdict(&index, WEB, None), PolicyVerdict::DENY);

    for (team, expected) in [("a", PolicyVerdict::ALLOW), ("b", PolicyVerdict::DENY)] {
        let before = index.policies.revision("shop");
        let labels = labels("team", team);
        index.policies.put_namespace(&"1".into(), "shop", labels);

        assert_eq!(verdict(&index, WEB, None), expected);
        assert_ne!(index.policies.revision("shop"), before);
    }
}

#[test]
fn a_gateway_of_one_namespace_cannot_evaluate_the_labels_of_others() {
    for peer in ["WEB, EDGE", "namespaceSelector: {matchLabels: {team: a}}"] {
        let mut index = with_policy("db", &format!("ingress: [{{from: [{{{peer}}}]}}]"));
        let gateway = index.policies.gateway.as_mut().unwrap();
        gateway.scope = WatchScope::Namespace("shop".into());

        let expected = PolicyConflict::NotEvaluable("shop/policy".to_owned());
        assert_eq!(conflict(&mut index), Some(expected));
    }
}

fn db() -> FunctionId {
    FunctionId::new("shop", "db")
}

#[test]
fn the_trial_decides_and_the_policies_explain() {
    use TrialOutcome::{Connected, OtherIpFamily, Refused, Unreachable};

    let open = "ingress: [{}]";
    let closed = "ingress: [{from: [{WEB}]}]";
    for (rules, outcome, expected) in [
        (closed, Connected, ""),
        (closed, Refused, "shop/policy keeps the gateways from"),
        (closed, Unreachable, "shop/policy keeps the gateways from"),
        (open, Refused, ""),
        (open, Unreachable, "could not connect to port 5432"),
        (open, OtherIpFamily, "second IP family"),
    ] {
        let mut index = with_policy("db", rules);
        let way_back = index.policies.ways_back.entry(db()).or_default();
        way_back.trial.insert(5432, outcome);

        let found = conflict(&mut index).map(|conflict| conflict.to_string());
        assert_eq!(found.is_none(), expected.is_empty(), "{found:?}");
        assert!(found.unwrap_or_default().contains(expected), "{outcome:?}");
    }
}

fn add_plugin_policy(index: &mut Index, namespace: Option<&str>) {
    index.policies.put_unread(PluginPolicy {
        uid: "plugin".into(),
        namespace: namespace.map(str::to_owned),
        title: "CiliumNetworkPolicy.cilium.io plugin".to_owned(),
        generation: 1,
    });
    index.take_policy_changes();
}

fn name_callers(index: &mut Index, callers: &str) {
    let annotations = [(RELAYED_CALLERS.to_owned(), callers.to_owned())].into();
    index.set_namespace("shop", NamespaceAnnotations::of(&annotations));
}

#[test]
fn under_a_policy_of_a_plugin_only_named_callers_are_relayed() {
    for namespace in [Some("shop"), None] {
        let mut index = with_policy("none", "ingress: []");
        add_plugin_policy(&mut index, namespace);
        let found = conflict(&mut index);
        assert!(matches!(found, Some(PolicyConflict::CallersUnnamed { .. })));
        assert_eq!(verdict(&index, WEB, None), PolicyVerdict::DENY);

        name_callers(&mut index, "shop/web, 192.0.2.0/24");
        assert_eq!(conflict(&mut index), None);
        let allowed = [WEB, OTHER, EXTERNAL].map(|from| verdict(&index, from, None).is_allowed());
        assert_eq!(allowed, [true, false, true]);
    }
}

#[test]
fn a_listed_network_admits_no_pod() {
    let mut index = with_policy("none", "ingress: []");
    name_callers(&mut index, "shop/web, 0.0.0.0/0");

    let allowed = [WEB, OTHER, EXTERNAL].map(|from| verdict(&index, from, None).is_allowed());

    assert_eq!(allowed, [true, false, true]);
    let expected = PolicyConflict::CallerUnlisted;
    assert_eq!(obstacle_of_report(&index), Some(expected));
}

#[test]
fn an_owner_may_name_all_callers() {
    let mut index = with_policy("none", "ingress: []");
    add_plugin_policy(&mut index, None);
    name_callers(&mut index, "*");

    let allowed = [WEB, OTHER, EXTERNAL, PROXY_OF_GATEWAY]
        .map(|from| verdict(&index, from, None).is_allowed());

    assert_eq!(allowed, [true; 4]);
    assert_eq!(obstacle_of_report(&index), None);
}

#[test]
fn a_policy_of_a_plugin_concerns_no_other_namespace() {
    let mut index = with_policy("none", "ingress: []");
    add_plugin_policy(&mut index, Some("rival"));

    assert_eq!(conflict(&mut index), None);
    assert_eq!(verdict(&index, WEB, None), PolicyVerdict::ALLOW);
}

#[test]
fn naming_a_caller_admits_none_that_a_standard_policy_rejects() {
    let mut index = with_policy("db", "ingress: [{from: [{WEB}, {GATEWAY}]}]");
    name_callers(&mut index, "shop/*");

    assert_eq!(verdict(&index, WEB, None), PolicyVerdict::ALLOW);
    assert_eq!(verdict(&index, OTHER, None), PolicyVerdict::DENY);
}

#[test]
fn a_default_deny_beside_a_policy_of_a_plugin_is_a_conflict() {
    let mut index = with_policy("db", "ingress: []");
    add_plugin_policy(&mut index, Some("shop"));
    name_callers(&mut index, "shop/*");

    let found = conflict(&mut index);
    assert!(matches!(found, Some(PolicyConflict::AdmitsFewer { .. })));
}

/// Returns the reason why the workload `tools/report` could not wake the member.
fn obstacle_of_report(index: &Index) -> Option<PolicyConflict> {
    let report = PolicyCaller {
        id: FunctionId::new("tools", "report"),
        labels: labels("app", "report"),
        address: None,
    };
    let policies = &index.policies;
    let found = policies.cut_off_callers(&index.workloads, &db(), &[5432].into(), &[&report]);
    found.into_iter().next().map(|(_, conflict)| conflict)
}

#[test]
fn a_caller_that_cannot_use_the_gateways_is_an_obstacle() {
    let mut index = with_policy("none", "ingress: []");
    let allow_egress = |index: &mut Index, namespaces: &[&str]| {
        let key = "kubernetes.io/metadata.name";
        let names = json!({"key": key, "operator": "In", "values": namespaces});
        let peer = json!({"namespaceSelector": {"matchExpressions": [names]}});
        let spec = json!({"podSelector": {}, "egress": [{"to": [peer]}]});
        let policy = PolicyFacts::of(object("tools", "egress", &spec)).unwrap();
        index.policies.put(policy);
    };

    allow_egress(&mut index, &["shop"]);
    let expected = PolicyConflict::BlocksCallers {
        policy: "tools/egress".to_owned(),
        ports: "7000-7999".to_owned(),
    };
    assert_eq!(obstacle_of_report(&index), Some(expected));
    assert_eq!(conflict(&mut index), None, "it counts once it has called");

    allow_egress(&mut index, &["shop", "gateway"]);
    assert_eq!(obstacle_of_report(&index), None);

    name_callers(&mut index, "shop/*");
    let expected = PolicyConflict::CallerUnlisted;
    assert_eq!(obstacle_of_report(&index), Some(expected));
}

#[test]
fn a_caller_that_is_shut_out_is_no_obstacle() {
    let mut index = with_policy("db", "ingress: [{from: [{WEB}, {GATEWAY}]}]");
    name_callers(&mut index, "shop/*");

    assert_eq!(obstacle_of_report(&index), None);
}

/// Returns an index in which nothing keeps the member from sleeping.
fn with_stoppable_member() -> Index {
    let mut index = with_policy("none", "ingress: []");
    let annotations = [("SlimFaas/Group", "shop"), (SAFE_TO_STOP, "true")]
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
    index.set_namespace("shop", NamespaceAnnotations::of(&annotations));

    let plan = index.plan(&db()).unwrap();
    assert_eq!(
        plan.sleep.scale_to_zero,
        ScaleToZero::AfterSwitch,
        "{plan:?}"
    );
    index
}

#[test]
fn a_caller_that_is_cut_off_starts_a_sleeping_group() {
    let mut index = with_stoppable_member();
    let conflict = PolicyConflict::AddressUnlisted([198, 51, 100, 7].into());

    let way_back = index.policies.ways_back.entry(db()).or_default();
    way_back.caller_conflict = Some(conflict.clone());

    let plan = index.plan(&db()).unwrap();
    assert!(plan.sleep.keeps_group_up);
    assert!(plan.conflicts.contains(&Conflict::NetworkPolicy(conflict)));
    assert!(plan.traffic.is_switched(), "its slices record the callers");
}

#[test]
fn a_member_that_the_api_server_calls_keeps_its_group_up() {
    let mut index = with_stoppable_member();
    let webhook = ExtensionFacts {
        uid: "webhook".into(),
        title: "MutatingWebhookConfiguration policy".to_owned(),
        services: [CalledService::Named(db())].into(),
    };

    index.set_extension(&"webhook".into(), Some(webhook));

    let sleep = index.plan(&db()).unwrap().sleep;
    assert_eq!(sleep.scale_to_zero, ScaleToZero::Harmful);
    assert!(sleep.keeps_group_up);
}

#[test]
fn the_removal_of_a_service_that_a_webhook_calls_by_address_affects_all_members() {
    let mut index = with_stoppable_member();
    let spec = json!({
        "selector": {"app": "db"}, "ports": [{"port": 5432}],
        "clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7"],
    });
    index.set_service(&"db".into(), ServiceFacts::of(object("shop", "db", &spec)));
    let webhook = ExtensionFacts {
        uid: "webhook".into(),
        title: "MutatingWebhookConfiguration policy".to_owned(),
        services: [CalledService::At([10, 96, 0, 7].into())].into(),
    };
    let web = FunctionId::new("shop", "web");

    assert!(
        index
            .set_extension(&"webhook".into(), Some(webhook))
            .contains(&web)
    );
    assert!(index.set_service(&"db".into(), None).contains(&web));
}
