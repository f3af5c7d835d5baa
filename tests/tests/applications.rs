//! Unmodified web applications and their real clients, at a host name of their own. Each scenario
//! runs without the gateway first, as a control. Needs Chromium, nginx, Prometheus and Python
//! packages (`cargo xtask tools`).
#![expect(
    clippy::disallowed_methods,
    reason = "black-box tests use the environment, the clock and sockets directly"
)]

mod applications {
    mod site;

    mod browsers;
    mod protocols;
    mod tabs;
}
