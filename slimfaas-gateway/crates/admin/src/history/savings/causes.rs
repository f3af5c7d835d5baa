//! Words the causes of a group's time awake, and advises on the main one if it rarely sleeps. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use slimfaas_api::report::{AwakeCause, GroupReport};
use slimfaas_model::access::path::RequestPath;
use slimfaas_model::example::{UseExample, UseState};
use slimfaas_model::spec::FunctionSpec;

use super::ledger::{CauseKind, RecordedCause};

/// A group that sleeps for less than this share of its time rarely sleeps. One that is used during
/// all office hours sleeps for three quarters.
const RARE_SLEEP_RATIO: f64 = 0.25;

/// Inactivity timeouts for which a group has to be observed before its sleep counts as rare.
pub(super) const TIMEOUTS_OBSERVED_MIN: u32 = 3;

/// Observation after which `slimfaas why` advises a schedule. A shorter one may include no night.
const SCHEDULE_OBSERVED_MIN: Duration = Duration::from_hours(24);

/// Last segments of the paths of health checks. The gateway must answer no other path in place of
/// the application.
const HEALTH_CHECKS: [&str; 6] = [
    "health",
    "healthcheck",
    "healthz",
    "livez",
    "ping",
    "readyz",
];

/// The default path of Prometheus.
const METRICS_PATH: &str = "/metrics";

const ON_CLICK: &str = "To save at night, add a period with the mode OnClick to SlimFaas/Schedule; \
    see docs/guides/office-hours.md. During it, visitors get a page with a button that starts the \
    application, and other callers get an error. Running Jobs and held groups still wake it.";

const OFF: &str = "Remove that obstacle, or add a period with the mode Off to SlimFaas/Schedule, \
    such as each night. During it, all calls fail.";

/// The present settings of a group's members, by their names.
pub(super) type MemberSpecs<'a> = BTreeMap<&'a str, &'a FunctionSpec>;

/// Adds the `recorded` causes to a report, the longest first. For the reader of one namespace, a
/// `tenant`, they name no other.
pub(super) fn add_to(
    report: &mut GroupReport,
    recorded: &[(&RecordedCause, u64)],
    specs: &MemberSpecs<'_>,
    idle_timeout: Duration,
    tenant: Option<&str>,
) {
    let mut unexplained = report.observed_seconds - report.asleep_seconds;
    for (cause, seconds) in recorded {
        unexplained = unexplained.saturating_sub(*seconds);
        report.kept_awake_by.push(AwakeCause {
            cause: describe(cause, tenant),
            seconds: *seconds,
            remedy: None,
        });
    }

    if rarely_sleeps(report, idle_timeout)
        && let Some((main, _)) = recorded.first()
    {
        report.obstacle = Some(headline(main, tenant));
        report.kept_awake_by[0].remedy = remedy(main, specs);
    }

    // The ledger has forgotten the causes that were rare.
    if unexplained > 0 {
        report.kept_awake_by.push(AwakeCause {
            cause: "other causes".to_owned(),
            seconds: unexplained,
            remedy: None,
        });
    }
}

/// Returns the part of a report's advice on its `main` cause that `slimfaas why` gives unasked.
pub(super) fn next_step(report: &GroupReport, main: &RecordedCause) -> Option<String> {
    let advice = report.kept_awake_by.first()?.remedy.as_ref()?;
    if Duration::from_secs(report.observed_seconds) >= SCHEDULE_OBSERVED_MIN {
        return Some(advice.clone());
    }

    match main.kind {
        CauseKind::Client => monitor_remedy(&client_of(main)),
        CauseKind::Obstacle | CauseKind::Other => None,
    }
}

fn rarely_sleeps(report: &GroupReport, idle_timeout: Duration) -> bool {
    let observed = Duration::from_secs(report.observed_seconds);
    let asleep = Duration::from_secs(report.asleep_seconds);
    observed >= idle_timeout.saturating_mul(TIMEOUTS_OBSERVED_MIN)
        && asleep < observed.mul_f64(RARE_SLEEP_RATIO)
}

fn client_of(cause: &RecordedCause) -> UseExample {
    UseExample::new(UseState::Ended, 0, &cause.example, &cause.caller)
}

/// Describes a cause without the details of an obstacle.
fn headline(cause: &RecordedCause, tenant: Option<&str>) -> String {
    if cause.kind != CauseKind::Client {
        return cause.subject.clone();
    }

    let mut client = client_of(cause);
    if let Some(namespace) = tenant {
        client.hide_foreign_caller(namespace);
    }
    format!("{} is used by {}", cause.subject, client.client())
}

fn describe(cause: &RecordedCause, tenant: Option<&str>) -> String {
    let headline = headline(cause, tenant);
    if cause.kind == CauseKind::Client || cause.example.is_empty() {
        return headline;
    }
    format!("{headline}: {}", cause.example)
}

/// Returns the advice for a cause, unless the owner has followed it since the cause was recorded.
fn remedy(cause: &RecordedCause, specs: &MemberSpecs<'_>) -> Option<String> {
    let mut advice = Vec::new();
    let add_period = match cause.kind {
        CauseKind::Client => {
            let client = client_of(cause);
            let member = specs.get(cause.subject.as_str());
            if member.is_some_and(|spec| is_listed_monitor(spec, &client)) {
                return None;
            }
            if let Some(advice) = health_check_remedy(&client) {
                return Some(advice);
            }
            advice.extend(user_agent_remedy(&client));
            ON_CLICK
        }
        CauseKind::Obstacle => OFF,
        CauseKind::Other => return None,
    };

    if !specs.values().any(|spec| has_off_period(spec)) {
        advice.push(add_period.to_owned());
    }
    if advice.is_empty() {
        return None;
    }
    Some(advice.join(" "))
}

/// Returns whether an entry of `SlimFaas/NoWake` covers the request of `client`.
fn is_listed_monitor(spec: &FunctionSpec, client: &UseExample) -> bool {
    let path = || RequestPath::new(client.plain_path().unwrap_or("/"));
    let user_agent = || client.polling_program().map(str::as_bytes);
    spec.web.monitors.find(path, user_agent).is_some()
}

fn has_off_period(spec: &FunctionSpec) -> bool {
    let mut periods = spec.schedule.iter().flat_map(|schedule| &schedule.periods);
    periods.any(|period| period.mode.is_off())
}

/// Returns the entry of `SlimFaas/NoWake` that would apply if `client` is a monitor, with its cost.
pub(super) fn monitor_remedy(client: &UseExample) -> Option<String> {
    health_check_remedy(client).or_else(|| user_agent_remedy(client))
}

/// Such an entry is safe for any path, since the gateway then claims no success.
fn user_agent_remedy(client: &UseExample) -> Option<String> {
    let program = client.polling_program()?;
    Some(format!(
        "If {program} is a monitor, add UserAgent:{program} to SlimFaas/NoWake. During sleep, its \
         GET requests then get 503."
    ))
}

fn health_check_remedy(client: &UseExample) -> Option<String> {
    let path = client.plain_path()?;
    let (_, last_segment) = path.rsplit_once('/')?;
    if path != METRICS_PATH && !HEALTH_CHECKS.contains(&last_segment) {
        return None;
    }

    Some(format!(
        "If that is a monitor, add Path:{path} to SlimFaas/NoWake. During sleep, SlimFaas \
         then answers that path and all below it with 200 and the text \"asleep\". That would \
         let everyone pass a login check on this path."
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slimfaas_config::annotations;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(300);

    fn used_by(request: &str) -> RecordedCause {
        RecordedCause {
            kind: CauseKind::Client,
            subject: "web".to_owned(),
            caller: "edge/traefik".to_owned(),
            example: request.to_owned(),
        }
    }

    fn report(request: &str, asleep_seconds: u64, awake_seconds: u64) -> GroupReport {
        let cause = used_by(request);
        let mut report = GroupReport {
            observed_seconds: asleep_seconds + awake_seconds,
            asleep_seconds,
            ..GroupReport::default()
        };
        let recorded = [(&cause, awake_seconds - 10)];
        add_to(&mut report, &recorded, &MemberSpecs::new(), TIMEOUT, None);
        report
    }

    #[test]
    fn omits_a_remedy_that_is_already_applied() {
        use CauseKind::{Client, Obstacle};

        let no_wake = |rule: &str| ("SlimFaas/NoWake".to_owned(), rule.to_owned());
        let period = |mode: &str| {
            let schedule = json!({"TimeZoneID": "UTC", "Periods": [{"Mode": mode}]});
            ("SlimFaas/Schedule".to_owned(), schedule.to_string())
        };

        for (kind, request, member, annotation, has_remedy) in [
            (Client, "GET /health", "web", no_wake("Path:/health"), false),
            (Client, "GET /health", "web", no_wake("Path:/ping"), true),
            (Client, "GET /health", "db", no_wake("Path:/health"), true),
            (Client, "GET /health", "web", period("Off"), true),
            (
                Client,
                "GET / (Gatus)",
                "web",
                no_wake("UserAgent:gatus"),
                false,
            ),
            (
                Client,
                "GET / (Gatus)",
                "web",
                no_wake("Monitor:/ Gatus"),
                false,
            ),
            (Client, "GET / (Gatus)", "web", period("OnClick"), true),
            (Client, "GET /page", "db", period("OnClick"), false),
            (Client, "GET /page", "web", period("Awake"), true),
            (Obstacle, "", "web", period("Off"), false),
        ] {
            let function = ("SlimFaas/Function".to_owned(), "true".to_owned());
            let (spec, problems) = annotations::parse(&BTreeMap::from([function, annotation]));
            assert!(problems.is_empty(), "{problems:?}");
            let cause = RecordedCause {
                kind,
                subject: "web".to_owned(),
                caller: String::new(),
                example: request.to_owned(),
            };

            let found = remedy(&cause, &BTreeMap::from([(member, &spec)]));
            assert_eq!(found.is_some(), has_remedy, "{request} {member} {spec:?}");
        }
    }

    #[test]
    fn advises_an_answer_in_place_of_the_application_only_for_a_health_check() {
        for (request, expected) in [
            ("GET /api/healthz", "add Path:/api/healthz to"),
            ("GET /ping (Uptime-Kuma)", "add Path:/ping to"),
            ("GET /metrics (Prometheus)", "add Path:/metrics to"),
            ("GET / (Uptime-Kuma)", "add UserAgent:Uptime-Kuma to"),
            ("GET / (Uptime-Kuma)", "OnClick"),
            ("GET /api/metrics", "OnClick"),
            ("GET /page", "OnClick"),
            ("GET /hello/orders", "OnClick"),
            ("GET /health/records", "OnClick"),
            ("GET /health/...", "OnClick"),
            ("POST /health", "OnClick"),
            ("", "OnClick"),
        ] {
            let remedy = report(request, 0, 3600).kept_awake_by.remove(0).remedy;
            assert!(remedy.unwrap().contains(expected), "{request}");
        }
    }

    #[test]
    fn advises_no_entry_that_would_not_match_the_request() {
        for request in ["POST /orders (curl)", "GET /", "GET /(curl)"] {
            let remedy = report(request, 0, 3600).kept_awake_by.remove(0).remedy;
            assert!(!remedy.unwrap().contains("NoWake"), "{request}");
        }
    }

    #[test]
    fn why_advises_a_schedule_only_after_a_day() {
        for (request, hours, has_no_wake, has_schedule) in [
            ("GET /page", 23, false, false),
            ("GET /page", 24, false, true),
            ("GET / (Gatus)", 1, true, false),
            ("GET / (Gatus)", 24, true, true),
        ] {
            let report = report(request, 0, hours * 3600);

            let step = next_step(&report, &used_by(request)).unwrap_or_default();

            assert_eq!(step.contains("SlimFaas/NoWake"), has_no_wake, "{step}");
            assert_eq!(step.contains("SlimFaas/Schedule"), has_schedule, "{step}");
        }
    }

    #[test]
    fn a_group_that_sleeps_or_is_new_gets_no_advice() {
        for (asleep, awake, has_advice) in [(0, 900, true), (0, 890, false), (1200, 3600, false)] {
            let report = report("GET /", asleep, awake);

            assert_eq!(report.obstacle.is_some(), has_advice);
            let causes = &report.kept_awake_by;
            assert_eq!(causes[0].remedy.is_some(), has_advice);
            assert_eq!(causes[0].seconds + causes[1].seconds, awake);
        }
    }
}
