//! Sources of functions: Kubernetes, local processes and a fixed list.
#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod fixed;
pub mod kube;
pub mod local;
