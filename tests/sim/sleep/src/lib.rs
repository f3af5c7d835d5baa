//! Runs the production scaler, Kubernetes orchestrator and uninstaller against a model of a cluster,
//! while an owner changes a group and callers wake it. The simulation sees only the gateways'
//! requests, and does not know how they keep their records.
//!
//! `run` has the phases of a seed, and `world` advances its parts along a `timeline`:
//!
//! - the `cluster` runs the `application` that its `owner` declares, in some seeds with a `calendar`
//!   or in a special `situation`;
//! - each `gateway` reaches the cluster through a faulty `link`, and is used by `callers`;
//! - the `oracle` follows all writes, and tells the `invariants` what to expect.

mod application;
mod calendar;
mod callers;
mod cluster;
mod days;
mod dry_run;
mod gateway;
mod invariants;
mod limits;
mod link;
mod oracle;
mod owner;
mod planted;
mod run;
mod situation;
mod timeline;
mod world;

pub use self::dry_run::{MeasuredSleep, measure_sleep};
pub use self::invariants::SleepViolation;
pub use self::limits::ClusterLimit;
pub use self::planted::SleepBug;
pub use self::run::overtaken_apply::overtake_apply;
pub use self::run::{SleepOutcome, run};
pub use self::situation::GroupSituation;
