//! The mistakes that a check reports.

use std::fmt::Display;

use serde::Serialize;
use serde_json::Value;

use super::manifest::title;

/// The seriousness of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) enum Severity {
    /// Something does not work as its configuration says.
    Error,
    /// A risk that may be intended, or a mistake that other manifests may correct.
    Warning,
    /// Advice that may have been followed already. It never fails a check.
    Note,
}

/// A mistake in one object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Finding {
    /// Its seriousness.
    pub(crate) severity: Severity,
    /// The object, as `Kind namespace/name`; for unreadable input, its file and position.
    pub(crate) object: String,
    /// The mistake, followed by its remedy.
    pub(crate) message: String,
}

impl Finding {
    pub(super) fn new(severity: Severity, object: &Value, message: impl Display) -> Self {
        Self {
            severity,
            object: title(object),
            message: message.to_string(),
        }
    }

    pub(super) fn error(object: &Value, message: impl Display) -> Self {
        Self::new(Severity::Error, object, message)
    }

    pub(super) fn warning(object: &Value, message: impl Display) -> Self {
        Self::new(Severity::Warning, object, message)
    }
}
