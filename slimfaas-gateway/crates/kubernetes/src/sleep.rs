//! Keeps the sleep of workloads safe and reversible.
//!
//! `reconciler` sends the `writes` that [`crate::record_rules`] decides for workloads, and `batch`
//! for CronJobs. `client` turns them into requests. `grace_period` gives stopping pods the time to
//! finish their work, and `overlap` keeps new pods from running meanwhile. [`restore`] undoes all
//! sleep before an uninstallation. `autoscalers` decides when KEDA is paused.

mod autoscalers;
mod batch;
pub(crate) mod client;
pub(crate) mod grace_period;
pub(crate) mod overlap;
pub(crate) mod reconciler;
pub mod restore;
mod restore_limit;
mod writes;

#[cfg(test)]
mod tests;
