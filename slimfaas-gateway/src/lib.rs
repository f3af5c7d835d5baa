//! SlimFaas: a sidecar-free Kubernetes gateway for functions.

pub mod api;
pub mod app;
pub mod concurrency_limit;
pub mod example;
pub mod history;
pub mod jobs;
pub mod openapi;
pub mod queue;
