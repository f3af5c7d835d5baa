//! Asynchronous calls.

pub(crate) mod deliver;
pub(crate) mod enqueue;
pub(crate) mod options;
pub(crate) mod result_callback;

pub use self::deliver::{Content, Delivered, Deliveries, Delivery, ResponsePart, ResponseSink};
pub use self::enqueue::{
    Accepted, BodyUpload, Intake, IntakeFuture, LOGGED_BODY_BYTES_MAX, Receipt, RequestedOptions,
};
pub use self::options::{CallHeaders, Delay, Header, KeyScope, ScopedKey};
pub use self::result_callback::CallbackReceiver;
