//! Requests on HTTP/2 connections. Each has a task of its own, so that a request can be aborted
//! without its connection if the client does not read the response. The body cannot detect that,
//! since hyper does not poll it then.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::{Rc, Weak};

use slimfaas_platform::clock::Tick;
use tokio::task::AbortHandle;

use super::admission::Admitted;
use super::timeouts::ResponseRate;

/// One request with its response.
#[derive(Default)]
pub(crate) struct Stream {
    task: OnceCell<AbortHandle>,
    /// The request's own grant, if the connection already had another request.
    admitted: OnceCell<Admitted>,
    /// Response bytes that the client has not read yet; zero: it waits for more.
    unread: Cell<u64>,
    /// The tick at which `unread` was first checked.
    unread_since: Cell<Option<Tick>>,
}

impl Stream {
    pub(crate) fn task(&self) -> Option<AbortHandle> {
        self.task.get().cloned()
    }

    pub(crate) fn hold(&self, admitted: Admitted) {
        // A request is admitted only once.
        let _ = self.admitted.set(admitted);
    }

    /// Records that `bytes` of the response are waiting for the client.
    pub(crate) fn set_unread(&self, bytes: u64) {
        self.unread.set(bytes);
        self.unread_since.set(None);
    }

    /// Returns whether the client reads the response too slowly.
    fn is_too_slow(&self, now: Tick, rate: ResponseRate) -> bool {
        let unread = self.unread.get();
        if unread == 0 {
            return false;
        }

        match self.unread_since.get() {
            Some(since) => rate.is_too_slow(unread, since.until(now)),
            None => {
                self.unread_since.set(Some(now));
                false
            }
        }
    }
}

/// The requests of one connection.
#[derive(Default)]
pub(crate) struct Streams(RefCell<Vec<Weak<Stream>>>);

impl Streams {
    pub(crate) fn add(&self, stream: &Rc<Stream>) {
        let mut all = self.0.borrow_mut();
        // Forget ended requests before the list would grow.
        if all.len() == all.capacity() {
            all.retain(|stream| stream.strong_count() > 0);
        }
        all.push(Rc::downgrade(stream));
    }

    /// Returns the task of the request that calls this, unless it is one of HTTP/1.
    pub(crate) fn current_task(&self) -> Option<AbortHandle> {
        let current = tokio::task::try_id()?;
        let all = self.0.borrow();
        let newest_first = all.iter().rev().filter_map(Weak::upgrade);
        let mut tasks = newest_first.filter_map(|stream| stream.task());
        tasks.find(|task| task.id() == current)
    }

    /// Aborts requests whose responses are read too slowly, and returns their number.
    pub(crate) fn end_too_slow(&self, now: Tick, rate: ResponseRate) -> u64 {
        let mut aborted = 0;
        for stream in self.0.borrow().iter().filter_map(Weak::upgrade) {
            if stream.is_too_slow(now, rate)
                && let Some(task) = stream.task()
            {
                task.abort();
                aborted += 1;
            }
        }
        aborted
    }
}

/// Spawns a core's HTTP/2 requests. hyper passes a request's future right after it has got it from
/// the service.
#[derive(Clone, Default)]
pub(crate) struct StreamExecutor {
    next: Rc<Cell<Option<Rc<Stream>>>>,
}

impl StreamExecutor {
    /// Assigns the next spawned future to `stream`.
    pub(crate) fn expect(&self, stream: &Rc<Stream>) {
        self.next.set(Some(Rc::clone(stream)));
    }
}

impl<F: Future + 'static> hyper::rt::Executor<F> for StreamExecutor {
    #[expect(
        clippy::disallowed_methods,
        reason = "these tasks end with the connection that they serve"
    )]
    fn execute(&self, future: F) {
        let task = tokio::task::spawn_local(future);
        if let Some(stream) = self.next.take() {
            let _ = stream.task.set(task.abort_handle());
        }
    }
}
