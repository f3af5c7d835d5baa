//! Calculations with time, without a clock: [`cron`] expressions in a time [`zone`], [`backoff`],
//! the schedule of a [`cron_job`], and the conversion of a [`duration`].

pub mod backoff;
pub mod cron;
pub mod cron_job;
pub mod duration;
pub mod zone;
