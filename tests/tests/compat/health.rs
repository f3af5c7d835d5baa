//! Health, readiness and metrics.

use anyhow::Result;

use super::fixture::{Fixture, not_allowed};

#[test]
fn health_and_readiness() -> Result<()> {
    let fixture = Fixture::start()?;
    for (target, body) in [("/health", "OK"), ("/ready", "READY")] {
        let length = body.len();
        let expected = format!(
            "HTTP/1.1 200 OK\r\ncontent-type: text/plain; charset=utf-8\r\ncontent-length: {length}\r\ndate: \r\n\r\n{body}"
        );
        assert_eq!(fixture.exact("GET", target)?, expected);
        // Differs: SlimFaas (.NET) takes any method; a probe that changes something is a mistake.
        assert_eq!(
            fixture.exact("POST", target)?,
            not_allowed("GET, HEAD"),
            "{target}"
        );
    }
    Ok(())
}

#[test]
fn metrics_have_the_dotnet_names() -> Result<()> {
    let fixture = Fixture::start()?;
    assert_eq!(fixture.call("GET", "/function/open/x")?.status, 200);
    let _id = fixture.enqueue("/async-function/open/x")?;
    let answer = fixture.call("GET", "/metrics")?;
    assert_eq!(
        answer.header("content-type"),
        Some("text/plain; version=0.0.4; charset=utf-8")
    );
    let text = answer.text();
    for name in [
        "slimfaas_function_queue_ready_items",
        "slimfaas_function_queue_in_flight_items",
        "slimfaas_function_queue_retry_pending_items",
        "slimfaas_autoscaler_current_replicas",
        "slimfaas_autoscaler_desired_replicas",
        "slimfaas_autoscaler_ready_replicas",
    ] {
        let series = format!("{name}{{function=\"open\",namespace=\"default\"}} ");
        // Differs: each has the namespace too.
        assert!(text.contains(&series), "{series} is not in {text}");
    }
    for name in [
        "http_requests_received_total",
        "http_request_duration_seconds_bucket",
        "http_requests_in_progress",
    ] {
        assert!(
            text.lines().any(|line| line.starts_with(name)),
            "{name} is not in {text}"
        );
    }
    Ok(())
}
