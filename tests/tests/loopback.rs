//! Needs nothing but a loopback network: the gateway as its users see it, with real processes
//! behind it.
#![expect(
    clippy::disallowed_methods,
    reason = "the suites stand outside of the gateway: they own their environment, clock and sockets"
)]

mod loopback {
    use slimfaas_tests::http1 as client;
    use slimfaas_tests::{backend, gateway};

    mod access;
    mod all_gateways;
    mod api_document;
    mod asynchronous;
    mod backup;
    mod check_input;
    mod commands;
    mod credentials;
    mod dashboard;
    mod dependencies;
    mod durable;
    mod early_responses;
    mod ephemeral;
    mod events;
    mod failures;
    mod first_request;
    mod first_run;
    mod forwarding;
    mod groups;
    mod hosts;
    mod https;
    mod jobs;
    mod large_bodies;
    mod lifecycle;
    mod limits;
    mod local;
    mod malformed;
    mod members;
    mod monitoring;
    mod names;
    mod no_store;
    mod nodes;
    mod old_stores;
    mod openapi;
    mod outcomes;
    mod proxies;
    mod queue_rules;
    mod replicas;
    mod reports;
    mod retries;
    mod scaling;
    mod sessions;
    mod slowness;
    mod smuggling;
    mod spellings;
    mod status_stream;
    mod streaming;
    mod telemetry;
    mod tenants;
    mod upgrades;
    mod visibility;
    mod waits;
    mod why;
}
