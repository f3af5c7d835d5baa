//! Renames the release, the workloads and the containers of a chart, and compares the stops and the
//! waking ports that the gateway's readers and scaler derive from its manifests.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::sample::select;

use super::Manifests;
use super::tests::as_group;

const CHART: &str = include_str!("rename_tests.yaml");

/// The step of a member's stop, and its grace period.
type MemberStop = (usize, u64);

/// The placeholder of each workload in [`CHART`], with its stop.
const EXPECTED: [(&str, MemberStop); 6] = [
    ("WEB", (1, 30)),
    ("WORKER", (1, 30)),
    ("TOOLBOX", (1, 1)),
    ("POOL", (2, 90)),
    ("BROKER", (3, 30)),
    ("DATABASE", (3, 60)),
];

/// The placeholder of each Service in [`CHART`] that wakes the group, with its port.
const WOKEN_BY: [(&str, u16); 5] = [
    ("WEB", 8000),
    ("WEB-app-metrics", 8000),
    ("POOL", 6432),
    ("BROKER", 6379),
    ("DATABASE", 5432),
];

/// Words that suggest a purpose.
const WORDS: &[&str] = &[
    "admin", "api", "cache", "celery", "consumer", "data", "db", "exporter", "flower", "istio",
    "metrics", "postgres", "redis", "runner", "server", "sidekiq", "tmp", "web", "worker",
];

fn name() -> impl Strategy<Value = String> {
    let word = prop_oneof![4 => select(WORDS).prop_map(str::to_owned), 1 => "[a-z]{6}"];
    prop::collection::vec(word, 1..3).prop_map(|words| words.join("-"))
}

fn distinct_names(count: usize) -> impl Strategy<Value = Vec<String>> {
    prop::collection::btree_set(name(), count)
        .prop_map(Vec::from_iter)
        .prop_shuffle()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn no_name_changes_the_stop_order_a_grace_period_or_what_wakes(
        release in name(),
        workloads in distinct_names(EXPECTED.len()),
        containers in distinct_names(2),
    ) {
        let rename = |text: &str| {
            let mut text = text.replace("MAIN", &containers[0]).replace("SIDECAR", &containers[1]);
            for ((placeholder, _), workload) in EXPECTED.iter().zip(&workloads) {
                text = text.replace(placeholder, &format!("{release}-{workload}"));
            }
            text
        };
        let mut manifests = Manifests::default();
        manifests.parse("chart", &rename(CHART));

        let report = as_group(manifests.objects);

        for ((placeholder, expected), workload) in EXPECTED.into_iter().zip(&workloads) {
            let stop = report.groups[0]
                .sleeps
                .iter()
                .find(|member| member.object.ends_with(&format!("/{release}-{workload}")))
                .map(|stop| (stop.step, stop.grace_seconds));
            prop_assert_eq!(stop, Some(expected), "{}", placeholder);
        }

        let woken_by = WOKEN_BY.map(|(service, port)| (rename(service), BTreeSet::from([port])));
        prop_assert_eq!(&report.groups[0].woken_by, &BTreeMap::from(woken_by));
    }
}
