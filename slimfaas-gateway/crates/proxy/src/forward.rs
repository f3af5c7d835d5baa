//! Stage 4: takes an authorized request to an endpoint.

pub(crate) mod exchange;
pub(crate) mod retry;
pub(crate) mod wake;
pub(crate) mod web;
