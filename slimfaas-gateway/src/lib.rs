//! SlimFaas: a sidecar-free Kubernetes gateway for functions.
#![warn(missing_docs, clippy::missing_errors_doc)]

mod api;
pub mod app;
pub mod concurrency_limit;
pub mod example;
mod history;
pub mod jobs;
mod openapi;
pub mod queue;
