//! Routes of SlimFaas (.NET) that this gateway does not serve.

use anyhow::Result;
use slimfaas_tests::http1;

use super::fixture::{Fixture, NOT_FOUND};

#[test]
fn routes_of_unsupported_features_name_the_migration_guide() -> Result<()> {
    let fixture = Fixture::start()?;
    for (method, target) in [
        ("GET", "/data/files"),
        ("POST", "/data/sets?id=a"),
        ("GET", "/data/sets/a"),
        ("DELETE", "/data/hashsets/a"),
        ("GET", "/data/streams/orders/messages/1"),
        ("POST", "/publish-stream/orders/a/b/c/d/e/f/g"),
        ("GET", "/ws"),
        ("POST", "/debug/scaling/simulate"),
        ("GET", "/status-data-stream"),
        ("GET", "/status-logs-stream"),
        ("GET", "/status-scaling-stream"),
        ("GET", "/status-log-sources"),
        ("GET", "/internal/activity-events?since=0"),
    ] {
        let answer = http1::call(fixture.gateway.address, method, target)?;
        assert_eq!(answer.status, 501, "{target}");
        assert!(
            answer.text().contains("docs/guides/migration.md"),
            "{target}"
        );
    }
    Ok(())
}

#[test]
fn the_store_is_not_served_on_a_public_port() -> Result<()> {
    let fixture = Fixture::start()?;
    for (method, target) in [
        ("POST", "/SlimData/LeaderChange"),
        ("GET", "/cluster/files/x"),
        ("POST", "/cluster-consensus/raft"),
    ] {
        assert_eq!(fixture.exact(method, target)?, NOT_FOUND, "{target}");
    }
    Ok(())
}
