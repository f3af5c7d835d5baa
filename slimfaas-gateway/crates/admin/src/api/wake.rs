//! Serves the routes that wake functions and groups, and those that put them to sleep.

use std::sync::Arc;

use http::{Response, StatusCode};
use slimfaas_api::group::SleepAccepted;
use slimfaas_coordination::SleepAction;
use slimfaas_model::access::caller::Access;
use slimfaas_model::plan::ScaleToZero;
use slimfaas_model::spec::Pause;
use slimfaas_proxy::ApiRequest;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_registry::view::Function;

use super::access;
use super::message::{json_with_status, no_content, problem};
use super::state::Api;

/// The function or group that a route names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(strum::IntoStaticStr, strum::VariantNames))]
pub(super) enum ScaleSubject<'a> {
    Function(&'a str),
    Group(&'a str),
}

impl ScaleSubject<'_> {
    /// Returns the workloads that sleep and wake together, starting with a named function.
    fn members(self, api: &Api) -> Result<Vec<Arc<Function>>, Rejection> {
        let view = api.registry.view();
        match self {
            Self::Function(name) => {
                let function = view.function_or_member(name).ok_or(Rejection::NotFound)?;
                let mut members = view.with_group(&function.id);
                members.sort_by_key(|member| member.id != function.id);
                Ok(members)
            }
            Self::Group(name) => view.find_group(name).ok_or(Rejection::NotFound),
        }
    }
}

pub(super) async fn all(api: &Api, request: &ApiRequest<'_>) -> Response<Body> {
    let audience = access::audience(api, request).await;
    for function in api.registry.view().functions() {
        if function.spec.has_routes && audience.sees(function) {
            api.wake_now(function);
        }
    }
    no_content()
}

pub(super) async fn one(
    api: &Api,
    request: &ApiRequest<'_>,
    name: &str,
) -> Result<Response<Body>, Rejection> {
    if api.tokens.access(request.head) == Access::Administrator {
        return as_administrator(api, ScaleSubject::Function(name)).await;
    }

    let audience = access::audience(api, request).await;
    let view = api.registry.view();
    let function = view
        .route(name)
        .filter(|function| audience.sees(function))
        .ok_or(Rejection::NotFound)?;

    api.wake_now(function);
    Ok(no_content())
}

/// Wakes a function or a group and withdraws its sleep request, or explains why it stays stopped.
pub(super) async fn as_administrator(
    api: &Api,
    subject: ScaleSubject<'_>,
) -> Result<Response<Body>, Rejection> {
    let members = subject.members(api)?;
    let Some(member) = members.iter().find(|member| !member.is_kept_stopped()) else {
        let detail = if members
            .iter()
            .any(|member| member.spec.pause == Some(Pause::Stopped))
        {
            "SlimFaas/Paused is Stopped; remove the annotation"
        } else {
            "its owner has scaled it to zero; scale it up"
        };
        return Ok(problem(
            StatusCode::CONFLICT,
            "Cannot wake",
            detail.to_owned(),
        ));
    };

    api.sleep_requests
        .send(&member.id, SleepAction::Withdraw)
        .await;
    api.wake_now(member);
    Ok(no_content())
}

/// Asks all gateways to stop a function or a group as soon as it is not in use.
pub(super) async fn sleep(
    api: &Api,
    subject: ScaleSubject<'_>,
) -> Result<Response<Body>, Rejection> {
    let members = subject.members(api)?;
    let first = members.first().ok_or(Rejection::NotFound)?;

    if let Some(detail) = sleep_refusal(&members) {
        return Ok(problem(StatusCode::CONFLICT, "Cannot sleep", detail));
    }

    let accepted = SleepAccepted {
        unconfirmed_gateways: api
            .sleep_requests
            .send(&first.id, SleepAction::Request)
            .await,
    };
    Ok(json_with_status(StatusCode::ACCEPTED, &accepted))
}

/// Explains why a sleep request would stop none of `members`.
fn sleep_refusal(members: &[Arc<Function>]) -> Option<String> {
    // One paused member keeps its whole group up.
    if let Some(paused) = members
        .iter()
        .find(|member| member.spec.pause == Some(Pause::Up))
    {
        let name = &paused.id.name;
        return Some(format!(
            "{name} stays up: SlimFaas/Paused is Up; remove the annotation"
        ));
    }
    if let Some(meshed) = members
        .iter()
        .find(|member| member.plan.sleep.keeps_group_up && !member.is_kept_stopped())
    {
        let name = &meshed.id.name;
        return Some(format!(
            "{name} stays up with its group: a service mesh carries its connections"
        ));
    }
    if members
        .iter()
        .any(|member| sleep_obstacle(member).is_none())
    {
        return None;
    }

    let first = members.first()?;
    Some(format!(
        "{} stays up: {}",
        first.id.name,
        sleep_obstacle(first)?
    ))
}

/// Returns the setting that keeps a function up however long it is unused.
fn sleep_obstacle(function: &Function) -> Option<&'static str> {
    if function.replicas_requested == 0 || function.plan.sleep.freezes {
        return None;
    }

    let scheduled_min = function.live.decision().scheduled_min;
    if scheduled_min.unwrap_or(function.spec.replicas_min) > 0 {
        return Some("it has a minimum of replicas; see SlimFaas/ReplicasMin");
    }
    match function.plan.sleep.scale_to_zero {
        ScaleToZero::Never | ScaleToZero::Harmful => {
            Some("it cannot be stopped safely; `slimfaas why` has the reason")
        }
        _ => None,
    }
}
