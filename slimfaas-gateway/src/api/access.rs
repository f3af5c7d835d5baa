//! Access rules of the routes that report on many functions at once.

use slimfaas_model::caller::{Access, Caller};
use slimfaas_model::function::FunctionId;
use slimfaas_model::visibility::Visibility;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::{ApiRequest, visibility};
use slimfaas_registry::view::Function;

use super::Api;

/// Returns the role with which a request reads status and metrics. In local mode, the machine's
/// user is a viewer.
pub(super) fn status_access(api: &Api, request: &ApiRequest<'_>) -> Access {
    match api.tokens.access(request.head) {
        Access::None if request.is_from_local_user() => Access::Viewer,
        access => access,
    }
}

/// Returns whether `SlimFaas__HidePrivateFunctions` applies to the request: it is set, and the
/// request has no role.
pub(super) fn hides_private(api: &Api, request: &ApiRequest<'_>) -> bool {
    request.hides_private() && status_access(api, request) == Access::None
}

/// The reader of a status or wake route.
pub(super) enum Audience {
    /// Sees everything.
    Unrestricted,
    /// Sees the public functions and jobs, and those to which the caller is internal.
    Restricted(Caller),
}

impl Audience {
    pub(super) async fn of(api: &Api, request: &ApiRequest<'_>) -> Self {
        if hides_private(api, request) {
            Self::Restricted(request.caller().await)
        } else {
            Self::Unrestricted
        }
    }

    pub(super) fn sees(&self, function: &Function) -> bool {
        function.spec.default_visibility == Visibility::Public || self.sees_private(function)
    }

    /// Returns whether the reader sees the private parts of a function.
    pub(super) fn sees_private(&self, function: &Function) -> bool {
        match self {
            Self::Unrestricted => true,
            Self::Restricted(caller) => {
                visibility::is_internal(caller, &function.id, &function.spec)
            }
        }
    }

    /// Returns whether the reader sees the private jobs of a namespace.
    pub(super) fn sees_private_jobs(&self, namespace: &str) -> bool {
        match self {
            Self::Unrestricted => true,
            Self::Restricted(caller) => visibility::is_inside(caller, namespace),
        }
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
    let view = api.registry.view();
    let internal = view
        .iter()
        .filter(|function| visibility::is_internal(&caller, &function.id, &function.spec));
    let functions: Vec<FunctionId> = internal.map(|function| function.id.clone()).collect();
    if functions.is_empty() {
        Err(Rejection::NotFound)
    } else {
        Ok(functions)
    }
}

/// Returns the functions that an operator sees.
pub(super) fn all_functions(api: &Api) -> Vec<FunctionId> {
    api.registry
        .view()
        .iter()
        .map(|function| function.id.clone())
        .collect()
}
