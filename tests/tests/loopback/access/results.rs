//! The status and the result of a call, for the holders of its `Location`.

use anyhow::{Context, Result};
use slimfaas_tests::access::{CALLERS, Caller, Installation, Port, RULES, Role, Rules, may_call};

/// Queues a call for a path below `/admin`, and returns the targets of its status and its result.
fn queue_call(installation: &Installation) -> Result<[String; 2]> {
    let line = "GET /async-function/app/admin/result";
    let accepted = installation.send(Caller::Worker, line, "Host: slimfaas\r\n")?;
    let location = accepted.header("location").context("a Location")?;
    Ok([location.to_owned(), format!("{location}/result")])
}

/// Checks that the callers that `rules` admit can read the targets, and no others.
fn check_readers(installation: &Installation, targets: &[String], rules: Rules) -> Result<()> {
    for caller in CALLERS {
        for target in targets {
            let line = format!("GET {target}");
            let answer = installation.send(caller, &line, "Host: slimfaas\r\n")?;

            let case = format!("{rules:?}/{caller:?} {line}: {}", answer.status);
            assert_eq!(answer.status == 200, may_call(caller, rules), "{case}");
        }
    }
    Ok(())
}

#[test]
fn a_result_has_the_visibility_that_its_path_has_now() -> Result<()> {
    let mut installation = Installation::start()?;
    let targets = queue_call(&installation)?;
    installation.wait_until_empty("app")?;

    for rules in RULES {
        installation.apply(rules)?;
        check_readers(&installation, &targets, rules)?;
    }
    Ok(())
}

#[test]
fn the_result_of_a_removed_function_is_private() -> Result<()> {
    let installation = Installation::start()?;
    let targets = queue_call(&installation)?;
    installation.wait_until_empty("app")?;

    installation.remove_function("app")?;
    check_readers(&installation, &targets, Rules::Private)
}

#[test]
fn a_long_poll_follows_the_rule_when_it_is_answered() -> Result<()> {
    const LONG_POLL: &str = "Host: slimfaas\r\nPrefer: wait=55\r\n\r\n";
    let mut installation = Installation::start()?;

    for after in RULES {
        installation.apply(Rules::Public)?;
        installation.administer("POST /async-functions/app/pause")?;

        let mut polls = Vec::new();
        for target in queue_call(&installation)? {
            let line = format!("GET {target}");
            for caller in CALLERS {
                let poll =
                    installation.begin(caller, Port::Gateway, Role::Anonymous, &line, LONG_POLL)?;
                polls.push((caller, poll));
            }
        }

        // No metric counts the polls. This request waits for the store, which gives the gateway
        // time to read them. A poll that it reads later is checked by the new rules too.
        installation.administer("POST /async-functions/app/pause")?;
        installation.apply(after)?;
        installation.administer("POST /async-functions/app/resume")?;

        for (caller, mut poll) in polls {
            let status = poll.answer()?.status;
            let case = format!("{after:?}/{caller:?}: {status}");
            assert_eq!(status == 200, may_call(caller, after), "{case}");
        }
    }
    Ok(())
}
