//! Every way to a function, for every class of caller and every visibility, against the one rule
//! [`may_call`]. `docs/internals/access.md` lists the ways. A fake API server lists pods with
//! loopback addresses, and changes the function's annotations while work waits.

mod installation;
mod mistakes;
mod waiting;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;

use self::installation::Installation;
use crate::loopback::client::wait_until;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Caller {
    Outside,
    /// The workload `web`, which [`Rules::PrivateWithoutWeb`] excludes.
    Web,
    Worker,
    Job,
    Untrusted,
    OtherNamespace,
    /// A pod of the function's namespace that is declared as a proxy.
    Proxy,
    /// A page of another origin, in a browser of the workload `worker`.
    Page,
}

const CALLERS: [Caller; 8] = [
    Caller::Outside,
    Caller::Web,
    Caller::Worker,
    Caller::Job,
    Caller::Untrusted,
    Caller::OtherNamespace,
    Caller::Proxy,
    Caller::Page,
];

/// The visibility of the paths below `/admin`, to which all requests go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rules {
    Public,
    PrivatePath,
    /// The function and its subscriptions are private.
    Private,
    PrivateWithoutWeb,
}

const RULES: [Rules; 4] = [
    Rules::Public,
    Rules::PrivatePath,
    Rules::Private,
    Rules::PrivateWithoutWeb,
];

/// The reference rule.
fn may_call(caller: Caller, rules: Rules) -> bool {
    match caller {
        _ if rules == Rules::Public => true,
        Caller::Worker | Caller::Job => true,
        Caller::Web => rules != Rules::PrivateWithoutWeb,
        _ => false,
    }
}

/// A way in, as the parts of a request for a path of the function.
struct Way {
    name: &'static str,
    host: &'static str,
    prefix: &'static str,
    headers: &'static str,
}

const fn way(name: &'static str, prefix: &'static str, headers: &'static str) -> Way {
    Way {
        name,
        host: "slimfaas",
        prefix,
        headers,
    }
}

/// This header takes a request off the fast path.
const HYPER: &str = "TE: trailers\r\n";
const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: websocket\r\n";

const IMMEDIATE_WAYS: [Way; 7] = [
    way("fast", "/function/app", ""),
    way("hyper", "/function/app", HYPER),
    way("qualified", "/function/app.demo", ""),
    way("upgrade", "/function/app", UPGRADE),
    way("broadcast", "/publish-event/broadcast", ""),
    Way {
        host: "app.apps.example",
        ..way("host-fast", "", "")
    },
    Way {
        host: "app.apps.example",
        ..way("host-hyper", "", HYPER)
    },
];

/// `{path}` in a header stands for the function's path.
const STORED_WAYS: [Way; 6] = [
    way("delayed", "/async-function/app", "SlimFaas-Delay: 1\r\n"),
    way("queued-fast", "/async-function/app", ""),
    way("queued-hyper", "/async-function/app", HYPER),
    way(
        "ordered",
        "/async-function/app",
        "SlimFaas-Ordering-Key: {path}\r\n",
    ),
    way("stored-event", "/publish-event/stored", ""),
    way(
        "callback",
        "/async-function/source",
        "X-Callback-Url: /function/app{path}\r\n",
    ),
];

/// Lists the paths that are in only one of the sets.
fn differences(reached: &BTreeSet<String>, expected: &BTreeSet<String>) -> Vec<String> {
    let leaks = reached
        .difference(expected)
        .map(|path| format!("leaked: {path}"));
    let losses = expected
        .difference(reached)
        .map(|path| format!("lost: {path}"));
    leaks.chain(losses).collect()
}

#[test]
fn immediate_ways_follow_the_rule() -> Result<()> {
    let mut installation = Installation::start()?;
    let mut expected = BTreeSet::new();

    for rules in RULES {
        installation.apply(rules)?;
        for caller in CALLERS {
            let mut paths = Vec::new();
            for way in &IMMEDIATE_WAYS {
                let path = format!("/admin/{rules:?}/{caller:?}/{}", way.name);
                let status = installation.call(caller, way, &path)?.status;
                assert_eq!(status < 300, may_call(caller, rules), "{path}: {status}");
                paths.push(path);
            }

            let path = format!("/admin/{rules:?}/{caller:?}/http2");
            installation.call_over_http2(caller, &path)?;
            paths.push(path);

            if may_call(caller, rules) {
                expected.extend(paths);
            }
        }
    }

    assert_eq!(differences(&installation.reached(), &expected), [""; 0]);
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
    for caller in [Caller::Untrusted, Caller::Proxy, Caller::Page] {
        assert!(!is_accepted(caller, "")?, "{caller:?}");
    }
    Ok(())
}

/// Stores work under the rules `before`, and lets the queue deliver it under each of the rules.
fn check_stored_ways(before: Rules) -> Result<()> {
    let mut installation = Installation::start()?;
    let mut expected = BTreeSet::new();
    let mut denied = 0;

    for after in RULES {
        installation.apply(before)?;
        installation.administer("POST /async-functions/app/pause")?;
        for way in &STORED_WAYS {
            for caller in CALLERS {
                let path = format!("/admin/{before:?}-{after:?}/{caller:?}/{}", way.name);
                let status = installation.call(caller, way, &path)?.status;
                assert_eq!(status < 300, may_call(caller, before), "{path}: {status}");

                match (may_call(caller, before), may_call(caller, after)) {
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
    check_stored_ways(Rules::Public)
}

#[test]
fn work_stored_for_a_private_path_follows_the_rule_at_its_delivery() -> Result<()> {
    check_stored_ways(Rules::PrivatePath)
}

#[test]
fn work_stored_for_a_private_function_follows_the_rule_at_its_delivery() -> Result<()> {
    check_stored_ways(Rules::Private)?;
    check_stored_ways(Rules::PrivateWithoutWeb)
}

#[test]
fn a_result_has_the_visibility_that_its_path_has_now() -> Result<()> {
    let mut installation = Installation::start()?;
    let accepted = installation.call(Caller::Worker, &STORED_WAYS[1], "/admin/result")?;
    let location = accepted.header("location").context("a Location")?;
    installation.wait_until_empty("app")?;

    let mut failures = Vec::new();
    for rules in RULES {
        installation.apply(rules)?;
        for caller in CALLERS {
            for route in ["", "/result"] {
                let line = format!("GET {location}{route}");
                let status = installation
                    .send(caller, &line, "Host: slimfaas\r\n")?
                    .status;
                if (status == 200) != may_call(caller, rules) {
                    failures.push(format!("{rules:?} {caller:?} {route}: {status}"));
                }
            }
        }
    }

    assert_eq!(failures, [""; 0]);
    Ok(())
}

#[test]
fn a_dead_letter_names_the_denial_and_its_replay_has_the_callers_permissions() -> Result<()> {
    let mut installation = Installation::start()?;
    installation.administer("POST /async-functions/app/pause")?;
    installation.call(Caller::Web, &STORED_WAYS[1], "/admin/planted")?;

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
    let protected = "slimfaas_function_protected_dead_letters";
    installation.gateway.wait_for_metric(protected, &[], 1)?;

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
    for way in [&IMMEDIATE_WAYS[4], &STORED_WAYS[4]] {
        let path = format!("/{}", way.name);
        installation.call(Caller::Outside, way, &path)?;
        expected.insert(path);
    }
    installation.administer("POST /async-functions/app/resume")?;
    installation.wait_until_empty("app")?;

    assert_eq!(differences(&installation.reached(), &expected), [""; 0]);
    Ok(())
}

#[test]
fn a_stored_callback_needs_its_entry_in_callback_urls() -> Result<()> {
    let installation = Installation::start()?;
    installation.administer("POST /async-functions/source/pause")?;
    let server = installation.source_backend.address;
    for url in [
        "/function/app/done".to_owned(),
        format!("http://{server}/done"),
    ] {
        let headers = format!("Host: slimfaas\r\nX-Callback-Url: {url}\r\n");
        let answer = installation.send(Caller::Worker, "POST /async-function/source/", &headers)?;
        assert_eq!(answer.status, 202, "{}", answer.text());
    }

    installation.revoke_callbacks()?;
    installation.administer("POST /async-functions/source/resume")?;
    installation.wait_until_empty("source")?;

    for queue in ["app", "source~callbacks"] {
        installation.wait_until_empty(queue)?;
        assert_eq!(installation.queue(queue)?["Dead"], 1, "{queue}");
    }
    assert_eq!(installation.reached(), BTreeSet::new());
    assert_eq!(installation.source_backend.requests().len(), 2);
    Ok(())
}
