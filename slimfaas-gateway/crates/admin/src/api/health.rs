//! Serves `/health`, `/ready` and `/metrics`.

use std::sync::Arc;

use http::{Response, StatusCode};
use slimfaas_platform::readiness::Readiness;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;

use super::message::{PLAIN_TEXT, PROMETHEUS_TEXT, text};
use super::state::Api;

/// Liveness: this process answers.
pub(super) fn alive() -> Response<Body> {
    text(StatusCode::OK, PLAIN_TEXT, "OK".to_owned())
}

/// Answers the readiness probe. The body lists what the gateway waits for, any impairment, and how
/// callers are identified, unless `kernel_identifies_callers` is `None`.
pub(super) fn ready(
    readiness: &Readiness,
    kernel_identifies_callers: Option<bool>,
) -> Response<Body> {
    let pending = readiness.pending();
    let (status, mut body) = if pending.is_empty() {
        (StatusCode::OK, "READY".to_owned())
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "NOT_READY".to_owned())
    };

    for name in &pending {
        body += &format!("\nwaiting for {name}");
    }
    if let Some(impairment) = readiness.impairment() {
        body += &format!("\n{impairment}");
    }
    if let Some(by_kernel) = kernel_identifies_callers {
        body += &format!("\n{}", describe_identification(by_kernel));
    }

    text(status, PLAIN_TEXT, body)
}

/// Explains how callers are identified on this node.
fn describe_identification(by_kernel: bool) -> &'static str {
    if by_kernel {
        "callers are identified by the kernel"
    } else {
        "callers are identified by address: this node has no running node agent"
    }
}

pub(super) async fn metrics(api: &Api) -> Result<Response<Body>, Rejection> {
    let metrics = Arc::clone(&api.metrics);
    let rendered = api.threads.scrape.run(move || Ok(metrics.render())).await?;
    Ok(text(StatusCode::OK, PROMETHEUS_TEXT, rendered))
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    async fn check(response: Response<Body>, status: StatusCode, body: &str) {
        assert_eq!(response.status(), status);
        let collected = response.into_body().collect().await.unwrap();
        assert_eq!(collected.to_bytes(), body);
    }

    #[tokio::test]
    async fn an_impaired_gateway_is_ready_and_reports_what_is_unavailable() {
        let readiness = Readiness::default();
        readiness.impair(Some("nothing is stored".to_owned()));

        let response = ready(&readiness, None);

        check(response, StatusCode::OK, "READY\nnothing is stored").await;
    }

    #[tokio::test]
    async fn readiness_reports_how_callers_are_identified() {
        let readiness = Readiness::default();
        let by_address = "callers are identified by address: this node has no running node agent";

        for (by_kernel, body) in [
            (None, "READY"),
            (Some(true), "READY\ncallers are identified by the kernel"),
            (Some(false), &format!("READY\n{by_address}")),
        ] {
            check(ready(&readiness, by_kernel), StatusCode::OK, body).await;
        }

        let _blocker = readiness.block("the cluster");
        let response = ready(&readiness, Some(false));
        let body = format!("NOT_READY\nwaiting for the cluster\n{by_address}");
        check(response, StatusCode::SERVICE_UNAVAILABLE, &body).await;
    }
}
