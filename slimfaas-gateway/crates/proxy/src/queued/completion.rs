//! Authorizes the report that completes a queued request.
//!
//! The caller of a request gets its id in the 202, so the id proves nothing. A report counts by
//! where it comes from.

use http::{HeaderMap, header, request};
use slimfaas_model::access::caller::Caller;
use slimfaas_registry::view::Function;

use crate::authorize::visibility;
use crate::context::connection::Connection;
use crate::rejection::Rejection;
use crate::wire::headers::{self, ATTEMPT, CALLBACK, is_forwarded};

/// The sender of an authorized report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reporter {
    /// A replica of the function, or one of its internal callers.
    Identified,
    /// A direct client of a function whose replicas look like any other client. It may be the
    /// request's caller, so it decides neither a kept result nor a result callback.
    Anonymous,
}

/// The outcome that a report states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportStatus {
    /// The work is done, whichever attempt has done it.
    Success,
    /// One attempt has failed.
    Failure {
        /// The value of the report's [`ATTEMPT`] header; `None` means the attempt in progress.
        attempt: Option<u32>,
    },
}

impl ReportStatus {
    /// Parses the last segment of a report's path, and its headers.
    pub(crate) fn parse(status: &str, headers: &HeaderMap) -> Result<Self, Rejection> {
        if status.eq_ignore_ascii_case("success") {
            return Ok(Self::Success);
        }

        let attempt = headers::text(headers, ATTEMPT).map(str::parse).transpose();
        let attempt = attempt.map_err(|_not_a_number| {
            Rejection::BadRequest("SlimFaas-Attempt must be the number that came with the call")
        })?;
        Ok(Self::Failure { attempt })
    }
}

/// Checks that a report comes from a replica of `function` or from an internal caller, as far as
/// the gateway can identify them.
pub(crate) async fn authorize(
    connection: &Connection,
    function: &Function,
    head: &request::Parts,
) -> Result<Reporter, Rejection> {
    let caller = connection.caller(head).await;
    let is_forwarded = is_forwarded(&head.headers);
    if visibility::may_report(&caller, is_forwarded, &function.id, &function.spec) {
        return Ok(Reporter::Identified);
    }

    let callers = &connection.gateway().callers;
    let may_be_replica = caller == Caller::Outside && !callers.identifies_replicas(&function.id);
    if may_be_replica && is_direct(connection, head) {
        return Ok(Reporter::Anonymous);
    }

    connection.record_denial(&caller, function);
    Err(Rejection::NotFound)
}

/// Returns whether the peer sends the request for itself, and not for a client or a page.
fn is_direct(connection: &Connection, head: &request::Parts) -> bool {
    !connection.has_proxy_address()
        && !is_forwarded(&head.headers)
        && !head.headers.contains_key(header::ORIGIN)
        && !head.headers.contains_key(CALLBACK)
}
