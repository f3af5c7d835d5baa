//! Every way to a function, for every class of caller and every visibility, against the one rule
//! [`may_call`]. `docs/internals/access.md` lists the ways. The function's annotations change while
//! work waits.

mod jobs;
mod mistakes;
mod replays;
mod results;
mod routes;
mod scheduled;
mod servers;
mod waiting;
mod wake_all;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use slimfaas_tests::access::Port::{Dashboard, ProxiedService, SwitchedService};
use slimfaas_tests::access::Protocol::{Http2, Tcp, Upgrade};
use slimfaas_tests::access::Role::{Administrator, Viewer};
use slimfaas_tests::access::{
    CALLERS, Caller, Installation, RULES, Rules, Setting, Way, differences, may_call, way,
};
use slimfaas_tests::wait::wait_until;

const fn by_name(name: &'static str) -> Way {
    way(name, "/function/app", "")
}

const fn by_host(name: &'static str, headers: &'static str) -> Way {
    Way {
        host: "app.apps.example",
        ..way(name, "", headers)
    }
}

/// Returns a way by a CloudEvent whose type is in `headers`.
const fn by_event_type(name: &'static str, headers: &'static str) -> Way {
    Way {
        method: "POST",
        ..way(name, "/events?", headers)
    }
}

/// Returns a way by a body with a CloudEvent of the type `broadcast`, or with a batch of them.
const fn by_event_body(name: &'static str, headers: &'static str, body: &'static str) -> Way {
    Way {
        body,
        ..by_event_type(name, headers)
    }
}

const fn from_dashboard(way: Way) -> Way {
    way.on(Dashboard).with_role(Administrator)
}

const SWITCHED_TCP: Way = way("switched-tcp", "", "").on(SwitchedService).over(Tcp);

/// The ways on which the caller gets the function's response.
const SYNCHRONOUS_WAYS: &[Way] = &[
    by_name("name"),
    way("qualified", "/function/app.demo", ""),
    by_name("http2").over(Http2),
    by_name("upgrade").over(Upgrade),
    by_name("token").with_role(Administrator),
    by_host("host", ""),
    by_host("host-http2", "").over(Http2),
    by_host("host-upgrade", "").over(Upgrade),
    way("proxied", "", "").on(ProxiedService),
    way("proxied-http2", "", "").on(ProxiedService).over(Http2),
    way("proxied-upgrade", "", "")
        .on(ProxiedService)
        .over(Upgrade),
    way("switched", "", "").on(SwitchedService),
    way("switched-upgrade", "", "")
        .on(SwitchedService)
        .over(Upgrade),
    SWITCHED_TCP,
    from_dashboard(by_name("dashboard")),
    from_dashboard(way(
        "dashboard-confined",
        "/function/app",
        "SlimFaas-Dashboard: function=app\r\n",
    )),
    from_dashboard(by_name("dashboard-upgrade")).over(Upgrade),
    by_name("dashboard-viewer").on(Dashboard).with_role(Viewer),
    by_name("dashboard-anonymous").on(Dashboard),
];

/// The ways to a function of [`start_tcp_function`].
const TCP_WAYS: &[Way] = &[
    way("proxied-tcp", "", "").on(ProxiedService).over(Tcp),
    SWITCHED_TCP,
];

const BROADCAST: Way = way("broadcast", "/publish-event/broadcast", "");

const BROADCAST_WAYS: &[Way] = &[
    BROADCAST,
    by_event_type(
        "cloud-event",
        "ce-specversion: 1.0\r\nce-type: broadcast\r\nce-source: /\r\nce-id: {path}\r\n",
    ),
    by_event_body(
        "structured-event",
        "Content-Type: application/cloudevents+json\r\n",
        r#"{"specversion": "1.0", "type": "broadcast", "source": "/", "id": "{path}"}"#,
    ),
    by_event_body(
        "event-batch",
        "Content-Type: application/cloudevents-batch+json\r\n",
        r#"[{"specversion": "1.0", "type": "broadcast", "source": "/", "id": "{path}"}]"#,
    ),
    from_dashboard(way("dashboard-event", "/publish-event/broadcast", "")),
    way("dashboard-anonymous-event", "/publish-event/broadcast", "").on(Dashboard),
];

const QUEUED: Way = way("queued", "/async-function/app", "");
const STORED_EVENT: Way = way("stored-event", "/publish-event/stored", "");

const STORED_WAYS: &[Way] = &[
    way("delayed", "/async-function/app", "SlimFaas-Delay: 1\r\n"),
    QUEUED,
    way("queued-qualified", "/async-function/app.demo", ""),
    way(
        "ordered",
        "/async-function/app",
        "SlimFaas-Ordering-Key: {path}\r\n",
    ),
    way(
        "forged-schedule",
        "/async-function/app",
        "SlimFaas-Scheduled-At: 2020-01-01T00:00:00Z\r\n",
    ),
    STORED_EVENT,
    by_event_type(
        "stored-cloud-event",
        "ce-specversion: 1.0\r\nce-type: stored\r\nce-source: /\r\nce-id: {path}\r\n",
    ),
    way(
        "callback",
        "/async-function/source",
        "X-Callback-Url: /function/app{path}\r\n",
    ),
    way(
        "queued-callback",
        "/async-function/source",
        "X-Callback-Url: /async-function/app{path}\r\n",
    ),
    from_dashboard(way("dashboard-queued", "/async-function/app", "")),
    from_dashboard(way("dashboard-stored-event", "/publish-event/stored", "")),
    way("dashboard-viewer", "/async-function/app", "")
        .on(Dashboard)
        .with_role(Viewer),
    way("dashboard-anonymous", "/async-function/app", "").on(Dashboard),
];

fn start_with_open_dashboard() -> Result<Installation> {
    Installation::start_with_setting(Setting::OpenDashboard, json!({}))
}

fn start_tcp_function() -> Result<Installation> {
    Installation::start_with(json!({"SlimFaas/AppProtocol": "tcp"}))
}

/// Checks the response to each caller on each way, and which requests reach the function.
fn check_immediate_ways(mut installation: Installation, ways: &[Way]) -> Result<()> {
    let mut succeeded = BTreeSet::new();
    let mut expected = BTreeSet::new();

    for rules in RULES {
        installation.apply(rules)?;
        for way in ways {
            // The leader withdraws this Service. Until then, the function's protocol decides whether
            // an admitted caller is served. All other callers must be denied.
            let is_withdrawn = way.name == SWITCHED_TCP.name && rules == Rules::PrivatePath;

            for caller in CALLERS {
                let is_admitted = installation.admits(caller, way, rules);
                if is_withdrawn && is_admitted {
                    continue;
                }

                let path = format!("/admin/{rules:?}/{caller:?}/{}", way.name);
                if installation.call(caller, way, &path)? {
                    succeeded.insert(path.clone());
                }
                if is_admitted {
                    expected.insert(path);
                }
            }
        }
    }

    assert_eq!(differences(&installation.reached(), &expected), [""; 0]);
    assert_eq!(differences(&succeeded, &expected), [""; 0]);
    Ok(())
}

#[test]
fn immediate_ways_follow_the_rule() -> Result<()> {
    let ways = [SYNCHRONOUS_WAYS, BROADCAST_WAYS].concat();
    check_immediate_ways(Installation::start()?, &ways)
}

#[test]
fn an_open_dashboard_opens_no_other_immediate_way() -> Result<()> {
    let ways = [SYNCHRONOUS_WAYS, BROADCAST_WAYS].concat();
    check_immediate_ways(start_with_open_dashboard()?, &ways)
}

#[test]
fn connections_to_a_tcp_function_follow_the_rule() -> Result<()> {
    check_immediate_ways(start_tcp_function()?, TCP_WAYS)
}

#[test]
fn http2_on_a_switched_service_follows_the_rule() -> Result<()> {
    let http2 = way("switched-http2", "", "")
        .on(SwitchedService)
        .over(Http2);
    let mut installation = Installation::start()?;

    // The function gets HTTP/2 too, which its script cannot read. So its connections are counted.
    for rules in RULES {
        installation.apply(rules)?;
        for caller in CALLERS {
            let earlier_connections = installation.backend.accepted();
            installation.call(caller, &http2, "/admin")?;

            let has_connected = installation.backend.accepted() > earlier_connections;
            assert_eq!(
                has_connected,
                http2.admits(caller, rules),
                "{rules:?}/{caller:?}"
            );
        }
    }
    Ok(())
}

#[test]
fn reports_need_an_internal_caller_that_is_no_proxy() -> Result<()> {
    let installation = Installation::start()?;
    let is_accepted = |caller, headers: &str| {
        let line = "POST /async-function-callback/app/unknown/success";
        let answer = installation.send(caller, line, &format!("Host: slimfaas\r\n{headers}"))?;
        anyhow::Ok(answer.status == 200)
    };
    let forwarded = "X-Forwarded-For: 192.0.2.1\r\n";

    for caller in CALLERS {
        let is_internal = may_call(caller, Rules::Private);
        assert_eq!(is_accepted(caller, "")?, is_internal, "{caller:?}");
        assert!(!is_accepted(caller, forwarded)?, "{caller:?}");
    }

    // A replica in its node's network connects from any of the node's addresses.
    installation.move_replica_to_host_network();
    wait_until("a report from a node", Duration::from_secs(60), || {
        is_accepted(Caller::Outside, "")
    })?;
    assert!(!is_accepted(Caller::Outside, forwarded)?);
    for caller in [
        Caller::Untrusted,
        Caller::Proxy,
        Caller::NetworkProxy,
        Caller::Page,
    ] {
        assert!(!is_accepted(caller, "")?, "{caller:?}");
    }
    Ok(())
}

/// Stores work under the rules `before`, and lets the queue deliver it under each of the rules.
fn check_stored_ways(mut installation: Installation, before: Rules) -> Result<()> {
    let mut expected = BTreeSet::new();
    let mut denied = 0;

    for after in RULES {
        installation.apply(before)?;
        installation.administer("POST /async-functions/app/pause")?;
        for way in STORED_WAYS {
            for caller in CALLERS {
                let path = format!("/admin/{before:?}-{after:?}/{caller:?}/{}", way.name);
                let is_accepted = installation.call(caller, way, &path)?;
                assert_eq!(
                    is_accepted,
                    installation.admits(caller, way, before),
                    "{path}"
                );

                match (is_accepted, installation.admits(caller, way, after)) {
                    (true, true) => _ = expected.insert(path),
                    (true, false) => denied += 1,
                    (false, _) => {}
                }
            }
        }

        installation.wait_until_empty("source")?;
        installation.apply(after)?;
        installation.administer("POST /async-functions/app/resume")?;
        installation.wait_until_empty("app")?;
    }

    assert_eq!(differences(&installation.reached(), &expected), [""; 0]);
    assert_eq!(installation.queue("app")?["Dead"], denied);
    Ok(())
}

#[test]
fn work_stored_for_a_public_path_follows_the_rule_at_its_delivery() -> Result<()> {
    check_stored_ways(Installation::start()?, Rules::Public)
}

#[test]
fn work_stored_for_a_private_path_follows_the_rule_at_its_delivery() -> Result<()> {
    check_stored_ways(Installation::start()?, Rules::PrivatePath)
}

#[test]
fn work_stored_for_a_private_function_follows_the_rule_at_its_delivery() -> Result<()> {
    check_stored_ways(Installation::start()?, Rules::Private)?;
    check_stored_ways(Installation::start()?, Rules::PrivateWithoutWeb)
}

#[test]
fn an_open_dashboard_opens_no_other_way_to_the_queue() -> Result<()> {
    check_stored_ways(start_with_open_dashboard()?, Rules::Public)
}

#[test]
fn the_redirect_of_a_delivery_follows_the_rule() -> Result<()> {
    let redirected = way("redirected", "/async-function/app/redirect", "");
    let mut installation = Installation::start()?;
    let mut expected = BTreeSet::new();

    // Only a private path can differ from the path that redirects to it.
    for before in RULES {
        for after in [Rules::Public, Rules::PrivatePath] {
            installation.apply(before)?;
            installation.administer("POST /async-functions/app/pause")?;
            for caller in CALLERS {
                let path = format!("/admin/{before:?}-{after:?}/{caller:?}");
                installation.call(caller, &redirected, &path)?;
                if !may_call(caller, before.at_root()) {
                    continue;
                }

                expected.insert(format!("/redirect{path}"));
                if may_call(caller, after) {
                    expected.insert(path);
                }
            }

            installation.apply(after)?;
            installation.administer("POST /async-functions/app/resume")?;
            installation.wait_until_empty("app")?;
        }
    }

    assert_eq!(differences(&installation.reached(), &expected), [""; 0]);
    Ok(())
}

#[test]
fn a_dead_letter_names_the_denial_and_its_replay_has_the_callers_permissions() -> Result<()> {
    let mut installation = Installation::start()?;
    installation.administer("POST /async-functions/app/pause")?;
    installation.call(Caller::Web, &QUEUED, "/admin/planted")?;

    // The function comes back under its name, with other rules.
    installation.remove_function("app")?;
    installation.apply(Rules::PrivateWithoutWeb)?;
    installation.administer("POST /async-functions/app/resume")?;
    installation.wait_until_empty("app")?;
    installation.administer("POST /async-functions/app/dead-letters/replay")?;
    installation.wait_until_empty("app")?;
    assert_eq!(installation.reached(), BTreeSet::new());

    let list = installation.administer("GET /async-functions/app/dead-letters")?;
    let list: serde_json::Value = serde_json::from_slice(&list.body)?;
    let attempts = &list["DeadLetters"][0]["Attempts"];
    assert_eq!(attempts.as_array().map(Vec::len), Some(2), "{list}");
    assert_eq!(attempts[1]["Outcome"], "Denied");
    assert!(attempts[1]["Error"].to_string().contains("private now"));
    let dead_letters = "slimfaas_function_dead_letters";
    installation.gateway.wait_for_metric(dead_letters, &[], 1)?;

    installation.apply(Rules::Private)?;
    installation.administer("POST /async-functions/app/dead-letters/replay")?;
    let delivered = installation.backend.wait_for_requests(1)?;
    assert_eq!(delivered[0].target(), "/admin/planted");
    Ok(())
}

#[test]
fn a_public_subscription_opens_a_private_function_to_its_events_only() -> Result<()> {
    let mut installation = Installation::start()?;
    installation.administer("POST /async-functions/app/pause")?;
    let forged = way(
        "forged",
        "/async-function/app",
        "SlimFaas-Provenance: event=stored\r\n",
    );
    installation.call(Caller::Outside, &forged, "/call")?;

    let subscriptions =
        json!({"SlimFaas/SubscribeEvents": "Public:broadcast,Public:Stored:stored"});
    installation.apply_with(Rules::Private, &subscriptions)?;
    let mut expected = BTreeSet::new();
    for way in [&BROADCAST, &STORED_EVENT] {
        let path = format!("/{}", way.name);
        installation.call(Caller::Outside, way, &path)?;
        expected.insert(path);
    }
    installation.administer("POST /async-functions/app/resume")?;
    installation.wait_until_empty("app")?;

    assert_eq!(differences(&installation.reached(), &expected), [""; 0]);
    Ok(())
}
