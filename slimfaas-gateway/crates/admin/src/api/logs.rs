//! `/status-function/{name}/logs`: the output of a function's replicas, as plain text.

use std::sync::Arc;

use http::Response;
use slimfaas_model::net::percent::has_flag;
use slimfaas_orchestrator::logs::{LogError, ReplicaLog};
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;

use super::message::{PLAIN_TEXT, ok, parameter};
use super::state::Api;

/// Number of past lines unless the reader asks for another.
const TAIL_DEFAULT: u32 = 1000;

/// Streams the logs of a function to a caller that is already authorized.
pub(super) async fn handle(
    api: &Api,
    name: &str,
    query: Option<&str>,
) -> Result<Response<Body>, Rejection> {
    let home = Arc::clone(api.registry.view().own_namespace());
    let Some(found) = api.registry.view().function_or_member(&home, name).cloned() else {
        return Err(Rejection::NotFound);
    };
    let function = found.id.clone();
    let options = parse_options(query)?;

    let orchestrator = Arc::clone(&api.orchestrator);
    let open_log = {
        let function = function.clone();
        async move { orchestrator.logs(&function, &options).await }
    };

    match api.logs.read(open_log).await {
        Ok(chunks) => Ok(ok(PLAIN_TEXT, Body::try_chunks(chunks))),
        Err(LogError::Unknown) if found.replicas_requested == 0 => Err(Rejection::Invalid(
            format!("{name} is asleep and has no log; start it with `slimfaas wake {name}`"),
        )),
        Err(LogError::Unknown) => Err(Rejection::NotFound),
        Err(LogError::Refused(reason)) => Err(Rejection::Invalid(reason)),
        Err(error @ LogError::Unavailable(_)) => {
            tracing::warn!(%function, %error, "failed to read the log of a function");
            Err(Rejection::LogUnavailable)
        }
    }
}

/// Parses `?pod=&container=&previous=&follow=&tail=`.
fn parse_options(query: Option<&str>) -> Result<ReplicaLog, Rejection> {
    let tail = match parameter(query, "tail") {
        Some(lines) => lines
            .parse()
            .map_err(|_error| Rejection::BadRequest("tail= must be a number of lines"))?,
        None => TAIL_DEFAULT,
    };

    Ok(ReplicaLog {
        pod: parameter(query, "pod").map(String::from),
        container: parameter(query, "container").map(String::from),
        previous: has_flag(query, "previous"),
        follow: has_flag(query, "follow"),
        tail: Some(tail),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_query() {
        let defaults = ReplicaLog {
            tail: Some(TAIL_DEFAULT),
            ..ReplicaLog::default()
        };
        assert_eq!(parse_options(Some("")), Ok(defaults.clone()));
        assert_eq!(
            parse_options(Some("pod=&follow=false&other=1")),
            Ok(defaults)
        );

        let query = "pod=f-0&container=main&previous=true&follow&tail=5";
        let expected = ReplicaLog {
            pod: Some("f-0".to_owned()),
            container: Some("main".to_owned()),
            previous: true,
            follow: true,
            tail: Some(5),
        };
        assert_eq!(parse_options(Some(query)), Ok(expected));

        assert!(parse_options(Some("tail=many")).is_err());
    }
}
