//! The response for the client, and the outcome of its request.

pub mod body;
pub(crate) mod cors;
pub(crate) mod early_response;
pub(crate) mod outcome;
pub(crate) mod respond;
