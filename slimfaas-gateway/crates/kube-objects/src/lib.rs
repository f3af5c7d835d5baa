//! Reads Kubernetes objects for the gateway, the node agent and the command line.
//!
//! In the order of the data:
//!
//! 1. [`client`] connects to the API server, and [`rbac`] explains the requests that it denies.
//! 2. [`collection`] lists objects, and [`watches`] follows those in the selected
//!    [`namespaces`]. Each object is held to the [`bounds`], and then goes through [`decode`].
//! 3. Pure modules reduce each object to the facts that SlimFaas needs:
//!    - [`workload`], for the table of [`kinds`], with [`autoscalers`] and disruption [`budgets`];
//!    - [`pod`], with its [`pod_spec`], its [`mesh`], and the [`failure`] of its start;
//!    - [`services`], [`ingress`], [`destination_rule`] and [`network_policy`];
//!    - [`extensions`], for the Services that the API server calls;
//!    - [`installation`], for the ServiceAccounts of gateways;
//!    - [`wishes`], for users who cannot reach the gateways.
//!
//! [`object`] identifies objects and their owners. [`fixtures`] has objects for tests.
#![deny(missing_docs, clippy::missing_errors_doc)]

pub mod autoscalers;
pub mod bounds;
pub mod budgets;
pub mod client;
pub mod collection;
pub mod decode;
pub mod destination_rule;
pub mod extensions;
pub mod failure;
pub mod fixtures;
pub mod ingress;
pub mod installation;
pub mod kinds;
pub mod mesh;
pub mod namespaces;
pub mod network_policy;
pub mod object;
pub mod plugin_policy;
pub mod pod;
pub mod pod_spec;
pub mod rbac;
pub mod services;
pub mod watches;
pub mod wishes;
pub mod workload;
