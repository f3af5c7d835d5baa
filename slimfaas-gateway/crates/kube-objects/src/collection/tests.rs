use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::api::{Patch, PatchParams};
use kube::client::Body;
use kube::{Client, ResourceExt};
use serde_json::{Value, json};

use super::*;
use crate::bounds::is_outline;

/// Returns a client whose requests must contain the scripted texts, and get the scripted responses.
fn scripted(script: Vec<(&'static str, u16, String)>) -> Client {
    let mut script = script.into_iter();
    let server = tower::service_fn(move |request: http::Request<Body>| {
        let (expected, status, body) = script.next().expect("no further request");
        let target = request.uri().to_string();
        assert!(target.contains(expected), "{target} lacks {expected}");

        let response = http::Response::builder().status(status);
        let response = response.body(Body::from(body.into_bytes())).unwrap();
        std::future::ready(Ok::<_, !>(response))
    });
    bounded(Client::new(server, "default"))
}

fn pod(version: u32) -> Value {
    json!({"metadata": {"resourceVersion": version.to_string()}})
}

fn huge_pod(version: u32) -> Value {
    let mut pod = pod(version);
    pod["spec"]["containers"] = json!(vec![json!({}); 10_000]);
    pod
}

fn page(items: &[Value], token: &str) -> String {
    json!({"metadata": {"resourceVersion": "10", "continue": token}, "items": items}).to_string()
}

fn event(kind: &str, object: &Value) -> String {
    format!("{}\n", json!({"type": kind, "object": object}))
}

async fn check(client: Client, config: watcher::Config, expected: &str) {
    let describe = |verb, pod: Pod| {
        let form = if is_outline(&pod.metadata) {
            "outline "
        } else {
            ""
        };
        format!("{verb} {form}{}", pod.resource_version().unwrap())
    };
    let events = Api::all(client)
        .collection()
        .watch(config)
        .map(|event| match event {
            Ok(Event::Init) => "init".to_owned(),
            Ok(Event::InitApply(pod)) => describe("list", pod),
            Ok(Event::InitDone) => "done".to_owned(),
            Ok(Event::Apply(pod)) => describe("apply", pod),
            Ok(Event::Delete(pod)) => describe("delete", pod),
            Err(_) => "error".to_owned(),
        });

    let found: Vec<_> = events.take(expected.split(", ").count()).collect().await;
    assert_eq!(found.join(", "), expected);
}

#[tokio::test]
async fn no_object_fails_a_list_or_a_watch() {
    let mut invalid = pod(2);
    invalid["status"]["startTime"] = json!("9999-12-31T23:59:59Z");
    let client = scripted(vec![
        ("limit=", 200, page(&[huge_pod(1), invalid], "next")),
        ("continue=next", 200, page(&[pod(3)], "")),
        ("resourceVersion=10", 200, event("ADDED", &huge_pod(11))),
        ("resourceVersion=11", 200, event("DELETED", &huge_pod(12))),
    ]);

    let expected = "init, list outline 1, list outline 2, list 3, done, apply outline 11, \
                    delete outline 12";
    check(client, watcher::Config::default(), expected).await;
}

#[tokio::test]
async fn a_listed_object_has_all_its_fields() {
    let mut listed = pod(1);
    listed["spec"] = json!({"containers": [], "affinity": {"nodeAffinity": {}}});
    let client = scripted(vec![("/pods", 200, page(&[listed], ""))]);

    let pods = Api::<Pod>::all(client).collection();
    let pods = pods.list(&ListParams::default()).await.unwrap();

    assert!(pods[0].spec.as_ref().unwrap().affinity.is_some());
}

#[tokio::test]
async fn a_truncated_list_starts_again() {
    let complete = page(&[pod(1)], "");
    let truncated = complete[..complete.len() - 1].to_owned();
    let client = scripted(vec![("limit=", 200, truncated), ("limit=", 200, complete)]);

    let expected = "init, list 1, error, init, list 1, done";
    check(client, watcher::Config::default(), expected).await;
}

#[tokio::test]
async fn a_watch_resumes_from_its_last_complete_event_until_that_is_gone() {
    let truncated = format!(r#"{{"object": {}"#, pod(12));
    let error = |code| event("ERROR", &json!({"code": code}));
    let client = scripted(vec![
        ("limit=", 200, page(&[], "")),
        (
            "resourceVersion=10",
            200,
            event("BOOKMARK", &pod(11)) + &truncated,
        ),
        ("resourceVersion=11", 503, "unavailable".to_owned()),
        ("resourceVersion=11", 200, error(500)),
        ("resourceVersion=11", 200, error(410)),
        ("limit=", 200, page(&[], "")),
    ]);

    let expected = "init, done, error, error, error, init, done";
    check(client, watcher::Config::default(), expected).await;
}

#[tokio::test]
async fn a_streaming_list_is_complete_only_with_its_bookmark() {
    let mut end = pod(5);
    end["metadata"]["annotations"] = json!({"k8s.io/initial-events-end": "true"});
    let start = event("ADDED", &pod(1)) + &event("BOOKMARK", &pod(2));
    let client = scripted(vec![
        ("sendInitialEvents=true", 200, start.clone()),
        (
            "sendInitialEvents=true",
            200,
            start + &event("BOOKMARK", &end),
        ),
        ("resourceVersion=5", 200, event("MODIFIED", &pod(6))),
    ]);

    let config = watcher::Config::default().streaming_lists();
    check(client, config, "init, list 1, init, list 1, done, apply 6").await;
}

#[tokio::test]
async fn a_write_of_a_huge_object_succeeds_but_a_read_fails() {
    let response = ("/web", 200, huge_pod(1).to_string());
    let api = Api::<Pod>::namespaced(scripted(vec![response; 2]), "shop");

    let patch = Patch::Merge(json!({}));
    let patched = api.patch("web", &PatchParams::default(), &patch).await;
    assert!(is_outline(&patched.unwrap().metadata));

    let error = api.get_opt("web").await.unwrap_err();
    assert!(error.to_string().contains("too large"), "{error}");
}

#[tokio::test]
async fn reads_a_full_config_map() {
    let full = json!({"data": {"key": r#"{"a":10}"#.repeat(1 << 17)}});
    let client = scripted(vec![("/full", 200, full.to_string())]);

    let read = Api::<ConfigMap>::namespaced(client, "shop")
        .get("full")
        .await;
    assert_eq!(read.unwrap().data.unwrap()["key"].len(), 1 << 20);
}

#[tokio::test]
async fn a_huge_error_keeps_its_code() {
    let status = json!({"code": 422, "message": "x".repeat(1 << 20)});
    let client = scripted(vec![("/web", 422, status.to_string())]);

    let Err(kube::Error::Api(status)) = Api::<Pod>::namespaced(client, "shop").get("web").await
    else {
        panic!("expected a status");
    };
    assert_eq!(status.code, 422);
    assert!(status.message.len() < 100_000);
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "the task ends at once")]
async fn other_tasks_run_during_a_list_that_is_always_readable() {
    let client = scripted(vec![("limit=", 200, page(&vec![huge_pod(1); 20], ""))]);

    let mut probe = None;
    let visit = |_: Pod| _ = probe.get_or_insert_with(|| tokio::spawn(async {}));
    Api::all(client)
        .collection()
        .visit(ListParams::default(), visit)
        .await
        .unwrap();

    assert!(probe.unwrap().is_finished());
}
