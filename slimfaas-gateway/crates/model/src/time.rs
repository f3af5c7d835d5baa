//! Calculations with time, without a clock: [`cron`] expressions in a time [`zone`], [`backoff`],
//! and the conversion of a [`duration`].

pub mod backoff;
pub mod cron;
pub mod duration;
pub mod zone;
