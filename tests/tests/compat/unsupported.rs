//! Routes of SlimFaas (.NET) that this gateway does not serve, each with the reason.

use anyhow::Result;

use super::fixture::{Fixture, NOT_FOUND};

#[test]
fn unsupported_routes_get_404() -> Result<()> {
    let fixture = Fixture::start()?;
    for (method, target, reason) in [
        (
            "GET",
            "/internal/activity-events?since=0",
            "peers use their own port",
        ),
        ("GET", "/data/files", "data storage is out of scope"),
        ("GET", "/data/sets", "data storage is out of scope"),
        ("GET", "/data/hashsets", "data storage is out of scope"),
        ("GET", "/data/streams", "durable streams are out of scope"),
        (
            "POST",
            "/debug/scaling/simulate",
            "only the dashboard of SlimFaas (.NET) uses it",
        ),
        ("GET", "/ws", "WebSocket functions are out of scope"),
        (
            "POST",
            "/SlimData/LeaderChange",
            "the store is not served on a public port",
        ),
        (
            "GET",
            "/cluster/files/x",
            "the store is not served on a public port",
        ),
        (
            "POST",
            "/cluster-consensus/raft",
            "the store is not served on a public port",
        ),
    ] {
        assert_eq!(
            fixture.exact(method, target)?,
            NOT_FOUND,
            "{target}: {reason}"
        );
    }
    Ok(())
}
