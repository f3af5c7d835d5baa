//! `/wake-functions`, which answers 204 to every caller, and wakes the functions that it may see.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use slimfaas_tests::access::{
    CALLERS, Caller, Installation, RULES, Rules, Setting, differences, may_call,
};
use slimfaas_tests::wait::wait_until;

const TIMEOUT: Duration = Duration::from_secs(60);

fn is_asleep(installation: &Installation, name: &str) -> Result<bool> {
    let history = installation.administer(&format!("GET /status-function/{name}/history"))?;
    let history: Value = serde_json::from_slice(&history.body)?;
    Ok(history["State"] == "Asleep")
}

/// Waits until the scaler has handled all earlier wakes, by waking a new function.
fn wait_for_scaler(installation: &Installation) -> Result<()> {
    installation.deploy_sleeping("sentinel", Rules::Public)?;
    installation.administer("POST /wake-function/sentinel")?;
    wait_until("the sentinel's wake", TIMEOUT, || {
        Ok(!is_asleep(installation, "sentinel")?)
    })?;
    installation.remove_function("sentinel")
}

/// Lets each caller wake all functions, of which there is a new one for each of the rules.
fn check(setting: Setting, is_visible: fn(Caller, Rules) -> bool) -> Result<()> {
    let installation = Installation::start_with_setting(setting, json!({}))?;
    let mut woken = BTreeSet::new();
    let mut expected = BTreeSet::new();

    for caller in CALLERS {
        let name_of = |rules| format!("{caller:?}-{rules:?}").to_lowercase();
        for rules in RULES {
            installation.deploy_sleeping(&name_of(rules), rules)?;
            wait_until("a sleeping function", TIMEOUT, || {
                is_asleep(&installation, &name_of(rules))
            })?;
        }

        installation.send(caller, "POST /wake-functions", "Host: slimfaas\r\n")?;
        wait_for_scaler(&installation)?;

        for rules in RULES {
            if !is_asleep(&installation, &name_of(rules))? {
                woken.insert(name_of(rules));
            }
            if is_visible(caller, rules) {
                expected.insert(name_of(rules));
            }
        }
    }

    assert_eq!(differences(&woken, &expected), [""; 0]);
    Ok(())
}

#[test]
fn hidden_functions_wake_only_for_the_callers_of_their_root() -> Result<()> {
    check(Setting::HidePrivateFunctions, |caller, rules| {
        may_call(caller, rules.at_root())
    })
}

#[test]
fn by_default_every_caller_wakes_all_functions() -> Result<()> {
    check(Setting::Default, |_, _| true)
}
