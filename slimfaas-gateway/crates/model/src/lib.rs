//! Value types shared by all SlimFaas crates, without I/O, clocks or locks. Pure.
//!
//! Start with [`function`] and [`spec`], which identify and configure a function. The other modules
//! are, by topic:
//!
//! - access control: [`caller`], [`visibility`], [`path`], [`agent`];
//! - queue and jobs: [`id`], [`request`], [`delivery`], [`client`], [`job`], [`cron`], and their
//!   binary encoding in [`codec`];
//! - how the features of a function combine: [`plan`];
//! - scaling: [`schedule`], [`trigger`], [`autoscaler`], [`freeze`], [`group`], [`workload`];
//! - functions behind their own Services: [`service`], [`switch`];
//! - networking: [`address`], [`host`], [`network`], [`peer`];
//! - durable calls: [`call`], [`callback`], [`credentials`];
//! - status and metrics: [`failure`], [`problem`], [`stats`], [`status`].
#![deny(missing_docs, clippy::missing_errors_doc)]

pub mod address;
pub mod agent;
pub mod autoscaler;
pub mod backoff;
pub mod call;
pub mod callback;
pub mod caller;
pub mod client;
pub mod codec;
pub mod credentials;
pub mod cron;
pub mod delivery;
pub mod duration;
pub mod failure;
pub mod freeze;
pub mod function;
pub mod group;
pub mod hash;
pub mod host;
pub mod id;
pub mod job;
pub mod network;
pub mod path;
pub mod peer;
pub mod percent;
pub mod plan;
pub mod problem;
pub mod quantity;
pub mod request;
pub mod resources;
pub mod schedule;
pub mod service;
pub mod spec;
pub mod stats;
pub mod status;
pub mod switch;
pub mod trigger;
pub mod visibility;
pub mod workload;
pub mod zone;
