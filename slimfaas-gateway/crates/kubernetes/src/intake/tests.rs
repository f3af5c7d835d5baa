//! One cluster-wide watch of a gateway with 256 MiB for objects. The namespace `shop` is always served.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use futures::channel::mpsc;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt;
use kube::runtime::watcher::Event;
use serde_json::json;
use slimfaas_kube_objects::fixtures::outlined;
use slimfaas_platform::clock;
use slimfaas_registry::listing::{Excess, ListState};

use super::*;

const MIB: usize = 1 << 20;

enum TestChange {
    Put { name: String, bytes: usize },
    Notice(WatchNotice),
}

impl Charged for TestChange {
    fn purpose(&self) -> FactPurpose {
        match self {
            Self::Put { name, .. } if name.starts_with("pod") => FactPurpose::Caller,
            Self::Put { name, .. } => FactPurpose::of_sleeper(SleepKind::CronJob, name),
            Self::Notice(_) => unreachable!("a notice has no facts"),
        }
    }

    fn reduce(&mut self) -> FactPurpose {
        match self {
            Self::Put { name, bytes } if name == "pod-running" => {
                *bytes = 100;
                FactPurpose::Address
            }
            _ => self.purpose(),
        }
    }

    fn is_tolerable_failure(&self) -> bool {
        matches!(
            self,
            Self::Notice(WatchNotice::Failed(watcher::Error::NoResourceVersion))
        )
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Put { bytes, .. } => *bytes,
            Self::Notice(_) => unreachable!("a notice has no facts"),
        }
    }
}

type EventFeed = mpsc::UnboundedSender<watcher::Result<Event<ConfigMap>>>;

struct TestWatch {
    intake: Arc<FactIntake>,
    changes: BoxStream<'static, TenantChange<TestChange>>,
    /// The cluster-wide watch under the empty name, and the lists that await their response.
    feeds: Arc<Mutex<BTreeMap<String, EventFeed>>>,
    stored: BTreeMap<String, ConfigMap>,
    /// The size of each object that the consumer has.
    held: BTreeMap<String, usize>,
    /// The number of changes for which the consumer would charge a namespace.
    churn_count: usize,
}

fn read(object: ConfigMap) -> Option<TestChange> {
    Some(TestChange::Put {
        name: object.metadata.uid?,
        bytes: object.data?["bytes"].parse().ok()?,
    })
}

impl TestWatch {
    fn serving(namespaces: &[&str]) -> Self {
        let selection = NamespaceSelection {
            own: "slimfaas".into(),
            label: None,
            policy: None,
        };
        let intake = FactIntake::new(&selection, Some(256 << 20));
        for name in namespaces.iter().copied().chain(["shop"]) {
            intake.ledger().select(&name.into());
        }

        let feeds = Arc::<Mutex<BTreeMap<_, _>>>::default();
        let opened = Arc::clone(&feeds);
        let open = move |namespace: Option<&str>| {
            let (feed, events) = mpsc::unbounded();
            opened
                .lock()
                .insert(namespace.unwrap_or_default().to_owned(), feed);
            events
                .map(|event: watcher::Result<_>| {
                    event.map(|event| filter::read_event("configmaps", event, read))
                })
                .boxed()
        };
        let filter = WatchFilter::new(
            Arc::clone(&intake),
            Box::new(open),
            Box::new(TestChange::Notice),
        );

        Self {
            changes: intake.filter(filter),
            intake,
            feeds,
            stored: BTreeMap::new(),
            held: BTreeMap::new(),
            churn_count: 0,
        }
    }

    fn put(&mut self, namespace: &str, name: &str, bytes: usize) {
        let mut object = ConfigMap::default();
        object.metadata.namespace = Some(namespace.to_owned());
        object.metadata.uid = Some(name.to_owned());
        object.data = Some([("bytes".to_owned(), bytes.to_string())].into());

        self.stored.insert(name.to_owned(), object.clone());
        self.send(Event::Apply(object));
    }

    fn flood(&mut self, namespace: &str, prefix: &str) {
        for number in 0..300 {
            self.put(namespace, &format!("{prefix}{number}"), MIB);
        }
    }

    fn delete(&mut self, name: &str) {
        let object = self.stored.remove(name).unwrap();
        self.send(Event::Delete(object));
    }

    fn send(&mut self, event: Event<ConfigMap>) {
        self.feeds.lock()[""].unbounded_send(Ok(event)).unwrap();
        self.consume();
    }

    fn set_records(&mut self, namespace: &str, names: &[&str]) {
        let keys: Vec<_> = names
            .iter()
            .map(|name| SleepKind::CronJob.record_key(name))
            .collect();
        self.intake
            .ledger()
            .set_recorded(&namespace.into(), keys.iter().map(String::as_str));
        self.consume();
    }

    fn consume(&mut self) {
        self.intake.ledger().retry_due(clock::now());
        while let Some(Some(next)) = self.changes.next().now_or_never() {
            self.churn_count += usize::from(next.is_churn);
            match next.change {
                TestChange::Put { name, bytes } => self.held.insert(name, bytes),
                TestChange::Notice(WatchNotice::Gone(uid)) => self.held.remove(&*uid),
                TestChange::Notice(_) => None,
            };
        }
    }

    /// Answers the list of a namespace, and returns whether one was requested.
    fn answer_list(&mut self, namespace: &str) -> bool {
        self.consume();
        let Some(feed) = self.feeds.lock().remove(namespace) else {
            return false;
        };

        for object in self.stored.values() {
            if object.namespace().unwrap() == namespace {
                feed.unbounded_send(Ok(Event::InitApply(object.clone())))
                    .unwrap();
            }
        }
        feed.unbounded_send(Ok(Event::InitDone)).unwrap();
        self.consume();
        true
    }

    fn fail_list(&mut self, namespace: &str, error: watcher::Error) {
        self.consume();
        self.feeds.lock()[namespace]
            .unbounded_send(Err(error))
            .unwrap();
        self.consume();
    }

    /// Changes an object of a namespace, at the cost of this much CPU time.
    fn churn(&mut self, namespace: &str, millis: u64) {
        self.put(namespace, namespace, 1);
        self.intake
            .ledger()
            .charge_churn(&namespace.into(), Duration::from_millis(millis));
    }

    fn names(&self) -> Vec<&str> {
        self.held.keys().map(String::as_str).collect()
    }

    fn held_mib(&self) -> usize {
        self.held.values().sum::<usize>() / MIB
    }

    fn state(&self, namespace: &str) -> Option<ListState> {
        self.intake.ledger().listing().state(namespace)
    }
}

const OUT_OF_MEMORY: Option<ListState> = Some(ListState::NotEvaluable(Excess::Memory));
const CHURNING: Option<ListState> = Some(ListState::NotEvaluable(Excess::Churn));

async fn wait(seconds: u64) {
    tokio::time::advance(Duration::from_secs(seconds)).await;
}

#[tokio::test(start_paused = true)]
async fn of_a_foreign_namespace_only_callers_and_recorded_objects_are_kept() {
    let mut watch = TestWatch::serving(&[]);
    watch.flood("other", "junk");
    watch.put("other", "pod", 100);
    watch.put("other", "sleeper", 100);
    assert_eq!(watch.names(), ["pod"]);

    watch.set_records("other", &["sleeper"]);
    assert!(watch.answer_list("other"));
    assert_eq!(watch.names(), ["pod", "sleeper"]);

    watch.set_records("other", &[]);
    watch.delete("pod");
    assert_eq!(watch.intake.ledger().pool().used(), 0);

    watch.flood("other", "pod");
    assert_eq!(watch.held_mib(), 14);
}

#[tokio::test(start_paused = true)]
async fn a_namespace_joins_and_leaves_without_a_delay() {
    let mut watch = TestWatch::serving(&[]);
    watch.put("other", "awake", 100);
    watch.put("other", "sleeper", 100);

    watch.intake.ledger().select(&"other".into());
    assert_eq!(watch.state("other"), Some(ListState::Partial));
    assert!(watch.answer_list("other"));
    assert_eq!(watch.state("other"), None);
    assert_eq!(watch.names(), ["awake", "sleeper"]);

    watch.set_records("other", &["sleeper"]);
    watch.intake.ledger().deselect(&"other".into());
    watch.consume();
    assert_eq!(watch.names(), ["sleeper"]);
}

#[tokio::test(start_paused = true)]
async fn a_slow_list_undoes_nothing_that_the_watch_has_reported() {
    let mut watch = TestWatch::serving(&[]);
    watch.put("other", "deleted", 1);
    watch.put("other", "updated", 1);
    watch.intake.ledger().select(&"other".into());
    watch.consume();
    let snapshot = watch.stored.clone();

    watch.delete("deleted");
    watch.put("other", "updated", 2);
    watch.stored = snapshot;

    assert!(watch.answer_list("other"));
    assert_eq!(watch.held, [("updated".to_owned(), 2)].into());
}

#[tokio::test(start_paused = true)]
async fn a_relist_releases_the_objects_that_were_deleted_meanwhile() {
    let mut watch = TestWatch::serving(&[]);
    watch.put("shop", "deleted", MIB);
    watch.put("shop", "kept", 1);

    watch.send(Event::Init);
    watch.send(Event::InitApply(watch.stored["kept"].clone()));
    watch.send(Event::InitDone);

    assert_eq!(watch.names(), ["kept"]);
    assert!(watch.intake.ledger().pool().used() < 1000);
}

#[tokio::test(start_paused = true)]
async fn a_flood_closes_only_its_namespace_until_its_objects_go() {
    let mut watch = TestWatch::serving(&["rival"]);
    watch.flood("rival", "junk");
    watch.put("rival", "late", 100);
    assert_eq!(watch.held_mib(), 15);
    assert_eq!(watch.state("rival"), OUT_OF_MEMORY);

    watch.put("shop", "web", 15 * MIB);
    assert_eq!(watch.state("shop"), None);

    for number in 0..300 {
        watch.delete(&format!("junk{number}"));
    }
    wait(5).await;
    assert!(watch.answer_list("rival"));
    assert_eq!(watch.state("rival"), None);
    assert_eq!(watch.names(), ["late", "web"]);
}

#[tokio::test(start_paused = true)]
async fn floods_leave_room_for_what_must_be_restored() {
    let mut watch = TestWatch::serving(&["rival"]);
    watch.flood("rival", "junk");
    watch.flood("rival", "pod");
    watch.put("rival", "sleeper", MIB);

    watch.set_records("rival", &["sleeper"]);
    wait(5).await;

    assert!(watch.answer_list("rival"));
    assert!(watch.held.contains_key("sleeper"));
    assert_eq!(watch.state("rival"), OUT_OF_MEMORY);
}

#[tokio::test(start_paused = true)]
async fn lists_of_a_closed_namespace_follow_its_changes_at_a_limited_rate() {
    let mut watch = TestWatch::serving(&["rival"]);
    watch.flood("rival", "junk");

    let mut lists = 0;
    for second in 0..240 {
        if second < 60 {
            watch.put("rival", "churn", second);
        }
        wait(1).await;
        lists += usize::from(watch.answer_list("rival"));
        assert_eq!(watch.state("rival"), OUT_OF_MEMORY);
    }
    assert_eq!(lists, 12);
}

#[tokio::test(start_paused = true)]
async fn the_gateways_own_namespace_has_no_budget() {
    let mut watch = TestWatch::serving(&[]);

    watch.flood("slimfaas", "junk");

    assert_eq!(watch.held_mib(), 300);
    assert_eq!(watch.state("slimfaas"), None);
}

#[tokio::test(start_paused = true)]
async fn small_objects_may_take_half_of_what_other_namespaces_leave() {
    let mut watch = TestWatch::serving(&["rival"]);

    for (namespace, total_mib) in [("rival", 95), ("shop", 143)] {
        for number in 0..2000 {
            watch.put(namespace, &format!("{namespace}{number}"), 60 << 10);
        }
        assert_eq!(watch.held_mib(), total_mib);
    }
}

#[tokio::test(start_paused = true)]
async fn no_flood_hides_a_running_pod() {
    for namespace in ["shop", "other"] {
        let mut watch = TestWatch::serving(&[]);
        watch.flood(namespace, "pod");

        watch.put(namespace, "pod-running", MIB);

        assert_eq!(watch.held["pod-running"], 100);
    }
}

#[tokio::test(start_paused = true)]
async fn a_flood_leaves_a_larger_namespace_room_for_a_rollout() {
    let mut watch = TestWatch::serving(&["rival"]);

    for (namespace, numbers) in [("shop", 0..1200), ("rival", 0..2000), ("shop", 1200..1490)] {
        for number in numbers {
            watch.put(namespace, &format!("{namespace}{number}"), 60 << 10);
        }
    }

    assert_eq!(watch.state("rival"), OUT_OF_MEMORY);
    assert_eq!(watch.state("shop"), None);
}

#[tokio::test(start_paused = true)]
async fn recorded_objects_that_fill_the_share_leave_the_reserve_to_further_ones() {
    let mut watch = TestWatch::serving(&[]);
    watch.set_records("shop", &["first", "second"]);

    watch.put("shop", "first", 15 * MIB);
    watch.put("shop", "second", 2 * MIB);

    assert_eq!(watch.state("shop"), OUT_OF_MEMORY);
    assert_eq!(watch.names(), ["first", "second"]);
}

#[tokio::test(start_paused = true)]
async fn a_slow_list_delays_the_next_attempt_by_half_a_minute() {
    let mut watch = TestWatch::serving(&["rival"]);
    watch.put("rival", "junk", 20 * MIB);
    wait(5).await;
    watch.consume();
    wait(90).await;
    assert!(watch.answer_list("rival"));

    watch.delete("junk");
    wait(29).await;
    assert!(!watch.answer_list("rival"));
    wait(1).await;
    assert!(watch.answer_list("rival"));
    assert_eq!(watch.state("rival"), None);
}

#[tokio::test(start_paused = true)]
async fn churn_closes_only_its_namespace_and_only_while_it_lasts() {
    let mut watch = TestWatch::serving(&["rival"]);
    for second in 0..600 {
        watch.churn("rival", 750);
        watch.churn("shop", 200);
        wait(1).await;
        watch.answer_list("rival");

        assert_eq!(watch.state("shop"), None);
        match second {
            ..10 => assert_eq!(watch.state("rival"), None),
            20.. => assert_eq!(watch.state("rival"), CHURNING),
            _ => {}
        }
    }

    wait(5).await;
    assert!(watch.answer_list("rival"));
    watch.churn("rival", 1);
    assert_eq!(watch.state("rival"), None);
}

#[tokio::test(start_paused = true)]
async fn writes_of_dropped_objects_are_churn_but_lists_are_not() {
    let mut watch = TestWatch::serving(&[]);
    watch.put("other", "web", 1);
    let mut object = watch.stored["web"].clone();
    wait(60).await;
    // This uses up the burst exactly, and the paused clock refills nothing.
    for _ in 0..15 {
        watch
            .intake
            .ledger()
            .charge_churn(&"other".into(), Duration::from_millis(500));
    }

    watch.intake.ledger().select(&"other".into());
    assert!(watch.answer_list("other"));
    for _ in 0..5000 {
        watch.send(Event::Init);
        watch.send(Event::InitApply(object.clone()));
        watch.send(Event::InitDone);
    }
    assert_eq!(watch.state("other"), None);
    assert_eq!(watch.churn_count, 0);

    object.data = None;
    for _ in 0..5000 {
        watch.send(Event::Apply(object.clone()));
    }
    assert_eq!(watch.state("other"), CHURNING);
    assert_eq!(watch.churn_count, 1);
}

#[test]
fn a_thread_that_does_not_run_spends_no_cpu_time() {
    let stall = Duration::from_millis(300);
    let (_sender, receiver) = std::sync::mpsc::channel::<()>();

    let (_, cpu_time) = crate::turns::with_cpu_time(|| receiver.recv_timeout(stall));

    assert!(cpu_time < stall / 2, "{cpu_time:?}");
}

#[tokio::test(start_paused = true)]
async fn a_namespace_joins_without_an_optional_list_which_is_retried() {
    let mut watch = TestWatch::serving(&[]);
    watch.put("other", "web", 1);
    watch.intake.ledger().select(&"other".into());

    watch.fail_list("other", watcher::Error::WatchError(Box::default()));
    assert_eq!(watch.state("other"), Some(ListState::Partial));

    let tolerable = watcher::Error::NoResourceVersion;
    watch.fail_list("other", tolerable);
    assert_eq!(watch.state("other"), None);
    assert!(!watch.intake.ledger().optional_listing().covers("other"));

    assert!(watch.answer_list("other"));
    assert_eq!(watch.names(), ["web"]);
    assert!(watch.intake.ledger().optional_listing().covers("other"));
}

fn oversized(namespace: &str, annotation: &str) -> ConfigMap {
    outlined(&json!({"metadata": {
        "namespace": namespace, "name": "large", "uid": "large", "annotations": {annotation: ""},
    }}))
}

#[tokio::test(start_paused = true)]
async fn an_oversized_object_is_named_until_it_shrinks_or_is_gone_and_closes_nothing() {
    let ends: [fn(&mut TestWatch); 4] = [
        |watch| watch.put("shop", "large", 1),
        |watch| watch.send(Event::Delete(oversized("shop", "note"))),
        |watch| watch.intake.ledger().deselect(&"shop".into()),
        |watch| {
            watch.send(Event::Init);
            watch.send(Event::InitDone);
        },
    ];

    for end in ends {
        let mut watch = TestWatch::serving(&[]);
        watch.send(Event::Apply(oversized("shop", "note")));

        let expected = BTreeMap::from([("shop".into(), "configmaps/large".into())]);
        assert_eq!(watch.intake.ledger().oversized_objects(), expected);
        assert_eq!(watch.state("shop"), None);
        assert!(watch.intake.ledger().readable_listing().covers("shop"));

        end(&mut watch);
        assert!(watch.intake.ledger().oversized_objects().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn an_oversized_function_does_not_pass_for_deleted() {
    let mut watch = TestWatch::serving(&[]);

    watch.send(Event::Apply(oversized("shop", "SlimFaas/Function")));

    let excess = watch.intake.ledger().readable_listing().excess("shop");
    assert_eq!(excess, Some(Excess::ObjectSize("configmaps/large".into())));
    assert_eq!(watch.state("shop"), None);
}

#[tokio::test(start_paused = true)]
async fn an_oversized_object_is_found_when_its_namespace_opts_in() {
    let mut watch = TestWatch::serving(&[]);
    let object = oversized("other", "note");
    watch.stored.insert("large".to_owned(), object.clone());
    watch.send(Event::Apply(object));
    assert!(watch.intake.ledger().oversized_objects().is_empty());

    watch.intake.ledger().select(&"other".into());
    assert!(watch.answer_list("other"));

    assert_eq!(watch.intake.ledger().oversized_objects().len(), 1);
}
