//! Access rules of the routes that report on many functions at once.

use std::sync::Arc;

use slimfaas_model::access::caller::{Access, Caller};
use slimfaas_model::function::FunctionId;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::{ApiRequest, visibility};

use super::audience::Audience;
use super::state::Api;

/// Returns the role with which a request reads status and metrics. In local mode, the machine's
/// user is a viewer.
pub(super) fn status_access(api: &Api, request: &ApiRequest<'_>) -> Access {
    match api.tokens.access(request.head) {
        Access::None if request.is_from_local_user() => Access::Viewer,
        access => access,
    }
}

/// Returns whether the request has a role, which it needs to see groups.
pub(super) fn is_operator(api: &Api, request: &ApiRequest<'_>) -> bool {
    status_access(api, request) != Access::None
}

pub(super) async fn audience(api: &Api, request: &ApiRequest<'_>) -> Audience {
    if is_operator(api, request) {
        Audience::Operator
    } else {
        Audience::Caller(request.caller().await, Arc::clone(request.tenancy()))
    }
}

/// Returns the functions whose private paths the caller may call. If there is none, the route does
/// not exist for it.
pub(super) async fn internal_functions(
    api: &Api,
    request: &ApiRequest<'_>,
) -> Result<Vec<FunctionId>, Rejection> {
    let caller = request.caller().await;
    // External callers must not cause a scan of the registry.
    if caller.is_external() && caller != Caller::Page {
        return Err(Rejection::NotFound);
    }
    request.origin_policy().check_administration(request.head)?;

    let functions = functions_open_to(api, &caller);
    if functions.is_empty() {
        return Err(Rejection::NotFound);
    }
    Ok(functions)
}

/// Returns the functions whose private paths `caller` may call.
pub(super) fn functions_open_to(api: &Api, caller: &Caller) -> Vec<FunctionId> {
    api.registry
        .view()
        .iter()
        .filter(|function| function.spec.has_routes)
        .filter(|function| visibility::is_internal(caller, &function.id, &function.spec))
        .map(|function| function.id.clone())
        .collect()
}

/// Returns the functions that an operator sees.
pub(super) fn all_functions(api: &Api) -> Vec<FunctionId> {
    api.registry
        .view()
        .iter()
        .map(|function| function.id.clone())
        .collect()
}
