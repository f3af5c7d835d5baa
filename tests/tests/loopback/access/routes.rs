//! The routes that show or change the state of a function, on the ports of the gateway and of the
//! dashboard, with each token and without one.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::access::Role::{Administrator, Anonymous, Viewer};
use slimfaas_tests::access::{
    CALLERS, Caller, Installation, Port, RULES, Role, Rules, Setting, may_call,
};
use slimfaas_tests::wait::wait_until;

use self::Audience::{
    Everyone, FunctionCallers, Internal, JobCallers, JobOwner, Namespace, Operators, PathCallers,
    Public,
};
use crate::loopback::client::{self, Answer};

/// The caller that creates the calls, runs and schedules on which the routes act.
const OWNER: Caller = Caller::Outside;

/// The callers that need no token for a route of the gateway's port.
#[derive(Clone, Copy)]
enum Audience {
    Everyone,
    /// All callers, if the function is public.
    Public,
    /// The callers of the function's root.
    FunctionCallers,
    /// The callers of the paths below `/admin`.
    PathCallers,
    JobCallers,
    /// The job's internal callers, and its caller [`OWNER`].
    JobOwner,
    /// The callers that a private path would admit.
    Internal,
    /// The callers that are internal to any function.
    Namespace,
    /// No caller.
    Operators,
}

impl Audience {
    fn includes(self, caller: Caller, rules: Rules) -> bool {
        match (self, rules.at_root()) {
            (Everyone, _) => true,
            (JobOwner, _) if caller == OWNER => JobCallers.includes(caller, rules),
            (Public, root) => may_call(Caller::Outside, root),
            (FunctionCallers, root) => may_call(caller, root),
            (PathCallers, _) => may_call(caller, rules),
            (JobCallers, Rules::PrivateWithoutWeb) | (Internal, Rules::Public) => {
                may_call(caller, Rules::Private)
            }
            (JobCallers | Internal, root) => may_call(caller, root),
            (JobOwner | Namespace, _) => may_call(caller, Rules::Private),
            (Operators, _) => false,
        }
    }
}

/// The lowest roles whose tokens open a route: on the gateway's port, and on the dashboard's.
#[derive(Clone, Copy)]
struct Roles {
    gateway: Option<Role>,
    dashboard: Option<Role>,
}

const STATUS: Roles = Roles {
    gateway: Some(Viewer),
    dashboard: Some(Viewer),
};
const READ: Roles = Roles {
    gateway: Some(Administrator),
    dashboard: Some(Viewer),
};
const ADMINISTER: Roles = Roles {
    gateway: Some(Administrator),
    dashboard: Some(Administrator),
};
const WAKE: Roles = Roles {
    gateway: Some(Viewer),
    dashboard: Some(Administrator),
};
/// Only on the dashboard's port does a token make its holder an internal caller.
const CALL: Roles = Roles {
    gateway: None,
    dashboard: Some(Administrator),
};
const NO_ROLE: Roles = Roles {
    gateway: None,
    dashboard: None,
};
const STORE: Roles = Roles {
    gateway: Some(Administrator),
    dashboard: None,
};

#[derive(Clone, Copy)]
struct Route {
    /// The method and the target, with the placeholders of [`create_subject`].
    line: &'static str,
    body: &'static str,
    /// Text in the response that only a caller with access gets.
    proof: &'static str,
    audience: Audience,
    roles: Roles,
}

const fn route(line: &'static str, proof: &'static str, audience: Audience, roles: Roles) -> Route {
    Route {
        line,
        body: "",
        proof,
        audience,
        roles,
    }
}

const OK: &str = "HTTP/1.1 200";
const DONE: &str = "HTTP/1.1 204";
const ACCEPTED: &str = "HTTP/1.1 202";
const APP: &str = r#""app""#;

const STREAM: &str = "GET /status-functions-stream";
const DOCUMENT: &str = "GET /openapi.json";
const API_DOCUMENT: &str = "GET /openapi/gateway.json";
const WAKE_FORM: &str = "POST /?wake=app";
const OPERATION: &str = "/function/app/admin/listed";
const SCHEDULE: &str = r#"{"Schedule": "0 0 29 2 *"}"#;

/// The routes that are open to every caller, unless private functions are hidden.
#[rustfmt::skip]
const HIDEABLE_ROUTES: &[Route] = &[
    route("GET /status-functions", APP, FunctionCallers, STATUS),
    route("GET /status-function/app", OK, FunctionCallers, STATUS),
    route("GET /metrics", OK, Operators, STATUS),
    route("POST /wake-function/app", DONE, FunctionCallers, WAKE),
    route("GET /wake-function/app", DONE, FunctionCallers, WAKE),
    route("GET /status-jobs", "export", JobCallers, STATUS),
    route("GET /jobs/status", "export", JobCallers, STATUS),
];

#[rustfmt::skip]
const ROUTES: &[Route] = &[
    // The dashboard's port has another page at `/`.
    route("GET /", ">app<", Public, NO_ROLE),
    route(WAKE_FORM, "HTTP/1.1 303", Public, CALL),
    route(STREAM, APP, Public, STATUS),
    route(DOCUMENT, OPERATION, PathCallers, STATUS),
    route("GET /openapi.json?function=app", OPERATION, PathCallers, STATUS),
    route(API_DOCUMENT, OK, Everyone, STATUS),
    route("GET /health", OK, Everyone, STATUS),
    route("GET /ready", OK, Everyone, STATUS),
    route("POST /wake-functions", DONE, Everyone, WAKE),
    route("GET /wake-functions", DONE, Everyone, WAKE),
    route("POST /async-function/app/admin", ACCEPTED, PathCallers, CALL),
    route("GET /debug/store", OK, Namespace, STATUS),
    route("POST /debug/promql/eval", OK, Namespace, STATUS).with_body(r#"{"query": "1"}"#),
    // An agent would get 400 for the empty report.
    route("POST /agent/report", "HTTP/1.1 400", Operators, NO_ROLE),
    route("GET /status-group/shop", OK, Operators, STATUS),
    route("GET /status-report", OK, Internal, STATUS),
    route("POST /wake-group/shop", DONE, Operators, ADMINISTER),
    // `SlimFaas/ReplicasMin` forbids the sleep.
    route("POST /sleep-group/shop", "HTTP/1.1 409", Operators, ADMINISTER),
    route("POST /sleep-function/app", "HTTP/1.1 409", Operators, ADMINISTER),
    // The fake API server has no logs.
    route("GET /status-function/app/logs?tail=x", "HTTP/1.1 400", Operators, ADMINISTER),
    route("GET /status-function/app/history", OK, Internal, READ),
    route("GET /async-functions/app/queue", OK, Internal, READ),
    route("GET /async-functions/app~callbacks/queue", OK, Internal, READ),
    route("GET /async-functions/app/deferred", OK, Internal, READ),
    route("GET /async-functions/app/dead-letters", OK, Internal, READ),
    route("GET /async-functions/app/elements/{id}", OK, Internal, READ),
    route("GET /async-functions/-/elements/{id}", OK, Operators, READ),
    route("GET /async-functions/app/clients", OK, Internal, ADMINISTER),
    route("GET /async-functions/app/dead-letters/{letter}", OK, Internal, ADMINISTER),
    route("POST /async-functions/app/dead-letters/{letter}/replay", DONE, Internal, ADMINISTER),
    route("DELETE /async-functions/app/dead-letters/{letter}", DONE, Internal, ADMINISTER),
    route("POST /async-functions/app/dead-letters/replay", OK, Internal, ADMINISTER),
    route("DELETE /async-functions/app/elements/{id}", DONE, Internal, ADMINISTER),
    route("DELETE /async-functions/app/queue", OK, Internal, ADMINISTER),
    route("DELETE /async-functions/app/dead-letters", OK, Internal, ADMINISTER),
    route("DELETE /async-functions/app/clients/192.0.2.1", OK, Internal, ADMINISTER),
    route("DELETE /async-functions/app/clients", OK, Internal, ADMINISTER),
    route("POST /async-functions/app/resume", DONE, Internal, ADMINISTER),
    route("POST /async-functions/app/pause", DONE, Internal, ADMINISTER),
    route("GET {call}", OK, PathCallers, CALL),
    route("GET {call}/result", ACCEPTED, PathCallers, CALL),
    route("DELETE {call}", OK, PathCallers, CALL),
    route("POST /async-function-callback/app/unknown/success", OK, Internal, CALL),
    route("GET /data/dead-letters", APP, Internal, ADMINISTER),
    route("GET /data/dead-letters/-/metrics", APP, Internal, ADMINISTER),
    route("GET /data/dead-letters/app", OK, Internal, ADMINISTER),
    route("GET /data/dead-letters/app/messages", OK, Internal, ADMINISTER),
    route("GET /data/dead-letters/app/messages/{letter}", OK, Internal, ADMINISTER),
    route("GET /data/dead-letters/app/messages/{letter}/body", OK, Internal, ADMINISTER),
    route("POST /data/dead-letters/app/messages/{letter}/requeue", ACCEPTED, Internal, ADMINISTER),
    route("DELETE /data/dead-letters/app/messages/{letter}", DONE, Internal, ADMINISTER),
    route("GET /job/export", OK, JobCallers, STATUS),
    route("POST /job/export", ACCEPTED, JobCallers, ADMINISTER).with_body("{}"),
    route("GET /job/export/{run}/logs", OK, JobCallers, ADMINISTER),
    route("DELETE /job/export/{run}", OK, JobOwner, ADMINISTER),
    route("DELETE /job/export?client=192.0.2.1", OK, Operators, ADMINISTER),
    route("GET /job-schedules/export", OK, JobCallers, ADMINISTER),
    route("POST /job-schedules/export", "HTTP/1.1 201", JobCallers, ADMINISTER).with_body(SCHEDULE),
    route("DELETE /job-schedules/export/{schedule}", DONE, JobOwner, ADMINISTER),
    route("DELETE /job-schedules/export?client=192.0.2.1", OK, Operators, ADMINISTER),
    route("GET /store/status", OK, Operators, STORE),
    route("GET /store/backup", OK, Operators, STORE),
];

fn routes(setting: Setting) -> Vec<Route> {
    let mut routes = HIDEABLE_ROUTES.to_vec();
    if setting != Setting::HidePrivateFunctions {
        for route in &mut routes {
            route.audience = Everyone;
        }
    }

    routes.extend(ROUTES);
    routes
}

impl Route {
    const fn with_body(self, body: &'static str) -> Self {
        Self { body, ..self }
    }

    /// Returns whether this is a request for an OpenAPI operation, such as `GET /job/{name}`.
    fn is_request_for(&self, operation: &str) -> bool {
        let line = self.line.replace("{call}", "/async-calls/{call}");
        let without_query = line.split('?').next().unwrap_or_default();

        let segments: Vec<&str> = without_query.split('/').collect();
        let patterns: Vec<&str> = operation.split('/').collect();
        let is_match =
            |(segment, pattern): (&&str, &&str)| pattern.starts_with('{') || segment == pattern;
        segments.len() == patterns.len() && segments.iter().zip(&patterns).all(is_match)
    }

    fn admits(&self, caller: Caller, rules: Rules, port: Port, role: Role) -> bool {
        // The landing page wakes no private function, even for an administrator.
        if self.line == WAKE_FORM && !Public.includes(caller, rules) {
            return false;
        }

        let has_role = |lowest: Option<Role>| lowest.is_some_and(|lowest| role >= lowest);
        if port == Port::Dashboard {
            has_role(self.roles.dashboard)
        } else {
            has_role(self.roles.gateway) || self.audience.includes(caller, rules)
        }
    }
}

/// Returns the part of a request that follows its credentials.
fn head_and_body(body: &str) -> String {
    let length = body.len();
    format!("Host: slimfaas\r\nContent-Length: {length}\r\n\r\n{body}")
}

/// Creates the queued request (`{id}`, `{call}`), the dead `{letter}`, the `{run}` or the
/// `{schedule}` that a line needs, and returns the line without its placeholder.
fn create_subject(installation: &Installation, line: &str) -> Result<String> {
    let create = |line: &str, body: &str| -> Result<Answer> {
        let rest = head_and_body(body);
        installation
            .begin(OWNER, Port::Dashboard, Administrator, line, &rest)?
            .answer()
    };

    if line.contains("{id}") || line.contains("{call}") {
        let queued = create("POST /async-function/app/admin/held", "")?;
        let id = queued.header("slimfaas-element-id").context("no id")?;
        let location = queued.header("location").context("no Location")?;
        return Ok(line.replace("{id}", id).replace("{call}", location));
    }

    if line.contains("{letter}") {
        let queued = create("POST /async-function/app/admin/rejected/", "")?;
        let id = queued.header("slimfaas-element-id").context("no id")?;

        installation.administer("POST /async-functions/app/resume")?;
        installation.wait_until_empty("app")?;
        installation.administer("POST /async-functions/app/pause")?;
        return Ok(line.replace("{letter}", id));
    }

    for (placeholder, creation, body) in [
        ("{run}", "POST /job/export", "{}"),
        ("{schedule}", "POST /job-schedules/export", SCHEDULE),
    ] {
        if line.contains(placeholder) {
            let created: Value = serde_json::from_slice(&create(creation, body)?.body)?;
            let id = created["Id"]
                .as_str()
                .with_context(|| created.to_string())?;
            return Ok(line.replace(placeholder, id));
        }
    }
    Ok(line.to_owned())
}

/// Returns the head of a response with its body, or with the first event of its stream.
fn read(
    installation: &Installation,
    caller: Caller,
    port: Port,
    role: Role,
    line: &str,
    body: &str,
) -> Result<String> {
    let mut connection = installation.begin(caller, port, role, line, &head_and_body(body))?;
    if line != STREAM {
        let answer = connection.answer()?;
        return Ok(answer.head.clone() + &answer.text());
    }

    let mut text = connection.head()?;
    if client::status_of(&text)? != 200 {
        return Ok(text);
    }
    while !(text.contains("event: ") && text.ends_with("\n\n")) {
        let chunk = connection.chunk()?.context("the stream has ended")?;
        text += &String::from_utf8_lossy(&chunk);
    }
    Ok(text)
}

fn wait_until_shown(installation: &Installation, line: &str, expected: &str) -> Result<()> {
    wait_until(expected, Duration::from_secs(60), || {
        let text = read(
            installation,
            Caller::Outside,
            Port::Gateway,
            Viewer,
            line,
            "",
        )?;
        Ok(text.contains(expected))
    })
}

/// Returns the requests for each route. A token is tried by every caller under the strictest rules,
/// and by one caller under the others.
fn requesters(rules: Rules) -> Vec<(Caller, Role)> {
    let mut requesters = Vec::new();
    for caller in CALLERS {
        requesters.push((caller, Anonymous));
        if rules == Rules::PrivateWithoutWeb || caller == Caller::Untrusted {
            requesters.extend([(caller, Viewer), (caller, Administrator)]);
        }
    }
    requesters
}

fn check_routes(port: Port, setting: Setting, all_rules: &[Rules]) -> Result<()> {
    let annotations = json!({"SlimFaas/OpenApi": "/openapi.json", "SlimFaas/Group": "shop"});
    let mut installation = Installation::start_with_setting(setting, annotations)?;
    installation.administer("POST /async-functions/app/pause")?;

    let mut failures = Vec::new();
    for &rules in all_rules {
        installation.apply(rules)?;
        installation.apply_job(rules)?;
        wait_until_shown(&installation, STREAM, &installation.revision_marker())?;
        wait_until_shown(&installation, DOCUMENT, OPERATION)?;

        for route in routes(setting) {
            let mut line = create_subject(&installation, route.line)?;
            for (caller, role) in requesters(rules) {
                let text = read(&installation, caller, port, role, &line, route.body)?;
                let is_admitted = text.contains(route.proof);
                let granted_role = setting.granted_role(port, role);
                if is_admitted != route.admits(caller, rules, port, granted_role) {
                    failures.push(format!("{line} {rules:?}/{caller:?}/{role:?}: {text:.12}"));
                }

                // Deleting or replaying uses the subject up.
                if is_admitted && !line.starts_with("GET") {
                    line = create_subject(&installation, route.line)?;
                }
            }
        }
    }

    assert!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[test]
fn each_operation_of_the_openapi_document_has_a_route_here() -> Result<()> {
    let document = Installation::start()?.administer(API_DOCUMENT)?;
    let document: Value = serde_json::from_slice(&document.body)?;
    let routes = routes(Setting::Default);

    let mut missing = Vec::new();
    for (path, item) in document["paths"].as_object().context("no paths")? {
        for method in item.as_object().context("no operations")?.keys() {
            let operation = format!("{} {path}", method.to_uppercase());
            if !routes.iter().any(|route| route.is_request_for(&operation)) {
                missing.push(operation);
            }
        }
    }

    assert_eq!(missing, [""; 0]);
    Ok(())
}

#[test]
fn routes_of_the_gateway_follow_the_rule_or_need_a_token() -> Result<()> {
    check_routes(Port::Gateway, Setting::HidePrivateFunctions, &RULES)
}

#[test]
fn by_default_only_status_wake_and_metrics_are_open_to_every_caller() -> Result<()> {
    check_routes(Port::Gateway, Setting::Default, &[Rules::PrivateWithoutWeb])
}

#[test]
fn routes_of_the_dashboard_need_a_token_from_every_caller() -> Result<()> {
    check_routes(Port::Dashboard, Setting::Default, &RULES)
}

#[test]
fn an_open_dashboard_makes_callers_without_a_token_administrators_on_its_port_only() -> Result<()> {
    let strictest = [Rules::PrivateWithoutWeb];
    check_routes(Port::Dashboard, Setting::OpenDashboard, &strictest)?;
    check_routes(Port::Gateway, Setting::OpenDashboard, &strictest)
}
