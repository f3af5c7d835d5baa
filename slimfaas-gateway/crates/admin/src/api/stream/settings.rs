//! Converts a function's spec into the settings that the status stream shows.

use std::time::Duration;

use chrono::NaiveTime;
use slimfaas_api::stream::settings::{
    BehaviorSettings, CallPolicySettings, DailySettings, DirectionSettings, DurableSettings,
    FunctionSettings, PathSettings, PeriodSettings, RetrySettings, ScalePolicySettings,
    ScaleSettings, ScheduleSettings, SubscriptionSettings, TriggerSettings,
};
use slimfaas_model::access::visibility::{
    EventSubscription, PathRule, SubscriptionMode, Visibility,
};
use slimfaas_model::scaling::schedule::Schedule;
use slimfaas_model::spec::{
    CONCURRENCY_DEFAULT, CallPolicy, Dependency, DurableSpec, FunctionSpec, ScaleBehavior,
    ScaleSpec, ScheduledCall,
};
use slimfaas_model::time::duration::millis;

pub(super) fn function_settings(spec: &FunctionSpec) -> FunctionSettings {
    let retry = RetrySettings {
        default_async: call_policy(&spec.async_calls),
        default_publish: call_policy(&spec.publish_calls),
    };

    let default_limit = if spec.scale.is_some() {
        0
    } else {
        CONCURRENCY_DEFAULT
    };

    FunctionSettings {
        trust: spec.trust.as_str().to_owned(),
        replicas_min: spec.replicas_min,
        replicas_at_start: spec.replicas_at_start,
        timeout_second_before_set_replicas_min: spec.idle_timeout.as_secs(),
        number_parallel_request: spec.concurrency.per_function.unwrap_or(default_limit),
        number_parallel_request_per_pod: spec.concurrency.per_pod.unwrap_or(CONCURRENCY_DEFAULT),
        resources: None,
        schedule: spec.schedule.as_ref().map(schedule_settings),
        scale: spec.scale.as_ref().map(scale_settings),
        retry: Some(retry),
        subscribe_events: spec.subscribe_events.iter().map(subscription).collect(),
        paths_start_with_visibility: spec.path_rules.iter().map(path_settings).collect(),
        depends_on: spec.depends_on.iter().map(dependency_name).collect(),
    }
}

fn subscription(subscription: &EventSubscription) -> SubscriptionSettings {
    SubscriptionSettings {
        name: subscription.event.clone(),
        visibility: visibility_number(subscription.visibility),
        stored: subscription.mode == SubscriptionMode::Stored,
    }
}

fn path_settings(rule: &PathRule) -> PathSettings {
    PathSettings {
        path: rule.prefix.to_string(),
        visibility: visibility_number(rule.visibility),
    }
}

/// Returns the value of the enum in SlimFaas (.NET).
fn visibility_number(visibility: Visibility) -> u8 {
    match visibility {
        Visibility::Public => 0,
        Visibility::Private => 1,
    }
}

fn dependency_name(dependency: &Dependency) -> String {
    match dependency {
        Dependency::Workload(name) => name.clone(),
        Dependency::Process(name) => format!("processes:{name}"),
    }
}

fn call_policy(policy: &CallPolicy) -> CallPolicySettings {
    CallPolicySettings {
        http_timeout: policy.http_timeout.as_secs(),
        timeout_retries: policy.retry_delays.iter().map(Duration::as_secs).collect(),
        http_status_retries: policy.retry_statuses.to_vec(),
    }
}

fn schedule_settings(schedule: &Schedule) -> ScheduleSettings {
    let periods = schedule.entries.iter().map(|entry| PeriodSettings {
        time: time_of_day(&entry.from),
        value: entry.overrides.idle_timeout.as_ref().map(Duration::as_secs),
        min_idle_replicas: entry.overrides.replicas_min,
        min_active_replicas: entry.overrides.replicas_at_start,
    });

    ScheduleSettings {
        time_zone: schedule.zone.name().to_owned(),
        default: DailySettings {
            wake_up: schedule.wake_ups.iter().map(time_of_day).collect(),
            scale_down_timeout: periods.collect(),
        },
    }
}

fn time_of_day(time: &NaiveTime) -> String {
    time.format("%H:%M").to_string()
}

fn scale_settings(scale: &ScaleSpec) -> ScaleSettings {
    let triggers = scale.triggers.iter().map(|trigger| TriggerSettings {
        metric_type: format!("{:?}", trigger.metric_type),
        metric_name: trigger.metric_name.clone(),
        query: trigger.query.clone(),
        threshold: trigger.threshold,
    });

    ScaleSettings {
        replica_max: scale.replicas_max,
        scrape_interval_milliseconds: scale.scrape_interval.map(millis),
        triggers: triggers.collect(),
        behavior: BehaviorSettings {
            scale_up: direction_settings(&scale.scale_up),
            scale_down: direction_settings(&scale.scale_down),
        },
    }
}

fn direction_settings(behavior: &ScaleBehavior) -> DirectionSettings {
    let policies = behavior.policies.iter().map(|policy| ScalePolicySettings {
        unit: format!("{:?}", policy.kind),
        value: policy.value,
        period_seconds: policy.period.as_secs(),
    });

    DirectionSettings {
        stabilization_window_seconds: behavior.stabilization.as_secs(),
        policies: policies.collect(),
    }
}

/// Returns the settings of durable calls, unless they are the defaults.
pub(super) fn durable_settings(spec: &DurableSpec) -> Option<DurableSettings> {
    if *spec == DurableSpec::default() {
        return None;
    }

    // The path of another server's URL may be a secret.
    let targets = spec.callback_urls.iter().map(|url| match &url.origin {
        Some(base) => base.origin(),
        None => url.to_string(),
    });

    Some(DurableSettings {
        result_ttl_seconds: spec.result_ttl.as_secs(),
        callback_targets: targets.collect(),
        schedules: spec.schedules.iter().map(without_secrets).collect(),
    })
}

/// Removes the body and the query.
fn without_secrets(call: &ScheduledCall) -> ScheduledCall {
    let mut call = call.clone();
    call.body = None;
    if let Some(path) = &mut call.path
        && let Some(query_start) = path.find('?')
    {
        path.truncate(query_start);
    }
    call
}
