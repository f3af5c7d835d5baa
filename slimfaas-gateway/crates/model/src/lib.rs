//! Value types shared by all SlimFaas crates, without I/O, clocks or locks. Pure.
//!
//! Start with [`function`] and [`spec`], which identify and configure a function. The other modules
//! are, by topic:
//!
//! - how the features of a function combine: [`plan`];
//! - access control: [`access`], and the reports of the node [`agent`];
//! - stored work: [`queue`] and [`job`], their [`id`], and their binary encoding in [`codec`];
//! - replicas: [`scaling`], their [`resources`], the [`service`] in front of them, the
//!   requests of a [`monitor`], which let them sleep, and the settings that [`keep_up`] a workload;
//! - limits: the [`share`] of a namespace, a function or a client;
//! - general values: [`net`], [`time`], [`hash`] and [`json`];
//! - status and metrics: [`failure`], [`problem`], [`stats`], [`status`], and an [`example`] of use.
#![deny(missing_docs, clippy::missing_errors_doc)]

pub mod access;
pub mod agent;
pub mod codec;
pub mod example;
pub mod failure;
pub mod function;
pub mod hash;
pub mod id;
pub mod job;
pub mod json;
pub mod keep_up;
pub mod monitor;
pub mod net;
pub mod plan;
pub mod problem;
pub mod queue;
pub mod resources;
pub mod scaling;
pub mod service;
pub mod share;
pub mod spec;
pub mod stats;
pub mod status;
pub mod time;
