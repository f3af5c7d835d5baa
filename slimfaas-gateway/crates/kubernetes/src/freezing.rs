//! The gateway's part of freezing. The node agents freeze and thaw the pods.
//!
//! `resizer` releases the resource requests of frozen pods, and `thaw_monitor` notices those that
//! do not come back.

pub(crate) mod resizer;
pub(crate) mod thaw_monitor;
