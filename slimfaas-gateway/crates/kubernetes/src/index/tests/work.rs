//! The budget of work of the namespace `demo`.

use slimfaas_kube_objects::network_policy::PolicyFacts;
use slimfaas_model::plan::ScaleToZero;

use super::*;

/// Returns an index that serves no namespace yet, with the functions `f0`, `f1` and so on.
fn with_functions(count: usize, annotations: impl Fn(usize) -> Value) -> Index {
    let mut index = index();
    index.defers_parsing = true;
    index.set_served(BTreeSet::new(), Listing::Nothing);

    for number in 0..count {
        let name = format!("f{number}");
        let mut annotations = annotations(number);
        annotations["SlimFaas/Function"] = json!("true");
        index.put_workload(workload(
            WorkloadKind::Deployment,
            &name,
            &name,
            0,
            annotations,
        ));
    }
    index
}

fn manifest(name: &str, spec: &Value) -> Value {
    json!({"metadata": {"namespace": DEMO, "name": name, "uid": name}, "spec": spec})
}

fn add_service(index: &mut Index, name: &str, app: &str, ports: u16) {
    let ports: Vec<_> = (1..=ports).map(|port| json!({"port": port})).collect();
    let spec = json!({"selector": {"app": app}, "ports": ports, "clusterIPs": ["10.96.0.1"]});
    index.set_service(
        &name.into(),
        ServiceFacts::of(decoded(&manifest(name, &spec))),
    );
}

fn excess(index: &Index) -> Option<Excess> {
    index.check_work(&DEMO.into()).err()
}

fn count_parses(index: &mut Index) -> usize {
    (0..usize::MAX)
        .take_while(|_| index.parse_next(DEMO))
        .count()
}

#[test]
fn thousands_of_functions_with_services_and_a_database_are_within_the_budget() {
    let annotations = json!({"SlimFaas/WakeOnService": "true", "SlimFaas/DependsOn": "db"});
    let mut index = with_functions(5000, |_| annotations.clone());
    for number in 0..5000 {
        add_service(&mut index, &format!("s{number}"), &format!("f{number}"), 1);
    }
    assert_eq!(excess(&index), None);

    add_service(&mut index, "wide", "f0", 6000);
    assert_eq!(excess(&index), Some(Excess::Selectors));
}

#[test]
fn the_product_of_functions_callers_and_peers_is_limited() {
    let mut index = with_functions(100, |_| json!({"SlimFaas/WakeOnService": "true"}));
    let peers = vec![json!({"podSelector": {}}); 150];
    let spec = json!({"podSelector": {}, "egress": [{"to": peers}]});
    for number in 0..17 {
        assert_eq!(excess(&index), None);
        let policy = decoded(&manifest(&number.to_string(), &spec));
        index.policies.put(PolicyFacts::of(policy).unwrap());
    }
    assert_eq!(excess(&index), Some(Excess::Selectors));

    index.policies.remove(&"0".into());
    assert_eq!(excess(&index), None);
}

#[test]
fn chains_of_dependencies_and_groups_are_limited() {
    let chain = |number| json!({"SlimFaas/DependsOn": format!("f{}", number + 1)});
    assert_eq!(excess(&with_functions(300, chain)), None);
    assert_eq!(
        excess(&with_functions(320, chain)),
        Some(Excess::Dependencies)
    );

    let group = |_| json!({"SlimFaas/Group": "all"});
    assert_eq!(excess(&with_functions(2000, group)), None);
    assert_eq!(
        excess(&with_functions(2001, group)),
        Some(Excess::Dependencies)
    );
}

#[test]
fn the_schedules_of_all_functions_are_limited() {
    let calls = json!(vec![json!({"Schedule": "0 4 * * *"}); 16]).to_string();
    let scheduled = |_| json!({"SlimFaas/ScheduledCalls": calls});

    assert_eq!(excess(&with_functions(125, scheduled)), None);
    assert_eq!(
        excess(&with_functions(126, scheduled)),
        Some(Excess::Schedules)
    );
}

#[test]
fn many_changes_of_services_cost_one_parse_of_their_function() {
    let mut index = with_functions(10, |_| json!({}));
    index.set_served([DEMO.into()].into(), Listing::COMPLETE);
    assert!(!index.knows(DEMO), "unparsed functions would be restored");
    assert_eq!(count_parses(&mut index), 10);
    assert!(index.knows(DEMO));

    for number in 0..100 {
        add_service(&mut index, &format!("s{number}"), "f3", 1);
    }
    assert_eq!(count_parses(&mut index), 1);

    add_service(&mut index, "s0", "f3", 1);
    assert_eq!(count_parses(&mut index), 0);
}

#[test]
fn a_namespace_that_is_not_evaluable_is_restored_and_closed_to_callbacks() {
    let mut index = with_functions(1, |_| json!({}));
    add_service(&mut index, "f0", "f0", 1);
    index.put_pod(ready_pod("a", "ReplicaSet/f0-5d8", "10.0.0.1"));

    let closed = [(DEMO.into(), ListState::NotEvaluable(Excess::Memory))];
    index.set_served([DEMO.into()].into(), Listing::AllExcept(closed.into()));

    assert!(index.knows(DEMO) && index.report(&id("f0")).is_none());
    for address in ["10.0.0.1", "10.96.0.1"] {
        assert!(index.leads_to_private_function(address.parse().unwrap()));
    }
}

#[test]
fn an_oversized_object_keeps_members_up_behind_their_own_services_and_closes_callbacks() {
    for (annotations, is_member) in [
        (json!({"SlimFaas/Group": "shop"}), true),
        (json!({"SlimFaas/Function": "true"}), false),
    ] {
        let mut index = with_functions(1, |_| annotations.clone());
        add_service(&mut index, "f0", "f0", 1);
        index.set_served([DEMO.into()].into(), Listing::COMPLETE);
        while index.parse_next(DEMO) {}
        let plan = |index: &Index| index.plan(&id("f0")).unwrap();
        assert_eq!(plan(&index).traffic.is_switched(), is_member);

        let affected = index.set_oversized([(DEMO.into(), "pods/large".into())].into());

        let stays_up = plan(&index).sleep.scale_to_zero == ScaleToZero::Harmful;
        assert_eq!(affected, [id("f0")]);
        assert_eq!(stays_up, is_member);
        assert!(!plan(&index).traffic.is_switched());
        assert!(index.leads_to_private_function("10.96.0.1".parse().unwrap()));
    }
}
