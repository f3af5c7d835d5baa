//! Stage 3: decides what a caller may call.

pub(crate) mod origin_policy;
pub(crate) mod port_guard;
pub mod visibility;
