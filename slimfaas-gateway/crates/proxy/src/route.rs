//! Stage 2: finds the destination of a request.

pub(crate) mod redirect;
pub mod router;
