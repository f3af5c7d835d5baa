//! Decides how many replicas each function needs, and scales it.
//!
//! The worker sleeps until a decision may have changed: the registry changes, a call needs a
//! function that sleeps, or a deadline passes. There is no period, and a pass costs time in
//! proportion to the functions concerned.
//!
//! Start with [`decide`], the rule for one function. `input` collects its inputs from the
//! function's usage, `depends`, `schedule`, `call_chain`, `changes`, [`demand`] (fed by `tracker`)
//! and [`triggers`] (fed by [`scraper`]), and `reasons` makes one list of them.
//! `group` combines the members of a group, `agenda`
//! selects the functions to decide for, and `turns` staggers scheduled starts.
//! [`Scaler`] publishes the decisions, and acts on them within
//! its [`Leadership`] and the backoff of `attempts`; `scale_down` drains pods first. [`explain`]
//! describes the decisions to operators, and [`preview`] predicts those for an idle group.
#![deny(missing_docs, clippy::missing_errors_doc)]

mod agenda;
mod attempts;
mod call_chain;
mod changes;
pub mod decide;
pub mod demand;
mod depends;
pub mod explain;
pub mod gitops;
mod group;
mod input;
mod leadership;
pub mod preview;
mod reasons;
mod scale_down;
mod schedule;
pub mod scraper;
mod tracker;
pub mod triggers;
mod turns;
mod wake;
mod worker;

pub use agenda::dependency_problems;
pub use leadership::Leadership;
pub use scale_down::CordonPeers;
pub use slimfaas_registry::decision::BlockerKind;
pub use wake::WakeHandle;
pub use worker::{ScaleObserver, Scaler};
