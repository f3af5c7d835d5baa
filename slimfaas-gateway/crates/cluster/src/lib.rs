//! Sources of functions: Kubernetes, local processes and a fixed list.

pub mod fixed;
pub mod kube;
pub mod local;
