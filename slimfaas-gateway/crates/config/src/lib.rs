//! Parses and validates the configuration of the gateway, its functions and its jobs.
//!
//! Start with [`Config`], which [`mod@env`] loads from environment variables. [`annotations`]
//! parses the settings of functions, and [`jobs`] those of jobs. [`fixed_functions`], [`otlp`],
//! [`policy_kinds`], [`url_template`], [`waiting_page`] and [`workload_kinds`] cover individual options. [`plural`]
//! formats counts for all messages, and [`duration`] parses all durations.
//!
//! The tables in `env` and `annotations` also generate `docs/reference/configuration.md` and
//! `docs/reference/annotations.md`.
#![deny(missing_docs, clippy::missing_errors_doc)]

pub mod annotations;
pub mod duration;
pub mod env;
mod event_targets;
pub mod fixed_functions;
pub mod jobs;
pub mod namespace_label;
pub mod namespace_policy;
pub mod otlp;
pub mod plural;
pub mod policy_kinds;
pub mod settings;
pub mod suggest;
mod text;
pub mod url_template;
pub mod waiting_page;
pub mod workload_kinds;

pub use crate::event_targets::{EventTarget, EventTargetError};
pub use crate::settings::{
    Config, CorsOrigins, DashboardAccess, DashboardOptions, EventLimits, JobLimits, Limits, Listen,
    Log, LogFormat, OrchestratorConfig, PeerConfig, PeerNode, QueueLimits,
};
pub use crate::text::{describe_json_error, quoted, without_query};

/// Fails unless the file, named from the repository's root, holds `text`; with `UPDATE_DOCS=1` it
/// is written.
#[cfg(test)]
fn check_document(file: &str, text: &str) {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../..")
        .join(file);
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, text).expect("the directory of the document exists");
    }

    let current = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        current == text,
        "{file} is out of date: run the tests once with UPDATE_DOCS=1"
    );
}
