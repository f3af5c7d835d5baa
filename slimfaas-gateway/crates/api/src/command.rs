//! The commands `why`, `wake` and `sleep`, as users without the admin token send them through their
//! namespace.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The longest hold. `SlimFaas/Paused` keeps a function up without an end.
pub const HOLD_DURATION_MAX: Duration = Duration::from_hours(7 * 24);

/// A command for a function or a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SubjectCommand {
    /// The action.
    pub verb: SubjectVerb,
    /// The kind of the subject.
    pub kind: SubjectKind,
    /// The subject, as `name` or `name.namespace`.
    pub name: String,
}

/// The action of a [`SubjectCommand`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SubjectVerb {
    /// Returns the history of a function, or the overview of a group.
    Why,
    /// Starts the subject.
    Wake,
    /// Starts the subject, and keeps it awake for this many seconds.
    Hold(u64),
    /// Ends a hold, and stops the subject as soon as it is unused.
    Sleep,
}

/// The kind of the subject of a [`SubjectCommand`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SubjectKind {
    /// A function, or a member of a group.
    Function,
    /// A group.
    Group,
}

/// The outcome of a [`SubjectCommand`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandReply {
    /// The command has succeeded, with the body of the equivalent HTTP route.
    Done(Value),
    /// The namespace has no such subject.
    NotFound,
    /// The command has failed, for this reason.
    Failed(String),
}
