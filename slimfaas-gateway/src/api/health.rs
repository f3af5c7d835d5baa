//! Serves `/health`, `/ready` and `/metrics`.

use std::sync::Arc;

use http::{Response, StatusCode};
use slimfaas_platform::readiness::Readiness;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;

use super::{Api, text};

const PLAIN: &str = "text/plain; charset=utf-8";

/// Liveness: this process answers.
pub(super) fn alive() -> Response<Body> {
    text(StatusCode::OK, PLAIN, "OK".to_owned())
}

/// Readiness, with what it waits for, impairments, and how callers are identified.
pub(super) fn ready(
    readiness: &Readiness,
    kernel_identifies_callers: Option<bool>,
) -> Response<Body> {
    let pending = readiness.pending();
    let reasons: String = pending
        .iter()
        .map(|name| format!("\nwaiting for {name}"))
        .collect();
    let callers = match kernel_identifies_callers {
        Some(true) => "\ncallers are identified by the kernel",
        Some(false) => "\ncallers are identified by address: this node has no running node agent",
        None => "",
    };
    let (status, verdict) = match pending.is_empty() {
        true => (StatusCode::OK, "READY"),
        false => (StatusCode::SERVICE_UNAVAILABLE, "NOT_READY"),
    };
    let impairment = readiness
        .impairment()
        .map(|what| format!("\n{what}"))
        .unwrap_or_default();
    text(
        status,
        PLAIN,
        format!("{verdict}{reasons}{impairment}{callers}"),
    )
}

pub(super) async fn metrics(api: &Api) -> Result<Response<Body>, Rejection> {
    let metrics = Arc::clone(&api.metrics);
    let rendered = api.scrapes.run(move || Ok(metrics.render())).await?;
    Ok(text(
        StatusCode::OK,
        "text/plain; version=0.0.4; charset=utf-8",
        rendered,
    ))
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test]
    async fn an_impaired_gateway_is_ready_and_reports_what_is_unavailable() {
        let readiness = Readiness::default();
        readiness.impair(Some("nothing is stored".to_owned()));
        let response = ready(&readiness, None);
        assert_eq!(response.status(), StatusCode::OK);
        let body = response
            .into_body()
            .collect()
            .await
            .expect("a body in memory")
            .to_bytes();
        assert_eq!(body, "READY\nnothing is stored");
    }

    #[tokio::test]
    async fn readiness_reports_how_callers_are_identified() {
        let readiness = Readiness::default();
        let ask = async |identified| {
            let response = ready(&readiness, identified);
            let status = response.status().as_u16();
            let body = response
                .into_body()
                .collect()
                .await
                .expect("a body in memory")
                .to_bytes();
            (status, String::from_utf8(body.to_vec()).expect("text"))
        };
        let by_address = "callers are identified by address: this node has no running node agent";
        assert_eq!(ask(None).await, (200, "READY".to_owned()));
        assert_eq!(
            ask(Some(true)).await,
            (
                200,
                "READY\ncallers are identified by the kernel".to_owned()
            )
        );
        assert_eq!(
            ask(Some(false)).await,
            (200, format!("READY\n{by_address}"))
        );
        let _blocker = readiness.block("the cluster");
        assert_eq!(
            ask(Some(false)).await,
            (
                503,
                format!("NOT_READY\nwaiting for the cluster\n{by_address}")
            )
        );
    }
}
