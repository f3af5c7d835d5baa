//! The routes that show or change the state of a function, on the ports of the gateway and of the
//! dashboard, with each token and without one.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;
use slimfaas_tests::access::Role::{Administrator, Anonymous, Viewer};
use slimfaas_tests::access::{CALLERS, Caller, Installation, Port, RULES, Role, Rules, may_call};

use self::Audience::{
    FunctionCallers, Internal, JobCallers, Namespace, Operators, PathCallers, Public,
};
use crate::loopback::client::{self, wait_until};

/// The callers that need no token for a route of the gateway's port.
#[derive(Clone, Copy)]
enum Audience {
    /// All callers, if the function is public.
    Public,
    /// The callers of the function's root.
    FunctionCallers,
    /// The callers of the paths below `/admin`.
    PathCallers,
    JobCallers,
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
            (Public, root) => may_call(Caller::Outside, root),
            (FunctionCallers, root) => may_call(caller, root),
            (PathCallers, _) => may_call(caller, rules),
            (JobCallers, Rules::PrivateWithoutWeb) | (Internal, Rules::Public) => {
                may_call(caller, Rules::Private)
            }
            (JobCallers | Internal, root) => may_call(caller, root),
            (Namespace, _) => may_call(caller, Rules::Private),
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
/// The dashboard's port has another page at `/`.
const LANDING_PAGE: Roles = Roles {
    gateway: None,
    dashboard: None,
};
const STORE: Roles = Roles {
    gateway: Some(Administrator),
    dashboard: None,
};

struct Route {
    /// The method and the target, in which `{id}` stands for a queued request.
    line: &'static str,
    /// Text in the response that only a caller with access gets.
    proof: &'static str,
    audience: Audience,
    roles: Roles,
}

const fn route(line: &'static str, proof: &'static str, audience: Audience, roles: Roles) -> Route {
    Route {
        line,
        proof,
        audience,
        roles,
    }
}

const OK: &str = "HTTP/1.1 200";
const DONE: &str = "HTTP/1.1 204";
const APP: &str = r#""app""#;

const STREAM: &str = "GET /status-functions-stream";
const DOCUMENT: &str = "GET /openapi.json";
const OPERATION: &str = "/function/app/admin/listed";

#[rustfmt::skip]
const ROUTES: &[Route] = &[
    route("GET /", ">app<", Public, LANDING_PAGE),
    route(STREAM, APP, Public, STATUS),
    route(DOCUMENT, OPERATION, PathCallers, STATUS),
    route("GET /status-functions", APP, FunctionCallers, STATUS),
    route("GET /status-function/app", OK, FunctionCallers, STATUS),
    route("GET /metrics", OK, Operators, STATUS),
    route("POST /wake-function/app", DONE, FunctionCallers, WAKE),
    route("GET /debug/store", OK, Namespace, STATUS),
    route("GET /status-group/shop", OK, Operators, STATUS),
    route("POST /wake-group/shop", DONE, Operators, ADMINISTER),
    // `SlimFaas/ReplicasMin` forbids the sleep.
    route("POST /sleep-group/shop", "HTTP/1.1 409", Operators, ADMINISTER),
    route("POST /sleep-function/app", "HTTP/1.1 409", Operators, ADMINISTER),
    // The fake API server has no logs.
    route("GET /status-function/app/logs?tail=x", "HTTP/1.1 400", Operators, ADMINISTER),
    route("GET /status-function/app/history", OK, Internal, READ),
    route("GET /async-functions/app/queue", OK, Internal, READ),
    route("GET /async-functions/app/deferred", OK, Internal, READ),
    route("GET /async-functions/app/dead-letters", OK, Internal, READ),
    route("GET /async-functions/app/elements/{id}", OK, Internal, READ),
    route("GET /async-functions/-/elements/{id}", OK, Operators, READ),
    route("GET /async-functions/app/clients", OK, Internal, ADMINISTER),
    route("POST /async-functions/app/dead-letters/replay", OK, Internal, ADMINISTER),
    route("GET /data/dead-letters", APP, Internal, ADMINISTER),
    route("GET /data/dead-letters/app/messages", OK, Internal, ADMINISTER),
    route("GET /jobs/status", "export", JobCallers, STATUS),
    route("GET /job/export", OK, JobCallers, STATUS),
    route("GET /job-schedules/export", OK, JobCallers, ADMINISTER),
    route("GET /store/status", OK, Operators, STORE),
];

impl Route {
    fn admits(&self, caller: Caller, rules: Rules, port: Port, role: Role) -> bool {
        let has_role = |lowest: Option<Role>| lowest.is_some_and(|lowest| role >= lowest);
        if port == Port::Dashboard {
            has_role(self.roles.dashboard)
        } else {
            has_role(self.roles.gateway) || self.audience.includes(caller, rules)
        }
    }
}

/// Returns the head of a response with its body, or with the first event of its stream.
fn read(
    installation: &Installation,
    caller: Caller,
    port: Port,
    role: Role,
    line: &str,
) -> Result<String> {
    let mut connection = installation.begin(caller, port, role, line, "Host: slimfaas\r\n\r\n")?;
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
        let text = read(installation, Caller::Outside, Port::Gateway, Viewer, line)?;
        Ok(text.contains(expected))
    })
}

fn check_routes(port: Port) -> Result<()> {
    let annotations = json!({"SlimFaas/OpenApi": "/openapi.json", "SlimFaas/Group": "shop"});
    let mut installation = Installation::start_with(annotations)?;
    let gateway = &mut installation.gateway;
    gateway.restart_with("SlimFaas__HidePrivateFunctions", "true")?;
    // An anonymous viewer waits up to this interval for its first state.
    gateway.restart_with("SlimFaas__StatusStream__StateIntervalMilliseconds", "100")?;

    installation.administer("POST /async-functions/app/pause")?;
    let queued = installation.administer("POST /async-function/app/held")?;
    let id = queued.header("slimfaas-element-id").context("no id")?;

    let mut failures = Vec::new();
    for rules in RULES {
        installation.apply(rules)?;
        installation.apply_job(rules)?;
        wait_until_shown(&installation, STREAM, &installation.revision_marker())?;
        wait_until_shown(&installation, DOCUMENT, OPERATION)?;

        for route in ROUTES {
            let line = route.line.replace("{id}", id);
            for role in [Anonymous, Viewer, Administrator] {
                for caller in CALLERS {
                    let text = read(&installation, caller, port, role, &line)?;
                    if text.contains(route.proof) != route.admits(caller, rules, port, role) {
                        failures.push(format!("{line} {rules:?}/{caller:?}/{role:?}: {text:.12}"));
                    }
                }
            }
        }
    }

    assert_eq!(failures, [""; 0]);
    Ok(())
}

#[test]
fn routes_of_the_gateway_follow_the_rule_or_need_a_token() -> Result<()> {
    check_routes(Port::Gateway)
}

#[test]
fn routes_of_the_dashboard_need_a_token_from_every_caller() -> Result<()> {
    check_routes(Port::Dashboard)
}
