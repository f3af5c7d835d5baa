//! Nodes in one process, with real disks, real stores and real peer ports.

mod corruption;
mod failures;
mod lifecycle;
