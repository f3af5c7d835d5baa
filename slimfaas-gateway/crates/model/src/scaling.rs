//! The inputs and results of scaling decisions.
//!
//! A [`schedule`], a [`wish`], a [`trigger`] or an external [`autoscaler`] asks for replicas.
//! [`workload`], [`group`], [`operator`] and [`freeze`] describe how they go to sleep.

pub mod autoscaler;
pub mod freeze;
pub mod group;
pub mod operator;
pub mod schedule;
pub mod trigger;
pub mod wish;
pub mod workload;
