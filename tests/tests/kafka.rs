//! Records reach functions through the Kafka connector, despite crashes. Needs Kafka
//! (`cargo xtask tools`).
#![expect(
    clippy::disallowed_methods,
    reason = "black-box tests use the real environment, clock and sockets"
)]

mod kafka {
    use slimfaas_tests::external::kafka as broker;
    use slimfaas_tests::gateway;
    use slimfaas_tests::http1 as client;

    mod access;
    mod crashes;
    mod deliveries;
    mod memory;
    mod offsets;
    mod outages;
    mod problems;
    mod recorded;
    mod records;
    mod replays;
    mod setup;
    mod waking;
}
