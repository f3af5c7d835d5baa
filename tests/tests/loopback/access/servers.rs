//! Result callbacks and events that go to a server outside the cluster.

use std::collections::BTreeSet;

use anyhow::Result;
use slimfaas_tests::access::{
    CALLERS, Installation, RULES, Rules, Way, differences, may_call, way,
};

const TO_SERVER: &str = "X-Callback-Url: {server}{path}\r\n";

/// Returns the paths of the callbacks that have brought a function's response to the server.
fn received_results(installation: &Installation) -> BTreeSet<String> {
    let callbacks = installation.server.requests();
    callbacks
        .iter()
        .filter(|callback| callback.header("x-function-status").is_some())
        .map(|callback| callback.target().to_owned())
        .collect()
}

#[test]
fn a_server_gets_the_results_of_the_calls_that_the_rule_admits() -> Result<()> {
    let with_callback = way("server", "/async-function/app", TO_SERVER);
    let mut installation = Installation::start()?;
    let mut expected = BTreeSet::new();

    for after in RULES {
        installation.administer("POST /async-functions/app/pause")?;
        for before in RULES {
            installation.apply(before)?;
            for caller in CALLERS {
                let path = format!("/admin/{before:?}-{after:?}/{caller:?}");
                let is_accepted = installation.call(caller, &with_callback, &path)?;
                assert_eq!(is_accepted, may_call(caller, before), "{path}");

                if is_accepted && may_call(caller, after) {
                    expected.insert(path);
                }
            }
        }

        installation.apply(after)?;
        installation.administer("POST /async-functions/app/resume")?;
        installation.wait_until_empty("app")?;
        installation.wait_until_empty("app~callbacks")?;
    }

    let received = received_results(&installation);
    assert_eq!(differences(&received, &expected), [""; 0]);
    Ok(())
}

#[test]
fn a_server_gets_the_result_of_a_call_that_ran_before_its_path_became_private() -> Result<()> {
    let with_callback = way("server", "/async-function/app", TO_SERVER);
    let mut installation = Installation::start()?;
    installation.administer("POST /async-functions/app~callbacks/pause")?;

    let mut expected = BTreeSet::new();
    for caller in CALLERS {
        let path = format!("/admin/{caller:?}");
        installation.call(caller, &with_callback, &path)?;
        expected.insert(path);
    }
    installation.wait_until_empty("app")?;
    assert_eq!(received_results(&installation), BTreeSet::new());

    installation.apply(Rules::PrivateWithoutWeb)?;
    installation.administer("POST /async-functions/app~callbacks/resume")?;
    installation.wait_until_empty("app~callbacks")?;

    assert_eq!(received_results(&installation), expected);
    Ok(())
}

#[test]
fn a_subscribed_server_gets_the_events_that_the_rule_admits() -> Result<()> {
    let installation = Installation::start()?;
    let mut expected = BTreeSet::new();

    for (prefix, rules) in [
        ("/publish-event/open", Rules::Public),
        ("/publish-event/closed", Rules::Private),
    ] {
        let event = way("event", prefix, "Prefer: wait=55\r\n");
        for caller in CALLERS {
            let path = format!("/{rules:?}/{caller:?}");
            let has_succeeded = installation.call(caller, &event, &path)?;
            assert_eq!(has_succeeded, may_call(caller, rules), "{path}");

            if has_succeeded {
                expected.insert(path);
            }
        }
    }

    let events = installation.server.requests();
    let received = events.iter().map(|event| event.target().to_owned());
    assert_eq!(differences(&received.collect(), &expected), [""; 0]);
    Ok(())
}

#[test]
fn a_stored_callback_of_any_caller_needs_its_entry_in_callback_urls() -> Result<()> {
    const SOURCE: &str = "/async-function/source";
    const WAYS: [Way; 2] = [
        way(
            "function",
            SOURCE,
            "X-Callback-Url: /function/app{path}\r\n",
        ),
        way("server", SOURCE, TO_SERVER),
    ];

    let installation = Installation::start()?;
    installation.administer("POST /async-functions/source/pause")?;
    for way in &WAYS {
        for caller in CALLERS {
            assert!(installation.call(caller, way, "/done")?, "{caller:?}");
        }
    }

    installation.revoke_callbacks()?;
    installation.administer("POST /async-functions/source/resume")?;
    installation.wait_until_empty("source")?;

    for queue in ["app", "source~callbacks"] {
        installation.wait_until_empty(queue)?;
        assert_eq!(installation.queue(queue)?["Dead"], CALLERS.len(), "{queue}");
    }
    assert_eq!(installation.reached(), BTreeSet::new());
    assert_eq!(installation.server.requests().len(), 0);

    // The calls themselves have run.
    let calls = installation.source_backend.requests();
    assert_eq!(calls.len(), WAYS.len() * CALLERS.len());
    Ok(())
}
