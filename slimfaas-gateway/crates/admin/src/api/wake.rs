//! Serves the routes that wake functions and groups, and those that put them to sleep.

use std::sync::Arc;
use std::time::Duration;

use http::{Response, StatusCode};
use slimfaas_api::group::SleepAccepted;
use slimfaas_coordination::SleepAction;
use slimfaas_model::access::caller::Access;
use slimfaas_model::keep_up::KeepUpSetting;
use slimfaas_model::plan::ScaleToZero;
use slimfaas_model::scaling::schedule::WakeMode;
use slimfaas_model::scaling::wish::{HOLD_DURATION_MAX, WishVerb};
use slimfaas_model::scaling::workload::RESTORE_NOTICE;
use slimfaas_model::spec::Pause;
use slimfaas_orchestrator::ScaleError;
use slimfaas_platform::clock;
use slimfaas_proxy::ApiRequest;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_registry::decision::Reason;
use slimfaas_registry::view::Function;
use slimfaas_scaler::explain::because;

use super::access;
use super::message::{json_with_status, no_content, parameter, problem};
use super::state::{Api, ClickLimit};

/// The query parameter with the duration of a hold.
const HOLD_SECONDS: &str = "holdSeconds";

/// The hold of a wake that names none during `Off` or `OnClick`, when use keeps nothing awake.
const OFF_PERIOD_HOLD: Duration = Duration::from_hours(1);

/// Maximum wait for the watch to show a hold that is stored.
const DECISION_TIMEOUT: Duration = Duration::from_secs(5);
const DECISION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The reason why a function or a group was not woken or put to sleep.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScaleRefusal {
    #[error("a hold lasts from 1 to {} seconds (7 days)", HOLD_DURATION_MAX.as_secs())]
    InvalidHold,
    #[error("failed to store the hold: {0}")]
    HoldNotStored(#[from] ScaleError),
    #[error("SlimFaas/Paused is Stopped; remove the annotation")]
    Paused,
    #[error("its owner has scaled it to zero; scale it up")]
    StoppedByOwner,
    #[error("an autoscaler such as KEDA keeps it at zero; give it a minimum of one replica")]
    StoppedByAutoscaler,
    #[error("a dry run stops and starts nothing; set SlimFaas/DryRun=false on its Namespace")]
    DryRun,
    #[error("{0}")]
    StaysUp(String),
}

impl ScaleRefusal {
    fn into_response(self, title: &str) -> Response<Body> {
        let status = match self {
            Self::InvalidHold => StatusCode::BAD_REQUEST,
            Self::Paused
            | Self::StoppedByOwner
            | Self::StoppedByAutoscaler
            | Self::DryRun
            | Self::StaysUp(_)
            | Self::HoldNotStored(ScaleError::Unsupported) => StatusCode::CONFLICT,
            Self::HoldNotStored(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        problem(status, title, self.to_string())
    }
}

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
                let function = view
                    .function_or_member(view.own_namespace(), name)
                    .ok_or(Rejection::NotFound)?;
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
        if function.spec.has_routes && audience.lists(function) {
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
    let query = request.target.query();
    if api.tokens.access(request.head) == Access::Administrator {
        return as_administrator(api, ScaleSubject::Function(name), query).await;
    }
    if parameter(query, HOLD_SECONDS).is_some() {
        return Err(Rejection::NotFound);
    }

    let audience = access::audience(api, request).await;
    let view = api.registry.view();
    let function = view
        .route_from(&request.home(), name)
        .filter(|function| audience.sees(function))
        .ok_or(Rejection::NotFound)?;

    api.wake_now(function);
    Ok(no_content())
}

pub(super) async fn as_administrator(
    api: &Api,
    subject: ScaleSubject<'_>,
    query: Option<&str>,
) -> Result<Response<Body>, Rejection> {
    let members = subject.members(api)?;
    if let ScaleSubject::Function(_) = subject
        && let Err(refusal) = wakeable_member(&members[..1])
    {
        return Ok(refusal.into_response("Cannot wake"));
    }

    let hold_secs = parameter(query, HOLD_SECONDS).map(|text| text.parse());
    let result = match hold_secs.transpose() {
        Ok(hold_secs) => wake_members(api, &members, hold_secs.map(Duration::from_secs)).await,
        Err(_) => Err(ScaleRefusal::InvalidHold),
    };
    Ok(match result {
        Ok(()) => no_content(),
        Err(refusal) => refusal.into_response("Cannot wake"),
    })
}

/// Sets the hold of the waiting page's button. A press never prolongs or replaces a hold.
pub(super) async fn for_visitor(api: &Api, function: &Function) -> Result<(), Rejection> {
    if function.spec.pause == Some(Pause::Stopped) {
        return Err(Rejection::Paused);
    }

    let id = &function.id;
    let deadline = clock::now() + DECISION_TIMEOUT;
    while function.live.decision().awaits_click() && clock::now() < deadline {
        if api.click_limit.admit(&id.namespace, clock::now()) {
            let members = api.registry.view().with_group(id);
            return wake_members(api, &members, None).await.map_err(|error| {
                tracing::warn!(%error, function = %id, "failed to wake for a visitor; it stays off");
                scheduled_off(function)
            });
        }
        tokio::time::sleep(ClickLimit::INTERVAL).await;
    }

    if function.live.decision().is_off() {
        return Err(scheduled_off(function));
    }
    Ok(())
}

fn scheduled_off(function: &Function) -> Rejection {
    Rejection::scheduled_off(function.live.decision().calendar, clock::utc())
}

pub(super) async fn sleep(
    api: &Api,
    subject: ScaleSubject<'_>,
) -> Result<Response<Body>, Rejection> {
    let members = subject.members(api)?;
    Ok(match request_sleep(api, &members).await {
        Ok(accepted) => json_with_status(StatusCode::ACCEPTED, &accepted),
        Err(refusal) => refusal.into_response("Cannot sleep"),
    })
}

/// Acts on a stored wish. The scaler reads a hold by itself, and any other wish has replaced it.
pub(super) async fn grant(
    api: &Api,
    members: &[Arc<Function>],
    verb: WishVerb,
) -> Result<(), ScaleRefusal> {
    wait_for_scaler(|| is_held(members) == (verb == WishVerb::Hold)).await;
    match verb {
        WishVerb::Hold => wakeable_member(members).map(drop),
        WishVerb::Wake => wake_members(api, members, None).await,
        // A newer wish is a hold, which must stay.
        WishVerb::Sleep if is_held(members) => Ok(()),
        WishVerb::Sleep => request_sleep(api, members).await.map(drop),
    }
}

fn refuse_dry_run(members: &[Arc<Function>]) -> Result<(), ScaleRefusal> {
    if members.iter().any(|member| member.spec.run_mode.is_dry()) {
        return Err(ScaleRefusal::DryRun);
    }
    Ok(())
}

fn wakeable_member(members: &[Arc<Function>]) -> Result<&Function, ScaleRefusal> {
    if let Some(member) = members.iter().find(|member| !member.is_kept_stopped()) {
        Ok(member)
    } else if members
        .iter()
        .any(|member| member.spec.pause == Some(Pause::Stopped))
    {
        Err(ScaleRefusal::Paused)
    } else if members
        .iter()
        .any(|member| member.is_stopped_by_autoscaler())
    {
        Err(ScaleRefusal::StoppedByAutoscaler)
    } else {
        Err(ScaleRefusal::StoppedByOwner)
    }
}

/// Wakes a function or a group for a person, and withdraws its sleep request. A `hold` replaces the
/// present one.
async fn wake_members(
    api: &Api,
    members: &[Arc<Function>],
    hold: Option<Duration>,
) -> Result<(), ScaleRefusal> {
    if hold.is_some_and(|time| time.is_zero() || time > HOLD_DURATION_MAX) {
        return Err(ScaleRefusal::InvalidHold);
    }
    refuse_dry_run(members)?;
    let member = wakeable_member(members)?;

    let hold = match hold {
        None if mode_of(member).is_off() => Some(OFF_PERIOD_HOLD),
        hold => hold,
    };
    if let Some(time) = hold {
        let until = clock::utc() + time;
        api.orchestrator
            .set_hold(members, Some(until.timestamp()))
            .await?;
        wait_for_scaler(|| is_held(members)).await;
    }

    api.sleep_requests
        .send(&member.id, SleepAction::Withdraw)
        .await;
    api.wake_now(member);
    Ok(())
}

/// Ends the hold of a function or a group, and asks all gateways to stop it as soon as it is not in
/// use.
async fn request_sleep(
    api: &Api,
    members: &[Arc<Function>],
) -> Result<SleepAccepted, ScaleRefusal> {
    refuse_dry_run(members)?;
    if is_held(members) {
        api.orchestrator.set_hold(members, None).await?;
        wait_for_scaler(|| !is_held(members)).await;
    }
    if let Some(detail) = sleep_refusal(members) {
        return Err(ScaleRefusal::StaysUp(detail));
    }

    let unconfirmed_gateways = match members.first() {
        Some(first) => {
            api.sleep_requests
                .send(&first.id, SleepAction::Request)
                .await
        }
        None => Vec::new(),
    };
    Ok(SleepAccepted {
        unconfirmed_gateways,
    })
}

/// Waits briefly until the decisions show a changed hold, since the next step or command reads them.
async fn wait_for_scaler(has_decided: impl Fn() -> bool) {
    let deadline = clock::now() + DECISION_TIMEOUT;
    while !has_decided() && clock::now() < deadline {
        tokio::time::sleep(DECISION_POLL_INTERVAL).await;
    }
}

fn is_held(members: &[Arc<Function>]) -> bool {
    members
        .iter()
        .any(|member| mode_of(member) == WakeMode::Held)
}

fn mode_of(member: &Function) -> WakeMode {
    member.live.decision().calendar.mode
}

/// Explains why a sleep request would stop none of `members`.
fn sleep_refusal(members: &[Arc<Function>]) -> Option<String> {
    if members.first()?.workload.is_being_restored {
        return Some(RESTORE_NOTICE.to_owned());
    }

    // These reasons of one member keep its whole group up.
    for member in members.iter().filter(|member| !member.is_kept_stopped()) {
        // The request has ended the hold, although the decision may not show that yet.
        if let Some(setting) = member.live.decision().keep_up.as_use()
            && setting != KeepUpSetting::Hold
        {
            let cause = because(&Reason::KeptUp(setting), &member.spec);
            let name = &member.id.name;
            return Some(format!("any hold has ended, but {name} stays up: {cause}"));
        }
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

    if function.live.decision().keep_up.replicas > 0 {
        return Some("it has a minimum of replicas; see SlimFaas/ReplicasMin");
    }
    match function.plan.sleep.scale_to_zero {
        ScaleToZero::Harmful => Some("it cannot be stopped safely; `slimfaas why` has the reason"),
        _ => None,
    }
}
