//! Three gateways with a replicated store, under machine failures: no acknowledged request is lost.
//!
//! Each scenario runs real processes under continuous load, records what clients and the function
//! saw, and then has the history checked twice: here, and by a checker that shares no code with it.
//! `docs/internals/crash-suite.md` says how to run and read it. Scenarios that need root (network
//! namespaces, mounts) are reported as skipped without it.
#![expect(
    clippy::disallowed_methods,
    reason = "black-box tests use the real environment, clock and sockets"
)]

mod crash {
    use slimfaas_tests::http1 as client;

    mod checker;
    mod cluster;
    mod disk_faults;
    mod history;
    mod load;
    mod namespaces;
    mod scenario;
    mod sink;
    mod verdict;

    mod clocks;
    mod corruption;
    mod disks;
    mod durable;
    mod kills;
    mod limits;
    mod lost_disk;
    mod mixed;
    mod partitions;
    mod pauses;
    mod stops;
    mod upgrade;
}
