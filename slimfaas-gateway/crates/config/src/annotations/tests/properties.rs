//! Properties of the parser, with random and nearly valid annotations.

use std::collections::BTreeMap;
use std::time::Duration;

use chrono::{NaiveTime, Timelike};
use proptest::prelude::*;
use serde_json::json;
use slimfaas_model::access::path::PathPrefix;
use slimfaas_model::access::visibility::{
    EventSubscription, PathRule, SubscriptionMode, Trust, Visibility,
};
use slimfaas_model::scaling::schedule::{Schedule, ScheduleEntry, ScheduleOverrides};
use slimfaas_model::spec::{
    CallPolicy, ConcurrencyLimits, Dependency, MetricType, PolicyKind, ScaleBehavior, ScalePolicy,
    ScaleSpec, ScaleTrigger, UpstreamProtocol,
};

use super::super::draft::{NUMBER_MAX, REPLICAS_MAX};
use super::super::*;

type Annotations = BTreeMap<String, String>;

/// Invalid values of an annotation; lists accept nearly everything.
fn bad_values(key: &str) -> &'static [&'static str] {
    match &key[PREFIX.len()..] {
        "Function"
        | "Port"
        | "OpenPorts"
        | "AllowedCallers"
        | "RelayedCallers"
        | "Hosts"
        | "CallbackUrls"
        | "ExternalOptions"
        | "SessionAffinity"
        | "NoWake"
        | "SubscribeEvents"
        | "PathsStartWithVisibility"
        | "UrlsPathStartWithVisibility"
        | "ExcludeDeploymentsFromVisibilityPrivate" => &[],
        // They override their older names even if invalid, with the same parser.
        "MinIdleReplicas" | "MinActiveReplicas" => &[],
        // They fail closed instead of keeping their last value.
        "CloseAfterRequestBody" | "Cors" | "Paused" | "DrainSeconds" | "DryRun" => &[],
        "Group" => &["", "A", "a.b"],
        "DependsOn" => &["[", "[1]"],
        "ScheduledCalls" => &["", "x", "{}", "["],
        _ => &["", "x", "-1", "1e3", "[]", "4294967296", "nul"],
    }
}

/// JSON with known names in wrong places and with wrong types.
fn near_json() -> impl Strategy<Value = serde_json::Value> {
    let names = prop::sample::select(vec![
        "DefaultSync",
        "DefaultAsync",
        "HttpTimeout",
        "TimeoutRetries",
        "HttpStatusRetries",
        "TimeZoneID",
        "Default",
        "WakeUp",
        "ScaleDownTimeout",
        "Time",
        "Value",
        "ReplicaMax",
        "Demand",
        "ScaleFromZero",
        "Sources",
        "Source",
        "Name",
        "Url",
        "ScrapeIntervalMilliseconds",
        "Triggers",
        "Query",
        "Threshold",
        "MetricType",
        "Behavior",
        "ScaleUp",
        "ScaleDown",
        "StabilizationWindowSeconds",
        "Policies",
        "Type",
        "PeriodSeconds",
        "wakeup",
    ]);

    let leaf = prop_oneof![
        Just(json!(null)),
        any::<i64>().prop_map(|n| json!(n)),
        (0..700_u32).prop_map(|n| json!(n)),
        any::<f64>().prop_map(|n| json!(n)),
        any::<bool>().prop_map(|b| json!(b)),
        "\\PC{0,12}".prop_map(|s| json!(s)),
        prop::sample::select(vec![
            "7:00",
            "24:00",
            "Europe/Paris",
            "GB",
            "Pods",
            "Percent",
            "Value"
        ])
        .prop_map(|s| json!(s)),
    ];

    leaf.prop_recursive(5, 64, 8, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..5).prop_map(|values| json!(values)),
            prop::collection::btree_map(names.clone(), inner, 0..6)
                .prop_map(|fields| json!(fields)),
        ]
    })
}

fn any_value() -> impl Strategy<Value = String> {
    prop_oneof![
        "\\PC{0,40}",
        any::<String>(),
        near_json().prop_map(|value| value.to_string()),
        // Truncated.
        (near_json(), any::<prop::sample::Index>()).prop_map(|(value, at)| {
            let text: Vec<char> = value.to_string().chars().collect();
            text[..at.index(text.len())].iter().collect()
        }),
        "(Public:|Private:|Secret:|:|)/?[a-z%/.*;,]{0,12}(,(Public:|Private:|)[a-z/,:]{0,8}){0,4}",
    ]
}

fn any_key() -> impl Strategy<Value = String> {
    let names: Vec<&str> = all_names().collect();
    prop_oneof![
        8 => prop::sample::select(names).prop_map(str::to_owned),
        1 => "SlimFaas/\\PC{0,20}",
        1 => "\\PC{0,20}",
    ]
}

fn whole_seconds(max: u32) -> impl Strategy<Value = Duration> {
    (0..=max).prop_map(|seconds| Duration::from_secs(seconds.into()))
}

fn visibility() -> impl Strategy<Value = Visibility> {
    prop::sample::select(vec![Visibility::Public, Visibility::Private])
}

fn name() -> impl Strategy<Value = String> {
    "[a-z]([a-z0-9-]{0,10}[a-z0-9])?"
}

fn call_policy() -> impl Strategy<Value = CallPolicy> {
    let delays = prop::collection::vec(whole_seconds(604_800), 0..6);
    (
        1..=86_400_u64,
        delays,
        prop::collection::vec(100..=599_u16, 0..6),
    )
        .prop_map(|(timeout, retry_delays, retry_statuses)| CallPolicy {
            http_timeout: Duration::from_secs(timeout),
            retry_delays,
            retry_statuses,
        })
}

fn time_of_day() -> impl Strategy<Value = NaiveTime> {
    (0..24_u32, 0..60_u32)
        .prop_map(|(h, m)| NaiveTime::from_hms_opt(h, m, 0).expect("a time of day"))
}

fn schedule() -> impl Strategy<Value = Schedule> {
    let wake_ups = prop::collection::btree_set(time_of_day(), 0..5);
    let overrides = whole_seconds(NUMBER_MAX).prop_map(|timeout| ScheduleOverrides {
        idle_timeout: Some(timeout),
        ..ScheduleOverrides::default()
    });
    let timeouts = prop::collection::btree_map(time_of_day(), overrides, 0..5);
    (
        prop::sample::select(chrono_tz::TZ_VARIANTS.to_vec()),
        wake_ups,
        timeouts,
    )
        .prop_map(|(zone, wake_ups, timeouts)| Schedule {
            zone,
            wake_ups: wake_ups.into_iter().collect(),
            periods: Vec::new(),
            entries: timeouts
                .into_iter()
                .map(|(from, overrides)| ScheduleEntry { from, overrides })
                .collect(),
        })
}

fn behavior() -> impl Strategy<Value = ScaleBehavior> {
    let kind = prop::sample::select(vec![PolicyKind::Percent, PolicyKind::Pods]);
    let policy =
        (kind, 0..=10_000_u32, 1..=3600_u64).prop_map(|(kind, value, period)| ScalePolicy {
            kind,
            value,
            period: Duration::from_secs(period),
        });
    (whole_seconds(3600), prop::collection::vec(policy, 1..4)).prop_map(
        |(stabilization, policies)| ScaleBehavior {
            stabilization,
            policies,
        },
    )
}

prop_compose! {
    fn trigger()(
        metric_type in prop::sample::select(vec![MetricType::AverageValue, MetricType::Value]),
        metric_name in name(),
        query in "[a-z(){}\"\\\\ ]{0,20}x",
        eighths in 1..=u32::MAX,
    ) -> ScaleTrigger {
        // Eighths have an exact decimal form.
        let threshold = f64::from(eighths) / 8.0;
        ScaleTrigger { source: None, metric_type, metric_name, query, threshold }
    }
}

prop_compose! {
    fn scale()(
        replicas_max in prop::option::of(1..=10_000_u32),
        interval_millis in prop::option::of(1000..=300_000_u64),
        triggers in prop::collection::vec(trigger(), 0..4),
        by_demand in any::<bool>(),
        scale_up in behavior(),
        scale_down in behavior(),
    ) -> ScaleSpec {
        ScaleSpec {
            replicas_max,
            by_demand,
            from_zero: by_demand,
            scrape_interval: interval_millis.map(Duration::from_millis),
            sources: Vec::new(),
            triggers,
            scale_up,
            scale_down,
        }
    }
}

fn dependency() -> impl Strategy<Value = Dependency> {
    prop_oneof![
        name().prop_map(Dependency::Workload),
        name().prop_map(Dependency::Process)
    ]
}

fn path_rule() -> impl Strategy<Value = PathRule> {
    ("(/[a-z]{1,6}){0,4}", visibility()).prop_map(|(path, visibility)| PathRule {
        prefix: PathPrefix::new(&path),
        visibility,
    })
}

fn subscription() -> impl Strategy<Value = EventSubscription> {
    let mode = prop::sample::select(vec![SubscriptionMode::Broadcast, SubscriptionMode::Stored]);
    (name(), visibility(), mode).prop_map(|(event, visibility, mode)| EventSubscription {
        event,
        visibility,
        mode,
    })
}

fn direct_access() -> impl Strategy<Value = DirectAccess> {
    prop::sample::select(vec![
        DirectAccess::ByVisibility,
        DirectAccess::Open,
        DirectAccess::Guarded,
    ])
}

prop_compose! {
    fn concurrency()(
        per_function in prop::option::of(1..=NUMBER_MAX),
        per_pod in prop::option::of(1..=NUMBER_MAX),
    ) -> ConcurrencyLimits {
        // Arbitrary, but never true without a limit.
        let includes_synchronous = per_function > per_pod;
        ConcurrencyLimits { per_function, per_pod, includes_synchronous }
    }
}

prop_compose! {
    fn spec_with_lists_and_choices()(
        depends_on in prop::collection::btree_set(dependency(), 0..5),
        subscribe_events in prop::collection::vec(subscription(), 0..5),
        path_rules in prop::collection::vec(path_rule(), 0..5),
        excluded_callers in prop::collection::btree_set(name(), 0..5),
        wakes_with_any in any::<bool>(),
        wake_on_event in any::<bool>(),
        default_visibility in visibility(),
        trust in prop::sample::select(vec![Trust::Trusted, Trust::Untrusted]),
        protocol in prop::sample::select(vec![UpstreamProtocol::Http1, UpstreamProtocol::H2c]),
        direct_access in direct_access(),
    ) -> FunctionSpec {
        // A private entry that a public one overrides would be reported.
        let mut path_rules = path_rules;
        path_rules.sort_by_key(|rule| rule.visibility == Visibility::Public);
        let mut subscribe_events = subscribe_events;
        subscribe_events.sort_by(|one, other| one.event.cmp(&other.event));
        subscribe_events.dedup_by(|one, other| one.event == other.event);

        FunctionSpec {
            depends_on: depends_on.into_iter().collect(),
            subscribe_events,
            path_rules,
            excluded_callers,
            wakes_with_any,
            wake_on_event,
            default_visibility,
            trust,
            protocol,
            direct_access,
            ..FunctionSpec::default()
        }
    }
}

prop_compose! {
    fn spec()(
        base in spec_with_lists_and_choices(),
        replicas_min in 0..=10_000_u32,
        replicas_at_start in 0..=10_000_u32,
        idle_timeout in whole_seconds(NUMBER_MAX),
        concurrency in concurrency(),
        sync_calls in call_policy(),
        async_calls in call_policy(),
        publish_calls in call_policy(),
        schedule in prop::option::of(schedule()),
        scale in prop::option::of(scale()),
    ) -> FunctionSpec {
        FunctionSpec {
            replicas_min,
            replicas_at_start,
            sets_replicas_at_start: true,
            idle_timeout,
            sets_idle_timeout: true,
            concurrency,
            sync_calls,
            async_calls,
            publish_calls,
            schedule,
            scale,
            ..base
        }
    }
}

/// Returns the annotations of `spec`.
fn written(spec: &FunctionSpec) -> Annotations {
    let mut pairs = vec![
        ("Function", "true".to_owned()),
        ("ReplicasMin", spec.replicas_min.to_string()),
        ("ReplicasAtStart", spec.replicas_at_start.to_string()),
        (
            "TimeoutSecondBeforeSetReplicasMin",
            spec.idle_timeout.as_secs().to_string(),
        ),
        (
            "ReplicasStartAsSoonAsOneFunctionRetrieveARequest",
            spec.wakes_with_any.to_string(),
        ),
        (
            "LimitSynchronousCalls",
            spec.concurrency.includes_synchronous.to_string(),
        ),
        ("WakeOnEvent", spec.wake_on_event.to_string()),
        ("DefaultVisibility", spec.default_visibility.as_str().into()),
        ("DefaultTrust", spec.trust.as_str().into()),
        ("DirectAccess", spec.direct_access.as_str().into()),
        ("AppProtocol", format!("{:?}", spec.protocol)),
        ("DependsOn", join(&spec.depends_on, written_dependency)),
        (
            "SubscribeEvents",
            join(&spec.subscribe_events, written_subscription),
        ),
        (
            "PathsStartWithVisibility",
            join(&spec.path_rules, written_rule),
        ),
        (
            "ExcludeDeploymentsFromVisibilityPrivate",
            join(&spec.excluded_callers, String::clone),
        ),
        ("Configuration", written_configuration(spec).to_string()),
    ];

    if let Some(limit) = spec.concurrency.per_function {
        pairs.push(("NumberParallelRequest", limit.to_string()));
    }
    if let Some(limit) = spec.concurrency.per_pod {
        pairs.push(("NumberParallelRequestPerPod", limit.to_string()));
    }
    if let Some(schedule) = &spec.schedule {
        pairs.push(("Schedule", written_schedule(schedule).to_string()));
    }
    if let Some(scale) = &spec.scale {
        pairs.push(("Scale", written_scale(scale).to_string()));
    }

    pairs
        .into_iter()
        .map(|(key, text)| (format!("{PREFIX}{key}"), text))
        .collect()
}

fn join<T>(items: impl IntoIterator<Item = T>, write: impl Fn(T) -> String) -> String {
    items.into_iter().map(write).collect::<Vec<_>>().join(", ")
}

fn written_dependency(dependency: &Dependency) -> String {
    match dependency {
        Dependency::Workload(name) => name.clone(),
        Dependency::Process(name) => format!("processes:{name}"),
    }
}

fn written_subscription(entry: &EventSubscription) -> String {
    let mode = match entry.mode {
        SubscriptionMode::Broadcast => "",
        SubscriptionMode::Stored => "Stored:",
    };
    format!("{}:{mode}{}", entry.visibility.as_str(), entry.event)
}

fn written_rule(rule: &PathRule) -> String {
    format!("{}:{}", rule.visibility.as_str(), rule.prefix)
}

fn written_configuration(spec: &FunctionSpec) -> serde_json::Value {
    json!({
        "DefaultSync": written_calls(&spec.sync_calls),
        "DefaultAsync": written_calls(&spec.async_calls),
        "DefaultPublish": written_calls(&spec.publish_calls),
    })
}

fn written_calls(policy: &CallPolicy) -> serde_json::Value {
    let delays: Vec<u64> = policy.retry_delays.iter().map(Duration::as_secs).collect();
    json!({
        "HttpTimeout": policy.http_timeout.as_secs(),
        "TimeoutRetries": delays,
        "HttpStatusRetries": policy.retry_statuses,
    })
}

fn written_time(time: &NaiveTime) -> String {
    format!("{}:{:02}", time.hour(), time.minute())
}

fn written_schedule(schedule: &Schedule) -> serde_json::Value {
    let wake_ups: Vec<_> = schedule.wake_ups.iter().map(written_time).collect();
    let mut timeouts = Vec::new();
    for entry in &schedule.entries {
        if let Some(timeout) = entry.overrides.idle_timeout {
            timeouts.push(json!({"Time": written_time(&entry.from), "Value": timeout.as_secs()}));
        }
    }

    json!({
        "TimeZoneID": schedule.zone.name(),
        "Default": { "WakeUp": wake_ups, "ScaleDownTimeout": timeouts },
    })
}

fn written_scale(scale: &ScaleSpec) -> serde_json::Value {
    json!({
        "ReplicaMax": scale.replicas_max,
        "Demand": scale.by_demand,
        "ScaleFromZero": scale.from_zero,
        "ScrapeIntervalMilliseconds": scale.scrape_interval.map(|interval| interval.as_millis()),
        "Triggers": scale.triggers.iter().map(written_trigger).collect::<Vec<_>>(),
        "Behavior": {
            "ScaleUp": written_behavior(&scale.scale_up),
            "ScaleDown": written_behavior(&scale.scale_down),
        },
    })
}

fn written_trigger(trigger: &ScaleTrigger) -> serde_json::Value {
    json!({
        "MetricType": format!("{:?}", trigger.metric_type),
        "MetricName": trigger.metric_name,
        "Query": trigger.query,
        "Threshold": trigger.threshold,
    })
}

fn written_behavior(behavior: &ScaleBehavior) -> serde_json::Value {
    json!({
        "StabilizationWindowSeconds": behavior.stabilization.as_secs(),
        "Policies": behavior.policies.iter().map(written_policy).collect::<Vec<_>>(),
    })
}

fn written_policy(policy: &ScalePolicy) -> serde_json::Value {
    json!({
        "Type": format!("{:?}", policy.kind),
        "Value": policy.value,
        "PeriodSeconds": policy.period.as_secs(),
    })
}

proptest! {
    #[test]
    fn never_panics_or_exceeds_limits(
        annotations in prop::collection::btree_map(any_key(), any_value(), 0..12),
        last in prop::option::of(spec()),
    ) {
        let (spec, problems) = parse_with_last_good(&annotations, last.as_ref());

        prop_assert!(problems.len() <= PROBLEMS_MAX + 1);
        prop_assert!(spec.replicas_min <= REPLICAS_MAX);
        prop_assert!(spec.replicas_at_start <= REPLICAS_MAX);
        prop_assert!(spec.path_rules.len() <= 258);
        prop_assert!(spec.subscribe_events.len() <= 256);
        prop_assert!(!spec.sync_calls.http_timeout.is_zero());
        for problem in &problems {
            prop_assert!(problem.message.len() < 2000);
        }
    }

    #[test]
    fn reads_back_every_spec(spec in spec(), last in prop::option::of(spec())) {
        let (read, problems) = parse_with_last_good(&written(&spec), last.as_ref());
        prop_assert_eq!(problems, vec![]);
        prop_assert_eq!(read, spec);
    }

    #[test]
    fn an_invalid_value_changes_nothing_else(
        spec in spec(),
        key in prop::sample::select(all_names().collect::<Vec<_>>()),
        which in any::<prop::sample::Index>(),
    ) {
        let bad = bad_values(key);
        prop_assume!(!bad.is_empty());
        let good = written(&spec);
        let mut without = good.clone();
        without.remove(key);
        let mut spoiled = without.clone();
        spoiled.insert(key.to_owned(), which.get(bad).to_string());

        // Without a last value, it counts as absent, except for access control.
        let (read, problems) = parse(&spoiled);
        let (mut expected, problems_if_absent) = parse(&without);
        prop_assert_eq!(problems.len(), 1 + problems_if_absent.len());
        prop_assert_eq!(&problems[0].key, key);
        match key {
            "SlimFaas/DefaultVisibility" => expected.default_visibility = Visibility::Private,
            "SlimFaas/TimeoutSecondBeforeSetReplicasMin" => expected.sets_idle_timeout = true,
            "SlimFaas/DirectAccess" => expected.direct_access = DirectAccess::Guarded,
            "SlimFaas/DefaultTrust" | "SlimFaas/DefaultTrusted" => {
                expected.trust = Trust::Untrusted;
            }
            _ => {}
        }
        prop_assert_eq!(&read, &expected);

        // With a last value, it counts as unchanged.
        let (read, problems) = parse_with_last_good(&spoiled, Some(&spec));
        prop_assert_eq!(problems.len(), 1);
        let mut expected = spec.clone();
        expected.default_visibility = read.default_visibility;
        expected.trust = read.trust;
        expected.direct_access = read.direct_access;
        prop_assert_eq!(&read, &expected);
    }
}
