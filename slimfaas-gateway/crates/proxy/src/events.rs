//! Event names, CloudEvents validation, and files for event bodies. [`crate::publish`] delivers
//! events.

pub(crate) mod cloud_event;
pub(crate) mod name;
pub mod prefer;
pub mod publisher;
pub(crate) mod spool;
