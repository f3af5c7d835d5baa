//! The queue's promise on real gateways: an accepted call can always finish, and a success is final.
//!
//! These cases have the default retries and the chart's volume, so they take minutes and move
//! gigabytes. They need nothing but a loopback network. `loopback::queue_rules` has the short ones.
#![expect(
    clippy::disallowed_methods,
    reason = "black-box tests use the real environment, clock and sockets"
)]

mod queue {
    mod local;
    mod outages;
    mod room;
}
