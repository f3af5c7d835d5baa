//! Asynchronous calls: `intake` stores them, `worker` delivers them, `removed` ends those of removed functions. What the log
//! decides about them is in `state::queue`.

pub(crate) mod intake;
pub(crate) mod removed;
pub mod worker;
