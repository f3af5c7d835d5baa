//! Access rules of the routes that report on many functions at once.

use slimfaas_model::caller::{Access, Caller};
use slimfaas_model::function::FunctionId;
use slimfaas_proxy::own::OwnRequest;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::visibility;

use super::Api;

/// Returns the role with which a request reads status and metrics. In local mode, the machine's user is a viewer.
pub(super) fn status_access(api: &Api, request: &OwnRequest<'_>) -> Access {
    match api.tokens.access(request.head) {
        Access::None if request.is_from_local_user() => Access::Viewer,
        access => access,
    }
}

/// Returns the functions whose private paths the caller may call. If there is none, the route does not exist for it.
pub(super) async fn internal_functions(api: &Api, request: &OwnRequest<'_>) -> Result<Vec<FunctionId>, Rejection> {
    let caller = request.caller().await;
    // External callers must not cause a scan of the table.
    if caller == Caller::Outside {
        return Err(Rejection::NotFound);
    }
    request.pages().check_administration(request.head)?;
    let view = api.table.view();
    let internal = view.iter().filter(|function| visibility::is_internal(&caller, &function.id, &function.spec));
    let functions: Vec<FunctionId> = internal.map(|function| function.id.clone()).collect();
    if functions.is_empty() { Err(Rejection::NotFound) } else { Ok(functions) }
}

/// Returns the functions that an operator sees.
pub(super) fn all_functions(api: &Api) -> Vec<FunctionId> {
    api.table.view().iter().map(|function| function.id.clone()).collect()
}
