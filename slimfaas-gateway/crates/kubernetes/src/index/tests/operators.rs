//! Members that stop through the resource of an operator.

use slimfaas_config::workload_kinds;
use slimfaas_kube_objects::network_policy::CompactLabels;
use slimfaas_model::plan::{PodData, PodDrain, ScaleToZero};
use slimfaas_model::resources::Resources;

use super::*;
use crate::record_rules::{Echo, RecordAction, SleepObject};
use crate::sleep::reconciler::stop_tracker::StopTracker;

/// Reads the resource `db` by a row, after completing both with their names.
fn resource(group: &str, mut row: Value, mut object: Value) -> Workload {
    let names = json!({"group": group, "version": "v1", "kind": "Db", "resource": "dbs"});
    json_patch::merge(&mut row, &names);
    let metadata = json!({"uid": "db", "namespace": DEMO, "name": "db", "generation": 1});
    json_patch::merge(&mut object, &json!({"metadata": metadata}));

    let mut kinds = workload_kinds::parse(&json!([row]).to_string()).unwrap();
    Workload::of_object(kinds.remove(0).leak(), decoded(&object)).unwrap()
}

fn with_pods(annotations: &Value) -> Workload {
    with_pods_and_spec("a.io", annotations, &json!({}))
}

fn with_pods_and_spec(group: &str, annotations: &Value, spec: &Value) -> Workload {
    let row = json!({
        "stop": {"annotation": "a.io/sleep", "value": "on"},
        "readyCondition": "Ready",
        "pods": {"labels": {"db": "{name}"}, "ports": {"sql": 5000}},
        "roleLabels": ["role"],
    });
    resource(
        group,
        row,
        json!({"metadata": {"annotations": annotations}, "spec": spec}),
    )
}

fn with_workload(size: u32, annotations: &Value) -> Workload {
    let row = json!({"stop": {"field": "size", "value": 0}});
    resource(
        "a.io",
        row,
        json!({"metadata": {"annotations": annotations}, "spec": {"size": size}}),
    )
}

fn owned(name: &str) -> Workload {
    let mut set = stateful_set(name, name);
    set.controller_uid = Some("db".into());
    set.lifecycle.controller = Some("Db db".to_owned());
    set.function.as_mut().unwrap().pod.data = PodData::Kept;
    set
}

fn stays_up(index: &Index) -> bool {
    index.plan(&id("server")).unwrap().sleep.scale_to_zero == ScaleToZero::Harmful
}

#[test]
fn a_resource_with_pods_is_a_member_unless_it_opts_out() {
    let mut index = index_with_group();

    for (annotations, expected) in [
        (json!({}), Some(1)),
        (json!({"a.io/sleep": "on"}), Some(0)),
        (json!({"a.io/sleep": "off"}), Some(1)),
        (json!({"SlimFaas/Function": "false"}), None),
    ] {
        index.put_workload(with_pods(&annotations));
        let report = index.report(&id("db"));
        assert_eq!(report.map(|report| report.replicas_requested), expected);
    }
}

#[test]
fn a_resource_with_backups_stays_up_until_its_owner_consents() {
    let mut index = index_with_group();

    for (spec, has_backups) in [
        (json!({"backup": {"barmanObjectStore": {}}}), true),
        (json!({"backup": {"target": "prefer-standby"}}), false),
        (json!({"backup": {"volumeSnapshot": {}}}), true),
        (json!({"plugins": [{}, {"isWALArchiver": true}]}), true),
        (
            json!({"plugins": [{"isWALArchiver": true, "enabled": false}]}),
            false,
        ),
        (json!({"plugins": [{"name": "other"}]}), true),
    ] {
        for consents in [false, true] {
            let annotations = json!({"SlimFaas/SafeToStop": consents.to_string()});
            index.put_workload(with_pods_and_spec(
                "postgresql.cnpg.io",
                &annotations,
                &spec,
            ));

            let plan = index.plan(&id("db")).unwrap();
            let is_harmful = plan.sleep.scale_to_zero == ScaleToZero::Harmful;
            assert_eq!(is_harmful, has_backups && !consents, "{spec}");
            assert_eq!(plan.accepted_loss.is_some(), has_backups && consents);
        }
    }
}

#[test]
fn the_plugins_of_another_operator_are_no_backups() {
    let mut index = index_with_group();
    let spec = json!({"plugins": [{"name": "search"}]});
    index.put_workload(with_pods_and_spec("a.io", &json!({}), &spec));

    let plan = index.plan(&id("db")).unwrap();
    assert_ne!(plan.sleep.scale_to_zero, ScaleToZero::Harmful);
}

#[test]
fn the_pods_of_an_operator_are_never_drained() {
    let mut index = index_with_group();
    index.put_workload(with_pods(&json!({"SlimFaas/DrainSeconds": "60"})));

    assert_eq!(index.plan(&id("db")).unwrap().sleep.drain, PodDrain::None);
}

#[test]
fn a_service_leads_only_to_the_pods_with_its_role() {
    let mut index = index_with_group();
    index.put_workload(with_pods(&json!({})));
    for (name, selector) in [
        ("db-rw", json!({"db": "db", "role": "primary"})),
        ("other-rw", json!({"db": "other", "role": "primary"})),
        ("any-rw", json!({"role": "primary"})),
    ] {
        let service = json!({
            "metadata": {"uid": name, "namespace": DEMO, "name": name},
            "spec": {"selector": selector, "ports": [{"port": 1, "targetPort": "sql"}]},
        });
        index.set_service(&name.into(), ServiceFacts::of(decoded(&service)));
    }
    for (uid, role) in [("1", "replica"), ("2", "primary")] {
        index.put_pod(PodFacts {
            labels: CompactLabels::of(&[("role".to_owned(), role.to_owned())].into()),
            ..ready_pod(uid, "Db/db", &format!("10.0.0.{uid}"))
        });
    }

    let routes = index.plan(&id("db")).unwrap().traffic.routes;
    let frontends = index.addresses(&id("db"), &routes, 1).frontends;
    assert_eq!(frontends.len(), 1);
    assert_eq!(frontends[0].ready_pods, [IpAddr::from([10, 0, 0, 2])]);
    assert_eq!(frontends[0].role_service.as_deref(), Some("db-rw"));

    let state = index.report(&id("db")).unwrap().workload;
    assert!(state.has_role(&"pod-2".into(), "db-rw"));
    assert!(!state.has_role(&"pod-1".into(), "db-rw"));
}

#[test]
fn a_role_is_lacking_only_once_the_resource_and_all_its_pods_are_ready() {
    let second_pod = |is_ready| match is_ready {
        true => ready_pod("2", "Db/db", "10.0.0.2"),
        false => unready_pod("2", "Db/db", "10.0.0.2"),
    };

    for (role, is_ready, are_pods_ready, expected) in [
        ("replica", true, true, true),
        ("primary", true, true, false),
        ("replica", false, true, false),
        ("replica", true, false, false),
    ] {
        let mut index = index_with_group();
        let mut resource = with_pods(&json!({}));
        resource.operator.as_mut().unwrap().is_ready = is_ready;
        index.put_workload(resource);

        let service = json!({
            "metadata": {"uid": "db", "namespace": DEMO, "name": "db"},
            "spec": {"selector": {"db": "db", "role": role}, "ports": [{"port": 5000}]},
        });
        index.set_service(&"db".into(), ServiceFacts::of(decoded(&service)));
        index.put_pod(PodFacts {
            labels: CompactLabels::of(&[("role".to_owned(), "primary".to_owned())].into()),
            ..ready_pod("1", "Db/db", "10.0.0.1")
        });
        index.put_pod(second_pod(are_pods_ready));

        let state = index.report(&id("db")).unwrap().workload;
        assert_eq!(state.lacks_role("db"), expected, "{role} {is_ready}");
    }
}

#[test]
fn a_wake_waits_for_a_slow_replica_but_not_for_a_broken_one() {
    use FailureSeverity::{Broken, CrashLoop, Delayed};

    for (has_primary, severity, expected) in [
        (true, Some(Broken), true),
        (true, Some(CrashLoop), true),
        (true, Some(Delayed), false),
        (true, None, false),
        (false, Some(Broken), false),
    ] {
        let mut index = index_with_group();
        index.put_workload(with_pods(&json!({})));
        if has_primary {
            index.put_pod(ready_pod("1", "Db/db", "10.0.0.1"));
        }
        index.put_pod(PodFacts {
            failure: severity.map(|severity| StartFailure::new(severity, "Error", "").into()),
            ..unready_pod("2", "Db/db", "10.0.0.2")
        });

        let state = index.report(&id("db")).unwrap().workload.operated.unwrap();
        assert_eq!(state.is_ready, expected, "{has_primary} {severity:?}");
        assert!(!state.has_assigned_roles);
    }
}

#[test]
fn an_owned_workload_stops_through_its_resource() {
    let mut index = index_with_group();
    index.put_workload(owned("server"));
    assert!(stays_up(&index));

    index.put_workload(with_workload(3, &json!({})));
    assert!(!stays_up(&index));
    assert_eq!(index.operators.take_changes(), [id("server")]);

    let member = index.workloads.function_workload(&id("server")).unwrap();
    let object = SleepObject::of_workload(member);
    let record = object.record_of(DEMO, None, object.sleep_to(0, 0));
    assert_eq!(object.kind.record_key(&object.id.name), "dbs.a.io_db");
    assert_eq!(json!(record)["former"], 3);

    index.put_workload(with_workload(0, &json!({})));
    assert_eq!(index.report(&id("server")).unwrap().replicas_requested, 0);

    index.remove_workload(&"db".into());
    assert!(stays_up(&index));
}

#[test]
fn each_pod_of_an_owned_workload_keeps_its_name_through_a_sleep() {
    let mut index = index_with_group();
    let headless = json!({
        "metadata": {"uid": "peers", "namespace": DEMO, "name": "peers"},
        "spec": {"selector": {"app": "server"}, "clusterIP": "None", "ports": [{"port": 5000}]},
    });
    index.set_service(&"peers".into(), ServiceFacts::of(decoded(&headless)));

    let addresses_at = |index: &mut Index, size, replicas| {
        index.put_workload(with_workload(size, &json!({})));
        index.put_workload(Workload {
            replicas_requested: replicas,
            replicas_ready: replicas,
            ..owned("server")
        });
        let routes = index.plan(&id("server")).unwrap().traffic.routes;
        index.addresses(&id("server"), &routes, 1)
    };

    let missing = addresses_at(&mut index, 3, 3).missing_wake_services;
    assert_eq!(missing.len(), 3);
    for service in missing {
        let mut object = service.manifest(&Default::default());
        object["metadata"]["uid"] = json!(service.name());
        index.set_service(&service.name().into(), ServiceFacts::of(decoded(&object)));
    }

    // Asleep, woken before the operator has acted, awake, and scaled down by its owner.
    for (size, replicas, names) in [(0, 0, 3), (3, 0, 3), (3, 3, 3), (2, 2, 2)] {
        let addresses = addresses_at(&mut index, size, replicas);
        assert_eq!(addresses.frontends.len(), names, "{size} {replicas}");
        assert_eq!(addresses.obsolete_wake_services.len(), 3 - names);
    }
}

#[test]
fn a_sibling_an_opt_out_or_data_keeps_an_owned_workload_up() {
    let opted_out = with_workload(3, &json!({"SlimFaas/Function": "false"}));
    let mut deletes_claims = owned("server");
    deletes_claims.lifecycle.deletes_claims = true;

    for change in [owned("proxy"), opted_out, deletes_claims] {
        let mut index = index_with_group();
        index.put_workload(with_workload(3, &json!({})));
        index.put_workload(owned("server"));
        assert!(!stays_up(&index));

        index.put_workload(change);
        assert!(stays_up(&index));
    }
}

#[test]
fn a_forged_record_does_not_change_a_running_resource() {
    let mut object = SleepObject::of_workload(&with_workload(3, &json!({})));
    let mut sleep = object.sleep_to(1, 0);
    sleep.from = 2;
    object.record = Some(object.record_of(DEMO, None, sleep));

    let action = object.decide_restore(DEMO, Echo::RuledOut);
    assert_eq!(action, Some(RecordAction::Remove));
}

#[test]
fn a_wake_waits_for_the_operators_stop_unless_that_stalls() {
    let mut index = index_with_group();
    let mut stops = StopTracker::default();
    index.put_workload(with_pods(&json!({"a.io/sleep": "on"})));

    for (now, stage, expected) in [
        (0, Stage::Running, true),
        (100, Stage::Terminating, true),
        (129, Stage::Running, true),
        (130, Stage::Running, false),
    ] {
        index.put_pod(PodFacts {
            stage,
            ..ready_pod("1", "Db/db", "10.0.0.1")
        });
        stops.observe(&index, now);
        index.findings.stalled_stops = stops.stalled(now);

        let state = index.report(&id("db")).unwrap().workload;
        assert_eq!(state.awaits_stop, expected, "after {now} s");
    }
}

#[test]
fn the_stop_of_a_resource_saves_the_requests_of_all_its_pods() {
    let per_pod = Resources {
        cpu_millis: 100,
        memory_bytes: 1 << 20,
    };

    for (workloads, member, controller) in [
        (vec![with_pods(&json!({}))], "db", "Db/db"),
        (
            vec![with_workload(3, &json!({})), owned("server")],
            "server",
            "StatefulSet/server",
        ),
    ] {
        let mut index = index_with_group();
        for workload in workloads {
            index.put_workload(workload);
        }
        for uid in ["1", "2", "3"] {
            index.put_pod(PodFacts {
                total_requests: per_pod,
                ..ready_pod(uid, controller, &format!("10.0.0.{uid}"))
            });
        }

        let resources = index.replicas(&id(member)).resources();
        assert_eq!(resources.per_replica, per_pod.times(3), "{member}");
    }
}
