//! Nodes in one process, with real disks, real stores and real peer ports.

pub(crate) mod cluster;
mod corruption;
mod failures;
mod life;
