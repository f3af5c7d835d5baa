//! The way to the gateways for users who have access only to their own namespace. Pure.
//!
//! The command line adds a command to the annotations of the ConfigMap `slimfaas-sleep`, and the
//! leader replaces it with a reply. So the API server authenticates, authorizes and audits each
//! command, and the gateways need no further permission or watch. Annotations have a size limit of
//! their own, and so cannot crowd out the records.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

/// Prefix of an annotation with a command. The sender chooses the id that follows it.
const COMMAND: &str = "command.slimfaas.io/";

/// Prefix of an annotation with the Unix time of a reply, a space, and the reply.
const REPLY: &str = "reply.slimfaas.io/";

/// Age from which a reply is removed with the next one, since its reader was interrupted.
const REPLY_SECONDS: u64 = 60;

/// Maximum number of commands that wait. Each reply drops those beyond it.
const COMMANDS_MAX: usize = 32;

type Annotations = BTreeMap<String, String>;

/// A command that has no reply yet.
#[derive(Debug, PartialEq, Eq)]
pub struct PendingCommand<'a> {
    /// The id by which the sender finds the reply.
    pub id: &'a str,
    /// The command, which is untrusted.
    pub text: &'a str,
}

/// The state of a command that was sent.
#[derive(Debug, PartialEq, Eq)]
pub enum CommandState<'a> {
    /// No gateway has answered yet.
    Pending,
    /// The leader has sent this reply.
    Answered(&'a str),
    /// The command was removed without a reply.
    Dropped,
}

/// Returns the command with the lowest id.
pub fn next_command(annotations: &Annotations) -> Option<PendingCommand<'_>> {
    annotations.iter().find_map(|(key, text)| {
        let id = key.strip_prefix(COMMAND)?;
        Some(PendingCommand { id, text })
    })
}

/// Returns the state of the command with this `id`.
pub fn state_of<'a>(annotations: &'a Annotations, id: &str) -> CommandState<'a> {
    if annotations.contains_key(&format!("{COMMAND}{id}")) {
        return CommandState::Pending;
    }

    let value = annotations.get(&format!("{REPLY}{id}"));
    match value.and_then(|value| value.split_once(' ')) {
        Some((_, reply)) => CommandState::Answered(reply),
        None => CommandState::Dropped,
    }
}

/// Returns the merge patch that sends a command.
pub fn command_patch(id: &str, text: &str) -> Value {
    json!({"metadata": {"annotations": {format!("{COMMAND}{id}"): text}}})
}

/// Returns the merge patch that answers a command at `now`, in Unix seconds.
pub fn reply_patch(annotations: &Annotations, id: &str, reply: &str, now: i64) -> Value {
    let mut changes = Map::new();
    for (key, value) in annotations {
        if key.starts_with(REPLY) && !is_recent(value, now) {
            changes.insert(key.clone(), Value::Null);
        }
    }

    let commands = annotations.keys().filter(|key| key.starts_with(COMMAND));
    for key in commands.skip(COMMANDS_MAX) {
        changes.insert(key.clone(), Value::Null);
    }

    changes.insert(format!("{COMMAND}{id}"), Value::Null);
    changes.insert(format!("{REPLY}{id}"), format!("{now} {reply}").into());
    json!({"metadata": {"annotations": changes}})
}

/// Returns the merge patch that removes a command and its reply.
pub fn removal_patch(id: &str) -> Value {
    let changes = json!({format!("{COMMAND}{id}"): null, format!("{REPLY}{id}"): null});
    json!({"metadata": {"annotations": changes}})
}

fn is_recent(reply: &str, now: i64) -> bool {
    let (time, _) = reply.split_once(' ').unwrap_or_default();
    time.parse()
        .is_ok_and(|time| now.abs_diff(time) < REPLY_SECONDS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(annotations: &mut Annotations, patch: &Value) {
        for (key, value) in patch["metadata"]["annotations"].as_object().unwrap() {
            match value.as_str() {
                Some(text) => annotations.insert(key.clone(), text.to_owned()),
                None => annotations.remove(key),
            };
        }
    }

    #[test]
    fn a_flood_of_commands_is_dropped() {
        let mut annotations = Annotations::new();
        for id in 0..1000 {
            apply(&mut annotations, &command_patch(&id.to_string(), "why"));
        }

        let patch = reply_patch(&annotations, "0", "asleep", 0);
        apply(&mut annotations, &patch);
        assert_eq!(annotations.len(), COMMANDS_MAX);
    }

    #[test]
    fn a_reply_replaces_its_command_and_the_abandoned_replies() {
        let foreign = Annotations::from([("owner".to_owned(), "team".to_owned())]);
        let mut annotations = foreign.clone();

        for (id, now) in [("a", 0), ("b", 30), ("c", 60)] {
            apply(&mut annotations, &command_patch(id, "why"));
            assert_eq!(
                next_command(&annotations),
                Some(PendingCommand { id, text: "why" })
            );
            assert_eq!(state_of(&annotations, id), CommandState::Pending);

            let patch = reply_patch(&annotations, id, "not in use", now);
            apply(&mut annotations, &patch);
        }
        assert_eq!(state_of(&annotations, "a"), CommandState::Dropped);

        for id in ["b", "c"] {
            assert_eq!(
                state_of(&annotations, id),
                CommandState::Answered("not in use")
            );
            apply(&mut annotations, &removal_patch(id));
        }
        assert_eq!(annotations, foreign);
    }
}
