//! Asynchronous calls: the two ends of the queue, which the gateway crate connects.
//!
//! - `enqueue` reads a call with its `options`, and passes it to the [`Intake`];
//! - `applied` decides which of those options each route applies, and reports the others;
//! - `proof` recognizes the credentials with which a repeated call gets its status URL again;
//! - `deliver` makes one attempt to send a [`Delivery`] to its function;
//! - `completion` decides who may report the outcome of an attempt;
//! - `result_callback` sends the result of a call to another server.

pub(crate) mod applied;
pub(crate) mod completion;
pub(crate) mod deliver;
pub(crate) mod enqueue;
mod options;
mod proof;
mod result_callback;

pub use self::applied::{AppliedOptions, reject_delay};
pub use self::completion::{ReportStatus, Reporter};
pub use self::deliver::{Content, Delivered, Deliveries, Delivery};
pub use self::enqueue::{
    Accepted, AcceptedEvent, BodyUpload, EventReceipt, Intake, IntakeFuture, LOGGED_BODY_BYTES_MAX,
    Receipt, RequestedCallback, RequestedOptions,
};
pub use self::options::{CallHeaders, Delay, Header, KeyScope, ScopedKey, header_list};
pub use crate::authorize::callback_url::CallbackReceiver;
pub use crate::authorize::delivery::{DeliveryDenied, JobRules};
pub use crate::upstream::response::{ResponsePart, ResponseSink};
