//! Functions as workloads of a Kubernetes cluster.
//!
//! Nothing here is on a request's path: while the API server is unavailable, the last known state
//! stays in use. In the order of the data:
//!
//! 1. `watches` watches the API server through `client`, for the workloads in the table of
//!    `kinds`. `namespaces` tracks whose first lists are complete.
//! 2. `workload`, `rollout`, `pod`, `pod_traits`, `serving`, `services`, `network_policy`,
//!    `ingress`, `autoscalers` and `failure` extract facts from its objects. `program` and
//!    `pod_data` tell which pods are workers, and which would lose data; `mesh` tells which have a
//!    proxy.
//! 3. `index` joins them, and resolves each function's
//!    [`FunctionPlan`](slimfaas_model::plan::FunctionPlan).
//! 4. `worker` writes the registry, and probes starting pods (`readiness`).
//! 5. `scale` changes replicas. Before a sleep, it writes the workload's `record`, and extends the
//!    grace period of workers (`drain`).
//! 6. Three reconcilers write through a `write_queue`:
//!    - `switches` lets Services wake functions (`slice`, `wake_service`);
//!    - `resizer` releases the `resource_requests` of frozen pods;
//!    - `sleep_reconciler` sends each `sleep_write` that `record_rules` decides for workloads, and
//!      `batch` for CronJobs.
//! 7. [`restore`] undoes all sleep before an uninstallation.
//!
//! `state` holds what these tasks share, and `orchestrator` and `job_runner` implement the
//! gateway's traits on it. [`node`] serves the node agent; [`remote`] and [`check`] serve the
//! command line.
#![deny(missing_docs, clippy::missing_errors_doc)]

mod autoscalers;
mod batch;
mod channel;
pub mod check;
mod client;
mod drain;
mod events;
mod failure;
mod index;
mod ingress;
mod job_runner;
mod jobs;
mod kinds;
mod lease;
mod logs;
mod mesh;
mod namespaces;
mod network_policy;
pub mod node;
mod object;
mod orchestrator;
mod own_pod;
mod peer_key;
mod pod;
mod pod_data;
mod pod_traits;
mod program;
mod rbac;
mod readiness;
mod record;
mod record_rules;
pub mod remote;
mod resizer;
mod resource_requests;
pub mod restore;
mod rollout;
mod scale;
mod services;
mod serving;
mod sleep_reconciler;
mod sleep_write;
mod slice;
mod state;
mod store_record;
mod switch_inbox;
mod switches;
mod thaw_monitor;
mod victims;
mod wake_service;
mod watch_backoff;
mod watches;
mod worker;
mod workload;
mod write_queue;

pub use self::client::ConnectError;
pub use self::own_pod::OwnPod;
pub use self::state::{KubeOptions, KubeOrchestrator};

#[cfg(test)]
mod tests;
