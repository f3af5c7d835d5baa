//! A model of the Kubernetes API server, without I/O and without a clock.
//!
//! `request` parses requests, `store` executes them on objects of any kind, and `ownership` keeps
//! the `managedFields` of workloads and CronJobs. The e2e test `api_model` compares the model with
//! a real API server.

mod ownership;
mod request;
mod store;

pub use self::ownership::{FieldManager, field_of, managers_of, set_field};
pub use self::request::{ModelError, ModelRequest, ObjectKey, RequestVerb};
pub use self::store::{ApiServerModel, ObjectChange, encode};
