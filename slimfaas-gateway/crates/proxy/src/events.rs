//! Events: a request that is broadcast to every ready replica of a subscriber, or stored in its
//! queue.
//!
//! - `publish` serves the publisher's request, within the `limits` that all events share and the
//!   `backlog` of each replica;
//! - `receive` reads the event's `name` and body, validates a `cloud_event`, and writes a large
//!   body to the `spool`;
//! - `subscribers` finds the targets at its `address`, and `delivery` sends it to one of them;
//! - `stored` queues it for the functions with a stored subscription;
//! - `report` answers the publisher as it would [`prefer`], and `stats` has the metrics.

mod address;
mod backlog;
mod cloud_event;
mod delivery;
mod limits;
mod name;
pub mod prefer;
pub(crate) mod publish;
mod receive;
mod report;
mod spool;
mod stats;
mod stored;
mod subscribers;

pub use self::limits::{Events, EventsError};
