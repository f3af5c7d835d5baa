//! Needs a Kubernetes cluster with the project's images: `cargo xtask test e2e` makes one, or uses that of KUBECONFIG.
//!
//! Every test installs a gateway of its own, from `deploy/`, into a namespace of its own. They run one at a time: most
//! of them measure.
#![expect(
    clippy::disallowed_methods,
    reason = "the suites stand outside of the gateway: they own their environment, clock and sockets"
)]

mod e2e {
    #[expect(dead_code, reason = "only the kernel suite uses all of it")]
    #[path = "../kernel/actor.rs"]
    mod actor;
    mod cluster;
    mod fixture;
    mod functions;
    mod load;

    mod asynchronous;
    mod autoscalers;
    mod bad_manifests;
    mod cold_starts;
    mod disruptions;
    mod events;
    mod freezing;
    mod identity;
    mod jobs;
    mod kafka;
    mod manifests;
    mod many;
    mod outage;
    mod permissions;
    mod scaling;
    mod switching;
    mod walkthrough;
}
