//! Tests of the eBPF programs and the agent: tags, guarded ports and freezing. They need root,
//! cgroup v2 and the eBPF object file. Each test attaches programs only to its own cgroups and uses
//! its own network namespaces and bpffs, so it can run beside any other test.
#![expect(
    clippy::disallowed_methods,
    reason = "black-box tests use the environment, the clock and sockets directly"
)]

mod kernel {
    mod actor;
    mod agent;
    mod fixture;
    mod gateway;
    mod network;

    mod churn;
    mod commands;
    mod connections;
    mod forged;
    mod freezing;
    mod guard;
    mod layouts;
    mod lifetime;
    mod older;
    mod paging;
    mod plugins;
    mod tags;
    mod usage;
}
