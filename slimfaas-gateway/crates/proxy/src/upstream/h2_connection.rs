//! A shared HTTP/2 connection to a function, and the number of its requests.

use std::rc::Rc;

use hyper::client::conn::http2::SendRequest;

use crate::client::request_body::RequestBody;

/// Concurrent requests on one connection. With more, unread responses could take its whole window.
/// A larger window would also let a function buffer more small frames in the gateway.
pub(super) const STREAMS_MAX: u32 = 32;

/// A handle of a connection. The pool has one, and each request counts in `handles` until its
/// response ends.
#[derive(Clone)]
pub(super) struct H2Connection {
    pub(super) sender: SendRequest<RequestBody>,
    pub(super) handles: Rc<()>,
}

impl H2Connection {
    pub(super) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Returns whether only the pool has a handle.
    pub(super) fn is_idle(&self) -> bool {
        Rc::strong_count(&self.handles) == 1
    }

    /// Returns whether the pool may give this connection to another request.
    pub(super) fn has_room(&self) -> bool {
        Rc::strong_count(&self.handles) <= STREAMS_MAX as usize
    }
}
