//! The `Date` header of the fast path's responses.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use bytes::BytesMut;
use slimfaas_platform::clock::{self, Instant};

/// The value of `Date`, formatted once a second.
#[derive(Default)]
pub(crate) struct HttpDate {
    header: RefCell<String>,
    valid_until: Cell<Option<Instant>>,
}

impl HttpDate {
    /// Appends the header line.
    pub(crate) fn write(&self, output: &mut BytesMut) {
        let now = clock::now();
        if self.valid_until.get().is_none_or(|until| now >= until) {
            self.refresh(now);
        }
        output.extend_from_slice(self.header.borrow().as_bytes());
    }

    fn refresh(&self, now: Instant) {
        let utc = clock::utc();
        let header = utc.format("date: %a, %d %b %Y %H:%M:%S GMT\r\n");
        *self.header.borrow_mut() = header.to_string();

        let elapsed = Duration::from_nanos(u64::from(utc.timestamp_subsec_nanos()));
        let rest_of_second = Duration::from_secs(1).saturating_sub(elapsed);
        self.valid_until.set(Some(now + rest_of_second));
    }
}
