//! Stage 6: responds to the client, and records the outcome of its request.
//!
//! - [`respond`] builds the response, with a [`body`] and the headers of [`cors`];
//! - [`outcome`] logs and counts the request when that body ends;
//! - [`early_response`] finishes an upload that outlives its response.

pub mod body;
pub(crate) mod cors;
pub(crate) mod early_response;
pub(crate) mod outcome;
pub(crate) mod respond;
