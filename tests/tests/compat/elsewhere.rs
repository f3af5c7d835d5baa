//! Routes of the original that are not here, each with its reason. What is listed here and then built moves to a file
//! of its own.

use anyhow::Result;

use super::fixture::{Fixture, NOT_FOUND};

#[test]
fn what_is_not_served_is_absent() -> Result<()> {
    let fixture = Fixture::start()?;
    for (number, method, target, _reason) in [
        (9, "GET", "/internal/activity-events?since=0", "nodes speak over a port of their own"),
        (20, "GET", "/data/files", "beyond the seed: this gateway is no store"),
        (21, "GET", "/data/sets", "beyond the seed"),
        (22, "GET", "/data/hashsets", "beyond the seed, and public in the original"),
        (23, "POST", "/debug/promql/eval", "public in the original"),
        (24, "GET", "/debug/store", "public in the original; see /metrics and /async-functions"),
        (27, "GET", "/ws", "WebSocket functions are beyond the seed"),
        (29, "POST", "/SlimData/LeaderChange", "nothing of the store is served on a public port"),
        (29, "GET", "/cluster/files/x", "nothing of the store is served on a public port"),
        (29, "POST", "/cluster-consensus/raft", "nothing of the store is served on a public port"),
    ] {
        assert_eq!(fixture.exact(method, target)?, NOT_FOUND, "{number} {target}");
    }
    Ok(())
}
