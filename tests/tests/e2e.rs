//! End-to-end tests on Kubernetes. `cargo xtask test e2e` starts a cluster with the project's
//! images, or uses the one of `KUBECONFIG`.
//!
//! Every test installs its own gateway from `deploy/` into its own namespace, so tests run
//! concurrently. `cluster::ClusterAccess` describes the exceptions.
#![expect(
    clippy::disallowed_methods,
    reason = "black-box tests use the environment, the clock and sockets directly"
)]

mod e2e {
    #[expect(dead_code, reason = "only the kernel suite uses all of it")]
    #[path = "../kernel/actor.rs"]
    mod actor;
    mod agents;
    mod autoscalers;
    mod cluster;
    mod demo;
    mod exposure;
    mod fixture;
    mod freezable;
    mod functions;
    mod helm;
    mod host;
    mod labelled_release;
    mod load;
    mod nodes;
    mod phases;
    mod pods;
    mod quick_start;
    mod release;

    mod api_model;
    mod applications;
    mod asynchronous;
    mod bad_manifests;
    mod cluster_test;
    mod cold_starts;
    mod commands;
    mod custom_kinds;
    mod dependencies;
    mod disruptions;
    mod events;
    mod failed_starts;
    mod flood;
    mod freezing;
    mod groups;
    mod identity;
    mod installation;
    mod job_failures;
    mod jobs;
    mod kafka;
    mod keda;
    mod long_calls;
    mod manifests;
    mod many;
    mod mesh;
    mod migration;
    mod namespaces;
    mod networks;
    mod new_nodes;
    mod node_loss;
    mod operations;
    mod outage;
    mod owners;
    mod permissions;
    mod pod_shapes;
    mod replicas;
    mod runbooks;
    mod scaling;
    mod service_urls;
    mod services;
    mod shutdown;
    mod tenancy;
    mod tenants;
    mod vm_node;
    mod volumes;
    mod walkthrough;
}
