//! `/status-function/{name}/logs`: the output of a function's replicas, as plain text.

use std::sync::Arc;

use http::{Response, StatusCode};
use slimfaas_model::percent::has_flag;
use slimfaas_orchestrator::logs::{LogError, ReplicaLog};
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;

use super::{Api, parameter, text};

/// Lines that are shown unless the reader asks for a number.
const LINES: u32 = 1000;

/// Streams the logs of a function to a caller that is already authorized.
pub(super) async fn answer(
    api: &Api,
    name: &str,
    query: Option<&str>,
) -> Result<Response<Body>, Rejection> {
    let function = api
        .registry
        .view()
        .route(name)
        .ok_or(Rejection::NotFound)?
        .id
        .clone();
    let wanted = parse(query)?;
    let (cluster, id) = (Arc::clone(&api.cluster), function.clone());
    match api
        .logs
        .read(async move { cluster.logs(&id, &wanted).await })
        .await
    {
        Ok(chunks) => {
            let mut response = text(StatusCode::OK, "text/plain; charset=utf-8", String::new());
            *response.body_mut() = Body::chunks(chunks);
            Ok(response)
        }
        Err(LogError::Unknown) => Err(Rejection::NotFound),
        Err(LogError::Refused(reason)) => Err(Rejection::Invalid(reason)),
        Err(error @ LogError::Unavailable(_)) => {
            tracing::warn!(%function, %error, "failed to read the log of a function");
            Err(Rejection::LogUnavailable)
        }
    }
}

/// Parses `?pod=&container=&previous=&follow=&tail=`.
fn parse(query: Option<&str>) -> Result<ReplicaLog, Rejection> {
    let tail = parameter(query, "tail").map_or(Ok(LINES), |lines| lines.parse());
    Ok(ReplicaLog {
        pod: parameter(query, "pod").map(String::from),
        container: parameter(query, "container").map(String::from),
        previous: has_flag(query, "previous"),
        follow: has_flag(query, "follow"),
        tail: Some(
            tail.map_err(|_error| Rejection::BadRequest("tail= must be a number of lines"))?,
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_query() {
        let parse = |query| parse(Some(query));
        let all = ReplicaLog {
            tail: Some(LINES),
            ..ReplicaLog::default()
        };
        assert_eq!(parse(""), Ok(all.clone()));
        let expected = ReplicaLog {
            pod: Some("f-0".to_owned()),
            container: Some("main".to_owned()),
            previous: true,
            follow: true,
            tail: Some(5),
        };
        assert_eq!(
            parse("pod=f-0&container=main&previous=true&follow&tail=5"),
            Ok(expected)
        );
        assert_eq!(parse("pod=&follow=false&other=1"), Ok(all));
        assert!(parse("tail=many").is_err());
    }
}
