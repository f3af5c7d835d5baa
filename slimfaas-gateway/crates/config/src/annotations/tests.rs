//! Tests of annotations whose parsers have no module, and of the rules that all annotations share.

mod properties;

use std::path::Path;
use std::time::Duration;

use chrono::NaiveTime;
use chrono_tz::Tz;
use slimfaas_model::access::path::PathPrefix;
use slimfaas_model::access::visibility::{
    EventSubscription, PathRule, SubscriptionMode, Trust, Visibility,
};
use slimfaas_model::scaling::schedule::Schedule;
use slimfaas_model::spec::{CallPolicy, Dependency, UpstreamProtocol};

use super::group::FUNCTION;
use super::*;
use crate::text::OVERSIZED;

pub(crate) fn annotations(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs
        .iter()
        .map(|(key, text)| ((*key).to_owned(), (*text).to_owned()))
        .collect()
}

/// `pairs` (keys without their prefix) change the defaults by `change` and nothing else, with these
/// problems.
#[track_caller]
pub(super) fn check(
    pairs: &[(&str, &str)],
    change: impl FnOnce(&mut FunctionSpec),
    problems: &[&str],
) {
    check_after(None, pairs, change, problems);
}

#[track_caller]
fn check_after(
    last: Option<&FunctionSpec>,
    pairs: &[(&str, &str)],
    change: impl FnOnce(&mut FunctionSpec),
    problems: &[&str],
) {
    let map = pairs
        .iter()
        .map(|(key, text)| (format!("{PREFIX}{key}"), (*text).to_owned()))
        .collect();
    let mut expected = FunctionSpec::default();
    change(&mut expected);

    let (spec, found) = parse_with_last_good(&map, last);

    assert_eq!(spec, expected, "{pairs:?}");
    let found: Vec<String> = found.iter().map(ToString::to_string).collect();
    assert_eq!(found, problems, "{pairs:?}");
}

pub(super) fn seconds(all: &[u64]) -> Vec<Duration> {
    all.iter().copied().map(Duration::from_secs).collect()
}

fn rule(prefix: &str, visibility: Visibility) -> PathRule {
    PathRule {
        prefix: PathPrefix::new(prefix),
        visibility,
    }
}

fn event(name: &str, visibility: Visibility) -> EventSubscription {
    EventSubscription {
        event: name.to_owned(),
        visibility,
        mode: SubscriptionMode::Broadcast,
    }
}

#[test]
fn stored_prefix_combines_with_the_visibility() {
    let stored = |name, visibility| EventSubscription {
        mode: SubscriptionMode::Stored,
        ..event(name, visibility)
    };

    check(
        &[(
            "SubscribeEvents",
            "Stored:a, Private:Stored:b, stored: Private:c, Stored, Stored:Public:d:e, Stored:",
        )],
        |spec| {
            spec.subscribe_events = vec![
                stored("a", Visibility::Public),
                stored("b", Visibility::Private),
                stored("c", Visibility::Private),
                event("Stored", Visibility::Public),
                stored("d:e", Visibility::Public),
            ];
        },
        &[
            "SlimFaas/SubscribeEvents: found \"Stored:\", which names no event; the entry is skipped",
        ],
    );
}

pub(super) fn at(hour: u32, minute: u32) -> NaiveTime {
    NaiveTime::from_hms_opt(hour, minute, 0).expect("a time of day")
}

#[test]
fn only_true_makes_a_function() {
    for (text, expected) in [
        ("true", true),
        (" True ", true),
        ("TRUE", true),
        ("yes", false),
        ("", false),
        ("1", false),
    ] {
        assert_eq!(
            is_function(&annotations(&[("SlimFaas/Function", text)])),
            expected,
            "{text:?}"
        );
    }
    assert!(!is_function(&annotations(&[("slimfaas/function", "true")])));
    assert!(!is_function(&BTreeMap::new()));
}

#[test]
fn parses_a_typical_example() {
    check(
        &[
            ("Function", "true"),
            ("ReplicasMin", "0"),
            ("ReplicasAtStart", "2"),
            ("TimeoutSecondBeforeSetReplicasMin", "600"),
            ("NumberParallelRequest", "40"),
            ("NumberParallelRequestPerPod", "20"),
            ("DependsOn", "catalog,pricing"),
            ("DefaultVisibility", "Public"),
            (
                "PathsStartWithVisibility",
                "Private:/internal,Private:/admin",
            ),
            (
                "SubscribeEvents",
                "Public:cache-reset,Private:reindex,audit",
            ),
            (
                "Configuration",
                r#"{"DefaultAsync":{"HttpTimeout":90,"TimeoutRetries":[1,5],
                    "HttpStatusRetries":[500,502,503,504]}}"#,
            ),
        ],
        |spec| {
            spec.replicas_at_start = 2;
            spec.sets_replicas_at_start = true;
            spec.sets_idle_timeout = true;
            spec.idle_timeout = Duration::from_secs(600);
            spec.concurrency.per_function = Some(40);
            spec.concurrency.per_pod = Some(20);
            spec.depends_on = vec![
                Dependency::Workload("catalog".into()),
                Dependency::Workload("pricing".into()),
            ];
            spec.path_rules = vec![
                rule("/internal", Visibility::Private),
                rule("/admin", Visibility::Private),
            ];
            spec.subscribe_events = vec![
                event("cache-reset", Visibility::Public),
                event("reindex", Visibility::Private),
                event("audit", Visibility::Public),
            ];
            spec.async_calls = CallPolicy {
                http_timeout: Duration::from_secs(90),
                retry_delays: seconds(&[1, 5]),
                retry_statuses: vec![500, 502, 503, 504],
            };
        },
        &[],
    );
}

#[test]
fn numbers() {
    check(&[("ReplicasMin", " 3 ")], |spec| spec.replicas_min = 3, &[]);
    check(
        &[("ReplicasMin", "10000")],
        |spec| spec.replicas_min = 10_000,
        &[],
    );
    check(
        &[("ReplicasMin", "10001")],
        |_| {},
        &[
            "SlimFaas/ReplicasMin: found \"10001\"; allowed: a whole number from 0 to 10000; \
             used instead: 0",
        ],
    );
    check(
        &[("ReplicasAtStart", "-1")],
        |_| {},
        &[
            "SlimFaas/ReplicasAtStart: found \"-1\"; allowed: a whole number from 0 to 10000; \
             used instead: 1",
        ],
    );

    check(
        &[("TimeoutSecondBeforeSetReplicasMin", "2147483647")],
        |spec| {
            spec.idle_timeout = Duration::from_secs(2_147_483_647);
            spec.sets_idle_timeout = true;
        },
        &[],
    );
    check(
        &[
            ("TimeoutSecondBeforeSetReplicasMin", "30m"),
            (
                "Configuration",
                r#"{"DefaultAsync":{"RetryBudgetSeconds":"1h"}}"#,
            ),
        ],
        |spec| {
            spec.idle_timeout = Duration::from_mins(30);
            spec.sets_idle_timeout = true;
            spec.async_options.postponement = Duration::from_hours(1);
        },
        &[],
    );
    check(
        &[("TimeoutSecondBeforeSetReplicasMin", "soon")],
        |spec| spec.sets_idle_timeout = true,
        &["SlimFaas/TimeoutSecondBeforeSetReplicasMin: \
           found \"soon\"; allowed: 0 to 2147483647 whole seconds, such as 90 or 30m; \
           used instead: 300"],
    );

    check(
        &[("NumberParallelRequest", "1")],
        |spec| spec.concurrency.per_function = Some(1),
        &[],
    );

    check(
        &[("LimitSynchronousCalls", "true")],
        |_| {},
        &[
            "SlimFaas/LimitSynchronousCalls: has no effect; set SlimFaas/NumberParallelRequest \
             or NumberParallelRequestPerPod too",
        ],
    );

    check(
        &[
            ("NumberParallelRequest", "0"),
            ("NumberParallelRequestPerPod", ""),
        ],
        |_| {},
        &[
            "SlimFaas/NumberParallelRequest: found \"0\"; allowed: a whole number from 1 to \
             2147483647; used instead: no limit for synchronous calls and 10 for asynchronous \
             ones",
            "SlimFaas/NumberParallelRequestPerPod: found \"\"; allowed: a whole number from 1 to \
             2147483647; used instead: no limit for synchronous calls and 10 for asynchronous \
             ones",
        ],
    );
}

#[test]
fn words() {
    check(
        &[("ReplicasStartAsSoonAsOneFunctionRetrieveARequest", "True")],
        |spec| spec.wakes_with_any = true,
        &[],
    );
    check(
        &[("ReplicasStartAsSoonAsOneFunctionRetrieveARequest", "yes")],
        |_| {},
        &[
            "SlimFaas/ReplicasStartAsSoonAsOneFunctionRetrieveARequest: found \"yes\"; allowed: \
             true or false; used instead: false",
        ],
    );

    check(
        &[("DefaultVisibility", "private")],
        |spec| spec.default_visibility = Visibility::Private,
        &[],
    );

    check(
        &[("AppProtocol", "H2C")],
        |spec| spec.protocol = UpstreamProtocol::H2c,
        &[],
    );
    check(
        &[("AppProtocol", "kubernetes.io/h2c")],
        |spec| spec.protocol = UpstreamProtocol::H2c,
        &[],
    );
    check(&[("AppProtocol", "HTTP1")], |_| {}, &[]);
    check(
        &[("AppProtocol", "h3")],
        |_| {},
        &[
            "SlimFaas/AppProtocol: found \"h3\"; allowed: http1 or h2c or kubernetes.io/h2c or \
             tcp; used instead: http1",
        ],
    );
}

#[test]
fn invalid_visibility_and_trust_fail_closed() {
    let open = FunctionSpec::default();
    for last in [None, Some(&open)] {
        check_after(
            last,
            &[("DefaultVisibility", "Secret"), ("DefaultTrust", "no")],
            |spec| {
                spec.default_visibility = Visibility::Private;
                spec.trust = Trust::Untrusted;
            },
            &[
                "SlimFaas/DefaultVisibility: found \"Secret\"; allowed: Public or Private; used \
                 instead: Private",
                "SlimFaas/DefaultTrust: found \"no\"; allowed: Trusted or Untrusted; used \
                 instead: Untrusted",
            ],
        );
    }
}

#[test]
fn parses_direct_access() {
    for (word, access) in [
        ("Open", DirectAccess::Open),
        ("guarded", DirectAccess::Guarded),
    ] {
        check(
            &[("DirectAccess", word)],
            |spec| spec.direct_access = access,
            &[],
        );
    }

    check(
        &[("DirectAccess", "closed")],
        |spec| spec.direct_access = DirectAccess::Guarded,
        &[
            "SlimFaas/DirectAccess: found \"closed\"; allowed: ByVisibility or Open or Guarded; \
             used instead: Guarded",
        ],
    );
}

#[test]
fn invalid_and_surplus_exemptions_exempt_nothing() {
    for (key, text, exemptions, problem_count) in [
        ("OpenPorts", "9090, http-metrics,", 2, 0),
        ("OpenPorts", "0,65536,*,80-90,80", 1, 4),
        ("OpenPorts", &"80,".repeat(17), 16, 1),
        ("AllowedCallers", "monitoring/*, tools/debugger, web", 3, 0),
        ("AllowedCallers", "*,tools/,/debugger,a/b/c,Tools", 0, 5),
    ] {
        let (spec, problems) = parse(&annotations(&[(&format!("{PREFIX}{key}"), text)]));

        let found = spec.open_ports.len() + spec.allowed_callers.len();
        assert_eq!(found, exemptions, "{key}: {text}");
        assert_eq!(problems.len(), problem_count, "{key}: {text}");
    }
}

#[test]
fn both_names_of_trust_are_read_and_the_stricter_wins() {
    for (first, second, expected) in [
        ("Trusted", "Trusted", Trust::Trusted),
        ("Untrusted", "Trusted", Trust::Untrusted),
        ("trusted", "untrusted", Trust::Untrusted),
    ] {
        check(
            &[("DefaultTrust", first), ("DefaultTrusted", second)],
            |spec| spec.trust = expected,
            &[],
        );
    }
    check(
        &[("DefaultTrusted", "Untrusted")],
        |spec| spec.trust = Trust::Untrusted,
        &[],
    );
}

fn workload(name: &str) -> Dependency {
    Dependency::Workload(name.to_owned())
}

#[test]
fn dependencies() {
    check(
        &[("DependsOn", " mysql, processes:redis ,mysql,, ")],
        |spec| spec.depends_on = vec![workload("mysql"), Dependency::Process("redis".into())],
        &[],
    );
    check(
        &[("DependsOn", r#"["mysql", " processes: redis ", ""]"#)],
        |spec| spec.depends_on = vec![workload("mysql"), Dependency::Process("redis".into())],
        &[],
    );

    check(
        &[("DependsOn", "a,processes:")],
        |spec| spec.depends_on = vec![workload("a")],
        &[
            "SlimFaas/DependsOn: found \"processes:\"; allowed: processes:<name>; the entry is \
             skipped",
        ],
    );

    check(
        &[("DependsOn", r#"["a", 1]"#)],
        |_| {},
        &[
            "SlimFaas/DependsOn: found \"[\\\"a\\\", 1]\" (invalid type: integer `1`, expected a \
             string at line 1 column 7); allowed: comma-separated names, or a JSON array of \
             names; used instead: the last good list, else none",
        ],
    );
}

#[test]
fn events_and_paths_without_a_prefix_have_the_default_visibility() {
    for (text, visibility) in [
        ("Public", Visibility::Public),
        ("Private", Visibility::Private),
    ] {
        check(
            &[
                ("DefaultVisibility", text),
                ("SubscribeEvents", "a,Public:b"),
                ("PathsStartWithVisibility", "/a,b"),
            ],
            |spec| {
                spec.default_visibility = visibility;
                spec.subscribe_events =
                    vec![event("a", visibility), event("b", Visibility::Public)];
                spec.path_rules = vec![rule("/a", visibility), rule("/b", visibility)];
            },
            &[],
        );
    }
}

#[test]
fn unknown_prefix_is_private() {
    check(
        &[
            ("SubscribeEvents", "Secret:x"),
            ("PathsStartWithVisibility", "Secret:/x,Public:/y"),
        ],
        |spec| {
            spec.subscribe_events = vec![event("x", Visibility::Private)];
            spec.path_rules = vec![
                rule("/x", Visibility::Private),
                rule("/y", Visibility::Public),
            ];
        },
        &[
            "SlimFaas/SubscribeEvents: found \"Secret:x\"; \
             allowed: Public: or Private: or Stored: or no prefix; used instead: Private:x",
            "SlimFaas/PathsStartWithVisibility: found \"Secret:/x\"; \
             allowed: Public: or Private: or no prefix; used instead: Private:/x",
        ],
    );
}

#[test]
fn a_colon_in_a_path_or_an_event_is_part_of_it() {
    check(
        &[
            (
                "PathsStartWithVisibility",
                "/v1/items:batch, PRIVATE:/v1/items:drop",
            ),
            ("SubscribeEvents", "Public:a:b"),
        ],
        |spec| {
            spec.path_rules = vec![
                rule("/v1/items:batch", Visibility::Public),
                rule("/v1/items:drop", Visibility::Private),
            ];
            spec.subscribe_events = vec![event("a:b", Visibility::Public)];
        },
        &[],
    );
}

#[test]
fn unmatchable_path_rules_fail_closed() {
    let allowed = "allowed: a path, of which every continuation is covered, without * ? # or ;";
    for (entry, rules, used) in [
        (
            "Private:/admin/*",
            vec![rule("/admin/", Visibility::Private)],
            "Private:/admin/",
        ),
        (
            "Private:/admin/**/x",
            vec![rule("/admin/", Visibility::Private)],
            "Private:/admin/",
        ),
        (
            "Private:/a/adm*",
            vec![rule("/a/", Visibility::Private)],
            "Private:/a/",
        ),
        (
            "Private:*",
            vec![rule("/", Visibility::Private)],
            "Private:/",
        ),
        (
            "Private:",
            vec![rule("/", Visibility::Private)],
            "Private:/",
        ),
        (
            "Private:/a/b?c",
            vec![rule("/a/", Visibility::Private)],
            "Private:/a/",
        ),
        ("Public:/open/*", vec![], "nothing, the entry is skipped"),
        ("Public:", vec![], "nothing, the entry is skipped"),
    ] {
        let message = format!(
            "SlimFaas/PathsStartWithVisibility: found {entry:?}; {allowed}; used instead: {used}"
        );
        check(
            &[("PathsStartWithVisibility", entry)],
            |spec| spec.path_rules = rules,
            &[&message],
        );
    }

    check(
        &[("SubscribeEvents", "Private:,a")],
        |spec| spec.subscribe_events = vec![event("a", Visibility::Public)],
        &[
            "SlimFaas/SubscribeEvents: found \"Private:\", which names no event; the entry is \
             skipped",
        ],
    );
}

#[test]
fn the_old_name_of_path_rules_counts_after_the_new_one() {
    check(
        &[(
            "UrlsPathStartWithVisibility",
            "Private:/mypath/subPath,Public:/mypath2",
        )],
        |spec| {
            spec.path_rules = vec![
                rule("/mypath/subPath", Visibility::Private),
                rule("/mypath2", Visibility::Public),
            ];
        },
        &[],
    );

    check(
        &[
            ("UrlsPathStartWithVisibility", "Private:/a"),
            ("PathsStartWithVisibility", "Public:/a"),
        ],
        |spec| {
            spec.path_rules = vec![
                rule("/a", Visibility::Public),
                rule("/a", Visibility::Private),
            ]
        },
        &[
            "SlimFaas/UrlsPathStartWithVisibility: \"Private:/a\" does not protect its path: the \
             earlier entry Public:/a decides; move it before that entry",
        ],
    );
}

#[test]
fn reports_private_paths_with_misplaced_separators() {
    for (text, is_reported) in [
        ("Private/admin", true),
        ("/admin:Private", true),
        ("Private:/admin$", true),
        ("Private:admin Private:internal", true),
        ("Private:private/files", false),
        ("Public:/private/logo", false),
    ] {
        let key = "SlimFaas/PathsStartWithVisibility".to_owned();
        let (_, problems) = parse(&[(key, text.to_owned())].into());
        assert_eq!(!problems.is_empty(), is_reported, "{text}: {problems:?}");
    }
}

#[test]
fn excess_path_rules_fail_closed() {
    let exactly = vec!["Public:/a"; 256].join(",");
    let mut rules = vec![rule("/a", Visibility::Public); 256];
    check(
        &[("PathsStartWithVisibility", &exactly)],
        |spec| spec.path_rules.clone_from(&rules),
        &[],
    );

    rules.push(rule("/", Visibility::Private));
    check(
        &[(
            "PathsStartWithVisibility",
            &format!("{exactly},Public:/b,Public:/c"),
        )],
        |spec| spec.path_rules = rules,
        &[
            "SlimFaas/PathsStartWithVisibility: found more than 256 entries; the rest is \
             replaced by Private:/",
        ],
    );
}

#[test]
fn reports_private_entries_without_effect() {
    const PATHS: &str = "SlimFaas/PathsStartWithVisibility";
    const EVENTS: &str = "SlimFaas/SubscribeEvents";

    for (key, text, expected) in [
        (PATHS, "Public:/,Private:/admin", Some("Public:/ decides")),
        (
            PATHS,
            "/api,Private:/api/admin/",
            Some("Public:/api decides"),
        ),
        (PATHS, "Private:/api/admin,Public:/api", None),
        (PATHS, "Public:/api,Private:/apidocs", None),
        (PATHS, "Private:/a,Public:/,Private:/a/b", None),
        (PATHS, "Public:/a Private:/b", Some("with commas")),
        (PATHS, "Private:/a /b", Some("with commas")),
        (PATHS, "Private /admin", Some("with commas")),
        (PATHS, "Private:/users/{id}/keys", Some("placeholders")),
        (PATHS, "Private:/users/:id", Some("placeholders")),
        (PATHS, "Private:^/admin", Some("placeholders")),
        (PATHS, "Private:/function/shop/admin", Some("receives")),
        (
            PATHS,
            "Private:https://shop.example/admin",
            Some("receives"),
        ),
        (PATHS, "Private:/my files,Private:/$metadata", None),
        (EVENTS, "Private:paid,Public:paid", Some("as public")),
        (EVENTS, "Private:paid,Public:news", None),
    ] {
        let (_, problems) = parse(&BTreeMap::from([(key.to_owned(), text.to_owned())]));

        match (&problems[..], expected) {
            ([], None) => {}
            ([problem], Some(part)) if problem.message.contains(part) => {}
            _ => panic!("{text}: {problems:?}"),
        }
    }
}

#[test]
fn excluded_callers_are_names() {
    check(
        &[("ExcludeDeploymentsFromVisibilityPrivate", "a, b,a")],
        |spec| spec.excluded_callers = ["a", "b"].map(str::to_owned).into(),
        &[],
    );
}

#[test]
fn reports_only_unknown_slimfaas_annotations() {
    check(
        &[("ReplicaMin", "1"), ("Image", "x")],
        |_| {},
        &[
            "SlimFaas/Image: unknown annotation, ignored",
            "SlimFaas/ReplicaMin: unknown annotation, ignored; \
             did you mean SlimFaas/ReplicasMin?",
        ],
    );

    let (_, problems) = parse(&annotations(&[
        ("slimfaas/scale", "{}"),
        ("prometheus.io/port", "1"),
        ("é", ""),
    ]));
    assert_eq!(
        problems,
        [Problem::new(
            "slimfaas/scale",
            "unknown annotation, ignored; did you mean SlimFaas/Scale?"
        )]
    );
}

#[test]
fn schedules_of_jobs_are_unknown_on_functions() {
    check(
        &[("Schedules", r#"[{"Schedule":"0 4 * * *"}]"#)],
        |_| {},
        &["SlimFaas/Schedules: unknown annotation, ignored; did you mean SlimFaas/ScheduledCalls?"],
    );
}

#[test]
fn only_the_migration_guide_lists_aliases() {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../docs/guides/migration.md"
    );
    let migration = std::fs::read_to_string(path).unwrap();

    for alias in ANNOTATIONS.iter().filter_map(Annotation::alias) {
        assert!(migration.contains(alias), "{alias}");
        assert!(!reference().contains(&alias[PREFIX.len()..]), "{alias}");
    }
}

#[test]
fn a_bad_value_keeps_the_last_good_one() {
    let mut good = FunctionSpec {
        replicas_min: 7,
        ..FunctionSpec::default()
    };
    good.concurrency.per_pod = Some(3);
    good.async_calls.retry_delays = seconds(&[9]);
    good.depends_on = vec![Dependency::Workload("a".into())];
    let scale = annotations(&[("SlimFaas/Scale", r#"{"ReplicaMax":4}"#)]);
    good.scale = parse(&scale).0.scale;
    good.schedule = Some(Schedule {
        zone: Tz::Asia__Tokyo,
        wake_ups: vec![at(1, 2)],
        periods: Vec::new(),
        entries: vec![],
    });

    let bad = [
        ("ReplicasMin", "many"),
        ("NumberParallelRequestPerPod", "-"),
        ("DependsOn", "[a]"),
        (
            "Configuration",
            r#"{"DefaultAsync":{"TimeoutRetries":[1,"x"],"HttpTimeout":5}}"#,
        ),
        ("Scale", r#"{"ReplicaMax":0}"#),
        (
            "Schedule",
            r#"{"TimeZoneID":"Nowhere","Default":{"WakeUp":"7:00"}}"#,
        ),
    ];
    let map = bad
        .iter()
        .map(|(key, text)| (format!("{PREFIX}{key}"), (*text).to_owned()))
        .collect();

    let (spec, problems) = parse_with_last_good(&map, Some(&good));

    let mut expected = good.clone();
    expected.async_calls.http_timeout = Duration::from_secs(5);
    assert_eq!(spec, expected);
    assert_eq!(problems.len(), 7);

    // Removed annotations return to their defaults.
    assert_eq!(
        parse_with_last_good(&BTreeMap::new(), Some(&good)),
        (FunctionSpec::default(), vec![])
    );
}

#[test]
fn oversized_values_are_reported_and_fail_closed() {
    let long = "Public:/a,".repeat(4000);
    for name in all_names().filter(|name| ![FUNCTION, PORT].contains(name)) {
        let given = annotations(&[(name, &long), ("example.com/other", &long)]);
        assert_eq!(relevant(&given), annotations(&[(name, OVERSIZED)]));

        let (_, problems) = parse(&given);
        let is_reported = problems
            .iter()
            .any(|problem| problem.message.contains("too large"));
        assert!(is_reported, "{name}");
    }

    let (spec, _) = parse(&annotations(&[
        ("SlimFaas/ExcludeDeploymentsFromVisibilityPrivate", &long),
        ("SlimFaas/PathsStartWithVisibility", &long),
        ("SlimFaas/ReplicasMin", "2"),
    ]));
    assert_eq!(spec.replicas_min, 2);
    assert_eq!(spec.path_rules, [rule("/", Visibility::Private)]);
    assert!(spec.excluded_callers.contains("*"));
}

#[test]
fn problems_are_bounded_in_number_and_length() {
    let many = (0..1000)
        .map(|i| (format!("{PREFIX}Nothing{i}"), String::new()))
        .collect();
    let (_, problems) = parse(&many);
    assert_eq!(problems.len(), PROBLEMS_MAX + 1);
    assert_eq!(
        problems[PROBLEMS_MAX].message,
        "there are more problems: fix these first"
    );

    let long = "é".repeat(10_000);
    let (_, problems) = parse(&annotations(&[
        ("SlimFaas/ReplicasMin", &long),
        (&format!("SlimFaas/{long}"), ""),
    ]));
    assert_eq!(problems.len(), 2);
    for problem in problems {
        assert!(problem.to_string().len() < 500, "{problem}");
    }
}

/// Adds the values of all string constants in the Rust files below `dir`.
fn collect_constants(dir: &Path, values: &mut Vec<String>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect_constants(&path, values);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = std::fs::read_to_string(&path).unwrap();
            let constants = source.split(": &str = \"").skip(1);
            let texts = constants.filter_map(|rest| rest.split(['"', '=']).next());
            values.extend(texts.map(str::to_owned));
        }
    }
}

#[test]
fn the_document_has_every_key_that_a_constant_names() {
    let mut keys = Vec::new();
    collect_constants(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), &mut keys);
    keys.retain(|key| is_ours(key) || key.starts_with("slimfaas.io/"));
    keys.retain(|key| key != PREFIX && !all_names().any(|name| name == key));
    assert!(keys.iter().any(|key| key == SERVICE), "{keys:?}");

    let document = reference();
    keys.retain(|key| !document.contains(&format!("`{key}`")));
    assert!(keys.is_empty(), "add {keys:?} to annotations/json.md");
}

#[test]
fn the_document_is_up_to_date() {
    crate::check_document("docs/reference/annotations.md", &reference());
}
