//! Reads the spec of a pod or a pod template. Pure.
//!
//! [`traits`] collects what a plan needs from the other modules:
//!
//! - [`serving`]: which container runs the application, and how it is probed;
//! - `program`: the table of well-known programs that keep data;
//! - [`data`]: whether the pod would lose data;
//! - [`resource_requests`]: which CPU and memory it requests, and may release.

pub mod data;
mod program;
pub mod resource_requests;
pub mod serving;
pub mod traits;
