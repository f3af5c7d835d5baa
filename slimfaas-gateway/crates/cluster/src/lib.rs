//! Sources of functions. Each source implements [`slimfaas_table::cluster::Cluster`]: it writes the
//! functions and their pods to the table, and changes replicas on request.
//!
//! Read [`fixed`] first, the smallest source (a static list), then [`local`] (child processes) and
//! [`mod@kube`] (Deployments and StatefulSets).
#![deny(missing_docs, clippy::missing_errors_doc)]

pub mod fixed;
pub mod kube;
pub mod local;
