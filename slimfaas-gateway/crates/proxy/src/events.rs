//! Events.

pub(crate) mod backlog;
pub(crate) mod cloud_event;
pub(crate) mod delivery;
pub(crate) mod name;
pub mod prefer;
pub(crate) mod publish;
pub mod publisher;
pub(crate) mod report;
pub(crate) mod spool;
pub(crate) mod stats;

pub use self::publish::{Events, EventsError};
