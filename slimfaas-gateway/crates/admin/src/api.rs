//! The routes that the gateway answers itself.
//!
//! Start with `router`, which maps each path to a handler in the module of its feature. A new route
//! changes that module and `router`, adds its models to [`slimfaas_api`], and is described in
//! `openapi::gateway`.
//!
//! `token` authenticates operators, `access` and `audience` authorize requests, and `dashboard`
//! guards the dashboard's port. Handlers share `state`, `blocking` and `message`. `wishes` serves
//! `why`, `wake` and `sleep` to users who have no token, and `peer_service` answers other gateways.

mod access;
mod agents;
mod assets;
mod audience;
mod blocking;
mod calls;
pub(crate) mod dashboard;
mod dead_letters;
mod debug;
mod documents;
mod health;
mod history;
mod job_views;
mod jobs;
mod logs;
mod message;
mod page;
mod peer_service;
mod queue;
mod report;
mod router;
mod state;
mod status;
mod store;
pub(crate) mod stream;
pub(crate) mod token;
mod wake;
mod wishes;

pub use self::blocking::ApiThreads;
pub use self::state::{Api, ClickLimit, job_log_readers};
