//! Names of events, validation of CloudEvents, and files for bodies. `proxy::publish` delivers events.

pub mod cloud_event;
pub mod name;
pub mod prefer;
pub mod publisher;
pub mod spool;
