//! Problems in the configuration of functions and of the gateway.

use std::fmt;

/// One invalid value. Functions keep running with the default or the last valid value.
#[derive(
    Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "PascalCase")]
pub struct Problem {
    /// The annotation, option or key.
    pub key: String,
    /// Description of the error and of the fallback value.
    pub message: String,
}

impl Problem {
    /// Creates a problem with the annotation, option or field `key`.
    pub fn new(key: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            key: key.into(),
            message: message.into(),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.message)
    }
}
