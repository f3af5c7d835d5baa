//! Dead letters that an administrator replays. They keep the permissions of their callers.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::access::{CALLERS, Installation, RULES, differences};

use super::STORED_WAYS;

/// The routes that replay one dead letter.
const REPLAYS_OF_ONE: [&str; 2] = [
    "POST /async-functions/app/dead-letters/{id}/replay",
    "POST /data/dead-letters/app/messages/{id}/requeue",
];

fn dead_letter_ids(installation: &Installation) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    let mut cursor = json!(0);

    while !cursor.is_null() {
        let line = format!("GET /async-functions/app/dead-letters?after={cursor}");
        let page: Value = serde_json::from_slice(&installation.administer(&line)?.body)?;
        for letter in page["DeadLetters"].as_array().context("no dead letters")? {
            ids.push(letter["Id"].as_str().context("no id")?.to_owned());
        }
        cursor = page["Next"].clone();
    }
    Ok(ids)
}

/// Replays a third of the dead letters by each of [`REPLAYS_OF_ONE`], and the rest at once.
fn replay_by_every_route(installation: &Installation) -> Result<()> {
    // While the queue is paused, no request can fail again and be replayed twice.
    installation.administer("POST /async-functions/app/pause")?;

    for ids in dead_letter_ids(installation)?.chunks(REPLAYS_OF_ONE.len() + 1) {
        for (route, id) in REPLAYS_OF_ONE.iter().zip(ids) {
            installation.administer(&route.replace("{id}", id))?;
        }
    }

    installation.administer("POST /async-functions/app/dead-letters/replay")?;
    installation.administer("POST /async-functions/app/resume")?;
    installation.wait_until_empty("app")
}

#[test]
fn a_replay_follows_the_current_rule_for_the_original_caller() -> Result<()> {
    let mut installation = Installation::start()?;

    // The function rejects these paths, so each delivery ends as a dead letter.
    let mut letters = Vec::new();
    for before in RULES {
        installation.apply(before)?;
        for way in STORED_WAYS {
            for caller in CALLERS {
                let path = format!("/admin/rejected/{before:?}/{caller:?}/{}", way.name);
                let is_accepted = installation.call(caller, way, &path)?;
                assert_eq!(is_accepted, way.admits(caller, before), "{path}");

                if is_accepted {
                    letters.push((caller, way, path));
                }
            }
        }

        installation.wait_until_empty("source")?;
        installation.wait_until_empty("app")?;
    }

    for after in RULES {
        assert_eq!(installation.queue("app")?["Dead"], letters.len());
        installation.apply(after)?;
        installation.backend.forget();
        replay_by_every_route(&installation)?;

        let expected: BTreeSet<String> = letters
            .iter()
            .filter(|(caller, way, _)| way.admits(*caller, after))
            .map(|(_, _, path)| path.clone())
            .collect();
        let mismatches = differences(&installation.reached(), &expected);
        assert_eq!(mismatches, [""; 0], "{after:?}");
    }
    Ok(())
}
