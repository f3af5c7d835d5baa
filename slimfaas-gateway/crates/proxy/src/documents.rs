//! `/openapi.json`: which operations it describes depends on the caller.

use http::{HeaderMap, Response, request};
use slimfaas_model::caller::{Access, Caller};

use crate::body::Body;
use crate::caller::Connection;
use crate::outcome::RequestOutcome;

/// A request for the API document.
pub struct DocumentCall<'a> {
    pub query: Option<&'a str>,
    pub headers: &'a HeaderMap,
    pub caller: Caller,
    /// Viewers and administrators see everything.
    pub is_operator: bool,
}

pub(crate) async fn serve(
    connection: &Connection,
    query: Option<&str>,
    head: &request::Parts,
    outcome: RequestOutcome,
) -> Response<Body> {
    let gateway = &connection.core.gateway;
    let is_operator = gateway.access(head) > Access::None;
    let caller = connection.caller(head).await;
    outcome
        .answer(gateway.own.answer_document(DocumentCall { query, headers: &head.headers, caller, is_operator }).await)
}
