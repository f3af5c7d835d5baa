//! Checks the writes of sleep, and removes records through a stand-in for the API server.

use std::sync::Arc;

use http::{Request, Response};
use kube::Client;
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};
use slimfaas_config::env;
use slimfaas_kube_objects::client::FORBIDDEN;
use slimfaas_kube_objects::kinds::SleepKind;
use slimfaas_kube_objects::workload::record::{ObjectRecord, RECORDS};
use slimfaas_kube_objects::workload::writers::Declarations;
use slimfaas_model::function::{FunctionId, WorkloadKind};

use super::client::{OrphanedRecords, SleepClient};
use super::overlap::Overlap;
use super::restore;
use super::writes::SleepWrite;
use crate::record_rules::SleepObject;

const DEPLOYMENT: SleepKind = SleepKind::Workload(WorkloadKind::Deployment);

fn record() -> ObjectRecord {
    ObjectRecord {
        gateway: "shop".to_owned(),
        uid: "web".to_owned(),
        template: None,
        sleep: None,
        former: None,
        applied: None,
        woken: None,
    }
}

pub(super) fn object(record: Option<ObjectRecord>) -> SleepObject {
    SleepObject {
        kind: DEPLOYMENT,
        id: FunctionId::new("shop", "web"),
        uid: "web".into(),
        generation: Some(1),
        replicas: 1,
        value: None,
        declarations: Declarations::MayEcho,
        record,
    }
}

/// The namespace `shop`, for a client that may list neither CronJobs nor anything outside of it.
/// Its only workload is the Deployment `web`.
struct FakeNamespace {
    records: Value,
    patches: usize,
    /// The number of further served namespaces, whose requests are never answered.
    slow_tenants: usize,
}

impl FakeNamespace {
    /// The ConfigMap also has a record of another installation, so it is never deleted.
    fn with_records(keys: &[String]) -> Arc<Mutex<Self>> {
        let mut records = json!({
            "metadata": {"namespace": "shop", "name": RECORDS, "uid": "records"},
            "data": {"note": r#"{"gateway": "other", "uid": ""}"#},
        });
        for key in keys {
            records["data"][key] = json!(json!(record()).to_string());
        }
        Arc::new(Mutex::new(Self {
            records,
            patches: 0,
            slow_tenants: 0,
        }))
    }

    fn keys(&self) -> Vec<String> {
        let data = self.records["data"].as_object().unwrap();
        let mut keys: Vec<_> = data.keys().cloned().collect();
        keys.sort();
        keys
    }

    fn respond(&mut self, method: &str, path: &str, body: &[u8]) -> (u16, Value) {
        if path == "/api/v1/namespaces" && self.slow_tenants > 0 {
            let tenants = (0..self.slow_tenants).map(|number| {
                json!({"metadata": {"name": format!("slow-{number}"), "labels": {"served": "true"}}})
            });
            return list(tenants.collect());
        }

        let Some((_, path)) = path.split_once("/namespaces/shop/") else {
            return failure(403, "Forbidden");
        };

        let segments: Vec<_> = path.split('/').collect();
        match (method, &segments[..]) {
            ("GET", ["cronjobs"]) => failure(403, "Forbidden"),
            ("GET", ["deployments"]) => list(json!([{"metadata": {"name": "web"}}])),
            ("GET", ["configmaps"]) => list(json!([self.records])),
            ("GET", [_]) => list(json!([])),
            ("GET", ["configmaps", RECORDS]) => (200, self.records.clone()),
            ("PATCH", ["configmaps", RECORDS]) if self.records["immutable"] == true => {
                failure(422, "Invalid")
            }
            ("PATCH", ["configmaps", RECORDS]) => {
                json_patch::merge(&mut self.records, &serde_json::from_slice(body).unwrap());
                self.patches += 1;
                (200, self.records.clone())
            }
            _ => failure(404, "NotFound"),
        }
    }
}

fn list(items: Value) -> (u16, Value) {
    (200, json!({"metadata": {}, "items": items}))
}

fn failure(code: u16, reason: &str) -> (u16, Value) {
    let status = json!({"status": "Failure", "code": code, "reason": reason, "message": reason});
    (code, status)
}

fn client_of(namespace: &Arc<Mutex<FakeNamespace>>) -> Client {
    let namespace = Arc::clone(namespace);
    let server = tower::service_fn(move |request: Request<Body>| {
        let namespace = Arc::clone(&namespace);
        async move {
            let (head, body) = request.into_parts();
            if head.uri.path().contains("/namespaces/slow-") {
                std::future::pending::<()>().await;
            }

            let body = body.collect_bytes().await.unwrap();
            let (code, answer) =
                namespace
                    .lock()
                    .respond(head.method.as_str(), head.uri.path(), &body);

            let answer = Body::from(answer.to_string().into_bytes());
            Ok::<_, !>(Response::builder().status(code).body(answer).unwrap())
        }
    });
    Client::new(server, "shop")
}

async fn uninstall(
    namespace: &Arc<Mutex<FakeNamespace>>,
) -> Result<restore::NamespaceNames, restore::RestoreError> {
    let variables = [
        ("SlimFaas__Orchestrator", "Kubernetes"),
        ("SlimFaas__Namespace", "shop"),
        ("SlimFaas__NamespaceLabel", "served=true"),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let config = env::load(variables).unwrap().config;

    Box::pin(restore::run(client_of(namespace), &config, |_| {})).await
}

#[test]
fn a_marker_holds_back_only_stops_and_new_records() {
    let recorded = || object(Some(record()));

    for (write, expected) in [
        (SleepWrite::Suspend(recorded()), true),
        (SleepWrite::PostponeStart(recorded()), true),
        (SleepWrite::WriteRecord(object(None), record()), true),
        (SleepWrite::WriteRecord(recorded(), record()), false),
        (SleepWrite::RemoveRecord(recorded()), false),
        (SleepWrite::Start(recorded(), 1, Overlap::Allowed), false),
    ] {
        assert_eq!(write.needs_restore(), expected, "{write:?}");
    }
}

#[tokio::test]
async fn prunes_in_one_write_and_skips_a_kind_that_cannot_be_listed() {
    let mut objects = vec![
        (SleepKind::CronJob, "report".to_owned()),
        (DEPLOYMENT, "web".to_owned()),
    ];
    objects.extend((0..100).map(|number| (DEPLOYMENT, format!("forged-{number}"))));

    let mut orphans = OrphanedRecords::new(&"shop".into());
    let mut keys = Vec::new();
    for (kind, name) in objects {
        orphans.add(kind, FunctionId::new("shop", &name), record());
        keys.push(kind.record_key(&name));
    }
    let namespace = FakeNamespace::with_records(&keys);

    let client = SleepClient::new(&client_of(&namespace), &Arc::default());
    let error = client.prune(orphans).await.unwrap_err();

    assert_eq!(error.code(), Some(FORBIDDEN));
    assert_eq!(namespace.lock().patches, 1);
    assert_eq!(
        namespace.lock().keys(),
        ["cronjob.report", "deployment.web", "note"]
    );
}

#[tokio::test(start_paused = true)]
async fn restores_its_own_namespace_without_a_cluster_role() {
    let namespace = FakeNamespace::with_records(&[DEPLOYMENT.record_key("gone")]);

    uninstall(&namespace).await.unwrap();

    assert_eq!(namespace.lock().keys(), ["note"]);
}

#[tokio::test(start_paused = true)]
async fn an_immutable_config_map_does_not_fail_an_uninstallation() {
    let namespace = FakeNamespace::with_records(&[DEPLOYMENT.record_key("gone")]);
    namespace.lock().records["immutable"] = json!(true);

    uninstall(&namespace).await.unwrap();

    assert_eq!(namespace.lock().keys(), ["deployment.gone", "note"]);
}

#[tokio::test(start_paused = true)]
async fn an_uninstallation_fails_if_its_time_is_too_short_for_all_namespaces() {
    let namespace = FakeNamespace::with_records(&[]);
    namespace.lock().slow_tenants = 200;

    let error = uninstall(&namespace).await.unwrap_err().to_string();

    assert!(error.contains("ran out of time for 200 "), "{error}");
}
