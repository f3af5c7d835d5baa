//! Functions as workloads of a Kubernetes cluster.
//!
//! Nothing here is on a request's path: while the API server is unavailable, the last known state
//! stays in use. In the order of the data:
//!
//! 1. `worker` watches the API server, and receives the facts that [`slimfaas_kube_objects`]
//!    extracts. `intake` keeps each namespace within its budget of memory, and `first_lists`
//!    tracks which kinds are listed.
//! 2. `index` joins the facts, and resolves each function's
//!    [`FunctionPlan`](slimfaas_model::plan::FunctionPlan). `record_rules` tells it which workloads
//!    sleep, and `rollout_rules` which are being released. `jobs` tracks CronJobs and their runs.
//! 3. `worker` writes the registry, probes starting pods (`readiness`), and creates `events`.
//!    Namespaces take `turns` at this.
//! 4. `orchestrator` changes replicas, runs jobs and streams logs, when the gateway asks for it.
//! 5. Three reconcilers write through a `write_queue`:
//!    - `services` lets Services wake functions, once a `trial` shows that they could;
//!    - `freezing` releases the resource requests of frozen pods;
//!    - `sleep` keeps sleep reversible, by the records in the `record_store`. What it cannot
//!      write is in `failed_writes`.
//! 6. `status` grants the wishes of each namespace, and writes its status.
//!
//! `state` holds what these tasks share, and `gateways` elects their leader. [`offline`] and
//! [`restore`] serve the command line.
#![deny(missing_docs, clippy::missing_errors_doc)]

mod consent;
mod events;
mod failed_writes;
mod first_lists;
mod freezing;
mod gateways;
mod index;
mod intake;
mod jobs;
pub mod offline;
mod orchestrator;
mod patches;
mod readiness;
mod record_rules;
mod record_store;
mod rollout_rules;
mod services;
mod sleep;
mod slice_owner;
mod state;
mod status;
mod trial;
mod turns;
mod uninstall_marker;
mod worker;
mod write_queue;

/// The error of [`KubeOrchestrator::connect`].
pub use slimfaas_kube_objects::client::ConnectError;

pub use self::consent::NamespaceConsent;
pub use self::gateways::own_pod::OwnPod;
pub use self::gateways::secrets::GatewaySecret;
pub use self::gateways::store_record::is_store_annotation;
pub use self::jobs::object::RUN_ID;
pub use self::sleep::restore;
pub use self::state::{KubeOptions, KubeOrchestrator};
pub use self::trial::{Connect, connect_by_tcp};
