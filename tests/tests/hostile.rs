//! Attacks from outside, each as one client would run it. Most need only a loopback network.
//! Those with Kubernetes objects need root, etcd and kube-apiserver.
#![expect(
    clippy::disallowed_methods,
    reason = "black-box tests use the real environment, clock and sockets"
)]

mod hostile {
    mod budgets;
    mod buffers;
    mod connections;
    mod documents;
    mod failed_install;
    mod flood;
    mod fragments;
    mod gateways;
    mod impostors;
    mod jobs;
    mod large_objects;
    mod namespace_shares;
    mod neighbours;
    mod paths;
    mod protocol;
    mod proxied;
    mod records;
    mod report;
    mod responses;
    mod retained;
    mod scrapes;
    mod selection;
    mod servers;
    mod shares;
    mod store;
    mod storm;
    mod together;
    mod token;
    mod triggers;
    mod uninstall;
    mod webhooks;
    mod wishes;
}
