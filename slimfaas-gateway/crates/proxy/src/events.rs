//! Names of events, validation of CloudEvents, and files for bodies. `proxy::publish` delivers events.

pub(crate) mod cloud_event;
pub(crate) mod name;
pub(crate) mod prefer;
pub mod publisher;
pub(crate) mod spool;
