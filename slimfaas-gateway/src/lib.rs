//! SlimFaas: a sidecar-free Kubernetes gateway for functions.
//!
//! This crate assembles the crates below `crates/` into the gateway, and holds the features that
//! need several of them. Read it in this order:
//!
//! 1. [`app`] builds, starts and drains all components.
//! 2. `api` has the routes that the gateway answers itself. Function calls stay in
//!    [`slimfaas_proxy`].
//! 3. [`queue`], [`jobs`], [`concurrency_limit`], [`store_admin`], `activity`, `cordons`,
//!    `history`, `sleep_requests` and `openapi` are one feature each.
//! 4. [`example`] is the built-in example function.
#![deny(missing_docs, clippy::missing_errors_doc)]

mod activity;
mod api;
pub mod app;
pub mod concurrency_limit;
mod cordons;
pub mod example;
pub mod fixed;
mod grace_period;
mod history;
pub mod jobs;
mod openapi;
pub mod queue;
mod random;
mod sleep_requests;
pub mod store_admin;
