//! Keeps the sleep of workloads safe and reversible.
//!
//! `reconciler` sends the `writes` that [`crate::record_rules`] decides for workloads, and `batch`
//! for CronJobs. `grace_period` gives stopping pods the time to finish their work. [`restore`]
//! undoes all sleep before an uninstallation.

pub(crate) mod batch;
pub(crate) mod grace_period;
pub(crate) mod reconciler;
pub mod restore;
pub(crate) mod writes;
